#!/bin/sh
# unpack_etcd.sh FOLDER: put etcd, etcdctl and etcdutl 3.5 from Debian 13's packages into a new folder.
# Debian 12 has only etcd 3.4.
set -eu

release=trixie
# shellcheck source=tests/private_apt.sh
. "$(dirname "$0")/private_apt.sh"
private_apt download etcd-server etcd-client
for package in "$work"/*.deb; do
    dpkg -x "$package" "$work/files"
done
"$work/files/usr/bin/etcd" --version > /dev/null
mv -T "$work/files/usr/bin" "$1"
