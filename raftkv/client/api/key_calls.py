"""The methods for keys, ranges, transactions and leases, which all clients have, written once: the signature, the
documentation, and the checks of the arguments.

A call passes the checked arguments to an :class:`Encoder`, and sends the request that it gets.
To add a call, write it here and in the encoders, and list it in the ``client.py`` of ``aio``, ``deferred``, ``sync``
and ``native``.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from raftkv.client.fences.fencing import SCOPES, Scope, chosen_fence
from raftkv.client.model import (
    ANY_REVISION,
    AnyRevision,
    Counter,
    DeletedRange,
    Deletion,
    FenceLike,
    GrantedLease,
    LeaseInfo,
    LeaseLike,
    LeasePage,
    Page,
    RevokedLease,
    TransactionResult,
)
from raftkv.client.recipes.bulk_program import (
    BulkProgram,
    OnProgress,
    lines_of_pages,
    parts_of_lines,
)
from raftkv.client.recipes.iteration import ItemIteration, Iteration, PageIteration
from raftkv.client.recipes.registered_keys import RegisteredKeys, with_leases
from raftkv.client.recipes.sized_pages import SizedPages
from raftkv.client.recipes.update_queues import IS_NESTED, UpdateQueues, call_marked
from raftkv.client.requests import Compare, Delete, Get, Put, Transaction, TransactionOperation
from raftkv.client.results import (
    Consistency,
    Deleted,
    Record,
    Written,
    key_bytes,
    text_bytes,
    value_bytes,
)
from raftkv.client.routing.policy import RetryPolicy, check_timeout
from raftkv.client.sending.runtime import Flag, Runtime
from raftkv.client.validation import (
    LATEST,
    CheckedFence,
    Condition,
    Edges,
    KeysAndValues,
    Pair,
    Reading,
    checked_addend,
    checked_changes,
    checked_condition,
    checked_keys,
    checked_pairs,
    checked_reading,
    checked_ttl,
    deleted_edges,
    lease_number,
    positive,
    range_edges,
    seconds_number,
)
from raftkv.common.key_text import decode_key
from raftkv.errors import BadRequest, LeaseNotFound, PreconditionFailed, RequestTimeout

type NewTexts = Mapping[Any, str | bytes | Deletion | None]  #: the result of the function of ``update_many``
Change = Callable[
    [Mapping[bytes, str | None]], Awaitable[Mapping[bytes, bytes | None]]
]  #: returns the values that an update writes; ``None`` deletes
Fencing = Callable[[], CheckedFence]  #: returns the fence for the next write of a call

# A conflict costs one round trip, so the pauses are shorter than those after a failure of a node.
_UPDATE_POLICY: Final = RetryPolicy(first_backoff_seconds=0.004, max_backoff_seconds=0.25)
_MIN_REQUEST_SECONDS: Final = 0.1  # so that the outcome of a last attempt is known


class Request[T](Protocol):
    """An encoded call, which can also decode its response."""

    def send(self, sender: Any, timeout: float | None, /) -> Awaitable[T]:
        """Send it, with retries.

        :param sender: the runner of an HTTP client, or the dispatcher of the native client.
        """
        ...


class Encoder(Protocol):
    """Encodes checked calls: :mod:`raftkv.client.operations` for HTTP, :mod:`raftkv.client.native.encoding` for RPC."""

    def get_text(self, key: bytes, reading: Reading) -> Request[str | None]: ...
    def get_bytes(self, key: bytes, reading: Reading) -> Request[bytes | None]: ...
    def get_record(self, key: bytes, reading: Reading) -> Request[Record | None]: ...
    def put(
        self, key: bytes, value: bytes, condition: Condition, lease: int | None, ttl: float | None, fence: CheckedFence
    ) -> Request[Written]: ...
    def put_together(self, pairs: Sequence[Pair], fence: CheckedFence) -> Request[list[Written]]: ...
    def delete(self, key: bytes, condition: Condition, fence: CheckedFence) -> Request[Deleted]: ...
    def increment(self, key: bytes, by: int, ttl: float | None, fence: CheckedFence) -> Request[Counter]: ...
    def transaction(self, whole: Transaction, fence: CheckedFence) -> Request[TransactionResult]: ...
    def compact(self, revision: int) -> Request[int]: ...
    def page(
        self,
        edges: Edges,
        reading: Reading,
        *,
        limit: int | None,
        continue_from: str | None,
        reverse: bool,
        keys_only: bool,
        delimiter: bytes | None,
        may_shrink: bool,
    ) -> Request[Page]: ...
    def count(self, edges: Edges, reading: Reading) -> Request[int]: ...
    def delete_range(self, edges: Edges, fence: CheckedFence) -> Request[DeletedRange]: ...
    def grant_lease(self, ttl: float) -> Request[GrantedLease]: ...
    def keep_alive(self, lease: int) -> Request[GrantedLease]: ...
    def revoke_lease(self, lease: int) -> Request[RevokedLease]: ...
    def lease_info(self, lease: int, limit: int | None) -> Request[LeaseInfo]: ...
    def leases(self, limit: int, continue_from: str | None) -> Request[LeasePage]: ...


class _Overtaken(Exception):
    """The transaction of an update has found a key that was written since it was read."""


class KeyCalls:
    """The methods that the HTTP clients and the native client share.

    They raise at once if an argument is invalid. The flavours turn that into the failure of the call.
    """

    _encoder: Encoder
    _sender: Any
    _fence: Scope | None = None  # the client's keyword `lock`
    _registered = RegisteredKeys()  # stays empty unless the client has one of its own

    def _fence_for(self, lock: FenceLike | None) -> CheckedFence:
        """Return the fence of a write. With the blocking client, a coroutine would not see the caller's blocks."""
        return chosen_fence(lock, SCOPES.get(), self._sender, self._fence)

    def _in_steps[T](self, lock: FenceLike | None, call: Callable[[Fencing], Awaitable[T]]) -> Awaitable[T]:
        """Begin a call with several requests, between which a lock can be lost or released.

        :param call: is given a function that returns the fence of its next write.
        """
        fence = partial(chosen_fence, lock, SCOPES.get(), self._sender, self._fence)
        first = fence()  # raises before the call has done anything
        return call(fence) if first is None else self._before_release(first, call(fence))

    def _before_release[T](self, fence: tuple[bytes, int], write: Awaitable[T]) -> Awaitable[T]:
        """Let the release of a lock wait for a write, if this client has locks."""
        return write

    def _update_queues(self) -> UpdateQueues:
        raise NotImplementedError

    def _runtime(self) -> Runtime:
        raise NotImplementedError

    def _retrying(self) -> tuple[RetryPolicy, Random]:
        raise NotImplementedError

    def _send_until[T](self, request: Request[T], timeout: float | None, stop: Flag) -> Awaitable[T]:
        """Send a request, and cancel it when a flag is set."""
        raise NotImplementedError

    def _get_many(
        self, keys: Iterator[bytes], reading: Reading, progress: OnProgress | None, timeout: float | None
    ) -> Awaitable[list[Record | None]]:
        """Split a bulk call into requests, whose size depends on the port. Likewise :meth:`_put_many`."""
        raise NotImplementedError

    def _put_many(
        self,
        pairs: Iterator[Pair],
        lease: int | None,
        fence: Fencing,
        progress: OnProgress | None,
        timeout: float | None,
    ) -> Awaitable[list[Written]]:
        raise NotImplementedError

    async def _get_together(self, keys: Sequence[bytes], timeout: float | None) -> Sequence[Record | None]:
        """Read keys at one revision."""
        reads = Transaction(success=[Get(key) for key in keys])
        result = await self._encoder.transaction(reads, None).send(self._sender, timeout)
        return [each if isinstance(each, Record) else None for each in result.results]

    def _put(
        self,
        key: bytes,
        value: bytes,
        condition: Condition,
        lease: int | None,
        ttl: float | None,
        fence: CheckedFence,
        timeout: float | None,
    ) -> Awaitable[Written]:
        if key in self._registered and lease is None and ttl is None:
            return self._put_registered(key, value, condition, fence, timeout)
        return self._encoder.put(key, value, condition, lease, ttl, fence).send(self._sender, timeout)

    async def _put_registered(
        self, key: bytes, value: bytes, condition: Condition, fence: CheckedFence, timeout: float | None
    ) -> Written:
        registration = self._registered[key]
        written = await with_leases(
            {key: registration}, lambda leases: self._put(key, value, condition, leases[key], None, fence, timeout)
        )
        registration.remember(value, written.revision)
        return written

    def _transact(self, whole: Transaction, fence: CheckedFence, timeout: float | None) -> Awaitable[TransactionResult]:
        if self._registered:
            return self._registered.transact(
                whole, lambda each: self._encoder.transaction(each, fence).send(self._sender, timeout)
            )
        return self._encoder.transaction(whole, fence).send(self._sender, timeout)

    async def _put_part(
        self, pairs: Sequence[Pair], fence: CheckedFence, timeout: float | None, stop: Flag
    ) -> list[Written]:
        """Write one part of a bulk call, without a lease of the caller."""
        if not self._registered or self._registered.keys().isdisjoint(dict(pairs)):
            return await self._send_until(self._encoder.put_together(pairs, fence), timeout, stop)
        result = await self._registered.transact(
            Transaction(success=[Put(*pair) for pair in pairs]),
            lambda whole: self._send_until(self._encoder.transaction(whole, fence), timeout, stop),
        )
        return [Written(revision=result.revision)] * len(pairs)

    # -- one key -------------------------------------------------------------------------------------------------------

    def get(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Awaitable[str | None]:
        """Read a value as text; ``None`` if the key does not exist.

        A value that is not UTF-8 raises :exc:`~raftkv.client.ValueNotText`; :meth:`get_bytes` reads any value.

        :param consistency: ``"linearizable"``, ``"lease"``, or ``"stale"`` to read the node's local state.
        :param max_stale: for ``"stale"``: the maximum age of the state that is read, in seconds.
        :param revision: read the key as of this revision.
        :param timeout: seconds for this call, including retries, at most 600; ``None``: the client's. Every call has
            this parameter.
        """
        reading = checked_reading(consistency, max_stale, revision)
        return self._encoder.get_text(key_bytes(key), reading).send(self._sender, timeout)

    def get_bytes(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Awaitable[bytes | None]:
        """Read a value as bytes; ``None`` if the key does not exist. The parameters are those of :meth:`get`."""
        reading = checked_reading(consistency, max_stale, revision)
        return self._encoder.get_bytes(key_bytes(key), reading).send(self._sender, timeout)

    def get_record(
        self,
        key: str | bytes,
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        revision: int | None = None,
        timeout: float | None = None,
    ) -> Awaitable[Record | None]:
        """Read a value and its revisions; ``None`` if the key does not exist. Parameters as for :meth:`get`."""
        reading = checked_reading(consistency, max_stale, revision)
        return self._encoder.get_record(key_bytes(key), reading).send(self._sender, timeout)

    def set(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        if_mod_revision: int | AnyRevision = ANY_REVISION,
        if_exists: bool = False,
        if_absent: bool = False,
        lease: LeaseLike | None = None,
        ttl: float | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[Written]:
        """Set a key. Completes once a majority has the write on disk; retries apply it only once.

        Without ``lease`` or ``ttl``, a key that had an expiry loses it, unless this client has registered it.

        :param if_mod_revision: compare-and-set: only if this is the key's ``mod_revision``; 0: only if the key does not
            exist. ``None`` is refused.
        :param if_exists: only if the key exists.
        :param if_absent: only if the key does not exist.
        :param lease: a lease, or its ID. The key is deleted when the lease ends.
        :param ttl: delete the key after so many seconds, with a new lease for this key only.
        :param lock: a lock (or a leadership) that must still be held. ``None``: that of the surrounding ``with`` block
            or leader's job of this client, if any. ``False``: none. The same holds for all writes of keys.
        :raises raftkv.errors.PreconditionFailed: the condition does not hold.
        :raises raftkv.errors.LeaseNotFound: the lease does not exist, or has ended.
        :raises raftkv.errors.LockNotHeld: the lock is free, or has another holder.
        """
        if lease is not None and ttl is not None:
            raise BadRequest("ttl: give either lease or ttl, not both")
        return self._put(
            key_bytes(key),
            value_bytes(value),
            checked_condition(if_mod_revision, if_exists, if_absent),
            None if lease is None else lease_number(lease),
            checked_ttl(ttl),
            self._fence_for(lock),
            timeout,
        )

    def delete(
        self,
        key: str | bytes,
        *,
        if_mod_revision: int | AnyRevision = ANY_REVISION,
        if_exists: bool = False,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[Deleted]:
        """Delete a key. Completes once a majority has the delete on disk. A missing key is not an error.

        :param if_mod_revision: compare-and-delete: only if this is the key's ``mod_revision``. ``None`` is refused.
        :param if_exists: raise an error if the key does not exist.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.PreconditionFailed: the condition does not hold.
        :raises raftkv.errors.LockNotHeld: the lock is free, or has another holder.
        """
        if if_mod_revision == 0:
            raise BadRequest("if_mod_revision: found 0, which means a missing key; there would be nothing to delete")
        condition = checked_condition(if_mod_revision, if_exists)
        return self._encoder.delete(key_bytes(key), condition, self._fence_for(lock)).send(self._sender, timeout)

    def increment(
        self,
        key: str | bytes,
        by: int = 1,
        *,
        ttl: float | None = None,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[Counter]:
        """Add to the decimal number that is the key's value. A missing key counts as 0.

        :param by: the increment, which may be negative.
        :param ttl: if this call creates the key, delete it after so many seconds.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.Conflict: the value is not a number, or the sum exceeds 64 bits.
        """
        request = self._encoder.increment(key_bytes(key), checked_addend(by), checked_ttl(ttl), self._fence_for(lock))
        return request.send(self._sender, timeout)

    def update(
        self,
        key: str | bytes,
        function: Callable[[str | None], str | bytes | Awaitable[str | bytes]],
        *,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[Record]:
        """Replace a text value by a function of it, atomically; return the new record. The key keeps its lease.

        If another client writes the key meanwhile, the function is called again after a short random pause.
        Concurrent updates of one key by this client run one after the other.

        :param function: gets the value, or ``None`` if the key does not exist. If it raises, nothing is written.
        :param lock: a lock that must still be held.
        :param timeout: seconds for the whole call, except that a slow function may finish and be written.
        :raises raftkv.errors.RequestTimeout: with the outcome ``not_applied`` if other clients were always faster.
        """
        if timeout is not None:
            check_timeout(timeout)
        # No coroutine, since that of the blocking client would not run in the context of its caller.
        update = partial(self._update_one, key_bytes(key), function, timeout=timeout, is_nested=IS_NESTED.get())
        return self._in_steps(lock, update)

    def update_many(
        self,
        keys: Iterable[str | bytes],
        function: Callable[[dict[Any, str | None]], NewTexts | Awaitable[NewTexts]],
        *,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[dict[Any, Record]]:
        """Like :meth:`update`, but change several keys in one transaction; return the records that it has written.

        If another client writes any of the keys meanwhile, even one that is only read, the function is called again.

        :param keys: at most 1,000.
        :param function: gets a new dictionary with the texts of all keys at one revision, and ``None`` for a missing
            key. It returns a mapping with the texts to write, for any of these keys. A missing key can stay ``None``.
            ``raftkv.client.DELETE`` in place of a text deletes the key, whose returned record has the ``version`` 0.
        """
        if timeout is not None:
            check_timeout(timeout)
        if isinstance(keys, str | bytes):
            raise TypeError("keys: expected a list of keys, got a single key")
        update = partial(self._update_many, keys, function, timeout=timeout, is_nested=IS_NESTED.get())
        return self._in_steps(lock, update)

    async def _update_one(
        self, key: bytes, function: Callable[..., Any], fence: Fencing, timeout: float | None, *, is_nested: bool
    ) -> Record:
        async def change(texts: Mapping[bytes, str | None]) -> dict[bytes, bytes]:
            return {key: value_bytes(await self._call_marked(function, texts[key]))}

        return (await self._update_in_turn([key], change, fence, timeout, is_nested))[key]

    async def _update_many(
        self,
        keys: Iterable[str | bytes],
        function: Callable[..., Any],
        fence: Fencing,
        timeout: float | None,
        *,
        is_nested: bool,
    ) -> dict[Any, Record]:
        # In the caller's thread, since the iterable may use the client.
        names = await self._runtime().interruptible(lambda: {name: key_bytes(name) for name in keys}, Flag())

        async def change(texts: Mapping[bytes, str | None]) -> dict[bytes, bytes | None]:
            result = await self._call_marked(function, {name: texts[key] for name, key in names.items()})
            return checked_changes(result, texts)

        records = await self._update_in_turn(list(dict.fromkeys(names.values())), change, fence, timeout, is_nested)
        return {name: records[key] for name, key in names.items() if key in records}

    def _call_marked(self, function: Callable[..., Any], argument: object) -> Awaitable[Any]:
        return self._runtime().interruptible(partial(call_marked, function, argument), Flag())

    async def _update_in_turn(
        self, keys: Sequence[bytes], change: Change, fence: Fencing, timeout: float | None, is_nested: bool
    ) -> dict[bytes, Record]:
        runtime, (policy, _) = self._runtime(), self._retrying()
        seconds = timeout or policy.timeout_seconds
        deadline = runtime.now() + seconds
        with self._update_queues().joined(keys) as places:
            for queue, turn in () if is_nested else places:
                if not turn.is_set:
                    if not await queue.wait(turn, runtime, deadline):
                        reason = f"this client's earlier updates of the key did not end within {seconds:g} s"
                        raise RequestTimeout(f"{_update_of(keys)}: {reason}", "not_applied")
                    timeout = max(deadline - runtime.now(), _MIN_REQUEST_SECONDS)
            return await self._update(keys, change, fence, timeout, deadline)

    async def _update(
        self, keys: Sequence[bytes], change: Change, fence: Fencing, timeout: float | None, deadline: float
    ) -> dict[bytes, Record]:
        runtime, (_, random), conflicts = self._runtime(), self._retrying(), 0
        while True:
            if len(keys) == 1:
                found: Sequence[Record | None] = [
                    await self._encoder.get_record(keys[0], LATEST).send(self._sender, timeout)
                ]
            else:
                found = await self._get_together(keys, timeout)
            timeout = max(deadline - runtime.now(), _MIN_REQUEST_SECONDS)
            read, texts = {}, {}
            for key, record in zip(keys, found, strict=True):
                read[key] = record or Record(
                    key=decode_key(key), value=b"", create_revision=0, mod_revision=0, version=0
                )
                texts[key] = None if record is None else record.text
            if not (values := await change(texts)):
                return {}
            try:
                revision = await self._write_unless_changed(read, values, fence(), timeout)
            except (PreconditionFailed, _Overtaken, LeaseNotFound) as error:  # a key ends with its lease
                conflicts += 1
                pause = _UPDATE_POLICY.backoff_seconds(conflicts, random)
                if runtime.now() + pause >= deadline:
                    message = f"{_update_of(keys)}: another client wrote the key during all {conflicts} attempts"
                    raise RequestTimeout(message, "not_applied") from error
                await runtime.wait(Flag(), pause)
                timeout = max(deadline - runtime.now(), _MIN_REQUEST_SECONDS)
            else:
                for key in self._registered.keys() & values.keys():
                    if (value := values[key]) is not None:
                        self._registered[key].remember(value, revision)
                return {key: _after_write(read[key], value, revision) for key, value in values.items()}

    async def _write_unless_changed(
        self,
        read: Mapping[bytes, Record],
        values: Mapping[bytes, bytes | None],
        fence: CheckedFence,
        timeout: float | None,
    ) -> int:
        """Write values, and keep their leases; return the revision.

        :raises PreconditionFailed: the key was written since it was read; in a transaction, :exc:`_Overtaken`.
        """
        key, old = next(iter(read.items()))
        if len(read) == 1 and (value := values[key]) is not None:  # a put costs less than a transaction
            return (
                await self._put(
                    key, value, old.mod_revision, lease=old.lease or None, ttl=None, fence=fence, timeout=timeout
                )
            ).revision
        whole = Transaction(
            compare=[Compare(key, "mod_revision", "=", old.mod_revision) for key, old in read.items()],
            success=[
                Delete(key) if value is None else Put(key, value, read[key].lease or None)
                for key, value in values.items()
            ],
        )
        if not (result := await self._transact(whole, fence, timeout)):
            raise _Overtaken("another client has written one of the keys")
        return result.revision

    # -- many keys -----------------------------------------------------------------------------------------------------

    def get_many(
        self,
        keys: Iterable[str | bytes],
        *,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Awaitable[list[Record | None]]:
        """Read many keys. The result has a record for each, in order; ``None`` for keys that do not exist.

        Each read has the given consistency, but they are not read at the same revision.

        :param progress: as for :meth:`put_many`; likewise ``timeout``.
        """
        return self._get_many(checked_keys(keys), checked_reading(consistency, max_stale), progress, timeout)

    def put_many(
        self,
        items: KeysAndValues,
        *,
        lease: LeaseLike | None = None,
        lock: FenceLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Awaitable[list[Written]]:
        """Set many keys, given as a mapping or as pairs. The result has an element for each, in order.

        It is not atomic, unlike :meth:`transaction`: it fails with the first error, and other keys may have been set.

        :param lease: attach all keys to this lease.
        :param lock: a lock that must still be held, for each request.
        :param progress: called after each request, with the number of finished keys and the number of all keys.
        :param timeout: seconds for each request; ``None``: the client's.
        """
        number = None if lease is None else lease_number(lease)
        return self._in_steps(
            lock, lambda fence: self._put_many(checked_pairs(items), number, fence, progress, timeout)
        )

    def export_lines(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        revision: int | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> ItemIteration[str]:
        """Iterate over the records of a range at one revision, each as a line of JSON with its line end.

        :param progress: as for :meth:`put_many`; the other parameters are those of :meth:`range`.
        """
        read_page = partial(self._page, prefix=prefix, start=start, end=end, revision=revision, timeout=timeout)
        return lines_of_pages(read_page, self._runtime, partial(self._retry_seconds, timeout), progress)

    def import_lines(
        self,
        lines: Iterable[str | bytes],
        *,
        skip_leased: bool = False,
        without_expiry: bool = False,
        lock: FenceLike | None = None,
        progress: OnProgress | None = None,
        timeout: float | None = None,
    ) -> Awaitable[int]:
        """Set the keys in lines of :meth:`export_lines`, without their revisions; return their number.

        :param lines: such as an open file, which is read as needed.
        :param skip_leased: leave out the keys that had a lease or a ``ttl``, which an import cannot keep.
        :param without_expiry: import such keys as permanent ones.
        :param lock: a lock that must still be held, for each request.
        :param progress: as for :meth:`put_many`, but the number of all keys is ``None``; likewise ``timeout``.
        :raises raftkv.errors.BadRequest: a line is malformed, or has such a key without one of these options. The
            lines before it were imported.
        """

        def send(fence: Fencing, pairs: Sequence[Pair], stop: Flag) -> Awaitable[list[Written]]:
            return self._put_part(pairs, fence(), timeout, stop)

        parts = parts_of_lines(lines, skip_leased=skip_leased, without_expiry=without_expiry)
        return self._in_steps(
            lock, lambda fence: BulkProgram(self._runtime(), partial(send, fence), progress).stream(parts)
        )

    # -- transactions and history --------------------------------------------------------------------------------------

    def transaction(
        self,
        *,
        compare: Sequence[Compare] = (),
        success: Sequence[TransactionOperation] = (),
        failure: Sequence[TransactionOperation] = (),
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[TransactionResult]:
        """Run one of two lists of operations atomically.

        :param compare: the conditions.
        :param success: the operations to run if all conditions hold.
        :param failure: the operations to run otherwise.
        :param lock: a lock that must still be held.
        :raises raftkv.errors.BadRequest: it has more operations than the servers allow, or writes a key twice.
        :raises raftkv.errors.TooLarge: it writes or reads more bytes than the servers allow.
        :raises raftkv.errors.AnswerNotKept: it was applied, but its result was lost.
        """
        whole = Transaction(compare=compare, success=success, failure=failure)
        return self._transact(whole, self._fence_for(lock), timeout)

    def compact(self, revision: int, *, timeout: float | None = None) -> Awaitable[int]:
        """Discard the history before a revision; return the oldest revision that can still be read.

        :raises raftkv.errors.Compacted: this revision was compacted before.
        """
        return self._encoder.compact(positive("revision", revision)).send(self._sender, timeout)

    # -- ranges --------------------------------------------------------------------------------------------------------

    def range(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int | None = None,
        timeout: float | None = None,
    ) -> ItemIteration[Record]:
        """Iterate over the records of a range in key order, all at the same revision.

        :param prefix: the common prefix of the keys; or ``start`` and ``end`` (``start <= key < end``, either may be
            omitted). Without any of the three: all keys.
        :param reverse: from the last key to the first.
        :param revision: read the range as of this revision.
        :param page_size: records per request; ``None``: up to 4,000, and fewer if they are large.
        :param timeout: seconds for each request; ``None``: the client's.
        :raises raftkv.errors.Compacted: (while iterating) the revision of the first page was compacted. That can happen
            if the loop spends more than a minute on 500 records.
        """
        options: dict[str, Any] = {"prefix": prefix, "start": start, "end": end, "reverse": reverse}
        pages = self._pages_of(page_size, 500, revision=revision, consistency=consistency, timeout=timeout, **options)
        return ItemIteration(pages, lambda page: page.records)

    def keys(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int | None = None,
        timeout: float | None = None,
    ) -> ItemIteration[str]:
        """Iterate over the keys of a range, without their values. The parameters are those of :meth:`range`."""
        options: dict[str, Any] = {"prefix": prefix, "start": start, "end": end, "reverse": reverse, "keys_only": True}
        pages = self._pages_of(page_size, 1000, revision=revision, consistency=consistency, timeout=timeout, **options)
        return ItemIteration(pages, lambda page: page.keys)

    def _pages_of(self, page_size: int | None, usual: int, **options: Any) -> Iteration[Page]:
        return self._sized_pages(usual, **options) if page_size is None else self.pages(page_size=page_size, **options)

    def _sized_pages(
        self, /, usual: int, *, grows: bool = True, timeout: float | None = None, **options: Any
    ) -> Iteration[Page]:
        """Iterate over a range in pages of any size, given the options of :meth:`pages`."""
        read, retry_seconds = partial(self._page, timeout=timeout, **options), partial(self._retry_seconds, timeout)
        return SizedPages(read, lambda: self._runtime().now(), retry_seconds, usual=usual, grows=grows)

    def _retry_seconds(self, timeout: float | None) -> float:
        return self._retrying()[0].retry_seconds(timeout)

    def pages(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: str | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        page_size: int = 500,
        timeout: float | None = None,
    ) -> PageIteration[Page]:
        """Iterate over a range page by page, each with its folders and the number of keys in the range.

        :param keys_only: omit the values.
        :param delimiter: such as ``"/"``: group the keys that contain it after the prefix into folders, one level deep.
        """
        return PageIteration(
            lambda token: self.page(
                prefix=prefix,
                start=start,
                end=end,
                limit=page_size,
                continue_from=token,
                reverse=reverse,
                keys_only=keys_only,
                delimiter=delimiter,
                revision=revision,
                consistency=consistency,
                timeout=timeout,
            )
        )

    def page(
        self,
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
        timeout: float | None = None,
    ) -> Awaitable[Page]:
        """Read one page of a range, for programs that keep the position themselves, such as a web page with "next".

        :param limit: the maximum number of keys and folders; ``None``: no limit.
        :param continue_from: ``next`` of the previous page. Only ``limit`` may differ from the previous call.
        """
        return self._page(
            limit,
            continue_from,
            prefix=prefix,
            start=start,
            end=end,
            reverse=reverse,
            keys_only=keys_only,
            delimiter=delimiter,
            revision=revision,
            consistency=consistency,
            max_stale=max_stale,
            timeout=timeout,
            may_shrink=False,
        )

    def _page(
        self,
        limit: int | None,
        continue_from: str | None,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        delimiter: str | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        timeout: float | None = None,
        may_shrink: bool = True,
    ) -> Awaitable[Page]:
        return self._encoder.page(
            range_edges(prefix, start, end),
            checked_reading(consistency, max_stale, revision),
            limit=None if limit is None else positive("limit", limit),
            continue_from=None if continue_from is None else text_bytes(continue_from, "continue_from").decode("utf-8"),
            reverse=reverse,
            keys_only=keys_only,
            delimiter=None if delimiter is None else key_bytes(delimiter, "delimiter"),
            may_shrink=may_shrink,
        ).send(self._sender, timeout)

    def count(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        revision: int | None = None,
        consistency: Consistency = "linearizable",
        max_stale: float | None = None,
        timeout: float | None = None,
    ) -> Awaitable[int]:
        """Count the keys of a range. The parameters are those of :meth:`range` and :meth:`get`."""
        reading = checked_reading(consistency, max_stale, revision)
        return self._encoder.count(range_edges(prefix, start, end), reading).send(self._sender, timeout)

    def delete_prefix(
        self, prefix: str | bytes, *, lock: FenceLike | None = None, timeout: float | None = None
    ) -> Awaitable[DeletedRange]:
        """Delete all keys with a prefix, in one revision. The prefix cannot be empty.

        :param lock: a lock that must still be held.
        """
        edges = deleted_edges(prefix, None, None, all_keys=False)
        return self._encoder.delete_range(edges, self._fence_for(lock)).send(self._sender, timeout)

    def delete_range(
        self,
        *,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        all_keys: bool = False,
        lock: FenceLike | None = None,
        timeout: float | None = None,
    ) -> Awaitable[DeletedRange]:
        """Delete the keys from ``start`` up to, but not including, ``end``, in one revision; either may be omitted.

        :param all_keys: in place of both, to delete all keys of the namespace.
        :param lock: a lock that must still be held.
        """
        edges = deleted_edges(None, start, end, all_keys)
        return self._encoder.delete_range(edges, self._fence_for(lock)).send(self._sender, timeout)

    # -- leases --------------------------------------------------------------------------------------------------------

    def grant_lease(self, ttl: float, *, timeout: float | None = None) -> Awaitable[GrantedLease]:
        """Grant a lease that the client does not keep alive.

        :param ttl: seconds after which it ends.
        """
        return self._encoder.grant_lease(seconds_number("ttl", ttl)).send(self._sender, timeout)

    def keep_alive(self, lease: LeaseLike, *, timeout: float | None = None) -> Awaitable[GrantedLease]:
        """Reset the remaining time of a lease to its time to live.

        :raises raftkv.errors.LeaseNotFound: the lease has ended.
        """
        return self._encoder.keep_alive(lease_number(lease)).send(self._sender, timeout)

    def revoke_lease(self, lease: LeaseLike, *, timeout: float | None = None) -> Awaitable[RevokedLease]:
        """End a lease, and with it all its keys and locks.

        :raises raftkv.errors.LeaseNotFound: the lease has ended already.
        """
        return self._encoder.revoke_lease(lease_number(lease)).send(self._sender, timeout)

    def lease_info(
        self, lease: LeaseLike, *, limit: int | None = None, timeout: float | None = None
    ) -> Awaitable[LeaseInfo]:
        """Read the remaining time and the keys of a lease.

        :param limit: the maximum number of keys to return; ``None`` is 1,000.
        :raises raftkv.errors.LeaseNotFound: the lease has ended.
        """
        request = self._encoder.lease_info(lease_number(lease), None if limit is None else positive("limit", limit))
        return request.send(self._sender, timeout)

    def leases(self, *, page_size: int = 500, timeout: float | None = None) -> ItemIteration[LeaseInfo]:
        """Iterate over all leases.

        :param timeout: seconds for each request; ``None``: the client's.
        """
        pages = PageIteration(
            lambda token: self._encoder.leases(positive("page_size", page_size), token).send(self._sender, timeout)
        )
        return ItemIteration(pages, lambda page: page.leases)


def _update_of(keys: Sequence[bytes]) -> str:
    """Name an update in an error."""
    return f"update of {decode_key(keys[0])!r}" + (f" and {len(keys) - 1} more" if len(keys) > 1 else "")


def _after_write(old: Record, value: bytes | None, revision: int) -> Record:
    if value is None:
        return Record(key=old.key, value=b"", create_revision=0, mod_revision=revision, version=0)
    created = old.create_revision or revision
    return replace(old, value=value, create_revision=created, mod_revision=revision, version=old.version + 1)
