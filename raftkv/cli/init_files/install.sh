#!/bin/sh
# Makes this machine equal to this folder, or fails and leaves its node as it was. "raftkv deploy" runs it on all machines.
# To call it yourself, run it as root, on one machine at a time, with a file of "raftkv bundle":
#
#     sh install.sh [--no-start] [BUNDLE]
#
# The last line of its output is "changed" or "unchanged".
set -eu
trap '' HUP PIPE # it finishes if ssh is interrupted
umask 022
PATH=$PATH:/usr/sbin:/sbin
link=/opt/raftkv
programs=/opt/raftkv-programs
partial=$programs/.partial

fail() {
    echo "Error: $*" >&2
    exit 1
}

# attempt MESSAGE COMMAND...: sets $output, or fails with the first line of that, which has the cause.
attempt() {
    message=$1
    shift
    output=$("$@" 2>&1) || fail "$message: $(printf '%s\n' "$output" | grep -m 1 .)"
}

field() {
    printf '%s\n' "$description" | sed -n "s/^$1=//p"
}

has_python() {
    "$1/bin/python" -I -S -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

is_usable() {
    has_python "$1" && [ ! -e "$(realpath "$1").damaged" ]
}

# check PROGRAM: fails if a file differs from its bundle's, and notes the names in PROGRAM.damaged. The program's own
# Python may be among them. A bundle of 0.13.0 has no hashes.
check() {
    [ -e "$1/SHA256SUMS" ] || grep -qs '^hashes=' "$1/bundle.txt" || return 0
    if output=$(cd "$1" && LC_ALL=C sha256sum --check --quiet --strict SHA256SUMS 2>&1); then
        rm -f "$1.damaged"
        return
    fi
    names=$(printf '%s\n' "$output" | sed -n 's/: FAILED.*//p' | sed '11s/.*/and more/; 11q' | paste -sd ' ')
    damage="$1 is damaged or edited: ${names:-SHA256SUMS}"
    echo "$damage" >"$1.damaged"
    return 1
}

remove() { # Python first, so that no later run takes a part for a whole program
    rm -f "$1/bin/python"
    rm -rf "$1" "$1.damaged"
}

tidy() {
    rm -rf "$partial"
    for mark in "$programs"/*.unused; do
        [ ! -e "$mark" ] || [ "${mark%.unused}" -ef "$link" ] || remove "${mark%.unused}"
        rm -f "$mark"
    done
    rmdir "$programs" 2>/dev/null || true
}

unpack() {
    for name in tar gzip; do
        command -v $name >/dev/null || fail "$name is missing; install it"
    done
    attempt "${1##*/} is damaged, or is no file of 'raftkv bundle'; copy or build it again" tar -xzOf "$1" bundle.txt
    description=$output
    id=$(field id | grep -x '[0-9a-f]\{16\}') || fail "${1##*/} has no id; build it with 'raftkv bundle'"
    [ "$(field architecture)" = "$(uname -m)" ] ||
        fail "${1##*/} is for $(field architecture), and this machine is $(uname -m); give its bundle"
    libc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || libc="another C library, such as musl"
    printf '%s\n' "glibc $(field glibc)" "$libc" | sort -VC ||
        fail "expected glibc $(field glibc) or newer, got $libc; use another system, or the container image"
    ! is_usable "$programs/$id" && ! is_usable "$programs/$id-2" || return 0
    target=$programs/$id
    [ ! "$target" -ef "$link" ] || target=$target-2 # the node keeps its files until it restarts
    mkdir -p "$programs"
    needed=$(($(field unpacked_kib) * 3 / 2 / 1024)) # with the bytecode
    free=$(df -m --output=avail "$programs" | tail -n 1 | tr -d ' ')
    [ "$free" -ge "$needed" ] || fail "$programs has $free MiB of free space, and needs $needed MiB; make room there"
    echo "unpacking ${1##*/}" || true
    rm -rf "$partial"
    mkdir "$partial"
    attempt "cannot unpack in $programs" tar -xzf "$1" -C "$partial"
    # The node cannot write bytecode.
    attempt "cannot compile in $programs" \
        nice "$partial/bin/python" -I -m compileall -qf -x '/tests?/' -d "$target/lib" "$partial/lib"
    sync --file-system "$partial"
    touch "$target.unused"
    remove "$target"
    mv "$partial" "$target"
}

mode= id= folder=$(realpath "$(dirname "$0")")
case ${1-} in --no-start | --request | --check | --check-all | --tidy) mode=$1 && shift ;; esac
[ "$mode" != --request ] || set -- "$folder"/raftkv-*.tar.gz
[ "$mode" != --request ] || [ -e "$1" ] || shift
[ $# -le 1 ] || fail "expected [--no-start] [BUNDLE], got $*"
[ $# = 0 ] || [ -f "$1" ] || fail "expected a file of 'raftkv bundle', got $1"
bundle=${1:+$(realpath "$1")}
cd / # root may be unable to enter the home of the login
[ "$(id -u)" = 0 ] || fail "run this as root"
[ -d /run/systemd/system ] || fail "this machine does not run systemd"

exec 9>/run/raftkv-install.lock
if ! flock -n 9; then # the script of an interrupted ssh may still run
    [ "$mode" != --tidy ] || exit 0
    echo "waiting for the end of an earlier run" || true
    flock 9
fi
# A request of "raftkv deploy" leaves an unused program for the next one. That command ends with --tidy.
trap 'case $mode$? in --request0 | --request75) ;; *) tidy ;; esac' EXIT
[ "$mode" != --tidy ] || exit 0
case $mode:$bundle in
--request:*) ;; # the command has checked before its first request
--check-all: | *:?*) for program in "$programs"/*; do check "$(realpath -m "$program")" || echo "$damage" || true; done ;;
*) check "$(realpath -m "$link")" || fail "$damage; to repair it, give its bundle, as in: raftkv deploy BUNDLE" ;;
esac
case $mode in --check*) exit 0 ;; esac
[ -z "$bundle" ] || unpack "$bundle"

installs='import sys; sys.path.insert(0, sys.argv[1]); from raftkv.cli.deploy.machine.installer import main; main()'
for program in "$link" "$programs"/*; do
    if is_usable "$program"; then # without the link, which may change during the run
        "$(realpath "$program")/bin/python" -I -S -B -c "$installs" "$folder" "$mode" "$id"
        exit
    fi
done
[ "$mode" != --request ] || exit 75
fail "this machine lacks the program; give the path of its file from 'raftkv bundle'"
