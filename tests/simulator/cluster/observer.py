"""Observers of a simulated cluster: they are notified of what its nodes do, and can end the run."""

from collections.abc import Callable, Sequence

from zope.interface import implementer

from raftkv.errors import CorruptData, DamagedLog
from raftkv.interfaces import IStorage, Recovered, Result
from raftkv.raft.messages import Entry, Message
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Write
from raftkv.server.replica import Replica


class ClusterObserver:
    """Override the methods that you need; an error that one of them raises ends the run.

    Each ``name`` is that of a node.
    """

    def node_started(self, name: str, node: RaftNode, recovered: Recovered) -> None:
        """A node has read its disk and begins to run."""

    def node_stopped(self, name: str) -> None:
        """The process of a node has ended, for any reason."""

    def event_processed(self, name: str, replica: Replica) -> None:
        """Something happened in the process of a node: its state may have changed."""

    def message_sent(self, message: Message) -> None:
        """A node sends a message to another one."""

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """A node has applied an entry to its state machine."""

    def entry_paused(self, name: str, entry: Entry) -> None:
        """A node has applied a part of an entry, and continues in a later step."""

    def snapshot_restored(self, name: str, index: int) -> None:
        """A node has replaced its state by that of a snapshot."""

    def write_started(self, name: str, write: Write) -> None:
        """A node has passed a write to its storage."""

    def write_durable(self, name: str, write_id: int) -> None:
        """The storage of a node reports that a write, and all before it, are on disk."""

    def entries_read(self, name: str, entries: Sequence[Entry]) -> None:
        """A node has read entries back from its log; none if they had been compacted."""

    def disk_failed(self, name: str, operation: str, file: str, code: int) -> None:
        """A disk is about to raise an error, with this ``errno``."""

    def disk_replaced(self, name: str, incarnation: str | None) -> None:
        """A machine has an empty disk, or an old copy, in place of its disk.

        :param incarnation: of the node on the old disk, if there was one.
        """

    def log_damaged(self, name: str, error: DamagedLog) -> None:
        """A node has found its log damaged when it started, and repairs it."""

    def log_repaired(self, name: str) -> None:
        """A node has repaired its log."""

    def snapshot_rejected(self, name: str, error: CorruptData) -> None:
        """A node has found a snapshot damaged, and continues without it."""


@implementer(IStorage)
class ObservedStorage:
    """The storage of a node; it notifies the observers of its cluster.

    :ivar recovered: what the node found on its disk; ``None`` before it has read it.
    """

    def __init__(self, inner: IStorage, name: str, observers: Sequence[ClusterObserver]) -> None:
        self._inner = inner
        self._name = name
        self._observers = observers
        self.recovered: Recovered | None = None
        self.compact = inner.compact
        self.end_segment = inner.end_segment
        self.snapshot_taken = inner.snapshot_taken
        self.log_bytes = inner.log_bytes
        self.log_bytes_behind = inner.log_bytes_behind
        self.room_bytes = inner.room_bytes
        self.stop = inner.stop

    def recover(self) -> Recovered:
        self.recovered = self._inner.recover()
        return self.recovered

    def start(self, durable: Callable[[int], None], failed: Callable[[BaseException], None]) -> None:
        def observed(write_id: int) -> None:
            for observer in self._observers:
                observer.write_durable(self._name, write_id)
            durable(write_id)

        self._inner.start(observed, failed)

    def write(self, write: Write, *, may_wait: bool = False) -> None:
        for observer in self._observers:
            observer.write_started(self._name, write)
        self._inner.write(write, may_wait=may_wait)

    def read(self, start: int, stop: int, max_bytes: int, done: Callable[[Sequence[Entry]], None]) -> None:
        def observed(entries: Sequence[Entry]) -> None:
            for observer in self._observers:
                observer.entries_read(self._name, entries)
            done(entries)

        self._inner.read(start, stop, max_bytes, observed)
