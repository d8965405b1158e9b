"""Runs the HTTP workers of a node, and passes each accepted connection to one of them.

Only the node has the listening socket. While no worker is ready, it serves new connections itself.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IListeningPort, IProtocol, IProtocolFactory, IReactorTime, IStreamServerEndpoint
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.common.own_processes import own_environment
from raftkv.config import NodeConfig
from raftkv.daemon.workers.key_batches import LinkToWorker
from raftkv.daemon.workers.worker_link import OUTPUT_WINDOW_BYTES
from raftkv.transport.node_tls import NodeTls
from raftkv.transport.tls_endpoints import CallingFactory, pace_arrivals
from raftkv.web.http.http_server import ApiSite
from raftkv.web.metric_descriptions import METRICS

# Times are counted in ticks, so that a pause of the node is not taken for one of its workers.
TICK_SECONDS: Final = 0.5
SILENT_TICKS: Final = 20  #: without an answer, after which a worker is killed; three times as many for its start
MAX_RESTART_TICKS: Final = 64  #: the longest delay of a restart; a worker that has served for as long resets the delay
FIRST_START_TICKS: Final = 10  #: the longest time for which the port waits for the first start of the workers

_SUSPECT_TICKS: Final = 3  # without an answer, after which a worker gets no new connections
_EXIT_CHECK_SECONDS: Final = 0.01
_SOCKETS_BUFFER_BYTES: Final = 1024 * 1024  # for a full backlog of the port, if the kernel allows it

_log = Logger()


def spawn_worker(*descriptors: int) -> subprocess.Popen[bytes]:
    """Start a process that inherits only these descriptors, and the standard error."""
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "raftkv.daemon.workers", *map(str, descriptors)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        pass_fds=descriptors,
        process_group=0,  # a terminal's Ctrl-C is for the node
        env={**own_environment(), "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
    )


class _Child(LinkToWorker):
    """One process.

    :raises OSError: it cannot be started.
    """

    def __init__(self, reactor: IReactorTime, tls: NodeTls, changed: Callable[[], None]) -> None:
        super().__init__(reactor)
        self.on_tls_refused = tls.log_refusal
        self.is_ready = self.is_lost = False
        self.silent_ticks = self.served_ticks = 0
        self._changed = changed
        with ExitStack() as ours, ExitStack() as theirs:

            def pair(kind: socket.SocketKind) -> tuple[socket.socket, int]:
                near, far = socket.socketpair(type=kind)
                near.setblocking(False)
                far.setblocking(False)
                return ours.enter_context(near), theirs.enter_context(far).fileno()

            (link, far_link), (self.sockets, far_sockets) = pair(socket.SOCK_STREAM), pair(socket.SOCK_DGRAM)
            self.sockets.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKETS_BUFFER_BYTES)
            with suppress(OSError):  # Linux grants what it allows; other systems refuse a larger size
                link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, OUTPUT_WINDOW_BYTES)
            self.process = spawn_worker(far_link, far_sockets)
            ours.pop_all()
        self.attach(link)

    def on_configured(self) -> None:
        super().on_configured()
        if not self.is_ready:
            self.is_ready, self.silent_ticks = True, 0
            _log.info("HTTP worker {what} is ready", what=self.process.pid)
            self._changed()

    def on_pong(self) -> None:
        self.silent_ticks = 0

    def on_error(self, text: str) -> None:
        _log.error("HTTP worker {what}: {reason}", what=self.process.pid, reason=text)

    def tick(self) -> None:
        self.served_ticks += self.is_ready
        self.silent_ticks += 1
        if self.silent_ticks > SILENT_TICKS * (1 if self.is_ready else 3):
            _log.warn("HTTP worker {what} does not respond, and is killed", what=self.process.pid)
            self.transport.abortConnection()
        else:
            self.send("ping", 0)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.is_ready, self.is_lost = False, True
        self.process.kill()
        self.sockets.close()
        super().connectionLost(reason)
        self._changed()


@dataclass(slots=True)
class _Slot:
    """The place of one worker.

    :ivar wait_ticks: until the next start, while there is no child.
    :ivar delay_ticks: of the start after that.
    """

    child: _Child | None = None
    wait_ticks: int = 0
    delay_ticks: int = 1


class HttpWorkerPool(Service, Collector):
    """Keeps ``httpWorkers`` processes running. It starts before the HTTP server, and stops after it.

    :param config: returns the configuration in force.
    """

    def __init__(self, config: Callable[[], NodeConfig], tls: NodeTls, reactor: IReactorTime) -> None:
        self._config = config
        self._tls = tls
        self._reactor = reactor
        self._slots: list[_Slot] = []
        self._held_ports: list[Any] = []
        self._ticks = self._failures = self._earlier_operations = 0
        self._ticking = LoopingCall(self._tick)
        self._ticking.clock = reactor
        tls.on_change = self._configure

    def startService(self) -> None:
        """Start the processes. This runs after twistd has become a daemon and changed the user."""
        super().startService()
        self._slots, self._ticks = [_Slot() for _ in range(self._config().http_workers)], 0
        self._ticking.start(TICK_SECONDS)

    def stopService(self) -> Deferred[None]:
        """Fire when all processes have ended."""
        super().stopService()
        self._ticking.stop()
        return Deferred.fromCoroutine(self._end_all())

    async def _end_all(self) -> None:
        for child in self._children():
            child.transport.abortConnection()
        while any(not child.is_lost or child.process.poll() is None for child in self._children()):
            await deferLater(self._reactor, _EXIT_CHECK_SECONDS)

    def _children(self) -> list[_Child]:
        return [slot.child for slot in self._slots if slot.child is not None]

    def _configure(self) -> None:
        for child in self._children():
            child.configure(self._config())

    def _tick(self) -> None:
        self._ticks += 1
        for slot in self._slots:
            child = slot.child
            if child is None:
                slot.wait_ticks -= 1
                if slot.wait_ticks <= 0:
                    self._start(slot)
            elif not child.is_lost:
                child.tick()
            elif (status := child.process.poll()) is not None:
                self._earlier_operations += child.operations
                if child.served_ticks >= MAX_RESTART_TICKS:
                    slot.delay_ticks = 1
                self._start_later(slot, f"process {child.process.pid} ended with status {status}")
        self._release_ports()

    def _start(self, slot: _Slot) -> None:
        try:
            slot.child = _Child(self._reactor, self._tls, self._release_ports)
        except OSError as error:
            self._start_later(slot, str(error))
        else:
            slot.child.configure(self._config())

    def _start_later(self, slot: _Slot, reason: str) -> None:
        self._failures += 1
        slot.child, slot.wait_ticks = None, slot.delay_ticks
        slot.delay_ticks = min(2 * slot.delay_ticks, MAX_RESTART_TICKS)
        _log.warn(
            "an HTTP worker failed: {reason}; starting another in {count:g} seconds",
            reason=reason,
            count=slot.wait_ticks * TICK_SECONDS,
        )

    # -- connections --------------------------------------------------------------------------------------------------

    def hold(self, port: Any) -> Any:
        """Return a listening port, which accepts no connections during the first start of the workers."""
        port.stopReading()
        self._held_ports.append(port)
        self._release_ports()
        return port

    def _release_ports(self) -> None:
        if self._ticks > FIRST_START_TICKS or all(child.is_ready or child.is_lost for child in self._children()):
            ports, self._held_ports = self._held_ports, []
            for port in ports:
                if port.connected and not port.disconnecting:
                    port.startReading()

    def take(self, transport: Any, site: ApiSite) -> bool:
        """Move a new connection to the worker with the fewest connections; return whether a worker has taken it."""
        ready = [child for child in self._children() if child.is_ready and child.silent_ticks < _SUSPECT_TICKS]
        for child in sorted(ready, key=lambda each: len(each.connections)):
            try:
                socket.send_fds(child.sockets, [b"."], [transport.fileno()])
            except OSError:
                continue  # its queue is full, or it has just ended
            child.open_tunnel(site, transport.getPeer(), transport.getHost())
            transport.stopReading()
            transport.getHandle().close()  # the transport would also shut the connection down
            return True
        return False

    def collect(self) -> Iterator[Metric]:
        children = self._children()
        operations = self._earlier_operations + sum(child.operations for child in children)
        for family, name, value in (
            (GaugeMetricFamily, "raftkv_http_workers", sum(child.is_ready for child in children)),
            (CounterMetricFamily, "raftkv_http_worker_failures_total", self._failures),
            (CounterMetricFamily, "raftkv_http_worker_requests_total", operations),
        ):
            yield family(name, METRICS[name].help, value=value)


@implementer(IStreamServerEndpoint)
class WorkerEndpoint:
    """The HTTP port of a node with workers."""

    def __init__(self, pool: HttpWorkerPool, endpoint: IStreamServerEndpoint, site: ApiSite) -> None:
        self._pool = pool
        self._endpoint = endpoint
        self._site = site

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Listen. The factory decides whether a connection is accepted, and serves it if no worker does."""

        def build(address: Any) -> Protocol | None:
            fallback = protocolFactory.buildProtocol(address)
            return None if fallback is None else _Handover(self._pool, self._site, fallback)

        listening = self._endpoint.listen(CallingFactory(build, "http port"))
        return listening.addCallback(pace_arrivals).addCallback(self._pool.hold)


class _Handover(Protocol):
    def __init__(self, pool: HttpWorkerPool, site: ApiSite, fallback: IProtocol) -> None:
        self._pool = pool
        self._site = site
        self._fallback = fallback

    def makeConnection(self, transport: Any) -> None:
        if not self._pool.take(transport, self._site):
            transport.protocol = self._fallback
            self._fallback.makeConnection(transport)
