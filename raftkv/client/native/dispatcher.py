"""Submits requests to the pipeline, and returns their results as Deferreds.

A write is sent with a sequence number, unless it can be repeated without harm. A call for many items is split into
several requests (:class:`BulkCall`).
"""

import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure

from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.host.process import this_process
from raftkv.client.native.decoding import TransactionReader
from raftkv.client.native.pipeline import CallRequest, NativeRequest, Pipeline
from raftkv.client.recipes.bulk_program import OnProgress
from raftkv.client.results import Consistency
from raftkv.client.routing.policy import check_timeout
from raftkv.client.routing.session import ClientSession
from raftkv.errors import BadRequest, RaftKVError, TooLarge
from raftkv.kvstore.command_checks import size_of
from raftkv.kvstore.command_table import returns_records
from raftkv.kvstore.commands import Command
from raftkv.protocols.rpc_port.rpc_client import Done, RpcClientProtocol, StaleRecords

type Decode[T] = Callable[
    [Any, Any, float | None], T
]  #: makes a result of a command or key, its response, and the staleness

# A quarter of the window of sequence numbers, so that several requests of a bulk call overlap.
_ITEMS_PER_REQUEST: Final = 256
_REQUESTS_IN_FLIGHT: Final = 8  # of one bulk call; more than the window holds, so that it is always full
_BYTES_PER_REQUEST: Final = 512 * 1024  # of keys and values in a bulk write


class Dispatcher:
    """Submits the requests of one client.

    :param make_pipeline: makes the pipeline, given a ``session``: at the first use, and again in the child of a fork.
    """

    def __init__(self, make_pipeline: Callable[..., Pipeline], session: ClientSession) -> None:
        self._make_pipeline = make_pipeline
        self._session = session
        self._process = this_process()
        self._made: Pipeline | None = None

    def __reduce__(self) -> tuple[Callable[..., Dispatcher], tuple[object, ...]]:
        return _unpickled, (self._make_pipeline,)

    @property
    def pipeline(self) -> Pipeline:
        """The pipeline of this process."""
        if self._made is None or self._process is not this_process():
            if self._process is not this_process():
                self._process = this_process()
                self._session = ClientSession(entropy=os.urandom)
            self._made = self._make_pipeline(session=self._session)
        return self._made

    @property
    def transactions(self) -> TransactionReader:
        """Decodes transactions, whose pages have the ID of the cluster that the client is connected to."""
        return TransactionReader(lambda: self.pipeline.connector.cluster_id)

    def close(self) -> Deferred[None]:
        """Fail all requests and close the connection."""
        self.pipeline.close()
        return self.pipeline.connector.stop()

    def submit[T](
        self,
        item: Any,
        consistency: Consistency | None,
        decode: Decode[T],
        max_stale: float | None = None,
        timeout: float | None = None,
    ) -> Deferred[T]:
        """Submit one command (``consistency`` is ``None``) or key.

        :param timeout: of the caller, in seconds; ``None``: the client's. Likewise in the other methods.
        """
        if timeout is not None and (error := _error_of_timeout(timeout)) is not None:
            return fail(error)
        pipeline = self.pipeline

        def done(answer: Any) -> None:
            if isinstance(answer, RaftKVError):
                result.errback(answer)
                return
            try:
                value = decode(item, answer[0], None if type(answer) is tuple else staleness_of(answer))
            except Exception:  # only the caller of this request gets it
                result.errback(Failure())
            else:
                result.callback(value)

        request = NativeRequest((item,), consistency, done, pipeline.now(), max_stale, timeout)
        result: Deferred[T] = Deferred(lambda _: pipeline.forget([request]))
        pipeline.submit(request)
        return result

    def write_repeatable[T](self, command: Command, decode: Decode[T], timeout: float | None = None) -> Deferred[T]:
        """Submit a command that may be applied twice without harm. It is sent without a sequence number.

        For a keepalive, the recorded response of an earlier attempt would not extend the lease.
        """

        def send(connection: RpcClientProtocol, answered: Done) -> None:
            connection.write((command,), answered)

        return self._call(
            send, lambda answer: decode(command, answer[0], None), what="write", is_write=True, timeout=timeout
        )

    def read[T](
        self, name: str, arguments: Mapping[str, Any], decode: Callable[[Any], T], timeout: float | None = None
    ) -> Deferred[T]:
        """Call a reading method of the RPC port.

        :param arguments: those that are ``None`` or ``False`` are omitted.
        """
        given = {key: value for key, value in arguments.items() if value is not None and value is not False}

        def send(connection: RpcClientProtocol, answered: Done) -> None:
            connection.call(name, given, answered, changes=False)

        return self._call(send, decode, what=name, is_write=False, timeout=timeout)

    def submit_many[T](
        self,
        slices: Sequence[tuple[Any, ...]],
        consistency: Consistency | None,
        decode: Decode[T],
        max_stale: float | None = None,
        timeout: float | None = None,
        progress: OnProgress | None = None,
    ) -> Deferred[list[T]]:
        """Submit commands or keys in several requests; the result has an element for each item.

        :param slices: the items of each request.
        :param timeout: for each request.
        """
        if timeout is not None and (error := _error_of_timeout(timeout)) is not None:
            return fail(error)
        if not slices:
            return succeed([])
        return BulkCall(slices, consistency, decode, max_stale, timeout, progress, pipeline=self.pipeline).result

    def _call[T](
        self,
        send: Callable[[RpcClientProtocol, Done], None],
        decode: Callable[[Any], T],
        *,
        what: str,
        is_write: bool,
        timeout: float | None,
    ) -> Deferred[T]:
        if timeout is not None and (error := _error_of_timeout(timeout)) is not None:
            return fail(error)
        pipeline = self.pipeline

        def done(answer: Any) -> None:
            if isinstance(answer, RaftKVError):
                result.errback(answer)
                return
            try:
                value = decode(answer)
            except Exception:  # only the caller of this request gets it
                result.errback(Failure())
            else:
                result.callback(value)

        request = CallRequest(
            send, what=what, is_write=is_write, done=done, started=pipeline.now(), timeout_seconds=timeout
        )
        result: Deferred[T] = Deferred(lambda _: pipeline.forget([request]))
        pipeline.submit(request)
        return result


def _error_of_timeout(timeout: float) -> BadRequest | None:
    try:
        check_timeout(timeout)
    except BadRequest as error:
        return error
    return None


def _unpickled(make_pipeline: Callable[..., Pipeline]) -> Dispatcher:
    return Dispatcher(make_pipeline, ClientSession(entropy=os.urandom))


# -- calls for many items ----------------------------------------------------------------------------------------------


class BulkCall:
    """A call that is split into several requests.

    Only some of them are submitted at a time. The time-out of each starts then, so a bulk load can take longer than the
    time-out of a call.

    :ivar result: fires with all results, in order, or with the first error, after which nothing more is sent.
    """

    def __init__(
        self,
        slices: Sequence[tuple[Any, ...]],
        consistency: Consistency | None,
        decode: Decode[Any],
        max_stale: float | None,
        timeout_seconds: float | None,
        progress: OnProgress | None,
        *,
        pipeline: Pipeline,
    ) -> None:
        self.result: Deferred[list[Any]] = Deferred(self._cancelled)
        self._waiting: deque[tuple[int, tuple[Any, ...]]] = deque()  # index in the result, and items
        total = 0
        for items in slices:
            self._waiting.append((total, items))
            total += len(items)
        self._consistency = consistency
        self._max_stale = max_stale
        self._timeout_seconds = timeout_seconds
        self._decode = decode
        self._progress = progress
        self._pipeline = pipeline
        self._results: list[Any] = [None] * total
        self._missing = total
        self._attempts = ATTEMPTS.get()  # later requests are made outside the caller's context
        self._in_flight: set[NativeRequest] = set()
        self._is_over = False
        self._submit()

    def _submit(self) -> None:
        while self._waiting and not self._is_over and len(self._in_flight) < _REQUESTS_IN_FLIGHT:
            self._submit_one(*self._waiting.popleft())

    def _submit_one(self, place: int, items: tuple[Any, ...]) -> None:
        request = NativeRequest(
            items,
            self._consistency,
            lambda answer: self._answered(request, place, answer),
            self._pipeline.now(),
            self._max_stale,
            self._timeout_seconds,
        )
        request.attempts = self._attempts
        self._in_flight.add(request)
        self._pipeline.submit(request)

    def _answered(self, request: NativeRequest, place: int, answer: Any) -> None:
        self._in_flight.discard(request)
        if self._is_over:
            return
        items = request.items
        if isinstance(answer, TooLarge) and self._consistency is not None and len(items) > 1:
            middle = len(items) // 2  # the values do not fit into one response
            self._waiting.extendleft(((place + middle, items[middle:]), (place, items[:middle])))
            self._submit()
            return
        if isinstance(answer, RaftKVError):
            self._fail(Failure(answer))
            return
        try:
            staleness = staleness_of(answer)
            self._results[place : place + len(items)] = [
                self._decode(item, part, staleness) for item, part in zip(items, answer, strict=True)
            ]
            self._missing -= len(items)
            if self._progress is not None:
                self._progress(len(self._results) - self._missing, len(self._results))
        except Exception:
            self._fail(Failure())
            return
        if self._missing or self.result.called:  # `progress` may have cancelled the call
            self._submit()
            return
        self._is_over = True
        self.result.callback(self._results)

    def _fail(self, failure: Failure) -> None:
        self._stop()
        self.result.errback(failure)

    def _cancelled(self, _: Deferred[list[Any]]) -> None:
        self._stop()

    def _stop(self) -> None:
        self._is_over = True
        self._pipeline.forget(self._in_flight)


def slices_of(items: Sequence[Any]) -> list[tuple[Any, ...]]:
    """Split the keys of a bulk read into requests."""
    return [tuple(items[start : start + _ITEMS_PER_REQUEST]) for start in range(0, len(items), _ITEMS_PER_REQUEST)]


def slices_of_commands(made: Sequence[Command]) -> list[tuple[Any, ...]]:
    """Split the puts of a bulk write into requests."""
    slices: list[tuple[Any, ...]] = []
    part: list[Command] = []
    size_bytes = 0
    for command in made:
        added_bytes = len(command[2]) + len(command[3])
        if part and (len(part) == _ITEMS_PER_REQUEST or size_bytes + added_bytes > _BYTES_PER_REQUEST):
            slices.append(tuple(part))
            part, size_bytes = [], 0
        part.append(command)
        size_bytes += added_bytes
    if part:
        slices.append(tuple(part))
    return slices


def slices_of_transactions(made: Sequence[Command]) -> list[tuple[Any, ...]]:
    """Split transactions into requests. One that reads is sent alone, since its response may fill a message."""
    slices: list[tuple[Any, ...]] = []
    part: list[Command] = []
    size_bytes = 0
    for command in made:
        added_bytes = size_of(command)
        is_alone = returns_records(command)
        if part and (is_alone or len(part) == _ITEMS_PER_REQUEST or size_bytes + added_bytes > _BYTES_PER_REQUEST):
            slices.append(tuple(part))
            part, size_bytes = [], 0
        if is_alone:
            slices.append((command,))
            continue
        part.append(command)
        size_bytes += added_bytes
    if part:
        slices.append(tuple(part))
    return slices


def staleness_of(answer: Any) -> float | None:
    """Return the maximum age of the state that was read, in seconds; ``None`` if the response does not have it."""
    return answer.staleness if isinstance(answer, StaleRecords) else None
