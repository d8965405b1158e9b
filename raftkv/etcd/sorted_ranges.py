"""Reads ranges with etcd's sorting and bounds from this node's state, in steps and at one revision."""

import sys
from bisect import bisect_left, bisect_right
from collections.abc import Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, chain
from typing import Final

from twisted.internet.task import LoopingCall

from raftkv.access.reads.range_reads import STEP_RECORDS, RangePosition, RangeRequest, RangeSteps
from raftkv.errors import NotFound
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, callback, successful
from raftkv.etcd.etcd_errors import RESOURCE_EXHAUSTED, EtcdError, server_error
from raftkv.etcd.etcd_messages import MESSAGES, PREFIX_BYTES
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.kv_translation import CONVERTED_RANGE, key_value
from raftkv.etcd.protobuf_schema import varint
from raftkv.etcd.response_memory import DOCUMENT_BYTES, LARGE_SHARE, EncodedResponse, Reservation
from raftkv.interfaces import Command, Result
from raftkv.kvstore.commands import (
    BY_KEY,
    COUNT_ONLY,
    GET,
    KEYS_ONLY,
    OK,
    RANGE,
    REVERSE,
    TARGET_VALUE,
    TXN,
    Operation,
)
from raftkv.kvstore.page_cache import PAGE_BYTES, Encoding
from raftkv.kvstore.ranges import NEXT_PAGE_SECONDS, Item, RecordSorter, Selection
from raftkv.kvstore.work_steps import Pauses
from raftkv.transport.memory_account import SHORTAGE

_CONVERTED_IN_STEP: Final = 1000
_RECORD_BYTES: Final = 128  # of a record in a response, besides key and value; and as much for a collected one
_REMEMBERED_COUNTS: Final = 256
_PIECE_BYTES: Final = 128 * 1024  # after this, a response continues in a new piece: growing one would copy all of it
_MAX_MESSAGE_BYTES: Final = 2**31 - 1024  # protobuf's limit, with room for the fields after the records
_ABANDONED_SECONDS: Final = 3600.0  # after this, a stream that is not read does not delay compactions
_RESPONSE: Final = MESSAGES["RangeResponse"]


def response_bytes(items: Iterable[Item]) -> int:
    """Return a size that records do not exceed in a response."""
    return sum([len(key) + len(record[0]) + _RECORD_BYTES for key, record in items])


def encode_key_values(items: list[Item]) -> list[bytes]:
    """Return each record as a field ``kvs`` of a ``RangeResponse``. Protobuf allows to concatenate such fields."""
    response, fields = _RESPONSE.create(), []
    # Changing one message takes a third of the time of creating one for each record.
    found, serialize = response.kvs.add(), response.SerializeToString
    for key, record in items:
        found.key = key
        found.value, found.create_revision, found.mod_revision, found.version, found.lease = record
        fields.append(serialize())
    return fields


def is_in_key_order(operation: Operation) -> bool:
    """Return whether an operation is a range that returns its records as they are read, without sorting or bounds."""
    return operation[0] == RANGE and not operation[5] & COUNT_ONLY and Selection(*operation[7:]) == Selection()


class SortedRange:
    """Collects the result of a :func:`raftkv.kvstore.commands.sorted_range` outside the state machine.

    :ivar request: the keys to read, and their order.
    :ivar revision: 0 for the current one.
    :ivar certain_bytes: of the collected records that will be in the result.
    :ivar value_bytes: of their values.
    :ivar sorted_bytes: of those that it holds to sort them.
    """

    def __init__(self, operation: Operation) -> None:
        _, _, start, end, self._limit, self._flags, *rest = operation
        self._selection = Selection(*rest[1:])
        self._items: list[Item] = []  # if they are sorted by key
        wanted = min(self._limit or sys.maxsize, sys.maxsize)
        self._sorter = RecordSorter(self._selection.sort_by, wanted, reverse=bool(self._flags & REVERSE))
        self._matches = self.certain_bytes = self.value_bytes = self.sorted_bytes = 0
        is_reversed = bool(self._flags & REVERSE) and self._selection.sort_by == BY_KEY
        self.request = RangeRequest(start=start, end=end, reverse=is_reversed, keys_only=bool(self._flags & KEYS_ONLY))
        self.revision: int = rest[0] if rest else 0
        self.is_count_only = bool(self._flags & COUNT_ONLY)

    @property
    def collected(self) -> int:
        """How many records it holds."""
        return len(self._items) + self._sorter.count

    @property
    def wanted(self) -> int:
        """How many records suffice for the result; 0 if that depends on the records."""
        return self._limit + 1 if self._limit and self._selection == Selection() else 0

    def add(self, items: Iterable[Item]) -> bool:
        """Add the next records, and return whether further ones can change the result."""
        matches = [item for item in items if self._selection.has(item[1])]
        # With an engine, collected values are copies, and a range may have more than fit into memory.
        keeps_values = not self._flags & KEYS_ONLY
        if not keeps_values and self._selection.sort_by != TARGET_VALUE:
            matches = [(key, (b"", *record[1:])) for key, record in matches]
        if self._selection.sort_by == BY_KEY or (keeps_values and not self._limit):
            certain = matches[: self._limit - self.length] if self._limit else matches
            self.certain_bytes += response_bytes(certain)
            self.value_bytes += sum([len(record[0]) for _, record in certain])
        self._matches += len(matches)
        if self._selection.sort_by != BY_KEY:
            self._sorter.add(matches)
            self.sorted_bytes += response_bytes(matches)
            return True
        self._items += matches
        del self._items[self.length :]
        return not self.has_more

    @property
    def length(self) -> int:
        """How many records the result has so far."""
        return int(min(self._matches, self._limit or self._matches))

    @property
    def has_more(self) -> bool:
        """Whether there are more records than the limit."""
        return self._matches > self.length

    @property
    def is_page(self) -> bool:
        """Whether it has a limit and is sorted by key, so that a client can continue after its last record."""
        return bool(self._limit) and self._selection.sort_by == BY_KEY

    def shorten(self, size_bytes: int) -> None:
        """Lower the limit of a page to the records that fit into a size; at least one."""
        while self.certain_bytes > size_bytes and len(self._items) > 1:
            key, record = self._items.pop()
            self.certain_bytes -= len(key) + len(record[0]) + _RECORD_BYTES
        self._limit = len(self._items)

    def trim(self) -> Iterator[int]:
        """Discard records after the limit, if they are many; yields how many it has moved in each portion."""
        kept_bytes = 0
        for portion in self._sorter.trim(_CONVERTED_IN_STEP):
            self.sorted_bytes = kept_bytes = kept_bytes + response_bytes(portion)
            yield len(portion)

    def portions(self) -> Iterator[list[Item]]:
        """Yield the sorted records up to the limit, with or without values, as many at a time as a step converts."""
        items, size = self._items, _CONVERTED_IN_STEP
        for portion in chain((items[at : at + size] for at in range(0, len(items), size)), self._sorter.portions(size)):
            yield [(key, (b"", *record[1:])) for key, record in portion] if self._flags & KEYS_ONLY else portion


class RevisionReader:
    """The reads of one call. Create and start it directly after the barrier.

    :param reservation: makes it wait for memory; ``None`` for a single record, and for a stream.
    :ivar revision: of the state at the barrier.
    """

    def __init__(self, call: EtcdCall, reservation: Reservation | None = None) -> None:
        self._call = call
        self._reservation = reservation
        self._max_bytes, self._limit_name = call.member.memory.largest(is_encoded=False)
        self._size_bytes = self._converted = 0  # of the completed part of the response, and its records
        self._shared_bytes = 0  # of the response's values, if they stay those of the store
        self._records_in_turn = 0
        self._namespace: int | None = None  # its number, when the current range began
        self.revision = call.store.revision()

    async def range(self, operation: Operation, *, may_be_short: bool = False) -> Result:
        """Return the result of a sorted range, as a ``CONVERTED_RANGE``.

        :param may_be_short: whether a page that would be refused for its size returns fewer records instead.
        :raises Compacted: the revision was compacted, possibly between two steps.
        """
        found = SortedRange(operation)
        steps = self._steps(found)
        count = await self._in_steps(steps.counted())
        place, shared_before = None, self._shared_bytes
        while count and not found.is_count_only:
            page = steps.page(place, found.wanted)
            self._records_in_turn += len(page.items)
            goes_on = found.add(page.items) and page.next is not None
            self._share_values(shared_before + found.value_bytes)
            if may_be_short and found.is_page and found.certain_bytes > self._max_bytes:
                found.shorten(int(LARGE_SHARE * self._max_bytes))
                if self._reservation is not None:
                    self._reservation.resize(min(self._reservation.size_bytes, found.certain_bytes))
                break
            if found.sorted_bytes > self._call.member.account.responses.size_bytes // 2:
                raise _too_large(SHORTAGE)  # with an engine, the values are copies
            await self._reserve(found.certain_bytes, found.collected, found.sorted_bytes)
            if not goes_on:
                break
            place = page.next
            await self._pause()
            for moved in found.trim():
                if moved == _CONVERTED_IN_STEP:
                    await self._pause()
        kvs: list[Response] = []
        for step in found.portions():
            if kvs:
                await self._pause()
            self._size_bytes += response_bytes(step)
            self._converted += len(step)
            await self._reserve()
            kvs += [key_value(*item) for item in step]
        if found.has_more and found.wanted and not found.request.reverse:
            self._remember_count((steps.revision, kvs[-1]["key"] + b"\0", found.request.end), count - len(kvs))
        return (CONVERTED_RANGE, kvs, count, found.has_more)

    def _share_values(self, size_bytes: int) -> None:
        """Allow for values that are no copies: the JSON gateway encodes a response in pieces, but gRPC as a whole."""
        memory = self._call.member.memory
        if memory.has_values_in_memory and not self._call.context.is_binary:
            self._shared_bytes = size_bytes
            self._max_bytes, self._limit_name = memory.largest(is_encoded=False, shared_bytes=size_bytes)

    async def encoded_range(self, operation: Operation) -> EncodedResponse:
        """Answer a range that :func:`is_in_key_order`; like :meth:`range` with ``may_be_short``."""
        call, found, limit = self._call, SortedRange(operation), operation[4]
        steps, encoding = await self._begin_encoded(found)
        self._max_bytes, self._limit_name = call.member.memory.largest(is_encoded=True)
        pieces = [bytearray(PREFIX_BYTES) + _RESPONSE.encode({"header": call.header(self.revision)})]
        count = await self._in_steps(steps.counted()) if limit else None  # otherwise the records are all
        max_bytes = min(self._max_bytes, _MAX_MESSAGE_BYTES)
        short_bytes = int(LARGE_SHARE * max_bytes)
        step_bytes = PAGE_BYTES if limit else _PIECE_BYTES  # another client's get waits for a step in each of its turns
        length, last, total_bytes, place = 0, b"", len(pieces[0]), None
        short = (length, last, total_bytes)  # the end of a page that would be refused for its size
        while count != 0:
            left, left_bytes = limit and limit - length, min(max_bytes + 1 - total_bytes, step_bytes)
            page = steps.encoded_page(place, left, left_bytes, encoding, call.member.memory.pages)
            if page.keys and (not length or total_bytes < short_bytes):
                fitting, size_bytes = len(page.keys), total_bytes + page.size_bytes
                if size_bytes > short_bytes:
                    ends = list(accumulate(map(len, page.records), initial=total_bytes))
                    fitting = max(bisect_right(ends, short_bytes) - 1, int(not length))
                    size_bytes = ends[fitting]
                short = (length + fitting, page.keys[fitting - 1] if fitting else last, size_bytes)
            if len(pieces[-1]) < _PIECE_BYTES:
                pieces[-1] += b"".join(page.records)
            else:
                pieces.append(bytearray().join(page.records))
            length, last, place = length + len(page.keys), page.keys[-1] if page.keys else last, page.next
            total_bytes += page.size_bytes
            if total_bytes > max_bytes:
                if not limit or short[2] > max_bytes:
                    raise _too_large(self._limit_name)
                length, last, total_bytes = short
                _truncate(pieces, total_bytes)
                place = None
            await self._reserve(total_bytes)
            if place is None or (limit and length == limit):
                break
            await self._pause()
        pieces[-1] += self._encoded_end(steps, count, length, last)
        return EncodedResponse(*pieces)

    async def stream_range(self, stream: EtcdStream, request: Request, operation: Operation) -> None:
        """Send a range that :func:`is_in_key_order` in parts, each after the client has taken the previous ones.

        Only the last part has the header and the count. Kubernetes stops at the record that reaches its limit, and
        takes an empty part for an error unless it is the last. So that record is in the last part, and no other part
        is empty.
        """
        call, limit, memory = self._call, operation[4], self._call.member.memory
        steps, encoding = await self._begin_encoded(SortedRange(operation))
        count = await self._in_steps(steps.counted()) if limit else None
        part_bytes = min(_PIECE_BYTES, 2 * call.member.limits.watch_buffer_bytes)
        length, last, place = 0, b"", None

        async def read_part(reservation: Reservation) -> Response:
            self._require_same_namespace()
            page = steps.encoded_page(place, limit and limit - length, part_bytes, encoding, memory.pages)
            # A copy, since the cache may change the page during a wait for memory.
            position = (length + len(page.keys), page.keys[-1] if page.keys else last, page.next)
            part = {"records": b"".join(page.records), "position": position}
            await reservation.grow(page.size_bytes)
            return part

        while True:
            part = await memory.read(call, request, read_part)
            length, last, place = part["position"]
            if place is None or (limit and length == limit):
                header = _RESPONSE.encode({"header": call.header(self.revision)})
                _send_part(stream, header + part["records"] + self._encoded_end(steps, count, length, last))
                return
            if part["records"]:
                _send_part(stream, part.pop("records"))  # only the transport keeps them during the wait
            if not stream.is_writable:
                await self._wait_for_client(stream, steps.revision)
            await call.pause()

    async def _wait_for_client(self, stream: EtcdStream, revision: int) -> None:
        """Keep the revision meanwhile: clients buffer megabytes, so a steady one may take nothing for minutes."""
        clock = self._call.member.clock
        abandoned_seconds = clock.seconds() + _ABANDONED_SECONDS

        def keep_revision() -> None:
            state = self._call.store.state()
            if clock.seconds() < abandoned_seconds and revision >= state.compact_revision:
                state.will_continue(revision)

        keeping = LoopingCall(keep_revision)
        keeping.clock = clock
        keeping.start(NEXT_PAGE_SECONDS / 4, now=False)  # a follower's report may be lost
        try:
            await stream.until(lambda: stream.is_writable)
        finally:
            keeping.stop()

    async def _begin_encoded(self, found: SortedRange) -> tuple[RangeSteps, Encoding]:
        call = self._call
        # One barrier can release thousands of reads.
        await callback(lambda resume: call.member.turns.soon(partial(resume, None)))
        await call.barrier("stale")
        self.revision = call.store.revision()
        return self._steps(found), Encoding(encode_key_values, found.request.keys_only)

    def _encoded_end(self, steps: RangeSteps, count: int | None, length: int, last: bytes) -> bytes:
        """Return the fields after the records.

        :param count: of the range; ``None`` if the records are all.
        :param length: the number of records, of which ``last`` is the last key.
        """
        count = length if count is None else count
        if length < count and not steps.request.reverse:
            self._remember_count((steps.revision, last + b"\0", steps.request.end), count - length)
        return _RESPONSE.encode({"more": length < count, "count": count})

    def _present_namespace(self) -> int | None:
        rights = self._call.store.rights
        return rights.namespace.number if rights.permissions() and rights.namespace else None

    def _require_same_namespace(self) -> None:
        """Fail if the namespace was removed and created again: the rest of the range would seem to be empty."""
        if self._namespace is not None and self._present_namespace() not in (None, self._namespace):
            raise NotFound(f"the namespace {self._call.store.rights.namespace_name!r} was removed during the read")

    def _steps(self, found: SortedRange) -> RangeSteps:
        request, revision = found.request, found.revision or self.revision
        self._namespace = self._present_namespace()
        rest = (self._namespace, revision, request.start, request.end)
        # Only the read of a page checks the caller's rights and that the revision still exists.
        count = 0 if found.is_count_only else self._call.member.remaining_counts.get(rest)
        position = RangePosition(revision, count, request.start) if count else None
        return RangeSteps(request, self._call.store.state, revision=revision, position=position)

    def _remember_count(self, rest: tuple[int, bytes, bytes], count: int) -> None:
        """Spare the next page from counting: at an old revision, that reads the whole rest of the range."""
        counts = self._call.member.remaining_counts
        counts[self._namespace, *rest] = count
        if len(counts) > _REMEMBERED_COUNTS:
            del counts[next(iter(counts))]

    async def _reserve(self, more_bytes: int = 0, collected: int = 0, sorted_bytes: int = 0) -> None:
        size_bytes = self._size_bytes + more_bytes
        if size_bytes > self._max_bytes:
            raise _too_large(self._limit_name)
        if self._reservation is not None:
            size_bytes = max(size_bytes, sorted_bytes) + collected * _RECORD_BYTES + self._converted * DOCUMENT_BYTES
            # Shared values displace no other response. They count only so far that a stalled reader can be dropped.
            half_bytes = self._call.member.account.responses.size_bytes // 2
            await self._reservation.grow(max(size_bytes - self._shared_bytes, min(size_bytes, half_bytes)))

    async def transaction(self, command: Command) -> Result:
        """Return the result of a transaction that only reads."""
        outline = _counting(command)
        outcome = await self._in_steps(self._call.store.state().read_transaction(outline))
        _, _, succeeded, results = successful(outline, outcome)
        return (OK, self.revision, succeeded, await self._with_records(command, succeeded, results))

    async def _with_records(self, command: Command, succeeded: bool, results: Sequence[Result]) -> list[Result]:
        complete = []
        for operation, result in zip(command[3 if succeeded else 4], results, strict=True):
            if self._records_in_turn > STEP_RECORDS:
                await self._pause()
            if operation[0] == RANGE:
                result = await self.range(operation)
            elif operation[0] == GET and result[1] is not None:
                self._size_bytes += response_bytes([(operation[2], result[1])])
                await self._reserve()
            elif operation[0] == TXN:
                result = (TXN, result[1], await self._with_records(operation, result[1], result[2]))
            complete.append(result)
        return complete

    async def _in_steps[T](self, steps: Generator[object, None, T]) -> T:
        for _ in (pauses := Pauses(steps)):
            await self._pause()
        return pauses.result

    async def _pause(self) -> None:
        self._records_in_turn = 0
        await self._call.pause()
        self._require_same_namespace()


def _send_part(stream: EtcdStream, fields: bytes) -> None:
    """Send the fields of a ``RangeResponse`` in a ``RangeStreamResponse``."""
    stream.send_encoded([b"".join((b"\x0a", varint(len(fields)), fields))])


def _truncate(pieces: list[bytearray], size_bytes: int) -> None:
    """Keep only the first bytes of a message."""
    starts = list(accumulate(map(len, pieces), initial=0))
    del pieces[bisect_left(starts, size_bytes) :]
    del pieces[-1][size_bytes - starts[len(pieces) - 1] :]


def _too_large(limit_name: str) -> EtcdError:
    return server_error(RESOURCE_EXHAUSTED, f"the response exceeds {limit_name}; read the range with a limit")


def _counting(operation: Operation) -> Operation:
    """Return an operation whose ranges only count the current keys, which is quick for any size."""
    if operation[0] == TXN:
        return (*operation[:3], *(tuple(map(_counting, branch)) for branch in operation[3:5]), *operation[5:])
    return (*operation[:4], 1, COUNT_ONLY) if operation[0] == RANGE else operation
