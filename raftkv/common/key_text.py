"""How keys, which are bytes, appear in JSON and in Python's strings. A key is *binary* if it is not UTF-8.

In JSON, a binary key is in ``key_base64``. Responses also have ``key``, with escapes such as ``\\xfd``, for people and
for clients that require this field. In Python it is a ``str`` with the error handler ``surrogateescape``, like the name
of a file.
"""

from binascii import b2a_base64
from collections.abc import Sequence
from typing import Any, Final

NAMESPACE_MARK: Final = b"\xff"  #: no key of a client begins with it, so all of them sort before it
MARK_IS_RESERVED: Final = "must not begin with the byte 0xFF, which is reserved"


def is_text(key: bytes) -> bool:
    """Return whether a key is UTF-8."""
    if key.isascii():
        return True
    try:
        key.decode()
    except UnicodeDecodeError:
        return False
    return True


def decode_key(key: bytes) -> str:
    """Return a key as a string, from which :func:`encode_key` returns the same bytes."""
    return key.decode("utf-8", "surrogateescape")


def encode_key(key: str) -> bytes:
    """Return the bytes of a key.

    :raises UnicodeEncodeError: it has a surrogate that stands for no byte.
    """
    return key.encode("utf-8", "surrogateescape")


def escaped_key(key: bytes) -> str:
    """Return a key as valid text. That of a binary key does not identify it: a text key may look the same."""
    return key.decode("utf-8", "backslashreplace")


def key_fields(key: bytes, name: str = "key") -> dict[str, Any]:
    """Return the JSON fields for a key, a prefix or a bound in a response."""
    try:
        return {name: key.decode()}
    except UnicodeDecodeError:
        return {name: escaped_key(key), f"{name}_base64": base64_text(key)}


def key_list_fields(keys: Sequence[bytes], name: str = "keys") -> dict[str, Any]:
    """Return the JSON fields for a list of keys in a response. If one is binary, a second list has all in Base64."""
    try:
        return {name: [key.decode() for key in keys]}
    except UnicodeDecodeError:
        return {name: list(map(escaped_key, keys)), f"{name}_base64": list(map(base64_text, keys))}


def base64_text(data: bytes) -> str:
    """Return bytes in Base64."""
    return b2a_base64(data, newline=False).decode()
