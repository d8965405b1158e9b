"""Reads the credentials and the namespace of a request. :mod:`raftkv.access` decides what they are worth."""

import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Final
from zlib import crc32

from raftkv.access.credentials import MALFORMED_CREDENTIALS, NO_CREDENTIALS, Credentials
from raftkv.errors import Forbidden

NAMESPACE_PATH: Final = b"/ns/"

_NAMESPACE: Final = re.compile(rb"%b([a-z0-9._-]{1,64})(?=/)" % NAMESPACE_PATH)
# A token of digits is that of a lock.
_SECRET: Final = re.compile(rb"rkv_[\w-]{43}|(?<=password=)[^&]+|(?<=token=)(?![0-9]+(?:&|$))[^&]+", re.IGNORECASE)


def without_secrets(target: bytes) -> bytes:
    """Return the path and query of a request for the log. Credentials have no effect there, but people try them."""
    return _SECRET.sub(b"***", target)


def split_namespace(path: bytes) -> tuple[str, bytes]:
    """Return the name in ``/ns/NAME`` and the rest of the path; an empty name and the whole path without it."""
    found = _NAMESPACE.match(path)
    return ("", path) if found is None else (found[1].decode("ascii"), path[found.end() :])


def credentials_of(headers: Mapping[bytes, bytes]) -> Credentials:
    """Return the credentials in ``Authorization``."""
    return _authorization(headers[b"authorization"]) if b"authorization" in headers else NO_CREDENTIALS


def cookie_credentials(headers: Mapping[bytes, bytes], history_id: str) -> Credentials:
    """Return the credentials in the cookie of a page of this cluster.

    The caller has compared ``Origin`` with ``Host``. ``SameSite`` alone admits pages of other ports and subdomains.

    :raises Forbidden: another page has made the browser send the cookie.
    """
    cookie = re.search(rb"(?:^|[;,] ?)%b=([^;,]+)" % _cookie_name(history_id), headers[b"cookie"])
    if cookie is None:
        return NO_CREDENTIALS
    site = headers.get(b"sec-fetch-site", b"same-origin" if b"origin" in headers else b"none")
    if site not in (b"same-origin", b"none"):
        raise Forbidden("the cookie of a login is only accepted from pages of this node")
    return NO_CREDENTIALS if site == b"none" else Credentials(token=cookie[1], is_cookie=True)


def _authorization(header: bytes) -> Credentials:
    try:
        scheme, value = header.split()
        if scheme.lower() == b"bearer":
            return Credentials(value)
        pair = b64decode(value, validate=True)
    except ValueError:
        return MALFORMED_CREDENTIALS
    try:
        text = pair.decode("utf-8")
    except UnicodeDecodeError:
        text = pair.decode("latin-1")  # as Python's requests sends it
    user, colon, password = text.partition(":")
    user = user.replace("%3A", ":")  # Basic has no other way to send a name with a colon
    is_valid = scheme.lower() == b"basic" and user and colon
    return Credentials(user=user, password=password) if is_valid else MALFORMED_CREDENTIALS


def _cookie_name(history_id: str) -> bytes:
    """Return a name for each cluster: the ports of a host share their cookies, and equal files give one cluster id."""
    return b"raftkv_token_%08x" % crc32(history_id.encode())


def cookie_header(token: str, history_id: str, *, is_tls: bool) -> tuple[bytes, bytes]:
    """Return the header that stores a token until the browser is closed, or deletes it if ``token`` is empty."""
    attributes = b"Path=/; HttpOnly; SameSite=Strict" + b"; Secure" * is_tls + (b"" if token else b"; Max-Age=0")
    return b"Set-Cookie", b"%b=%b; %b" % (_cookie_name(history_id), token.encode("ascii"), attributes)
