"""Bulk work: splits many keys into parts and keeps several parts in flight; reads and writes records as JSON lines."""

import base64
import math
from codecs import BOM_UTF8
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final

from raftkv.client.model import Page
from raftkv.client.operations.json_codec import encode_json, parse_json
from raftkv.client.operations.operation import value_fields
from raftkv.client.recipes.iteration import ItemIteration
from raftkv.client.recipes.sized_pages import ReadPage, SizedPages
from raftkv.client.results import Record, key_bytes
from raftkv.client.sending.runtime import Flag, Runtime
from raftkv.client.validation import Pair
from raftkv.common.key_text import escaped_key, key_fields
from raftkv.errors import BadRequest, RequestTimeout, TooLarge

type OnProgress = Callable[[int, int | None], object]  #: given the finished keys, and all keys if that is known

_PUTS_PER_PART: Final = 128
_BYTES_PER_PART: Final = 512 * 1024
_READS_PER_PART: Final = 500
_PARTS_IN_FLIGHT: Final = 16
_SHORT_PAGE: Final = 8  # records of an export, at its start and after a time-out
_USUAL_PAGE: Final = 2000
_RECORD_FIELDS: Final = frozenset(
    {"key", "key_base64", "value", "value_base64", "create_revision", "mod_revision", "version", "lease"}
)


class _Part[T]:
    """The keys of one request.

    :ivar stop: cancels the request.
    :ivar done: set when it has its results or its error.
    """

    def __init__(self, pairs: Sequence[Pair]) -> None:
        self.pairs = pairs
        self.keys = set(dict(pairs))
        self.stop, self.done = Flag(), Flag()
        self.results: list[T] = []
        self.error: Exception | None = None


class BulkProgram[T]:
    """One bulk call. The user's iterable and ``progress`` run where the caller does, so they can use the client.

    :param send: sends a part, until a flag is set; returns a result for each key.
    """

    def __init__(
        self, runtime: Runtime, send: Callable[[Sequence[Pair], Flag], Awaitable[list[T]]], progress: OnProgress | None
    ) -> None:
        self._runtime = runtime
        self._send = send
        self._progress = progress
        self._in_flight: deque[_Part[T]] = deque()
        self._results: list[T] = []
        self._done = 0
        self._total: int | None = None  # None for a stream, whose results are not kept

    async def collect(self, parts: Iterator[Sequence[Pair]]) -> list[T]:
        """Take all parts, so that invalid input sends nothing; then send them, and return the results in order."""
        taken = deque(await self._runtime.interruptible(lambda: list(parts), Flag()))
        self._total = sum(map(len, taken))

        async def take() -> Sequence[Pair]:
            return taken.popleft() if taken else ()

        await self._run(take)
        return self._results

    async def stream(self, parts: Iterator[Sequence[Pair]]) -> int:
        """Take each part when it can be sent; return the number of keys."""
        await self._run(lambda: self._runtime.interruptible(lambda: next(parts, ()), Flag()))
        return self._done

    async def _run(self, take: Callable[[], Awaitable[Sequence[Pair]]]) -> None:
        in_flight = self._in_flight
        try:
            while True:
                try:
                    part: _Part[T] = _Part(await take())
                except BadRequest:
                    await self._finish_all()  # so that the user can continue at the malformed line
                    raise
                if not part.pairs:
                    break
                # Requests can overtake each other, so a key that is in flight has to be written first.
                while in_flight and (
                    len(in_flight) == _PARTS_IN_FLIGHT
                    or in_flight[0].done.is_set
                    or not all(part.keys.isdisjoint(other.keys) for other in in_flight)
                ):
                    await self._finish_first()
                in_flight.append(part)
                self._runtime.spawn(self._carry_out(part))
            await self._finish_all()
        finally:
            for part in reversed(in_flight):  # the last one first: it may wait for the connection of an earlier one
                part.stop.set()

    async def _finish_all(self) -> None:
        while self._in_flight:
            await self._finish_first()

    async def _finish_first(self) -> None:
        await self._runtime.wait(self._in_flight[0].done, math.inf)
        part = self._in_flight.popleft()
        if part.error is not None:
            for other in self._in_flight:  # so that they do not overwrite the caller's next writes
                await self._runtime.wait(other.done, math.inf)
            raise part.error
        self._done += len(part.pairs)
        if self._total is not None:
            self._results += part.results
        if self._progress is not None:
            await self._runtime.interruptible(partial(self._progress, self._done, self._total), Flag())

    async def _carry_out(self, part: _Part[T]) -> None:
        try:
            part.results = await self._send_or_halve(part.pairs, part.stop)
        except Exception as error:  # raised to the caller, in the order of the parts
            part.error = error
        part.done.set()

    async def _send_or_halve(self, pairs: Sequence[Pair], stop: Flag) -> list[T]:
        """Send a part; in halves if it exceeds a limit of the nodes, down to the key that they refuse."""
        try:
            return await self._send(pairs, stop)
        except (BadRequest, TooLarge) as error:
            if len(pairs) == 1:
                reason = str(error).removeprefix("success[0].")
                raise type(error)(f"key {escaped_key(pairs[0][0])[:80]!r}: {reason}") from None
        middle = len(pairs) // 2
        return await self._send_or_halve(pairs[:middle], stop) + await self._send_or_halve(pairs[middle:], stop)


# -- parts -------------------------------------------------------------------------------------------------------------


def parts_of_keys(keys: Iterable[bytes]) -> Iterator[Sequence[Pair]]:
    """Split the keys of a bulk read."""
    pairs = [(key, b"") for key in keys]
    for start in range(0, len(pairs), _READS_PER_PART):
        yield pairs[start : start + _READS_PER_PART]


def parts_of_lines(
    lines: Iterable[str | bytes], *, skip_leased: bool = False, without_expiry: bool = False
) -> Iterator[Sequence[Pair]]:
    """Split the records of an import.

    :raises BadRequest: a line is malformed, or would lose its expiry; after the parts with all lines before it.
    """
    if skip_leased and without_expiry:
        raise BadRequest("skip_leased: cannot be combined with without_expiry")
    if isinstance(lines, str | bytes):
        raise TypeError("lines: expected an open file or a list of lines, got a string")
    yield from parts_of_pairs(_parse_lines(lines, skip_leased, without_expiry))


def parts_of_pairs(pairs: Iterable[Pair]) -> Iterator[Sequence[Pair]]:
    """Group puts into transactions, in which no key occurs twice."""
    part: dict[bytes, bytes] = {}
    size_bytes = 0
    try:
        for key, value in pairs:
            size_bytes += len(key) + len(value)
            if part and (len(part) == _PUTS_PER_PART or size_bytes > _BYTES_PER_PART or key in part):
                yield list(part.items())
                part, size_bytes = {}, len(key) + len(value)
            part[key] = value
    except BadRequest:
        if part:
            yield list(part.items())
        raise
    if part:
        yield list(part.items())


# -- JSON lines --------------------------------------------------------------------------------------------------------


def _parse_lines(lines: Iterable[str | bytes], skip_leased: bool, without_expiry: bool) -> Iterator[Pair]:
    for number, line in enumerate(lines, 1):
        # Not only in the first line: files may have been concatenated.
        text = line.removeprefix("\ufeff") if isinstance(line, str) else line.removeprefix(BOM_UTF8)
        if text and not text.isspace():
            try:
                pair = _parse_record(record := parse_json(text))
                if without_expiry or record.get("lease") in (None, 0, "0"):
                    yield pair
                elif not skip_leased:
                    raise BadRequest("the key would lose its expiry; pass skip_leased=True or without_expiry=True")
            except BadRequest as error:
                raise BadRequest(f"line {number}: {error}") from None
            except ValueError as error:
                raise BadRequest(f"line {number}: {error}; expected one JSON object on each line, in UTF-8") from None


def _parse_record(record: Any) -> Pair:
    if type(record) is not dict:
        raise BadRequest('expected an object such as {"key": "a", "value": "1"}')
    if not _RECORD_FIELDS.issuperset(record):
        raise BadRequest(f"unknown field {min(record.keys() - _RECORD_FIELDS)[:80]!r}; expected key and value")
    text, value = record.get("key"), record.get("value")
    if "key_base64" in record:  # an export also has the field key, with escapes
        key = key_bytes(_from_base64(record, "key_base64"))
        if text not in (None, escaped_key(key)):
            advice = "to rename a binary key, change key_base64 and remove key"
            raise BadRequest(f"key: differs from key_base64, which is {escaped_key(key)[:80]!r}; {advice}")
    elif type(text) is str and text:
        key = text.encode("utf-8")
    else:
        raise BadRequest("key: expected a string that is not empty")
    if "value_base64" not in record:
        if type(value) is not str:
            raise BadRequest("value: expected a string")
        return key, value.encode("utf-8")
    if "value" in record:
        raise BadRequest("value: give either value or value_base64, not both")
    return key, _from_base64(record, "value_base64")


def _from_base64(record: dict[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode(record[name], validate=True)
    except TypeError, ValueError:
        raise BadRequest(f"{name}: expected a string in Base64") from None


def _line_of(record: Record) -> str:
    document = {
        **({"key": record.key} if record.key.isascii() else key_fields(record.key_bytes)),
        **value_fields(record.value),
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
    }
    if record.lease:
        document["lease"] = record.lease
    return encode_json(document).decode("utf-8") + "\n"


def lines_of_pages(
    read_page: ReadPage,
    runtime: Callable[[], Runtime],
    retry_seconds: Callable[[], float],
    progress: OnProgress | None,
) -> ItemIteration[str]:
    """Return the records of a range as JSON lines."""
    done = 0

    async def read(limit: int, token: str | None) -> Page:
        nonlocal done
        try:
            page = await read_page(limit, token)
        except RequestTimeout:
            if limit <= _SHORT_PAGE:
                raise
            page = await read_page(_SHORT_PAGE, token)  # the nodes may lack the memory for more
        if progress is not None:
            await runtime().interruptible(partial(progress, done + len(page.records), page.count), Flag())
        done += len(page.records)
        return page

    pages = SizedPages(read, lambda: runtime().now(), retry_seconds, usual=_USUAL_PAGE, first=_SHORT_PAGE)
    return ItemIteration(pages, lambda page: map(_line_of, page.records))
