"""Packs a folder as a bundle, and reads a bundle's description. The package's docstring has the layout."""

import gzip
import hashlib
import io
import os
import re
import tarfile
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.cli.failures import Failure
from raftkv.cli.printing import progress_bar
from raftkv.common.private_files import private_file

ARCHITECTURES: Final = ("x86_64", "aarch64")  #: as ``uname -m`` prints them
GLIBC: Final = "2.28"
_DESCRIPTION: Final = "bundle.txt"
_HASHES: Final = "SHA256SUMS"
_FIELDS: Final = re.compile(
    r"id=([0-9a-f]{16})\nversion=([\w.+!]+)\narchitecture=(\w+)\nglibc=(\d+\.\d+)\nunpacked_kib=(\d+)\n", re.ASCII
)


@dataclass(frozen=True, kw_only=True)
class Bundle:
    """A bundle's file, and the fields of its ``bundle.txt``."""

    path: Path
    id: str
    version: str
    architecture: str
    glibc: str
    unpacked_kib: int


def read_bundle(path: Path) -> Bundle:
    """Return the description of a bundle, unless any part of the file is damaged."""
    try:
        with gzip.open(path) as file:
            header, text = file.read(tarfile.BLOCKSIZE), file.read(tarfile.BLOCKSIZE)
            file.seek(0, io.SEEK_END)  # gzip's checksum is there
    except gzip.BadGzipFile, EOFError, zlib.error:
        header = text = b""
    fields = header.startswith(f"{_DESCRIPTION}\0".encode()) and _FIELDS.match(text.decode("latin-1"))
    if not fields:
        raise Failure(f"{path} is damaged or no bundle; expected a file that 'raftkv bundle' has written", "failed")
    id_, version, architecture, glibc, size = fields.groups()
    return Bundle(path=path, id=id_, version=version, architecture=architecture, glibc=glibc, unpacked_kib=int(size))


def pack(root: Path, version: str, architecture: str, folder: Path) -> Bundle:
    """Write the files below ``root`` as a bundle in ``folder``, without their times, owners, modes and order.

    It first adds the list of their hashes to ``root``.
    """
    names = {each.relative_to(root).as_posix() for each in root.rglob("*")} - {_HASHES}
    files = sorted(name for name in names if (root / name).is_file(follow_symlinks=False))
    lines = (f"{hashlib.sha256((root / name).read_bytes()).hexdigest()}  {name}\n" for name in files)
    (root / _HASHES).write_text("".join(lines))
    members = [_member(root, name) for name in sorted({*names, _HASHES})]
    digest = hashlib.sha256()
    for each in members:
        digest.update(repr((each.name, each.type, each.mode, each.linkname, each.size)).encode())
        digest.update((root / each.name).read_bytes() if each.isfile() else b"")
    id_ = digest.hexdigest()[:16]
    size = sum(each.size // 4096 + 1 for each in members) * 4
    fields = {"id": id_, "version": version, "architecture": architecture, "glibc": GLIBC, "unpacked_kib": size}
    text = "".join(f"{name}={value}\n" for name, value in {**fields, "hashes": _HASHES}.items()).encode()
    description = tarfile.TarInfo(_DESCRIPTION)
    description.size = len(text)
    path = folder / f"raftkv-{version}-{architecture}-{id_}.tar.gz"
    folder.mkdir(parents=True, exist_ok=True)
    with (
        private_file(path) as file,
        gzip.GzipFile("", "wb", 6, file, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as archive,
        progress_bar("packing", in_bytes=True) as show,
    ):
        os.fchmod(file.fileno(), 0o644)
        for each in (description, *members):
            # A time between 2001 and 2010. If all bundles had the same one, Python would keep outdated bytecode after
            # a bundle is unpacked over another.
            each.mtime = 10**9 + int(id_[:7], 16)
            data = text if each is description else (root / each.name).read_bytes() if each.isfile() else b""
            archive.addfile(each, io.BytesIO(data))
            show(compressed.tell(), size * 1024)
    return read_bundle(path)


def _member(root: Path, name: str) -> tarfile.TarInfo:
    path, member = root / name, tarfile.TarInfo(name)
    member.mode = 0o755
    if path.is_symlink():
        member.type, member.linkname = tarfile.SYMTYPE, os.readlink(path)
    elif path.is_dir():
        member.type = tarfile.DIRTYPE
    else:
        member.size = path.stat().st_size
        member.mode = 0o755 if name.startswith("bin/") else 0o644
    return member
