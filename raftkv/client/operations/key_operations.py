"""Operations on keys and ranges, on the history of the store, and the request that opens a watch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NoReturn

from raftkv.client.answers import Answer, Fields, fields_of
from raftkv.client.model import Counter, DeletedRange, Event, EventType, FenceLike, LeaseLike, Page
from raftkv.client.operations.operation import (
    JSON_HEADERS,
    RAW,
    Operation,
    Query,
    T,
    fence_headers,
    fence_name,
    json_body,
    path_segment,
    query_string,
    range_fields,
    read_query,
    read_record,
    read_staleness,
    seconds_number,
    seconds_text,
    texts,
)
from raftkv.client.results import (
    Consistency,
    Deleted,
    Record,
    UnexpectedAnswer,
    Written,
    key_bytes,
    text_bytes,
    value_bytes,
)
from raftkv.client.validation import checked_addend, lease_number, positive
from raftkv.errors import BadRequest

_JSON_ONLY: Mapping[str, str] = {"Accept": "application/json"}


def set_value(
    key: str | bytes,
    value: str | bytes,
    *,
    if_mod_revision: int | None = None,
    if_exists: bool = False,
    if_absent: bool = False,
    lease: LeaseLike | None = None,
    ttl: float | None = None,
    lock: FenceLike | None = None,
) -> Operation[Written]:
    """Set a key.

    :raises BadRequest: an argument is invalid.
    """
    encoded = key_bytes(key)
    query: Query = []
    if lease is not None:
        if ttl is not None:
            raise BadRequest("ttl: give either lease or ttl, not both")
        query.append(("lease", str(lease_number(lease))))
    if ttl is not None:
        query.append(("ttl", seconds_text("ttl", ttl)))
    return Operation(
        method="PUT",
        target=_path_of(encoded) + query_string(query),
        headers={
            "Content-Type": RAW,
            **condition_headers(if_mod_revision, if_exists=if_exists, if_absent=if_absent),
            **fence_headers(lock),
        },
        body=value_bytes(value),
        read=_read_written,
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        key=encoded,
        lock=fence_name(lock),
        lease=0 if lease is None else lease_number(lease),
    )


def delete_key(
    key: str | bytes,
    *,
    if_mod_revision: int | None = None,
    if_exists: bool = False,
    lock: FenceLike | None = None,
) -> Operation[Deleted]:
    """Delete a key.

    :raises BadRequest: an argument is invalid.
    """
    encoded = key_bytes(key)
    if if_mod_revision == 0:
        raise BadRequest("if_mod_revision: found 0, which means a missing key; there would be nothing to delete")
    return Operation(
        method="DELETE",
        target=_path_of(encoded),
        headers={**condition_headers(if_mod_revision, if_exists=if_exists), **fence_headers(lock)},
        read=_read_deleted,
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        key=encoded,
        lock=fence_name(lock),
    )


def get_record(
    key: str | bytes,
    consistency: Consistency = "linearizable",
    max_stale: float | None = None,
    revision: int | None = None,
) -> Operation[Record]:
    """Read a key with its revisions.

    :raises BadRequest: an argument is invalid.
    """

    def read(answer: Answer) -> Record:
        return read_record(fields_of(answer), staleness=read_staleness(answer))

    return _get(key, consistency, max_stale, revision, accept="application/json", read=read)


def get_text(
    key: str | bytes,
    consistency: Consistency = "linearizable",
    max_stale: float | None = None,
    revision: int | None = None,
) -> Operation[str]:
    """Read a value as text. The result is :exc:`~raftkv.client.results.ValueNotText` if it is not UTF-8."""

    def read(answer: Answer) -> str:
        return read_record(fields_of(answer)).text

    return _get(key, consistency, max_stale, revision, accept="application/json", read=read)


def get_bytes(
    key: str | bytes,
    consistency: Consistency = "linearizable",
    max_stale: float | None = None,
    revision: int | None = None,
) -> Operation[bytes]:
    """Read a value as bytes, without base64."""
    return _get(key, consistency, max_stale, revision, accept=RAW, read=_read_raw)


def increment(
    key: str | bytes, by: int = 1, *, ttl: float | None = None, lock: FenceLike | None = None
) -> Operation[Counter]:
    """Add to the decimal number that is the key's value.

    :raises BadRequest: ``by`` exceeds 64 bits.
    """
    encoded = key_bytes(key)
    return Operation(
        method="POST",
        target="/v1/increment",
        headers={**JSON_HEADERS, **fence_headers(lock)},
        body=json_body(increment_fields(encoded, checked_addend(by), ttl)),
        read=lambda answer: read_counter(fields_of(answer)),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        key=encoded,
        lock=fence_name(lock),
    )


def increment_fields(key: bytes, by: int, ttl: float | None) -> dict[str, object]:
    """Return the JSON of an increment."""
    return {"key": key.decode("utf-8"), "by": by, **({} if ttl is None else {"ttl": seconds_number("ttl", ttl)})}


def compact(revision: int) -> Operation[int]:
    """Discard the history before a revision. The result is the oldest revision that can still be read.

    :raises BadRequest: the revision is invalid.
    """
    return Operation(
        method="POST",
        target="/v1/compact",
        headers=JSON_HEADERS,
        body=json_body({"revision": positive("revision", revision)}),
        read=lambda answer: fields_of(answer).integer("compact_revision"),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
    )


def condition_headers(
    if_mod_revision: int | None, *, if_exists: bool = False, if_absent: bool = False
) -> dict[str, str]:
    """Return the headers for the condition of a write.

    :raises BadRequest: a negative revision, or more than one condition.
    """
    if (if_mod_revision is not None) + if_exists + if_absent > 1:
        raise BadRequest("if_exists: give only one of if_mod_revision, if_exists and if_absent")
    if if_mod_revision is None:
        return {"If-Match": "*"} if if_exists else {"If-None-Match": "*"} if if_absent else {}
    if isinstance(if_mod_revision, bool) or not isinstance(if_mod_revision, int) or if_mod_revision < 0:
        raise BadRequest(f"if_mod_revision: found {if_mod_revision!r}, expected an integer from 0")
    return {"If-Match": f'"{if_mod_revision}"'} if if_mod_revision else {"If-None-Match": "*"}


def _get(
    key: str | bytes,
    consistency: Consistency,
    max_stale: float | None,
    revision: int | None,
    *,
    accept: str,
    read: Callable[[Answer], T],
) -> Operation[T]:
    encoded = key_bytes(key)
    return Operation(
        method="GET",
        target=_path_of(encoded) + query_string(read_query(consistency, max_stale, revision)),
        headers={"Accept": accept},
        read=read,
        prefer_leader=consistency != "stale",
        key=encoded,
    )


def _path_of(key: bytes) -> str:
    return "/v1/kv/" + path_segment(key)


def _read_written(answer: Answer) -> Written:
    body = fields_of(answer)
    return Written(revision=body.integer("revision"), lease=body.integer("lease") if body.has("lease") else None)


def read_counter(body: Fields) -> Counter:
    """Read the result of an increment."""
    return Counter(value=body.integer("value"), revision=body.integer("revision"))


def _read_deleted(answer: Answer) -> Deleted:
    body = fields_of(answer)
    return Deleted(deleted=body.boolean("deleted"), revision=body.integer("revision"))


def _read_raw(answer: Answer) -> bytes:
    # Check the type, because any page of another server would look like a value otherwise.
    found = answer.headers.get("content-type", "")
    if found.partition(";")[0].strip().lower() != RAW:
        raise UnexpectedAnswer(answer.status, f"Content-Type: found {found!r}, expected {RAW!r}")
    return answer.body


def page(
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    limit: int | None = None,
    continue_from: str | None = None,
    reverse: bool = False,
    keys_only: bool = False,
    delimiter: str | None = None,
    revision: int | None = None,
    consistency: Consistency = "linearizable",
    max_stale: float | None = None,
) -> Operation[Page]:
    """Read a page of a range.

    :raises BadRequest: an argument is invalid.
    """
    query: Query = list(range_fields(prefix, start, end).items())
    if limit is not None:
        query.append(("limit", str(positive("limit", limit))))
    if continue_from is not None:
        query.append(("continue", text_bytes(continue_from, "continue_from")))
    query += [(name, "true") for name, given in (("reverse", reverse), ("keys_only", keys_only)) if given]
    if delimiter is not None:
        query.append(("delimiter", key_bytes(delimiter, "delimiter")))
    query += read_query(consistency, max_stale, revision)
    return Operation(
        method="GET",
        target="/v1/kv" + query_string(query),
        headers=_JSON_ONLY,
        read=lambda answer: read_page(fields_of(answer), with_values=not keys_only),
        prefer_leader=consistency != "stale",
    )


def count(
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    revision: int | None = None,
    consistency: Consistency = "linearizable",
    max_stale: float | None = None,
) -> Operation[int]:
    """Count the keys of a range.

    :raises BadRequest: an argument is invalid.
    """
    query: Query = [*range_fields(prefix, start, end).items(), ("count_only", "true")]
    return Operation(
        method="GET",
        target="/v1/kv" + query_string(query + read_query(consistency, max_stale, revision)),
        headers=_JSON_ONLY,
        read=lambda answer: fields_of(answer).integer("count"),
        prefer_leader=consistency != "stale",
    )


def delete_range(
    *,
    prefix: str | bytes | None = None,
    start: str | bytes | None = None,
    end: str | bytes | None = None,
    lock: FenceLike | None = None,
) -> Operation[DeletedRange]:
    """Delete a range, in one revision.

    :raises BadRequest: there is no ``prefix``, ``start`` or ``end``; an empty ``prefix`` means all keys.
    """
    fields = range_fields(prefix, start, end)
    if not fields:
        raise BadRequest("prefix: give prefix, start or end; prefix='' is every key")
    return Operation(
        method="DELETE",
        target="/v1/kv" + query_string(list(fields.items())),
        headers=fence_headers(lock),
        read=_read_deleted_range,
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lock=fence_name(lock),
    )


def read_page(body: Fields, *, with_values: bool = True) -> Page:
    """Read a page, from a response or from the results of a transaction."""
    folders = body.raw.get("folders") or ()
    if not isinstance(folders, list | tuple):
        raise body.wrong("folders", "a list of strings")
    return Page(
        records=tuple(read_record(record, with_value=with_values) for record in body.objects("kvs")),
        folders=texts(folders, body, "folders"),
        count=body.integer("count"),
        next=body.text("continue") if body.has("continue") else None,
        revision=body.integer("revision"),
    )


def _read_deleted_range(answer: Answer) -> DeletedRange:
    body = fields_of(answer)
    return DeletedRange(deleted=body.integer("deleted"), revision=body.integer("revision"))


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
    """Open a stream of events. The response is read by :class:`~raftkv.client.programs.watch_program.WatchProgram`.

    :param progress_seconds: the interval of the server's progress messages.
    :raises BadRequest: an argument is invalid.
    """
    query: Query = list(range_fields(prefix, start, end).items())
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
    query.append(("progress", seconds_text("progress", progress_seconds)))
    return Operation(
        method="GET",
        target="/v1/watch" + query_string(query),
        headers={"Accept": "text/event-stream"},
        read=_never,
    )


def read_event(body: Fields) -> Event:
    """Read an event, given the data of its message."""
    kind = body.text("type")
    changed = body.object("kv")
    record = None
    if kind == "put":
        record = read_record(changed)
    elif kind != "delete":
        raise body.wrong("type", "put or delete")
    return Event(
        type="put" if kind == "put" else "delete",
        key=changed.text("key"),
        revision=changed.integer("mod_revision"),
        record=record,
        previous=read_record(body.object("prev_kv")) if body.has("prev_kv") else None,
        is_last=False,
    )


def _never(answer: Answer) -> NoReturn:
    raise UnexpectedAnswer(answer.status, "expected a stream of events")
