"""Recognizes a file by its beginning, so that a command that cannot read it names the one that can."""

from __future__ import annotations

import os
import re
from typing import Final, Literal

FileKind = Literal["backup", "dump", "configuration", "accounts", "other"]

BEGINNING_BYTES: Final = 64 * 1024  #: suffice to recognize a file
MAX_TEXT_BYTES: Final = 64 * 1024 * 1024  #: of a file or line that is read whole
TOO_LARGE: Final = f"has more than {MAX_TEXT_BYTES >> 20} MiB; is this the right file?"

_PACKINGS: Final = (
    (rb"PK\x03\x04", "zip", "unzip"),
    (rb"\x1f\x8b", "gzip", "gunzip"),
    (rb"\x28\xb5\x2f\xfd", "zstd", "unzstd"),
    (rb"\xfd7zXZ", "xz", "unxz"),
    (rb"BZh.1AY", "bzip2", "bunzip2"),
    (rb".{257}ustar *\0", "tar", "tar -xf"),
)
_LINE: Final = rb"(?:[^\0]*\n)?"  # up to the beginning of any line of a text
#: The first match counts.
_KINDS: Final[tuple[tuple[FileKind, bytes, str], ...]] = (
    ("backup", rb"RKVSNAP", "a backup of raftkv; use 'raftkv snapshot restore FILE'"),
    ("backup", rb"\0{8}.{8}\xed\xda\x0c\xed", "a snapshot of etcd; use 'raftkv snapshot restore FILE'"),
    ("other", rb"RKVARCH", "a file of an archive; use 'raftkv snapshot restore --archive' with its folder"),
    ("other", rb"RKVSEGM", "a file of a node's log; use 'raftkv wal' with its data directory"),
    *(("other", start, f"a {name} file; unpack it with '{command}' first") for start, name, command in _PACKINGS),
    (
        "dump",
        rb'[\s\[]*\{\s*"(key|key_base64|header|kvs|count|flags)"',
        "a list of keys in JSON; use 'raftkv import FILE'",
    ),
    ("configuration", _LINE + rb"raft:", "the configuration of a node; use 'raftkv run FILE', or the option --config"),
    ("accounts", _LINE + rb"(users|roles|namespaces):", "a file of accounts; use 'raftkv auth apply FILE'"),
)


def read_text_file(path: str | os.PathLike[str], expected: FileKind) -> tuple[bytes, str]:
    """Return the content of a file of settings, and the reason if it is of another kind or far too large."""
    data = bytearray()
    with open(path, "rb") as file:
        while len(data) <= MAX_TEXT_BYTES and (piece := file.read(BEGINNING_BYTES)):
            data += piece
    too_large = f"it {TOO_LARGE}" if len(data) > MAX_TEXT_BYTES else ""
    return bytes(data), other_kind(bytes(data[:BEGINNING_BYTES]), expected) or too_large


def other_kind(beginning: bytes, expected: FileKind) -> str:
    """Return what a file is and what to do with it; empty if it is unknown or of the expected kind."""
    for kind, start, text in _KINDS:
        if re.match(start, beginning[:BEGINNING_BYTES], re.DOTALL):
            return "" if kind == expected else f"this is {text}"
    return ""
