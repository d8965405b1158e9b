"""Real nodes for the tests of programs that use raftkv: on free ports and temporary folders, with faults to inject.

Each node has a thread and a reactor of its own, so a test can block, or run any event loop.
"""

import json
import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from twisted.internet import tcp
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.pollreactor import PollReactor

from raftkv.config import NodeConfig, parse_config
from raftkv.embedding import EmbeddedNode, MonotonicReactor
from raftkv.offline.local_founding import found_cluster
from raftkv.persistence.disk import LocalDisk
from raftkv.server.replica import Replica
from raftkv.testing.real_time import real_wall_clock
from raftkv.testing.temporary_cluster import PATIENCE_SECONDS, TemporaryCluster, wait_for


class LocalCluster(TemporaryCluster["ThreadNode"]):
    """A cluster that runs during a ``with`` block, or from :meth:`start` to :meth:`stop`.

    :param nodes: the number of nodes.
    :param settings: for all nodes, with dots in their keys: ``{"limits.maxValueBytes": 100}``.
    :ivar nodes: a :class:`ThreadNode` for each node, while the cluster runs.
    """

    @property
    def rpc_addresses(self) -> list[str]:
        """The addresses for ``NativeClient``."""
        return [node.config.rpc_advertised_addr for node in self.nodes]

    def _make_node(self, settings: dict[str, Any]) -> ThreadNode:
        return ThreadNode(parse_config(json.dumps(settings, default=str, ensure_ascii=False), "settings"))

    def _start_nodes(self) -> None:
        """Found the cluster on disk and start the first election at once, so that no timeout has to pass."""
        if len(self.nodes) > 1:
            found_cluster([node.config for node in self.nodes])
        super()._start_nodes()
        wait_for("an election", lambda: self.nodes[0]._ask(_campaign))

    def _end_nodes(self) -> None:
        nodes = self.nodes
        super()._end_nodes()
        for node in nodes:
            node.join()


class ThreadNode:
    """A node of a :class:`LocalCluster`. It keeps its ports and its data when it is killed and started again.

    :ivar config: its configuration.
    :ivar address: its address for ``KVClient``.
    :ivar is_running: false after :meth:`kill`.
    """

    def __init__(self, config: NodeConfig) -> None:
        self.config = config
        self.address = f"{'https' if config.tls_mode == 'required' else 'http'}://{config.http_advertised_addr}"
        self.is_running = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the node without faults, unless it is running."""
        if self.is_running:
            return
        self.join()
        self._disk = _FillableDisk(self.config.data_dir)
        self._reactor = _LinkReactor()
        # A failure is raised by the next call of _ask().
        self._node = EmbeddedNode(
            self.config,
            self._reactor,
            lambda error: None,
            make_disk=lambda _: self._disk,
            wall_seconds=real_wall_clock(),
        )
        self._thread = threading.Thread(target=self._reactor.serve, name=f"raftkv-{self.config.node_id}", daemon=True)
        self._thread.start()
        self.is_running = True
        self._call(self._node.startService)

    def kill(self) -> None:
        """Break all connections and stop, as if the process had died: no response or hand-over gets out."""
        if self.is_running:
            self.is_running = False
            self._call(self._cut_and_stop)

    def join(self) -> None:
        """Wait until a killed node has released its files and ports."""
        if (thread := self._thread) is not None:
            wait_for(f"{self.config.node_id} to stop", lambda: not thread.is_alive())

    def delay(self, seconds: float) -> None:
        """Delay the data that clients and other nodes send to this node, as a slow link does; 0 ends that."""
        if not 0 <= seconds <= 86_400:
            raise ValueError(f"seconds: found {seconds!r}, expected 0 to 86400")
        self._change(lambda _: self._reactor.set_delay(seconds))

    def fill_disk(self) -> None:
        """Make the disk appear full, and wait until the node has noticed."""
        self._disk.is_full = True
        self._change(lambda replica: replica.reserve.release())
        wait_for("the alarm disk_full", lambda: "disk_full" in self.status()["alarms"])

    def free_disk(self) -> None:
        """Revert :meth:`fill_disk`."""
        self._disk.is_full = False
        wait_for("the end of the alarm disk_full", lambda: "disk_full" not in self.status().get("alarms", ()))

    def status(self) -> dict[str, Any]:
        """Return the response to ``GET /v1/status``; empty unless the node is a running member."""
        return self._ask(Replica.status) or {}

    @property
    def is_ready(self) -> bool:
        """Whether it knows a leader and has caught up."""
        return bool(self._ask(lambda replica: replica.is_ready()[0]))

    def _end_faults(self) -> None:
        self.start()
        self.delay(0)
        if self._disk.is_full:
            self.free_disk()

    def _cut_and_stop(self) -> None:
        self._reactor.cut_and_stop()
        for replica in (part for part in self._node if isinstance(part, Replica)):
            replica.driver.node.resign()  # or the stop would wait for a successor; the messages are discarded

    def _change(self, change: Callable[[Replica], object]) -> None:
        if not self.is_running:
            raise RuntimeError(f"{self.config.node_id} was killed; start it first")
        self._ask(change)

    def _ask[T](self, question: Callable[[Replica], T]) -> T | None:
        if not self.is_running:
            return None
        if self._node.error is not None:
            raise RuntimeError(f"{self.config.node_id} has failed") from self._node.error
        return self._call(lambda: next((question(part) for part in self._node if isinstance(part, Replica)), None))

    def _call[T](self, function: Callable[[], T]) -> T:
        """Call a function in the node's thread."""
        result: Future[T] = Future()

        def call() -> None:
            try:
                result.set_result(function())
            except Exception as error:
                result.set_exception(error)

        self._reactor.callFromThread(call)
        return result.result(PATIENCE_SECONDS)


class _FillableDisk(LocalDisk):
    is_full = False

    def free_bytes(self) -> int:
        return 0 if self.is_full else super().free_bytes()


class _LinkReactor(PollReactor):
    """A reactor that can delay or break all its connections."""

    _registerAsIOThread = False  # Twisted's name; that remains the thread of the test's own reactor
    seconds = staticmethod(MonotonicReactor.seconds)

    def __init__(self) -> None:
        self._delay_seconds = 0.0
        self._is_cut = False
        self._delayed: dict[tcp.Connection, IDelayedCall] = {}  # have data, and are not polled until their timer
        self._due: set[tcp.Connection] = set()  # have waited, and may read once
        super().__init__()

    def serve(self) -> None:
        """Run until the stop, and leave no file open."""
        self.run(installSignalHandlers=False)
        self.waker.connectionLost(None)

    def set_delay(self, seconds: float) -> None:
        self._delay_seconds = seconds
        for timer in self._delayed.values():
            timer.reset(seconds)

    def cut_and_stop(self) -> None:
        self._is_cut = True
        self.set_delay(0)
        for selectable in [*self.getReaders(), *self.getWriters(), *self._delayed]:
            if isinstance(selectable, tcp.Port):
                selectable.stopListening()
            elif isinstance(selectable, tcp.Connection):
                _break(selectable)
        self.stop()

    def addReader(self, reader: Any) -> None:
        if self._is_cut and isinstance(reader, tcp.Connection):
            _break(reader)
        if reader not in self._delayed:
            super().addReader(reader)

    def removeReader(self, reader: Any) -> None:
        if reader in self._delayed:
            self._delayed.pop(reader).cancel()
        self._due.discard(reader)
        super().removeReader(reader)

    def _doReadOrWrite(self, selectable: Any, fd: int, event: int) -> None:  # Twisted's name
        if self._delay_seconds and event & self._POLL_IN and isinstance(selectable, tcp.Connection):
            if selectable not in self._due:
                super().removeReader(selectable)
                self._delayed[selectable] = self.callLater(self._delay_seconds, self._deliver, selectable)
                return
            self._due.remove(selectable)
        super()._doReadOrWrite(selectable, fd, event)

    def _deliver(self, connection: tcp.Connection) -> None:
        del self._delayed[connection]
        if self._delay_seconds:
            self._due.add(connection)
        self.addReader(connection)


def _campaign(replica: Replica) -> int:
    """Campaign unless the first term has begun; return the term."""
    if replica.driver.node.current_term == 0:
        replica.driver.node.campaign()
        replica.driver.wake()
    return replica.driver.node.current_term


def _break(connection: tcp.Connection) -> None:
    with suppress(OSError):  # it is not connected
        connection.getHandle().shutdown(socket.SHUT_RDWR)
