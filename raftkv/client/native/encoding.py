"""The :class:`~raftkv.client.api.key_calls.Encoder` for the RPC port: the store's commands, and reading methods.

Its arguments have been checked. It only refuses what exceeds the size of a message.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import starmap
from typing import Any, Final

from twisted.internet.defer import Deferred

from raftkv.client.model import (
    Counter,
    DeletedRange,
    GrantedLease,
    LeaseInfo,
    LeasePage,
    Page,
    RevokedLease,
    TransactionResult,
)
from raftkv.client.native import decoding
from raftkv.client.native.dispatcher import Decode, Dispatcher
from raftkv.client.requests import Range, Transaction
from raftkv.client.results import Deleted, Record, Written
from raftkv.client.validation import EXISTS, CheckedFence, Condition, Edges, Pair, Reading, encode_transaction
from raftkv.common.key_text import encode_key
from raftkv.errors import BadRequest, TooLarge
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import MAX_RANGE_RECORDS, named_range, size_of
from raftkv.kvstore.commands import Command, Compare, Operation
from raftkv.protocols.rpc_port.rpc_messages import CONSISTENCY_NUMBERS, MAX_ITEMS, RPC_LIMITS

_MAX_COMMAND_BYTES: Final = RPC_LIMITS.max_message_bytes // 2  # of keys and values; several times the servers' limit
_MAX_MILLISECONDS: Final = 2.0**62  # servers refuse it, but it fits into a command
_LEASE_KEYS: Final = 1_000  # returned by lease_info() without a limit


@dataclass(slots=True)
class Request[T]:
    """An encoded call.

    :ivar send: given the dispatcher and the call's ``timeout``.
    """

    send: Callable[[Dispatcher, float | None], Deferred[T]]


# -- writes ------------------------------------------------------------------------------------------------------------


def put(
    key: bytes, value: bytes, condition: Condition, lease: int | None, ttl: float | None, fence: CheckedFence
) -> Request[Written]:
    """Set a key."""
    command = commands.put(
        key, value, _expectation(condition), lease=lease or commands.NO_LEASE, ttl_ms=_milliseconds(ttl)
    )
    decode = decoding.written if ttl is None else decoding.written_with_lease
    return _write(_sendable(command, len(key) + len(value), fence), decode)


def put_command(key: bytes, value: bytes) -> Command:
    """Return the command for a put without options, in few steps."""
    if len(key) + len(value) > _MAX_COMMAND_BYTES:  # checked here too, because the call itself takes time
        _check_size(len(key) + len(value))
    return commands.plain_put(key, value)


def put_commands(pairs: Iterable[Pair], lease: int | None) -> list[Command]:
    """Return a command for each put of a bulk write."""
    make = commands.plain_put if lease is None else partial(commands.put, lease=lease)
    made = list(starmap(make, pairs))
    _check_size(max([len(command[2]) + len(command[3]) for command in made], default=0))
    return made


def fenced_slices(slices: list[tuple[Command, ...]], fence: CheckedFence) -> list[tuple[Command, ...]]:
    """Add a fence to each put of a bulk write."""
    return slices if fence is None else [tuple(commands.fenced(*fence, each) for each in part) for part in slices]


def put_together(pairs: Sequence[Pair], fence: CheckedFence) -> Request[list[Written]]:
    """Set different keys in one transaction."""
    command = commands.transaction((), [commands.plain_put(key, value) for key, value in pairs], ())
    size_bytes = sum([len(key) + len(value) for key, value in pairs])
    return _write(_sendable(command, size_bytes, fence), lambda *response: [decoding.written(*response)] * len(pairs))


def delete(key: bytes, condition: Condition, fence: CheckedFence) -> Request[Deleted]:
    """Delete a key."""
    return _write(_sendable(commands.delete(key, _expectation(condition)), len(key), fence), decoding.deleted)


def delete_range(edges: Edges, fence: CheckedFence) -> Request[DeletedRange]:
    """Delete a range."""
    start, end = _named(edges)
    return _write(_sendable(commands.delete_range(start, end), len(start) + len(end), fence), decoding.deleted_range)


def increment(key: bytes, by: int, ttl: float | None, fence: CheckedFence) -> Request[Counter]:
    """Add to a counter."""
    return _write(_sendable(commands.increment(key, by, _milliseconds(ttl)), len(key), fence), decoding.counter)


def transaction(whole: Transaction, fence: CheckedFence) -> Request[TransactionResult]:
    """Run a transaction."""
    command = transaction_command(whole, fence)
    return Request(
        lambda dispatcher, timeout: dispatcher.submit(command, None, dispatcher.transactions.read, None, timeout)
    )


def transaction_command(whole: Transaction, fence: CheckedFence = None) -> Command:
    """Check a transaction, and return its command."""
    command: Command = encode_transaction(whole, _Commands())
    return _sendable(command, size_of(command), fence)


def compact(revision: int) -> Request[int]:
    """Discard the history before a revision."""
    return _write(commands.compact(revision), decoding.compacted)


def grant_lease(ttl: float) -> Request[GrantedLease]:
    """Grant a lease."""
    return _write(commands.grant(_milliseconds(ttl)), decoding.granted)


def keep_alive(lease: int) -> Request[GrantedLease]:
    """Reset the remaining time of a lease."""
    command = commands.keepalive(lease)
    return Request(lambda dispatcher, timeout: dispatcher.write_repeatable(command, decoding.kept_alive, timeout))


def revoke_lease(lease: int) -> Request[RevokedLease]:
    """End a lease."""
    return _write(commands.revoke(lease), decoding.revoked)


def _write[T](command: Command, decode: Decode[T]) -> Request[T]:
    return Request(lambda dispatcher, timeout: dispatcher.submit(command, None, decode, None, timeout))


def _sendable(command: Command, size_bytes: int, fence: CheckedFence) -> Command:
    """Check the size of a command's keys and values, and add its fence."""
    _check_size(size_bytes)
    return command if fence is None else commands.fenced(*fence, command)


def _check_size(size_bytes: int) -> None:
    """Refuse what exceeds the size of a message. A server would close the connection, with all its requests."""
    if size_bytes > _MAX_COMMAND_BYTES:
        raise TooLarge(f"the write has {size_bytes} bytes of keys and values, at most {_MAX_COMMAND_BYTES} can be sent")


def _expectation(condition: Condition) -> int:
    if condition is None:
        return commands.ANY
    return commands.EXISTS if condition == EXISTS else condition or commands.ABSENT


def _milliseconds(seconds: float | None) -> int:
    return 0 if seconds is None else round(min(seconds * 1000, _MAX_MILLISECONDS))


# -- reads -------------------------------------------------------------------------------------------------------------


def get_record(key: bytes, reading: Reading) -> Request[Record | None]:
    """Read a key with its revisions."""
    return _get(key, reading, decoding.record)


def get_text(key: bytes, reading: Reading) -> Request[str | None]:
    """Read a value as text."""
    return _get(key, reading, decoding.text)


def get_bytes(key: bytes, reading: Reading) -> Request[bytes | None]:
    """Read a value as bytes."""
    return _get(key, reading, decoding.value)


def _get[T](key: bytes, reading: Reading, decode: Decode[T]) -> Request[T]:
    consistency, max_stale, revision = reading
    if revision is None:
        return Request(lambda dispatcher, timeout: dispatcher.submit(key, consistency, decode, max_stale, timeout))
    arguments = {"key": key, **_read_arguments(reading)}
    return _read("record", arguments, lambda answer: decode(key, *decoding.record_of_past(answer)))


def page(
    edges: Edges,
    reading: Reading,
    *,
    limit: int | None,
    continue_from: str | None,
    reverse: bool,
    keys_only: bool,
    delimiter: bytes | None,
    may_shrink: bool,
) -> Request[Page]:
    """Read a page. A response holds a part of it; the next parts are read at the revision of the first.

    :param may_shrink: whether the first part is enough.
    """
    arguments = {
        **edges,
        "reverse": reverse,
        "keys_only": keys_only,
        "delimiter": delimiter,
        **_read_arguments(reading),
    }

    async def read_parts(dispatcher: Dispatcher, timeout: float | None) -> Page:
        parts: list[Page] = []
        left, token = limit, continue_from
        while True:
            part = await dispatcher.read(
                "range", {**arguments, "limit": left, "continue": token}, decoding.page, timeout
            )
            parts.append(part)
            token = part.next
            if left is not None:
                left -= len(part.records) + len(part.folders)
            if token is None or may_shrink or (left is not None and left <= 0):
                return part if len(parts) == 1 else _joined(parts)

    return Request(lambda dispatcher, timeout: Deferred.fromCoroutine(read_parts(dispatcher, timeout)))


def _joined(parts: list[Page]) -> Page:
    return replace(
        parts[0],
        records=tuple(record for part in parts for record in part.records),
        folders=tuple(folder for part in parts for folder in part.folders),
        next=parts[-1].next,
    )


def count(edges: Edges, reading: Reading) -> Request[int]:
    """Count the keys of a range."""
    return _read("range", {**edges, "count_only": True, **_read_arguments(reading)}, decoding.count)


def lease_info(lease: int, limit: int | None) -> Request[LeaseInfo]:
    """Read a lease with its keys, of which a response holds a part."""
    wanted = limit or _LEASE_KEYS

    async def read_parts(dispatcher: Dispatcher, timeout: float | None) -> LeaseInfo:
        keys: list[str] = []
        while True:
            arguments = {"lease": lease, "limit": wanted - len(keys), "after": encode_key(keys[-1]) if keys else None}
            info = await dispatcher.read("lease", arguments, partial(decoding.lease_info, lease), timeout)
            keys += info.keys
            if len(keys) >= min(wanted, info.count) or not info.keys:
                return replace(info, keys=tuple(keys))

    return Request(lambda dispatcher, timeout: Deferred.fromCoroutine(read_parts(dispatcher, timeout)))


def leases(limit: int, continue_from: str | None) -> Request[LeasePage]:
    """Read a page of all leases."""
    return _read("leases", {"limit": limit, "continue": continue_from}, decoding.lease_page)


def _read[T](name: str, arguments: dict[str, Any], decode: Callable[[Any], T]) -> Request[T]:
    return Request(lambda dispatcher, timeout: dispatcher.read(name, arguments, decode, timeout))


def _read_arguments(reading: Reading) -> dict[str, int | None]:
    return {
        "revision": reading.revision,
        "consistency": CONSISTENCY_NUMBERS[reading.consistency] or None,
        "max_stale_ms": None if reading.max_stale is None else int(reading.max_stale * 1000),  # rounded down
    }


# -- transactions ------------------------------------------------------------------------------------------------------


def _named(edges: Edges) -> tuple[bytes, bytes]:
    return named_range(edges.get("prefix"), edges.get("start"), edges.get("end")) or (b"", b"")


class _Commands:
    """Encodes a transaction as a command."""

    def compare(self, where: bytes | Edges, target: str, op: str, operand: bytes | int | None) -> Compare:
        start, end = (where, None) if isinstance(where, bytes) else _named(where)
        return commands.compare(commands.TARGETS[target], commands.OPERATORS[op], start, operand, end=end)

    def put(self, key: bytes, value: bytes, lease: int | None) -> Operation:
        return commands.put(key, value, lease=lease or commands.NO_LEASE)

    def get(self, key: bytes, revision: int | None) -> Operation:
        return commands.get(key, revision or 0)

    def delete(self, key: bytes) -> Operation:
        return commands.delete(key)

    def increment(self, key: bytes, by: int, ttl: float | None) -> Operation:
        return commands.increment(key, by, _milliseconds(ttl))

    def delete_range(self, edges: Edges) -> Operation:
        return commands.delete_range(*_named(edges))

    def range(self, edges: Edges, operation: Range) -> Operation:
        flags = commands.REVERSE if operation.reverse else 0
        flags |= commands.KEYS_ONLY if operation.keys_only else 0
        flags |= commands.COUNT_ONLY if operation.count_only else 0
        limit = MAX_RANGE_RECORDS if operation.limit is None else operation.limit
        return commands.range_of(*_named(edges), limit, flags, operation.revision or 0)

    def nested(self, whole: Operation) -> Operation:
        return whole

    def transaction(self, compare: list[Compare], success: list[Operation], failure: list[Operation]) -> Command:
        for field, items in (("compare", compare), ("success", success), ("failure", failure)):
            if len(items) > MAX_ITEMS:
                raise BadRequest(f"{field}: found {len(items)}, expected at most {MAX_ITEMS}")
        return commands.transaction(compare, success, failure)
