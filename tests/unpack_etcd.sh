#!/bin/sh
# unpack_etcd.sh FOLDER: put etcd, etcdctl and etcdutl 3.5 from Debian 13's packages into a new folder.
# Debian 12 has only etcd 3.4. The packages come from the machine's apt source, whose lists and packages stay unchanged.
set -eu

# shellcheck disable=SC2016  # apt replaces the field
source=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 'Identifier: Packages' | head -n 1)
[ -n "$source" ] || { echo "apt has no lists of a Debian source; run apt-get update" >&2; exit 1; }

mkdir -p "$(dirname "$1")"
work=$(mktemp -d "$1.XXXXXX")
trap 'rm -rf "$work"' EXIT
work=$(cd "$work" && pwd)
mkdir -p "$work/lists/partial" "$work/cache" "$work/no-sources"
echo "deb [target=Packages] $source trixie main" > "$work/sources.list"

private_apt() (
    cd "$work"
    apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts="$work/no-sources" \
        -o Dir::State::Lists="$work/lists" -o Dir::Cache="$work/cache" "$@"
)
chmod 755 "$work"  # apt downloads as another user
private_apt update
private_apt download etcd-server etcd-client
for package in "$work"/*.deb; do
    dpkg -x "$package" "$work/files"
done
"$work/files/usr/bin/etcd" --version > /dev/null
mv -T "$work/files/usr/bin" "$1"
