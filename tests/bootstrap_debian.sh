#!/bin/sh
# bootstrap_debian.sh FOLDER [PACKAGE,...]: make a root of Debian 12, with the project's Python in /usr/local/bin.
# It takes the place of the container's base image. With more packages, it is the root of a machine with systemd.
set -eu

version=$(cat "$(dirname "$0")/../.python-version")
mkdir -p "$(dirname "$1")"
work=$(realpath "$(mktemp -d "$1.XXXXXX")")
trap 'rm -rf --one-file-system "$work"' EXIT
unshare --mount debootstrap --variant=minbase --include="ca-certificates${2:+,$2}" bookworm "$work/root" > /dev/null
micromamba create -qy -p "$work/root/opt/python" --relocate-prefix /opt/python --always-copy \
    --override-channels -c conda-forge "python=$version"
ln -s "/opt/python/bin/python$version" "$work/root/usr/local/bin/"
# This Python must trust the same authorities as the system.
ln -sf /etc/ssl/certs/ca-certificates.crt "$work/root/opt/python/ssl/cert.pem"
# On a machine, python3 remains Debian's older one.
[ -L "$work/root/usr/bin/python3" ] || ln -s "python$version" "$work/root/usr/local/bin/python3"
# The base image has neither package lists nor bytecode.
rm -rf "$work"/root/var/cache/apt/archives/*.deb "$work"/root/var/lib/apt/lists/*
find "$work/root/usr" "$work/root/opt" -name '*.pyc' -delete
mv -T "$work/root" "$1"
