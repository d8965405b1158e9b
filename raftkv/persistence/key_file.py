"""The file that ``encryption.keyFile`` names: one line ``ID KEY`` for each key, the active one first.

A key is 32 bytes in base64 or hex. A first line ``none`` means that no key is active. Errors never quote a line, since
it may contain a key.
"""

import base64
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.common.file_kinds import decode_text
from raftkv.errors import ConfigurationError

NO_KEY: Final = "none"  #: in place of the id of a key: not encrypted
KEY_BYTES: Final = 32
MAX_ID_BYTES: Final = 32  #: shorter than an encoded key, so that a key is never reported as an id

_ID: Final = re.compile(rf"[\w.-]{{1,{MAX_ID_BYTES}}}", re.ASCII)
_HEX: Final = re.compile(r"[0-9a-fA-F]{64}")
_BASE64: Final = re.compile(r"[\w+/-]{43}=?", re.ASCII)
_CHECK_BYTES: Final = 8
_MAX_FILE_BYTES: Final = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterKeys:
    """The content of a key file; by default, there is none.

    :ivar active: id of the key for new files, or :data:`NO_KEY`.
    :ivar by_id: in the order of the file.
    :ivar path: of the file, for errors.
    """

    active: str = NO_KEY
    by_id: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    path: str = ""

    def check_values(self) -> dict[str, str]:
        """Return a public value for each key, by which nodes compare their keys.

        It is the output of a pseudorandom function, with another personalization than the one for the keys of files.
        """
        return {
            name: hashlib.blake2b(key=key, person=b"raftkv key check", digest_size=_CHECK_BYTES).hexdigest()
            for name, key in self.by_id.items()
        }


def needs_keys(status: Mapping[str, Any]) -> bool:
    """Return whether the node with this status has or writes encrypted files."""
    keys = status.get("encryption")
    return keys is not None and {keys["active"], *keys["in_use"]} != {NO_KEY}


def load_keys(path: str | None) -> MasterKeys:
    """Read a key file; without a path, there are no keys.

    :raises raftkv.errors.ConfigurationError: it is unreadable or malformed.
    """
    return parse_keys(read_key_lines(path), path) if path else MasterKeys()


def read_key_lines(path: str) -> list[str]:
    """Return the lines of a key file.

    :raises raftkv.errors.ConfigurationError: it is unreadable.
    """
    try:
        with open(path, "rb") as file:
            data = file.read(_MAX_FILE_BYTES + 1)
        if len(data) > _MAX_FILE_BYTES:
            raise ConfigurationError(f"{path} is not a key file: it is larger than 1 MiB")
        return decode_text(data).splitlines()
    except OSError as error:
        raise ConfigurationError(f"cannot read the key file {path}: {error.strerror}") from None


def words_of(line: str) -> list[str]:
    """Return the words of a line without its comment."""
    return line.partition("#")[0].split()


def key_line(key_id: str, key: bytes) -> str:
    """Return the line for a key."""
    return f"{key_id} {base64.b64encode(key).decode()}"


def parse_keys(lines: list[str], path: str) -> MasterKeys:
    """Return the keys in the lines of a file.

    :raises raftkv.errors.ConfigurationError: a line is malformed, or the file is empty.
    """
    active, by_id = "", dict[str, bytes]()
    for number, words in enumerate(map(words_of, lines), 1):
        if not words:
            continue
        place, key_id = f"{path}, line {number}", words[0]
        if key_id == NO_KEY:
            if active or len(words) > 1:
                raise ConfigurationError(f"{place}: '{NO_KEY}' is allowed only before all keys, alone in its line")
        elif len(words) != 2 or not _ID.fullmatch(key_id):
            raise ConfigurationError(
                f"{place}: expected an ID of up to {MAX_ID_BYTES} letters, digits, '.', '_' or '-', a space, and a key"
            )
        elif key_id in by_id:
            raise ConfigurationError(f"{place}: there is already a key {key_id}")
        elif _HEX.fullmatch(words[1]):
            by_id[key_id] = bytes.fromhex(words[1])
        elif _BASE64.fullmatch(words[1]):
            by_id[key_id] = base64.urlsafe_b64decode(words[1].rstrip("=") + "=")
        else:
            raise ConfigurationError(f"{place}: expected a key of {KEY_BYTES} bytes in base64 or hex")
        active = active or key_id
    if not active:  # an incomplete copy must not turn encryption off
        raise ConfigurationError(f"the key file {path} contains no key")
    return MasterKeys(active=active, by_id=by_id, path=path)
