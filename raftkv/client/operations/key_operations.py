"""Operations on keys and ranges, on the history of the store, and the request that opens a watch."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NoReturn

from raftkv.client.model import Counter, DeletedRange, Event, EventType, Page
from raftkv.client.operations.answers import Answer
from raftkv.client.operations.json_codec import encode_json
from raftkv.client.operations.operation import (
    JSON_HEADERS,
    RAW,
    Operation,
    Query,
    fence_headers,
    path_segment,
    query_string,
    read_query,
    read_staleness,
    seconds_text,
    value_fields,
)
from raftkv.client.operations.wire_types import WirePage, WirePoll, WireRecord, decode, decode_field, events_of
from raftkv.client.results import (
    Deleted,
    Record,
    UnexpectedAnswer,
    Written,
    key_bytes,
)
from raftkv.client.validation import EXISTS, LATEST, CheckedFence, Condition, Edges, Reading, positive, range_edges
from raftkv.errors import BadRequest

PAGE_BYTES: Final = 2 * 1024 * 1024  #: at which a page ends, if the client has chosen its size
_JSON_ONLY: Mapping[str, str] = {"Accept": "application/json"}
_WITH_BUDGET: Mapping[str, str] = {**_JSON_ONLY, "X-Raft-Page-Bytes": str(PAGE_BYTES)}


def put(
    key: bytes,
    value: bytes,
    condition: Condition = None,
    lease: int | None = None,
    ttl: float | None = None,
    fence: CheckedFence = None,
) -> Operation[Written]:
    """Set a key."""
    query: Query = [] if lease is None else [("lease", str(lease))]
    if ttl is not None:
        query.append(("ttl", seconds_text(ttl)))
    return Operation(
        method="PUT",
        target=_path_of(key) + query_string(query) if query else _path_of(key),
        headers={"Content-Type": RAW, **_condition_headers(condition), **fence_headers(fence)},
        body=value,
        read=lambda answer: decode(Written, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        is_shareable=True,
        key=key,
        fence=fence,
        lease=lease or 0,
    )


def delete(key: bytes, condition: Condition, fence: CheckedFence) -> Operation[Deleted]:
    """Delete a key."""
    return Operation(
        method="DELETE",
        target=_path_of(key),
        headers={**_condition_headers(condition), **fence_headers(fence)},
        read=lambda answer: decode(Deleted, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        is_shareable=True,
        key=key,
        fence=fence,
    )


def get_record(key: bytes, reading: Reading) -> Operation[Record | None]:
    """Read a key with its revisions."""
    return _get(
        key, reading, _JSON_ONLY, lambda answer: decode(WireRecord, answer.body).to_record(read_staleness(answer))
    )


def get_text(key: bytes, reading: Reading) -> Operation[str | None]:
    """Read a value as text. The result is :exc:`~raftkv.client.results.ValueNotText` if it is not UTF-8."""
    return _get(key, reading, _JSON_ONLY, lambda answer: decode(WireRecord, answer.body).to_text())


def get_bytes(key: bytes, reading: Reading) -> Operation[bytes | None]:
    """Read a value as bytes, without base64."""
    return _get(key, reading, {"Accept": RAW}, _read_raw)


def in_json(raw: Operation[Any]) -> Operation[Any]:
    """Return an operation of :func:`get_bytes` with a response in JSON, which shows whether it was cut."""
    return replace(raw, headers=_JSON_ONLY, read=lambda answer: decode(WireRecord, answer.body).to_record().value)


def increment(key: bytes, by: int, ttl: float | None, fence: CheckedFence) -> Operation[Counter]:
    """Add to the decimal number that is the key's value."""
    return Operation(
        method="POST",
        target="/v1/increment",
        headers={**JSON_HEADERS, **fence_headers(fence)},
        body=encode_json(increment_fields(key, by, ttl)),
        read=lambda answer: decode(Counter, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        is_shareable=True,
        key=key,
        fence=fence,
    )


def increment_fields(key: bytes, by: int, ttl: float | None) -> dict[str, object]:
    """Return the JSON of an increment."""
    return {**value_fields(key, "key"), "by": by, **({} if ttl is None else {"ttl": ttl})}


def compact(revision: int) -> Operation[int]:
    """Discard the history before a revision. The result is the oldest revision that can still be read."""
    return Operation(
        method="POST",
        target="/v1/compact",
        headers=JSON_HEADERS,
        body=encode_json({"revision": revision}),
        read=lambda answer: decode_field("compact_revision", int, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
    )


def _condition_headers(condition: Condition) -> dict[str, str]:
    if condition is None:
        return {}
    return {"If-Match": "*" if condition == EXISTS else f'"{condition}"'} if condition else {"If-None-Match": "*"}


def _get[T](
    key: bytes, reading: Reading, headers: Mapping[str, str], read: Callable[[Answer], T]
) -> Operation[T | None]:
    query = read_query(reading)
    return Operation(
        method="GET",
        target=_path_of(key) + query_string(query) if query else _path_of(key),
        headers=headers,
        read=read,
        prefer_leader=reading.consistency != "stale",
        is_shareable=not query,
        key=key,
        none_if_missing=True,
    )


def _path_of(key: bytes) -> str:
    return "/v1/kv/" + path_segment(key)


def _read_raw(answer: Answer) -> bytes:
    # Check the type, because any page of another server would look like a value otherwise.
    found = answer.headers.get("content-type", "")
    if found.partition(";")[0].strip().lower() != RAW:
        raise UnexpectedAnswer(answer.status, f"Content-Type: found {found!r}, expected {RAW!r}")
    if answer.may_be_cut:
        raise UnexpectedAnswer(answer.status, "the value has no length, so it may be incomplete")
    return answer.body


def page(
    edges: Edges,
    reading: Reading = LATEST,
    *,
    limit: int | None = None,
    continue_from: str | None = None,
    reverse: bool = False,
    keys_only: bool = False,
    delimiter: bytes | None = None,
    may_shrink: bool = False,
) -> Operation[Page]:
    """Read a page of a range.

    :param may_shrink: whether the node may end it at :data:`PAGE_BYTES`, and one record is enough after a failure.
    """
    query: Query = [] if continue_from is None else [("continue", continue_from)]
    query += [(name, "true") for name, given in (("reverse", reverse), ("keys_only", keys_only)) if given]
    if delimiter is not None:
        query.append(("delimiter", delimiter))

    def target(size: int | None) -> str:
        limited: Query = [] if size is None else [("limit", str(size))]
        return "/v1/kv" + query_string([*edges.items(), *limited, *query, *read_query(reading)])

    return Operation(
        method="GET",
        target=target(limit),
        short_target=target(1) if may_shrink and limit != 1 else "",
        headers=_WITH_BUDGET if may_shrink else _JSON_ONLY,
        read=lambda answer: decode(WirePage, answer.body).to_page(with_values=not keys_only),
        prefer_leader=reading.consistency != "stale",
    )


def count(edges: Edges, reading: Reading) -> Operation[int]:
    """Count the keys of a range."""
    return Operation(
        method="GET",
        target="/v1/kv" + query_string([*edges.items(), ("count_only", "true"), *read_query(reading)]),
        headers=_JSON_ONLY,
        read=lambda answer: decode_field("count", int, answer.body),
        prefer_leader=reading.consistency != "stale",
    )


def delete_range(edges: Edges, fence: CheckedFence) -> Operation[DeletedRange]:
    """Delete a range, in one revision."""
    return Operation(
        method="DELETE",
        target="/v1/kv" + query_string(list(edges.items())),
        headers=fence_headers(fence),
        read=lambda answer: decode(DeletedRange, answer.body),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        fence=fence,
    )


def watch(
    *,
    key: str | bytes | None = None,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    from_revision: int | None = None,
    only: EventType | None = None,
    previous: bool = True,
    progress_seconds: float,
) -> Operation[NoReturn]:
    """Open a stream of events. The response is read by :class:`~raftkv.client.recipes.watch_program.WatchProgram`.

    :param progress_seconds: the interval of the server's progress messages.
    :raises BadRequest: an argument is invalid.
    """
    query: Query = list(range_edges(prefix, start, end).items())
    if key is not None:
        if query:
            raise BadRequest("key: give only one of key, prefix, or start and end")
        query.append(("key", key_bytes(key)))
    if from_revision is not None:
        query.append(("from_revision", str(positive("from_revision", from_revision))))
    if only is not None:
        if only not in ("put", "delete"):
            raise BadRequest(f"only: found {only!r}, expected put or delete")
        query.append(("filter", only))
    if not previous:
        query.append(("prev_kv", "false"))
    query.append(("progress", seconds_text(progress_seconds)))
    return Operation(
        method="GET",
        target="/v1/watch" + query_string(query),
        headers={"Accept": "text/event-stream"},
        read=_never,
    )


def poll(edges: Edges, after: int, reading: Reading) -> Operation[tuple[list[Event], int]]:
    """Read the next events of a range without waiting for any, and the revision up to which they are complete."""
    query: Query = [*edges.items(), ("from_revision", str(after + 1)), ("prev_kv", "false"), ("poll", "0")]
    return Operation(
        method="GET",
        target="/v1/watch" + query_string(query),
        read=lambda answer: (events_of((found := decode(WirePoll, answer.body)).events, is_whole=True), found.revision),
        prefer_leader=reading.consistency != "stale",
    )


def _never(answer: Answer) -> NoReturn:
    raise UnexpectedAnswer(answer.status, "expected a stream of events")
