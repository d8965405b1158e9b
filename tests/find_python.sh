#!/usr/bin/env bash
# Prints the path of a version of Python that can create virtual environments: find_python.sh 3.14
# If the machine has none, it is installed into .components.
set -eu
component="$(cd "$(dirname "$0")/.." && pwd)/.components/python$1"
for python in "/usr/bin/python$1" "$component/bin/python" "python$1"; do
    "$python" -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null && exit
done
micromamba create -qy -p "$component" --override-channels -c conda-forge "python=$1" >&2
echo "$component/bin/python"
