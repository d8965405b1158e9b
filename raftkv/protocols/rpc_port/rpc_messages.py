"""The messages of the RPC port. Their numbers and elements are part of the protocol.

The sender chooses a number for each request, and the response repeats it. Responses may arrive in any order.

Clients write with WRITE, which takes every command of :mod:`raftkv.kvstore.commands` for keys, leases and
locks. They read keys with GET. All other reads are a CALL with one of these names:

- ``record``: ``key`` (bin), ``revision`` -> ``record`` or nil; for stale reads also ``staleness_ms``.
- ``range``: ``prefix``, or ``start`` and ``end`` (bin); ``delimiter`` (bin), ``limit``, ``continue`` (str),
  ``reverse``, ``keys_only``, ``revision`` -> ``items`` (pairs of key and record), ``folders``, ``count`` of all keys in
  the range, ``continue`` (str or nil), ``revision``. A response ends after 1,000 records and folders or 1 MiB, and then
  has a ``continue`` for the next request. It can end earlier if memory is short. With ``count_only`` -> ``count``,
  ``revision``.
- ``lease``: ``lease``, ``limit`` of keys, ``after`` (bin), the last key of the previous response -> ``ttl_ms``,
  ``remaining_ms``, ``count`` of all keys, ``keys``, at most 1,000.
- ``leases``: ``limit``, ``continue`` -> ``leases`` (each with number, ttl_ms, remaining_ms and count of keys),
  ``count``, ``continue``; at most 1,000.

All of them also take ``consistency`` and ``max_stale_ms``, like GET. A missing or nil argument means no limit, or the
current revision. Unknown arguments are refused. The tokens of ``continue`` are those of the HTTP API. The response
to an unknown CALL is ``not_found``. The arguments of a CALL have at most 256 KiB.

The call ``login`` takes ``token``, or ``user`` and ``password``, and optionally ``namespace`` -> ``user``. It applies
to all later requests of the connection; with a password, to those after its response.

Clients can also use the calls ``leader``, ``cluster``, ``status`` and, for a node that joins, ``join``. All other calls
are for nodes, and ``forbidden`` to clients. Watches, elections and waiting for a lock are available over HTTP only.
"""

import struct
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

import msgpack

from raftkv.errors import OutcomeUnknown
from raftkv.interfaces import Consistency, Result
from raftkv.kvstore.commands import MAX_READ_BYTES, OK, RECORD_BYTES
from raftkv.protocols.framing import MIB, FrameLimits, pack
from raftkv.protocols.rpc_port.rpc_errors import encode_error

# Requests. 0 and 1 are reserved for the handshake.
WRITE: Final = 2  # (WRITE, request_id, commands, flags)       -> one result for each command
#                   (WRITE, request_id, commands, FORWARDED, ((caller, number of commands), ...))
#                   (WRITE, request_id, commands, FORWARDED, callers as above or (), term)
GET: Final = 3  # (GET, request_id, keys, consistency)         -> one record for each key, or nil
#                 (GET, request_id, keys, stale, max_stale_ms or nil) -> the same, with the maximum age of the state
CALL: Final = 4  # (CALL, request_id, name, arguments)         -> the value that the call returns
PING: Final = 5  # (PING, request_id)                          -> nil

# Responses.
RESULT: Final = 20  # (RESULT, request_id, value)
#                     (RESULT, request_id, records, staleness_ms or nil), to a GET with max_stale_ms
ERROR: Final = 21  # (ERROR, request_id, code, message, outcome, details)
POSITION: Final = 22  # (POSITION, applied index, term, revision), before the results of a node's WRITE

FORWARDED: Final = 1  # flag of a WRITE from another node, which must not be forwarded again (B64)

CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "lease", "stale")  # GET has the index
CONSISTENCY_NUMBERS: Final[dict[Consistency, int]] = {name: number for number, name in enumerate(CONSISTENCIES)}

MAX_STALE_MS: Final = 31_536_000_000  #: one year
MAX_ITEMS: Final = 1024  #: commands of one WRITE, keys of one GET
MAX_REQUEST_ID: Final = 2**63

#: The default for both sides of a client's connection; a node can have others on its own port.
RPC_LIMITS: Final = FrameLimits(max_message_bytes=8 * MIB, max_array_length=MAX_ITEMS, max_map_length=256)
#: Between members, whatever their settings: a longer array would close the connection, which all clients of a follower
#: share. No result has more records, and no transaction as many operations.
NODE_LIMITS: Final = replace(RPC_LIMITS, max_array_length=MAX_READ_BYTES // RECORD_BYTES)

# (RESULT, request id, ((OK, revision),)) with all numbers as 8 bytes; msgpack accepts these also for small numbers.
_WRITTEN: Final = struct.Struct(">3sQ4sQ")
_WRITTEN_START: Final = bytes((0x93, RESULT, 0xCF))
_WRITTEN_MIDDLE: Final = bytes((0x91, 0x92, OK, 0xCF))
_ARRAY_16: Final = 0xDC  # msgpack's array with a length of two bytes


def pack_result(request_id: int, results: Sequence[Result], max_bytes: int) -> bytes:
    """Pack the response to one write, or an error if it is too large.

    The other side would close the connection after a message that is too large, and lose all pending requests.
    """
    frame = pack((RESULT, request_id, results))
    if len(frame) > max_bytes:
        error = OutcomeUnknown("the commands were applied, but their results are too large for a message")
        frame = pack((ERROR, request_id, *encode_error(error)))
    return frame


def pack_results(ids: Sequence[tuple[int, int]], results: Sequence[Result]) -> bytes:
    """Pack the responses to several writes of one command each, separated by newlines.

    Nearly all results are those of a put. Packing these with a fixed format takes half the time of msgpack.

    :param ids: pairs that start with the request id.
    """
    written, start, middle = _WRITTEN.pack, _WRITTEN_START, _WRITTEN_MIDDLE
    return b"\n".join(
        [
            written(start, each[0], middle, result[1])
            if len(result) == 2 and result[0] == OK and type(result[1]) is int
            else pack((RESULT, each[0], (result,)))
            for each, result in zip(ids, results, strict=True)
        ]
    )


class PackedRange(NamedTuple):
    """The response to ``range``.

    :ivar items: each one packed by itself.
    :ivar fields: all others.
    """

    items: list[bytes]
    fields: dict[str, Any]

    def frame(self, request_id: int) -> bytes:
        """Return the message."""
        head = pack((RESULT, request_id, {**self.fields, "items": None}))[:-1]  # without the nil
        return b"".join([head, struct.pack(">BH", _ARRAY_16, len(self.items)), *self.items])


def pack_items(items: Sequence[tuple[bytes, Any]]) -> list[bytes]:
    """Pack each key with its record."""
    return list(map(pack, items))


def request_id_of(head: bytes) -> int | None:
    """Return the number of an incomplete request, or ``None`` if it is malformed or too short."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(head)
    try:
        unpacker.read_array_header()
        kind, request_id = unpacker.unpack(), unpacker.unpack()
    except msgpack.UnpackException, ValueError:
        return None
    is_valid = type(kind) is int and type(request_id) is int and 0 <= request_id < MAX_REQUEST_ID
    return request_id if is_valid else None
