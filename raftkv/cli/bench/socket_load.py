"""Load generators on plain sockets: a closed loop, and a fixed request rate.

They run in one thread without a framework and create no object per request, so a request costs the same few
microseconds with any server. All responses of one read are followed by one write. Errors, lost connections and leader
changes are handled in a tick ten times a second, so that successful requests do not pay for them. A failed request is
replaced only at the next tick, so that errors are not requested as fast as possible.
"""

import selectors
import socket
import ssl
import time
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from raftkv.cli.bench.codecs import Codec, CodecFactory, RpcCodec, make_codec
from raftkv.cli.bench.generator_process import REPORT_SECONDS, LoadMonitor, Redirect
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.common.tls import server_name

_DRAIN_SECONDS: Final = 10.0
_STALL_SECONDS: Final = 60.0  # without a response, for a counted load that does not reconnect
_CONNECT_SECONDS: Final = 10.0
_RECONNECT_SECONDS: Final = 1.0  # shorter, because all other connections wait meanwhile
_LATE_SECONDS: Final = 1.0  # a tick that is later than this means that this process was stopped
_READ_BYTES: Final = 1024 * 1024  # more than a record of TLS, so that no data waits where select cannot see it
_READ_BUFFER: Final = memoryview(bytearray(_READ_BYTES))  # recv() would map and unmap this much memory for each read
_NOT_READY: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

# Error codes of connections that failed without a response.
CONNECTION_LOST: Final = "connection_lost"
NO_ANSWER: Final = "no_answer"


class LoadConnection:
    """One connection to a server, with its outstanding requests.

    :ivar sent: when each outstanding request was sent, or was due, by its number.
    :ivar last_received: when data last arrived, or no request was outstanding; kept by the loop.
    :ivar is_draining: no new requests are sent; the loop only waits for the responses.
    :ivar slot: the number that the loop gave to this connection.
    """

    def __init__(
        self,
        address: str,
        codec: Codec,
        *,
        timeout: float = _CONNECT_SECONDS,
        slot: int = 0,
        tls: ssl.SSLContext | None = None,
        source: str = "",
    ) -> None:
        self.address = address
        self.socket = connect(address, timeout, tls, source)
        self.codec = codec
        self.sent: dict[int, float] = {}
        self.last_received = time.perf_counter()
        self.is_draining = False
        self.slot = slot
        self._next = 0
        self._unsent: deque[bytes | memoryview] = deque()
        self.send(codec.greeting())
        if isinstance(codec, RpcCodec) and codec.login():
            try:
                self._log_in(codec, timeout)
            except OSError:
                self.socket.close()
                raise

    def _log_in(self, codec: RpcCodec, timeout: float) -> None:
        self.socket.settimeout(timeout)
        self.send(codec.login())
        while not codec.decode_login(data := self.socket.recv(_READ_BYTES)):
            if not data:
                raise ConnectionError("the server has closed the connection")
        self.socket.setblocking(False)

    @property
    def is_blocked(self) -> bool:
        """Whether some data could not be sent yet."""
        return bool(self._unsent)

    def request(self, keys: list[bytes]) -> None:
        """Send a request for each key."""
        now, sent = time.perf_counter(), self.sent
        for number in range(self._next, self._next + len(keys)):
            sent[number] = now
        self._next += len(keys)
        self.send(self.codec.encode(keys))

    def request_due(self, keys: Sequence[bytes], due: Sequence[float]) -> None:
        """Send a request for each key; its latency counts from when it was due."""
        self.sent.update(enumerate(due, self._next))
        self._next += len(keys)
        self.send(self.codec.encode(keys))

    def send(self, data: bytes) -> None:
        """Send as much as the socket accepts, and keep the rest."""
        unsent = self._unsent
        if data:
            unsent.append(data)
        while unsent:
            try:
                count = self.socket.send(unsent[0])
            except _NOT_READY:
                return
            if count == len(unsent[0]):
                unsent.popleft()
            else:
                unsent[0] = memoryview(unsent[0])[count:]

    def receive(self) -> tuple[list[int], list[int]]:
        """Return the numbers of the requests that have succeeded, and of those that have failed.

        :raises ConnectionError: the server has closed the connection.
        :raises raftkv.cli.bench.codecs.UnexpectedProtocol: the data is not a response.
        """
        try:
            data = bytes(_READ_BUFFER[: self.socket.recv_into(_READ_BUFFER)])
        except _NOT_READY:
            return [], []
        if not data:
            raise ConnectionError("the server has closed the connection")
        succeeded, failed, reply = self.codec.decode(data)
        if reply:
            self.send(reply)
        return succeeded, failed


def connect(
    address: str, timeout: float = _CONNECT_SECONDS, tls: ssl.SSLContext | None = None, source: str = ""
) -> socket.socket:
    """Return a non-blocking connection.

    :param address: ``host:port``, or ``[host]:port`` for IPv6.
    :param timeout: seconds to wait for the connection.
    :param source: the local host; empty to let the system choose.
    :raises OSError: the connection failed.
    """
    host, _, port = address.rpartition(":")
    made = socket.create_connection(
        (host.strip("[]"), int(port)), timeout=timeout, source_address=(source, 0) if source else None
    )
    made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if tls is not None:
        made = tls.wrap_socket(made, server_hostname=server_name(host.strip("[]")))
    made.setblocking(False)
    return made


def history_at(address: str, load: Load, timeout: float) -> str:
    """Return the history that an RPC port shows before a login; empty if it shows none, or does not answer."""
    codec = RpcCodec(load)
    try:
        with connect(address, timeout, load.tls_context()) as connected:
            connected.settimeout(timeout)
            connected.sendall(codec.greeting())
            while data := connected.recv(_READ_BYTES):
                if (history := codec.decode_history(data)) is not None:
                    return history
    except OSError:
        return ""
    return ""


class ClosedLoop:
    """Keeps a fixed number of requests outstanding: each response is followed by the next request."""

    _counts_late_responses = False  # those after the end of the load

    def __init__(self, load: Load, monitor: LoadMonitor, codec: CodecFactory = make_codec) -> None:
        self._load = load
        self._monitor = monitor
        self._make_codec = codec
        self._tls = load.tls_context()
        self._keys: Iterator[bytes] = load.key_stream()
        self._selector = self._make_selector()
        self._connections: list[LoadConnection] = []  # all open ones, those that drain included
        self._slots: list[LoadConnection | None] = []  # those that send requests; None after a loss
        self._idle: list[int] = []  # for each slot, how many requests wait for the next tick
        self._measured = Measurements()
        self._addresses, self._others = load.addresses, load.others
        self._attempts = 0
        self._began = self._next_tick = 0.0
        self._is_ending = False

    def _make_selector(self) -> selectors.BaseSelector:
        return selectors.DefaultSelector()

    # -- the whole load --------------------------------------------------------------------------------------------

    def run(self) -> Measurements:
        """Run the load, and return the measurements that have not been reported yet.

        :raises OSError: a first connection failed, or any later one if the load does not reconnect.
        :raises raftkv.cli.bench.codecs.UnexpectedProtocol: the server speaks another protocol.
        """
        load = self._load
        if self._monitor.descriptor is not None:
            self._selector.register(self._monitor.descriptor, selectors.EVENT_READ, None)
        count = min(load.connections, load.outstanding)
        for slot in range(count):
            address = load.addresses[slot % len(load.addresses)]
            self._slots.append(self._open(address, slot, timeout=_CONNECT_SECONDS))
            self._idle.append(load.outstanding // count + (slot < load.outstanding % count))
        self._began = time.perf_counter()
        self._start()
        if load.requests:
            return self._run_counted()
        self._run_until(self._began + load.warmup_seconds)
        self._measured.latencies.clear()
        self._measured.errors.clear()
        self._monitor.begun()
        self._began = time.perf_counter()
        self._run_until(self._began + load.seconds)
        return self._finish()

    def _start(self) -> None:
        self._next_tick = self._began + REPORT_SECONDS
        self._send_idle()

    def _run_counted(self) -> Measurements:
        """Run until all requests of a counted load have a response."""
        self._monitor.begun()
        give_up = self._began + _STALL_SECONDS
        known = 0
        while self._has_work() and not self._is_ending:
            self._turn(self._next_tick)
            if time.perf_counter() < self._next_tick:
                continue
            has_responses = len(self._measured.latencies) != known
            self._tick()  # the monitor may take the latencies
            known = len(self._measured.latencies)
            if has_responses:
                give_up = time.perf_counter() + _STALL_SECONDS
            elif time.perf_counter() >= give_up:
                raise RuntimeError(f"no response for {_STALL_SECONDS:g} s")
        return self._finish()

    def _has_work(self) -> bool:
        """Return whether requests are outstanding or still to be sent."""
        return bool(self._outstanding()) or any(self._idle)

    def _finish(self) -> Measurements:
        """Report, and wait for outstanding responses: a late success is ignored, a late or missing error counts."""
        measured = self._measured
        measured.seconds = time.perf_counter() - self._began
        measured.unsent = self._unsent()
        self._monitor.report(measured)
        rest, self._measured = measured, Measurements()
        self._is_ending = True
        self._keys = iter(())
        give_up = time.perf_counter() + _DRAIN_SECONDS
        while self._outstanding() and self._turn(give_up):
            pass
        if self._counts_late_responses:
            rest.latencies += self._measured.latencies
        rest.errors.update(self._measured.errors)  # these requests were sent in time: the outage belongs to the load
        if missing := self._outstanding():
            rest.errors[NO_ANSWER] += missing
        for connection in self._connections:
            connection.socket.close()
        self._selector.close()
        return rest

    def _unsent(self) -> int:
        """Return how many requests are overdue."""
        return 0

    def _outstanding(self) -> int:
        return sum(len(connection.sent) for connection in self._connections)

    # -- one turn --------------------------------------------------------------------------------------------------

    def _run_until(self, end: float) -> None:
        while not self._is_ending and time.perf_counter() < end:
            until = min(end, self._next_tick)
            while self._turn(until) and not self._is_ending:
                pass
            if time.perf_counter() >= self._next_tick:
                self._tick()

    def _turn(self, end: float) -> bool:
        """Wait for events and handle them; return whether the end has not been reached."""
        for connection in self._connections:
            events = selectors.EVENT_READ | (selectors.EVENT_WRITE if connection.is_blocked else 0)
            if self._selector.get_key(connection.socket).events != events:
                self._selector.modify(connection.socket, events, connection)
        ready = self._selector.select(max(0.0, end - time.perf_counter()))
        for key, events in ready:
            connection = key.data
            if connection is None:
                self._follow_orders()
                break  # connections may be closed now; those that are ready are returned again by the next select
            try:
                if events & selectors.EVENT_WRITE:
                    connection.send(b"")
                if events & selectors.EVENT_READ:
                    self._receive(connection)
            except OSError:
                self._lost(connection, CONNECTION_LOST)
        return time.perf_counter() < end

    def _receive(self, connection: LoadConnection) -> None:
        succeeded, failed = connection.receive()
        now = time.perf_counter()
        pop = connection.sent.pop
        self._measured.latencies += [now - pop(number) for number in succeeded]
        connection.last_received = now
        if failed:
            self._failed(connection, failed)
        if connection.codec.is_closing:
            if not connection.is_draining:
                self._idle[connection.slot] += len(succeeded)
            self._lost(connection, CONNECTION_LOST)
        elif succeeded and not connection.is_draining:
            self._send_next(connection, len(succeeded))

    def _send_next(self, connection: LoadConnection, count: int) -> None:
        keys = list(islice(self._keys, count))
        if keys:
            connection.request(keys)

    def _failed(self, connection: LoadConnection, failed: list[int]) -> None:
        for number in failed:
            connection.sent.pop(number, None)
        self._measured.errors.update(connection.codec.codes)
        connection.codec.codes.clear()
        if not connection.is_draining:
            self._idle[connection.slot] += len(failed)

    # -- connections -----------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Close silent connections, replace lost ones, send waiting requests, and report."""
        now = time.perf_counter()
        # If this process was stopped, responses may have arrived that were not read: no server is silent.
        is_late = now - self._next_tick > _LATE_SECONDS
        self._next_tick = now + REPORT_SECONDS
        for connection in list(self._connections):
            if not connection.sent or is_late:
                connection.last_received = now
                if connection.is_draining and not connection.sent:
                    self._close(connection)
            elif self._load.reconnects and now - connection.last_received > self._load.answer_seconds:
                self._lost(connection, NO_ANSWER)
        for slot, connection_or_none in enumerate(self._slots):
            if connection_or_none is None and not self._reopen(slot):
                break  # the other slots would most likely fail too, or wait as long
        self._send_idle()
        self._measured.seconds = time.perf_counter() - self._began
        self._monitor.report(self._measured)

    def _send_idle(self) -> None:
        for slot, count in enumerate(self._idle):
            connection = self._slots[slot]
            if connection is None or not count:
                continue
            self._idle[slot] = 0
            try:
                self._send_next(connection, count)
            except OSError:
                self._lost(connection, CONNECTION_LOST)

    def _open(self, address: str, slot: int, *, timeout: float) -> LoadConnection:
        codec, hosts = self._make_codec(self._load), self._load.hosts
        source = f"127.0.0.{1 + slot % hosts}" if hosts > 1 else ""
        connection = LoadConnection(address, codec, timeout=timeout, slot=slot, tls=self._tls, source=source)
        self._connections.append(connection)
        self._selector.register(connection.socket, selectors.EVENT_READ, connection)
        return connection

    def _reopen(self, slot: int) -> bool:
        """Try to replace a lost connection; each attempt uses the next address."""
        addresses = (*self._addresses, *self._others)
        try:
            address = addresses[self._attempts % len(addresses)]
            self._slots[slot] = self._open(address, slot, timeout=_RECONNECT_SECONDS)
        except OSError:
            self._attempts += 1
            return False
        return True

    def _lost(self, connection: LoadConnection, code: str) -> None:
        """Count the outstanding requests of a connection as failed; their number moves to its replacement."""
        if not self._load.reconnects:
            raise ConnectionError(f"{connection.address}: {code}")
        self._close(connection)
        if connection.sent:
            self._measured.errors[code] += len(connection.sent)
        if not connection.is_draining:
            self._idle[connection.slot] += len(connection.sent)
            self._slots[connection.slot] = None
            self._attempts += 1
        connection.sent.clear()

    def _close(self, connection: LoadConnection) -> None:
        self._connections.remove(connection)
        self._selector.unregister(connection.socket)
        connection.socket.close()

    def _follow_orders(self) -> None:
        for order in self._monitor.orders():
            if isinstance(order, Redirect):
                self._redirect(order)
            else:
                self._is_ending = True
                if self._monitor.descriptor is not None:
                    self._selector.unregister(self._monitor.descriptor)
                return

    def _redirect(self, order: Redirect) -> None:
        """Send new requests to other addresses; the old connections stay open until their responses have arrived."""
        self._addresses, self._others, self._attempts = order.addresses, order.others, 0
        for slot, connection in enumerate(self._slots):
            if connection is None or connection.address in order.addresses:
                continue
            connection.is_draining = True
            self._idle[slot] += len(connection.sent)
            self._slots[slot] = None
        self._next_tick = time.perf_counter()


class FixedRateLoop(ClosedLoop):
    """Sends each request when it is due, whatever happens to earlier ones; latencies count from the due time.

    So a server that stalls for a second makes a second's requests late, as it would for users. A closed loop would send
    nothing meanwhile and count the stall once. The number of outstanding requests is limited; requests above the limit
    wait, and this counts as latency.
    """

    _counts_late_responses = True  # they were due in time, and a stall at the end counts too
    _number = 0  # of the next request
    _first_due = 0.0
    _is_exhausted = False

    def _make_selector(self) -> selectors.BaseSelector:
        # epoll rounds time-outs up to the next millisecond; select is precise to the microsecond.
        return selectors.SelectSelector()

    def _start(self) -> None:
        super()._start()
        self._first_due = self._began

    def _has_work(self) -> bool:
        return bool(self._outstanding()) or not self._is_exhausted

    def _unsent(self) -> int:
        return 0 if self._is_exhausted else max(0, self._due() - 1 - self._number)  # the last one is due right now

    def _due(self) -> int:
        """Return how many requests were due by now."""
        return int((time.perf_counter() - self._first_due) * self._load.rate) + 1

    def _turn(self, end: float) -> bool:
        wake = end
        if not self._is_ending and not self._is_exhausted:
            free = self._load.outstanding - self._outstanding()
            count = min(self._due() - self._number, free)
            if count > 0:
                self._send_due(count)
            if free > count:
                wake = min(end, self._first_due + self._number / self._load.rate)
        super()._turn(wake)
        return time.perf_counter() < end

    def _send_due(self, count: int) -> None:
        """Send due requests, on the connections in turn."""
        connections = [connection for connection in self._slots if connection is not None]
        if not connections:
            time.sleep(max(0.0, min(0.01, self._next_tick - time.perf_counter())))  # the next tick reconnects
            return
        keys = list(islice(self._keys, count))
        self._is_exhausted = len(keys) < count
        due = [self._first_due + (self._number + n) / self._load.rate for n in range(len(keys))]
        self._number += len(keys)
        for at in range(min(len(connections), len(keys))):
            connection = connections[(self._number + at) % len(connections)]
            try:
                connection.request_due(keys[at :: len(connections)], due[at :: len(connections)])
            except OSError:
                self._lost(connection, CONNECTION_LOST)

    def _send_next(self, connection: LoadConnection, count: int) -> None:
        """Send nothing: requests follow the clock, not the responses."""


def run_closed_loop(load: Load, monitor: LoadMonitor, codec: CodecFactory = make_codec) -> Measurements:
    """Run a load with a fixed number of outstanding requests."""
    return ClosedLoop(load, monitor, codec).run()


def run_at_rate(load: Load, monitor: LoadMonitor) -> Measurements:
    """Run a load at its request rate."""
    return FixedRateLoop(load, monitor).run()
