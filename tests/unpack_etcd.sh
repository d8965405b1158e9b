#!/bin/sh
# unpack_etcd.sh FOLDER [RELEASE]: put etcd, etcdctl and etcdutl of a Debian release into a new folder.
# The default is Debian 13, with etcd 3.5; Debian 12 has only 3.4.
set -eu

release=${2:-trixie}
# shellcheck source=tests/private_apt.sh
. "$(dirname "$0")/private_apt.sh"
private_apt download etcd-server etcd-client
for package in "$work"/*.deb; do
    dpkg -x "$package" "$work/files"
done
"$work/files/usr/bin/etcd" --version > /dev/null
mv -T "$work/files/usr/bin" "$1"
