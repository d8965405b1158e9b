"""Reads the files that users give to a command or a node, without filling the memory if one is the wrong file.

A file is recognized by its beginning, so that a command that cannot read it names the one that can. A wrong file may
contain a secret, so an error quotes only a file of the expected kind.
"""

import errno
import io
import os
import re
from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import IO, Final, Literal

FileKind = Literal["backup", "dump", "configuration", "accounts", "map", "other"]

BEGINNING_BYTES: Final = 64 * 1024  #: suffice to recognize a file
MAX_TEXT_BYTES: Final = 64 * 1024 * 1024  #: of a file or line that is read whole
TOO_LARGE: Final = f"has more than {MAX_TEXT_BYTES >> 20} MiB, so this is probably the wrong file"
NOT_CONTENT: Final = "the path of a file, not its content"  #: follows "expected" in an error

#: PEM, also in base64; several lines; JSON; a token; a line of a key file.
_CONTENT: Final = r'-----BEGIN|LS0tLS1CRUdJT|\n.|^\{"|rkv_[\w-]{43}(?![\w./-])|^[\w.-]+ ([\w+/-]{43}=|[0-9a-fA-F]{64})$'
_MAX_SECRET_BYTES: Final = 8192
_MAX_YAML_BYTES: Final = 1024 * 1024  # without comment lines and indentation
_YAML_LINE: Final = rb"[^\s\0][^\r\n]*"
_ACCOUNTS_SECTION: Final = rb"""(users|roles|namespaces)["']?\s*:(?!\s*(\[|-\s))"""  # a map, not a list
#: Keys that a file of each kind still has if it is full of mistakes.
_USUAL_KEYS: Final = {
    "configuration": r"raft(\.\w+)?|node_?id|data_?dir|(rpc|http)_?addr",
    "accounts": "users|roles|namespaces",
}
_PACKINGS: Final = (
    (rb"PK\x03\x04", "zip", "unzip"),
    (rb"\x1f\x8b", "gzip", "gunzip"),
    (rb"\x28\xb5\x2f\xfd", "zstd", "unzstd"),
    (rb"\xfd7zXZ", "xz", "unxz"),
    (rb"BZh.1AY", "bzip2", "bunzip2"),
    (rb".{257}ustar *\0", "tar", "tar -xf"),
)
_LINE: Final = rb"(?:[^\0]*\n)?"  # up to the beginning of any line of a text
#: An application's map may have any names, such as ``users`` or ``flags``. Only this shows that it is a dump.
_RECORD: Final = (
    rb'(?s)[\s\[]*\{\s*"(incomplete_export"|kvs"\s*:\s*\[|header"\s*:\s*\{(\s*"cluster_id"|[^{}]*\}\s*,\s*"kvs")'
    rb'|key(_base64)?"\s*:\s*"([^"\\]|\\.)*"\s*,\s*"(value|flags|create_revision|key)(_base64)?")'
)
#: The first match counts.
_KINDS: Final[tuple[tuple[FileKind, bytes, str], ...]] = (
    ("backup", rb"RKVSNAP", "a backup of raftkv; use 'raftkv snapshot restore FILE'"),
    ("backup", rb"\0{8}.{8}\xed\xda\x0c\xed", "a snapshot of etcd; use 'raftkv snapshot restore FILE'"),
    ("other", rb"RKVARCH", "a file of an archive; use 'raftkv snapshot restore --archive' with its folder"),
    ("other", rb"RKVSEGM", "a file of a node's log; use 'raftkv wal' with its data directory"),
    *(("other", start, f"a {name} file; unpack it with '{command}' first") for start, name, command in _PACKINGS),
    (
        "dump",
        rb'[\s\[]*\{\s*"(key|key_base64|header|kvs|count|flags|incomplete_export)"',
        "a list of keys in JSON; use 'raftkv import FILE'",
    ),
    ("configuration", _LINE + rb"raft:", "the configuration of a node; use 'raftkv run FILE', or the option --config"),
    ("accounts", _LINE + rb"(users|roles|namespaces):", "a file of accounts; use 'raftkv auth apply FILE'"),
)


def is_content(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is certainly the content of a file, which may be a secret; an error must not quote it.

    A password cannot be recognized, so no error quotes the path of a secret's file unless that exists.
    """
    return not os.path.lexists(path) and re.search(_CONTENT, os.fsdecode(path).strip()) is not None


def pieces_of(file: IO[bytes], *, one_line: bool = False) -> Iterator[bytes]:
    """Yield the rest of a user's file, or its next line; also if a parent process has made it non-blocking."""
    while True:
        if one_line:  # at a pause, readline() returns b"" as at the end, and read() returns None
            piece = file.readline(BEGINNING_BYTES) or file.read(1)
        elif isinstance(file, io.BufferedReader) and _is_non_blocking_terminal(file):
            piece = file.raw.read(BEGINNING_BYTES)  # the buffer would hide a Ctrl-D that arrives with a line
        else:
            piece = file.read(BEGINNING_BYTES)
        if piece == b"":
            return
        if piece is None:
            import select

            select.select([file], [], [])
            continue
        yield piece
        if one_line and piece.endswith(b"\n"):
            return
        if len(piece) < BEGINNING_BYTES and file.isatty() and not _is_non_blocking_terminal(file):
            return  # another call would wait for a second Ctrl-D


def _is_non_blocking_terminal(file: IO[bytes]) -> bool:
    return os.name != "nt" and file.isatty() and not os.get_blocking(file.fileno())


def read_input(file: IO[bytes], name: object, *, expected: FileKind | None = None, one_line: bool = False) -> bytes:
    """Return the rest of a user's file, or its next line. Whatever is needed whole is read with this function.

    :param name: of the file, for the error.
    :param expected: if the file is too large and of another known kind, the error says which.
    :raises OSError: it cannot be read, or is far larger than any value, transaction or file of settings.
    """
    data = bytearray()
    for piece in pieces_of(file, one_line=one_line):  # a single call would reserve the whole limit
        data += piece
        if len(data) > MAX_TEXT_BYTES:
            raise OSError(errno.EFBIG, other_kind(data, expected) or f"it {TOO_LARGE}", str(name))
    return bytes(data)


def read_file(path: str | os.PathLike[str], expected: FileKind | None = None) -> bytes:
    """Return the content of a user's file, as :func:`read_input` does."""
    with open(path, "rb") as file:
        return read_input(file, path, expected=expected)


class NotUtf8(OSError):
    """A user's file has another encoding. Like any file that cannot be read, it has the cause in ``strerror``."""

    def __init__(self, line: int) -> None:
        super().__init__(errno.EILSEQ, f"line {line} is not UTF-8; save the file in UTF-8")


def decode_text(data: bytes) -> str:
    """Return the text in a user's file, without a byte order mark.

    :raises NotUtf8: it has another encoding.
    """
    if b"\0" in data[:2]:  # ASCII in UTF-16 without a mark would be valid UTF-8
        raise NotUtf8(1)
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise NotUtf8(error.object.count(b"\n", 0, error.start) + 1) from None


def read_secret(path: str) -> str:
    """Return the short text in a file with a token or a login, without the white space around it.

    :raises OSError: it cannot be read.
    """
    with open(path, "rb") as file:
        return decode_text(file.read(_MAX_SECRET_BYTES)).strip()


def read_yaml_file(path: str | os.PathLike[str], expected: FileKind) -> tuple[str, str]:
    """Return the text in a file of settings, or else the reason if it is of another kind or too large to try.

    :raises OSError: it cannot be read.
    """
    data = read_file(path, expected)
    reason = other_kind(data, expected) or _reason_not_to_parse(data, expected)
    return "" if reason else decode_text(data), reason


def may_quote(text: str, expected: Literal["configuration", "accounts"]) -> bool:
    """Return whether a file with mistakes was meant to be of this kind, so that an error may show parts of it.

    Parsing cannot decide this: a password may be a mapping or a tag in YAML, and PyYAML's errors quote the text.
    """
    pattern = rf"""\b({_USUAL_KEYS[expected]})(["']\s*:|\s*:(\s|$))"""
    return re.search(pattern, text, re.IGNORECASE) is not None


def _reason_not_to_parse(data: bytes, expected: FileKind) -> str:
    """PyYAML takes seconds and up to 200 MB for each MiB. Only a file of accounts can be valid with so much content."""
    content = bytearray()
    for line in re.finditer(_YAML_LINE, data):
        if not line[0].startswith(b"#"):
            content += line[0] + b"\n"
        if len(content) > _MAX_YAML_BYTES:
            is_accounts = expected == "accounts" and re.search(_ACCOUNTS_SECTION, content[:400])
            return (
                ""
                if is_accounts
                else f"it has more than {_MAX_YAML_BYTES >> 20} MiB, so this is probably the wrong file"
            )
    return ""


def other_kind(beginning: bytes | bytearray, expected: FileKind | None) -> str:
    """Return what a file is and what to do with it; empty if it is unknown or of the expected kind."""
    beginning = beginning.removeprefix(BOM_UTF8)
    for kind, start, text in _KINDS:
        if re.match(start, beginning[:BEGINNING_BYTES], re.DOTALL):
            if expected == "map" and kind in ("dump", *_USUAL_KEYS) and not re.match(_RECORD, beginning):
                return ""
            return "" if kind == expected else f"this is {text}"
    return ""
