# Sourced by scripts that unpack packages of another Debian release ($release) into a new folder ($1).
# The packages come from the machine's apt source, whose lists and packages stay unchanged.
# It provides $work, a temporary folder, and private_apt, which is apt-get on a machine without any package.

# shellcheck shell=sh disable=SC2016,SC2154  # apt replaces the field; the caller sets the release
source=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 'Identifier: Packages' | head -n 1)
[ -n "$source" ] || { echo "apt has no lists of a Debian source; run apt-get update" >&2; exit 1; }

mkdir -p "$(dirname "$1")"
work=$(mktemp -d "$1.XXXXXX")
trap 'rm -rf "$work"' EXIT
work=$(cd "$work" && pwd)
mkdir -p "$work/lists/partial" "$work/cache" "$work/no-sources"
echo "deb [target=Packages] $source $release main" > "$work/sources.list"
: > "$work/status"

private_apt() (
    cd "$work" || exit
    apt-get -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts="$work/no-sources" \
        -o Dir::State::Lists="$work/lists" -o Dir::State::Status="$work/status" -o Dir::Cache="$work/cache" "$@"
)
chmod 755 "$work"  # apt downloads as another user
private_apt update
