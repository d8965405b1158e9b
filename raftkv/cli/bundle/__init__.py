"""Bundles: one file with Python, raftkv, its pinned dependencies and both engines, for Linux on one architecture.

:func:`build_wheel` turns a clone into a wheel, :func:`build_bundle` a wheel into a bundle, and :func:`read_bundle`
describes one. They raise :exc:`~raftkv.cli.failures.Failure`, and show progress on standard error. Only the first two
need the extra ``deploy`` and a network. A command that builds takes :data:`mirror_option`.

A bundle is a ``.tar.gz`` without a top folder. It runs wherever it is unpacked, and has no bytecode.

``bundle.txt``
    The first member, so ``tar -xzOf FILE --occurrence=1 bundle.txt`` prints it at once. Its lines are ``NAME=VALUE``,
    without spaces or quotes: ``id`` (16 hexadecimal digits of a hash of all other members), ``version`` (raftkv's),
    ``architecture`` (as ``uname -m`` prints it), ``glibc`` (the oldest that works, such as ``2.28``),
    ``unpacked_kib`` (the space on a disk; bytecode needs a third more) and ``hashes``, which names the next file.
    ``gzip -t FILE`` detects damage.
``SHA256SUMS``
    The hashes of all other regular files, for ``sha256sum --check``. A bundle that 0.13.0 has built has none.
``bin/raftkv``, ``bin/twistd``, ``bin/twist``
    Scripts for bash. They resolve links first, so a process keeps its files if ``/opt/raftkv`` is switched.
``bin/python``, ``lib/python3.N/site-packages``
    A Python without pip, which ignores the user's own packages.
``ssl``
    OpenSSL's configuration, and links to the system's CAs.
``licenses``
    The licences and sources of all parts; its ``README.txt`` lists them.
"""

from raftkv.cli.bundle.building import build_bundle, build_wheel, mirror_option
from raftkv.cli.bundle.bundle_file import ARCHITECTURES, Bundle, read_bundle

__all__ = ["ARCHITECTURES", "Bundle", "build_bundle", "build_wheel", "mirror_option", "read_bundle"]
