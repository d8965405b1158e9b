"""Secrets that can be recognised, and the search for them after each functional test (B71)."""

import base64
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_MARK = b"canary-secret"
PASSWORD = f"{_MARK.decode()}-1"  #: for all users of the tests; a wrong or a new one should contain it
# Basic authentication shifts the password by the length of the name, which gives three encodings.
_ENCODED = [base64.b64encode(_MARK[shift:])[:12] for shift in range(3)]
_SECRETS = [re.compile(each) for each in (rb"rkv_[\w-]{43}", b"PRIVATE KEY", *map(re.escape, (_MARK, *_ENCODED)))]
_HASH = re.compile(rb"\$argon2id\$[^$\s]+\$[^$\s]+\$[\w+/]{8}")
_PIECE_BYTES = 1 << 18
_ZEROS = bytes(_PIECE_BYTES)
_OVERLAP_BYTES = 100


def secrets_in(data: bytes, *, allows_hashes: bool = False) -> list[bytes]:
    """Return the first password, token, private key and password hash, each with the text around it."""
    matches = (pattern.search(data) for pattern in (_SECRETS if allows_hashes else (*_SECRETS, _HASH)))
    return [data[max(0, match.start() - 80) : match.end() + 20] for match in matches if match]


def secrets_in_file(path: Path, *, allows_hashes: bool = False) -> Iterator[str]:
    """Yield the secrets in a file of any size."""
    with suppress(FileNotFoundError), path.open("rb") as file:  # a daemon that was just killed may remove it
        before = b""
        while piece := file.read(_PIECE_BYTES):
            if piece == _ZEROS[: len(piece)]:  # most of a log segment
                continue
            yield from (f"{path}: {found!r}" for found in secrets_in(before + piece, allows_hashes=allows_hashes))
            before = piece[-_OVERLAP_BYTES:]
