#!/bin/sh
# unpack_suites.sh FOLDER: put Go, and the Go sources of Kubernetes and etcd with their tests, into a new folder.
# Only Debian unstable has a current Kubernetes. FOLDER/versions lists the packages.
set -eu

release=unstable
# shellcheck source=tests/private_apt.sh
. "$(dirname "$0")/../../private_apt.sh"
wanted="golang-go golang-k8s-apiserver-dev golang-etcd-server-dev"
# shellcheck disable=SC2046,SC2086  # lists of words
private_apt download $(private_apt install --simulate --no-install-recommends $wanted | awk '/^Inst golang-/ {print $2}')
for package in "$work"/*.deb; do
    dpkg -x "$package" "$work/files"
    dpkg-deb --show "$package" >> "$work/files/versions"
done
mv -T "$work/files" "$1"
