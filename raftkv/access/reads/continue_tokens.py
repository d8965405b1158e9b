"""Tokens for ``continue``: where the next page of a response starts.

Any node of the cluster can read the token of another, since it is sealed only with the cluster id. The id is not
secret, so the seal does not stop an attacker. It detects tokens that were truncated, altered, or made for another
request or cluster, and must not be used as a position in this range. A forged token gains nothing: the types are
checked here, and the range checks that the position is within it.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import Error
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

import msgpack

from raftkv.errors import BadRequest

_SEAL_BYTES: Final = 12
_MAX_ELEMENTS: Final = 8  # of a position; a client can forge the seal, and nested arrays reserve their whole length
_SHOWN_BYTES: Final = 80  # of an invalid token, in the message

Position = tuple[Any, ...]


class ContinueTokens:
    """Creates and reads tokens.

    :param cluster_id: returns the id of the cluster; called for each token.
    """

    def __init__(self, cluster_id: Callable[[], str]) -> None:
        self._cluster_id = cluster_id

    def seal(self, request: Position, position: Position) -> str:
        """Return the token for a position.

        :param request: a tuple for msgpack that must be the same in the next request.
        :param position: a tuple for msgpack.
        """
        payload = msgpack.packb(position)
        return urlsafe_b64encode(self._seal_of(request, payload) + payload).rstrip(b"=").decode("ascii")

    def open(self, request: Position, token: bytes, types: tuple[type, ...]) -> Position:
        """Return the position in a token.

        :param types: of the elements of the position.
        :raises BadRequest: the token is invalid, or was made for another request.
        """
        try:
            sealed = urlsafe_b64decode(token + b"=" * (-len(token) % 4))
        except Error, ValueError:
            sealed = b""
        seal, payload = sealed[:_SEAL_BYTES], sealed[_SEAL_BYTES:]
        # The decoder ignores characters outside of Base64, so encode again to detect altered tokens.
        if seal == self._seal_of(request, payload) and urlsafe_b64encode(sealed).rstrip(b"=") == token:
            position = _unpacked(payload)
            if type(position) is tuple and tuple(map(type, position)) == types:
                return position
        raise not_ours(token)

    def _seal_of(self, request: Position, payload: bytes) -> bytes:
        sealed = msgpack.packb((self._cluster_id(), request, payload))
        return blake2b(sealed, digest_size=_SEAL_BYTES, person=b"raftkv continue").digest()


def not_ours(token: bytes) -> BadRequest:
    """Return the error for an invalid token."""
    shown = token[:_SHOWN_BYTES].decode("utf-8", "backslashreplace")
    more = "…" if len(token) > _SHOWN_BYTES else ""
    return BadRequest(f"continue: invalid token, or made for another request: {shown!r}{more}")


def _unpacked(payload: bytes) -> Any:
    try:
        return msgpack.unpackb(payload, use_list=False, max_array_len=_MAX_ELEMENTS, max_map_len=0, max_ext_len=0)
    except Exception:
        # Unpacking raises several classes without a common base; none of them is possible for a valid token.
        return None
