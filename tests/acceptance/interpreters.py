"""Finds the supported Pythons: in ``RAFTKV_PYTHONS``, with colons between, on ``PATH``, and among the components."""

import os
import shutil
import subprocess

from tests.functional.processes import ROOT

VERSIONS = ("3.14", "3.15")


def pythons() -> dict[str, str]:
    """Return the interpreters to test with, by version."""
    named = os.environ.get("RAFTKV_PYTHONS", "").split(os.pathsep)
    named += [f"python{version}" for version in VERSIONS] + [*map(str, ROOT.glob(".components/python*/bin/python"))]
    found = [shutil.which(name) for name in reversed(named) if name]
    return {version: path for path in found if path and (version := version_of(path)) in VERSIONS}


def version_of(python: str) -> str:
    """Return a version such as ``3.12``; nothing if the interpreter does not run."""
    program = "import sys; print('%d.%d' % sys.version_info[:2])"
    # -E, since trial gives its workers the standard library of this Python in PYTHONPATH.
    done = subprocess.run([python, "-E", "-c", program], capture_output=True, text=True, timeout=60, check=False)
    return done.stdout.strip()
