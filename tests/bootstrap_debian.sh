#!/bin/sh
# bootstrap_debian.sh FOLDER [PACKAGE,...]: make a root of Debian 12 with its Python 3.11.
# It takes the place of the container's base image. With more packages, it is the root of a machine with systemd.
set -eu

mkdir -p "$(dirname "$1")"
work=$(mktemp -d "$1.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
unshare --mount debootstrap --variant=minbase --include="python3-venv,ca-certificates${2:+,$2}" \
    bookworm "$work/root" > /dev/null
# The base image has neither package lists nor bytecode.
rm -rf "$work"/root/var/cache/apt/archives/*.deb "$work"/root/var/lib/apt/lists/*
find "$work/root/usr" -name '*.pyc' -delete
mv -T "$work/root" "$1"
