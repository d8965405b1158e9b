"""Puts load on a cluster through :class:`raftkv.client.NativeClient`, as a program on Twisted would.

The client follows the leader, retries and waits for elections, so the errors are those that its callers would see.
"""

import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from math import inf
from typing import Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.interfaces import IReactorFDSet, IReactorTime, IReadDescriptor
from twisted.internet.task import LoopingCall, deferLater, react
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.cli.bench.codecs import KEY_NOT_FOUND
from raftkv.cli.bench.generator_process import REPORT_SECONDS, LoadMonitor, Stop
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.client import NativeClient, RaftKVError

Call = Callable[[bytes], Awaitable[object]]

_MAX_WAIT_SECONDS = 0.1  # waits for later requests are divided, so that they end soon after the load does


@implementer(IReadDescriptor)
class _Orders:
    """Reads the monitor's orders on the reactor. The client finds the leader by itself, so redirections are ignored."""

    def __init__(self, reactor: IReactorFDSet, monitor: LoadMonitor, recorder: ResponseRecorder) -> None:
        self._reactor = reactor
        self._monitor = monitor
        self._recorder = recorder

    def fileno(self) -> int:
        """Return the descriptor to watch."""
        return -1 if self._monitor.descriptor is None else self._monitor.descriptor

    def logPrefix(self) -> str:
        """Return a name for logs."""
        return "orders"

    def doRead(self) -> None:
        """Stop the load if that was ordered."""
        if any(isinstance(order, Stop) for order in self._monitor.orders()):
            self._recorder.stop()
            self._reactor.removeReader(self)

    def connectionLost(self, reason: Failure) -> None:
        """Stop the load: the parent is gone."""
        self._recorder.stop()


def _call(client: NativeClient, load: Load) -> Call:
    """Return a function that makes one request."""
    value_of = load.values()

    def put(key: bytes) -> Deferred[Any]:
        return client.set(key, value_of(key))

    get: Call = partial(client.get_bytes, consistency="stale" if load.operation == "get-stale" else "linearizable")
    mix = load.mix()
    if load.operation == "mixed":
        return lambda key: get(key) if next(mix) else put(key)
    return put if load.operation == "put" else get


async def _one_after_the_other(call: Call, recorder: ResponseRecorder) -> None:
    """Make each request after the response to the previous one."""
    for key in recorder.keys:
        if not recorder.is_running:
            return
        sent = time.perf_counter()
        try:
            answer = await call(key)
        except RaftKVError as error:
            recorder.answered(sent, error.code)
        else:
            recorder.answered(sent, "" if answer is not None else KEY_NOT_FOUND)


class _Schedule:
    """Due times for a fixed request rate.

    :ivar sent: how many requests were sent.
    """

    def __init__(self, rate: float) -> None:
        self.sent = 0
        self._rate = rate
        self._began = time.perf_counter()
        self._numbers = count()

    def next_due(self) -> float:
        """Return the due time of the next request; each is returned once."""
        return self._began + next(self._numbers) / self._rate

    def unsent(self, end: float) -> int:
        """Return how many requests were due before the end but not sent; the last one was due at that moment."""
        return 0 if end == inf else max(0, int((end - self._began) * self._rate) - self.sent)


async def _when_due(call: Call, recorder: ResponseRecorder, schedule: _Schedule, reactor: IReactorTime) -> None:
    """Make requests when they are due, in turn with the other workers; latencies count from the due time."""
    while recorder.is_running:
        at = schedule.next_due()
        while (wait := at - time.perf_counter()) > 0:
            if not recorder.is_running:
                return
            await deferLater(reactor, min(wait, _MAX_WAIT_SECONDS))
        key = next(recorder.keys, None)
        if key is None:
            return
        schedule.sent += 1
        try:
            answer = await call(key)
        except RaftKVError as error:
            recorder.answered(at, error.code)
        else:
            recorder.answered(at, "" if answer is not None else KEY_NOT_FOUND)


def run_client_load(load: Load, monitor: LoadMonitor) -> Measurements:
    """Run a load with the client; this starts the reactor, so it works once in a process.

    :raises SystemExit: an unexpected exception was logged.
    """
    recorder = ResponseRecorder(load, monitor)

    async def all_of_them(reactor: Any) -> None:
        client = NativeClient(
            (*load.addresses, *load.others), tls=load.tls_context() or False, token=load.token, namespace=load.namespace
        )
        call = _call(client, load)
        schedule = _Schedule(load.rate) if load.rate else None
        if schedule is not None:
            workers = [_when_due(call, recorder, schedule, reactor) for _ in range(load.outstanding)]
        else:
            workers = [_one_after_the_other(call, recorder) for _ in range(load.outstanding)]
        reports = LoopingCall(recorder.report)
        reports.clock = reactor
        reports.start(REPORT_SECONDS, now=False)
        orders = _Orders(reactor, monitor, recorder)
        if monitor.descriptor is not None:
            reactor.addReader(orders)
        try:
            await gatherResults([Deferred.fromCoroutine(worker) for worker in workers], consumeErrors=True)
        finally:
            if schedule is not None:
                recorder.unsent = schedule.unsent(recorder.end)
            reports.stop()
            reactor.removeReader(orders)
            await client.close()

    try:
        react(lambda reactor: Deferred.fromCoroutine(all_of_them(reactor)))
    except SystemExit as end:
        if end.code:
            raise
    return recorder.finish()


class ResponseRecorder:
    """Records latencies and errors from the end of the warm-up to the end of the load.

    :param monitor: is notified when the warm-up is over.
    :ivar keys: of the requests, shared by all workers.
    :ivar unsent: see :class:`~raftkv.cli.bench.measurements.Measurements`; set by the generator.
    """

    def __init__(self, load: Load, monitor: LoadMonitor) -> None:
        self.keys: Iterator[bytes] = load.key_stream()
        self._measured = Measurements()
        self._monitor = monitor
        self.unsent = 0
        self._is_measuring = False
        self._is_paced = bool(load.rate)
        self._seconds = inf if load.requests else load.seconds
        self._last = 0.0  # when the last answer came
        now = time.perf_counter()
        self._begin = now + (0.0 if load.requests else load.warmup_seconds)
        self._end = self._begin + self._seconds

    @property
    def end(self) -> float:
        """When the last request may be sent, by ``time.perf_counter``; infinite if the number of requests is fixed."""
        return self._end

    @property
    def is_running(self) -> bool:
        """Whether more requests are to be sent."""
        now = time.perf_counter()
        if not self._is_measuring:
            self._check_warmup(now)
        return now < self._end

    def _check_warmup(self, now: float) -> None:
        """Start measuring if the warm-up is over."""
        if now >= self._begin and not self._is_measuring:
            self._is_measuring = True
            # This may be late, because a busy client checks seldom.
            self._begin, self._end = now, now + self._seconds
            self._monitor.begun()

    def answered(self, sent: float, error: str = "") -> None:
        """Record a response.

        :param sent: when the request was sent, or was due.
        :param error: the error code; empty for a success.
        """
        now = time.perf_counter()
        if not self._is_measuring:
            return
        if now < self._end:
            self._last = now
        if error:
            self._measured.errors[error] += 1  # after the end too, so that an outage at the end counts
        elif now < self._end or (self._is_paced and sent < self._end):
            # At a fixed rate a request that was due in time counts, however late its response: that is a stall.
            self._measured.latencies.append(now - sent)

    def stop(self) -> None:
        """Send no more requests; later responses only count if they are errors."""
        self._end = min(self._end, time.perf_counter())

    def report(self) -> None:
        """Report to the monitor. Also start measuring if the warm-up is over while all requests are blocked."""
        now = time.perf_counter()
        self._check_warmup(now)
        if self._is_measuring:
            self._measured.seconds = max(0.0, min(now, self._end) - self._begin)
            self._monitor.report(self._measured)

    def finish(self) -> Measurements:
        """Return the measurements that have not been reported yet."""
        self._check_warmup(time.perf_counter())  # even if there was no request at all
        end = self._last if self._end == inf else self._end
        self._measured.seconds = max(0.0, end - self._begin)
        self._measured.unsent = self.unsent
        self._monitor.report(self._measured)
        return self._measured
