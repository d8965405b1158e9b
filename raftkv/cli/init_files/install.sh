#!/bin/sh
# Makes this machine equal to this folder, or fails and leaves its node as it was. "raftkv deploy" runs it on all machines.
# To call it yourself, run it as root, on one machine at a time:
#
#     sh install.sh [--no-start] [WHEEL [OPTIONS OF PIP]]
#
# The last line of its output is "changed" or "unchanged".
set -eu
trap '' HUP # it finishes if ssh is interrupted

fail() {
    echo "Error: $*" >&2
    exit 1
}

[ "$(id -u)" = 0 ] || fail "run this as root"
[ -d /run/systemd/system ] || fail "this machine does not run systemd"

PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
suits='import sys, importlib.util; sys.exit(sys.version_info < (3, 14) or not importlib.util.find_spec("ensurepip"))'
installs='import sys; sys.path.insert(0, sys.argv[1]); from raftkv.cli.deploy.machine.installer import main; main()'
for python in python3.14 python3 python3.15; do # some dependencies have wheels only for the first
    if "$python" -I -S -c "$suits" 2>/dev/null; then
        exec "$python" -I -S -B -c "$installs" "$(dirname "$0")" "$@"
    fi
done
fail "expected Python 3.14 or newer with the module venv, as python3.14 or python3 in $PATH"
