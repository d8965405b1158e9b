"""The call ``log_entries``, by which a node with a damaged log fetches the missing entries from other nodes.

It is sent between nodes over the RPC port, and any member responds, also if it is a follower or its own log is damaged.
"""

from collections.abc import Mapping
from typing import Any, Final

from raftkv.errors import BadRequest, ProtocolViolation
from raftkv.interfaces import EntriesAnswer, EntriesRequest
from raftkv.raft.messages import Entry, EntryKind

LOG_ENTRIES: Final = "log_entries"  #: name of the call
MAX_ENTRIES: Final = 512  #: in one response
MAX_ANSWER_BYTES: Final = 1024 * 1024  #: payloads of one response; a larger entry is sent alone
_MAX_NUMBER: Final = 1 << 62
_NAMES: Final = ("anchor_index", "anchor_term", "first", "stop")
_KINDS: Final = {int(kind): kind for kind in EntryKind}


def encode_request(request: EntriesRequest) -> dict[str, Any]:
    """Return the arguments of the call."""
    return {name: getattr(request, name) for name in _NAMES}


def decode_request(arguments: Mapping[str, Any]) -> EntriesRequest:
    """Return the request for these arguments.

    :raises raftkv.errors.BadRequest: they are invalid.
    """
    numbers = [arguments.get(name) for name in _NAMES]
    if not all(type(number) is int and 0 < number < _MAX_NUMBER for number in numbers):
        raise BadRequest(f"{LOG_ENTRIES}: {', '.join(_NAMES)} expected positive numbers")
    request = EntriesRequest(**dict(zip(_NAMES, numbers, strict=True)))  # type: ignore[arg-type]  # checked above
    if not request.first <= request.stop <= request.anchor_index + 1:
        raise BadRequest(f"{LOG_ENTRIES}: invalid range {request.first} to {request.stop}")
    return request


def encode_answer(answer: EntriesAnswer) -> dict[str, Any]:
    """Return the response."""
    return {
        "previous_term": answer.previous_term,
        "entries": [(entry.term, int(entry.kind), entry.payload) for entry in answer.entries],
        "is_damaged": answer.is_damaged,
    }


def decode_answer(request: EntriesRequest, value: Any) -> EntriesAnswer:
    """Return the answer in a response.

    :raises raftkv.errors.ProtocolViolation: it is malformed.
    """
    if not isinstance(value, Mapping):
        raise ProtocolViolation(f"{LOG_ENTRIES}: expected a map")
    previous_term, entries, is_damaged = (value.get(name) for name in ("previous_term", "entries", "is_damaged"))
    if (
        not (previous_term is None or (type(previous_term) is int and 0 <= previous_term < _MAX_NUMBER))
        or not isinstance(entries, tuple | list)
        or type(is_damaged) is not bool
        or len(entries) > min(MAX_ENTRIES, request.stop - request.first)
    ):
        raise ProtocolViolation(f"{LOG_ENTRIES}: malformed response")
    return EntriesAnswer(
        previous_term=previous_term,
        entries=tuple(_decode_entry(index, entry) for index, entry in enumerate(entries, request.first)),
        is_damaged=is_damaged,
    )


def _decode_entry(index: int, value: Any) -> Entry:
    if (
        not isinstance(value, tuple | list)
        or len(value) != 3
        or type(value[0]) is not int
        or not 0 < value[0] < _MAX_NUMBER
        or type(value[1]) is not int
        or value[1] not in _KINDS
        or type(value[2]) is not bytes
    ):
        raise ProtocolViolation(f"{LOG_ENTRIES}: malformed entry {index}")
    return Entry(index=index, term=value[0], kind=_KINDS[value[1]], payload=value[2])
