"""The last observed state of each node, and the expected content of its disk, for the safety rules.

The logs here consist of terms only. They follow the writes of a node, once as started and once as durable, so that the
promises of the node can be compared with its disk.
"""

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, HardState, SnapshotMeta
from raftkv.raft.ready import Role, Write


class ExpectedLog:
    """The terms of the entries that a log should have.

    :ivar base_index: last index that is covered by a snapshot.
    :ivar base_term: term of the entry at that index.
    """

    __slots__ = ("_terms", "base_index", "base_term")

    def __init__(self, base_index: int = 0, base_term: int = 0, terms: Sequence[int] = ()) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self._terms = list(terms)

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self.base_index + len(self._terms)

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; ``None`` if it is not in the log, or covered by the snapshot."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._terms[index - self.base_index - 1]
        return None

    def holds(self, index: int, term: int) -> bool:
        """Return whether the log has an entry, or a snapshot covers it."""
        return index < self.base_index or self.term_at(index) == term

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries; they replace all entries from the index of the first one on."""
        keep = entries[0].index - self.base_index - 1
        if keep < 0:
            raise ValueError(f"entry {entries[0].index} is already in the snapshot up to {self.base_index}")
        del self._terms[keep:]
        self._terms.extend(entry.term for entry in entries)

    def install(self, snapshot: SnapshotMeta) -> None:
        """Replace the log up to the index of a snapshot, or all of it if it does not have the snapshot's last entry."""
        if self.term_at(snapshot.index) == snapshot.term:
            self._terms = self._terms[snapshot.index - self.base_index :]
        else:
            self._terms = []
        self.base_index, self.base_term = snapshot.index, snapshot.term

    def copy(self) -> ExpectedLog:
        """Return an independent copy."""
        return ExpectedLog(self.base_index, self.base_term, self._terms)


class ExpectedState:
    """The hard state and the log that a disk should have."""

    __slots__ = ("hard_state", "log")

    def __init__(self, hard_state: HardState, log: ExpectedLog) -> None:
        self.hard_state = hard_state
        self.log = log

    def take(self, write: Write) -> None:
        """Apply a write."""
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.snapshot is not None:
            self.log.install(write.snapshot)
        if write.entries:
            self.log.append(write.entries)

    def copy(self) -> ExpectedState:
        """Return an independent copy."""
        return ExpectedState(self.hard_state, self.log.copy())


class NodeView(Protocol):
    """The part of a :class:`~raftkv.raft.node.RaftNode` that is checked."""

    @property
    def role(self) -> Role: ...
    @property
    def current_term(self) -> int: ...
    @property
    def voted_for(self) -> str | None: ...
    @property
    def commit_index(self) -> int: ...
    @property
    def may_lack_entries(self) -> bool: ...
    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def configuration(self) -> Configuration: ...
    @property
    def configuration_index(self) -> int: ...
    def term_at(self, index: int) -> int | None: ...


class StateView(Protocol):
    """The part of a :class:`~raftkv.kvstore.store.Store` that is checked."""

    @property
    def applied_index(self) -> int: ...
    @property
    def revision(self) -> int: ...
    def digest(self) -> str: ...


class ObservedNode:
    """The observed state of one node.

    :ivar queued: hard state and log after all writes that the node has started.
    :ivar durable: hard state and log after all writes that its storage has reported as durable.
    :ivar pending: the writes in between.
    :ivar life: how often the node was started.
    :ivar is_known: whether the content of the disk is known.
    :ivar votes: by term, the candidate that got the vote; includes votes that were stored on lost disks.
    :ivar former: incarnations whose disks are lost, and the logs that were durable on them.
    :ivar lost: logs of the node before it lost entries, until it may vote again.
    :ivar lost_term: as the node has last reported it.
    :ivar commit_index: as last seen in the present process; likewise the other fields of this kind.
    :ivar facts: all values that the last check has compared.
    """

    __slots__ = (
        "applied_index",
        "commit_index",
        "configuration",
        "durable",
        "facts",
        "former",
        "is_known",
        "life",
        "lost",
        "lost_term",
        "pending",
        "queued",
        "role",
        "term",
        "votes",
    )

    def __init__(self) -> None:
        self.life = 0
        self.is_known = False
        self.queued = ExpectedState(HardState(), ExpectedLog())
        self.durable = ExpectedState(HardState(), ExpectedLog())
        self.pending: deque[Write] = deque()
        self.votes: dict[int, str] = {}
        self.former: list[tuple[str, ExpectedLog]] = []
        self.configuration: tuple[Configuration, int] | None = None
        self.lost: list[ExpectedLog] = []
        self.lost_term = 0
        self.begin_life()

    def begin_life(self) -> None:
        """Forget the values of the previous process."""
        self.commit_index = 0
        self.applied_index = 0
        self.term = 0
        self.role = Role.FOLLOWER
        self.facts: tuple[object, ...] = ()


class ObservedCluster:
    """The observed states of all nodes.

    :ivar nodes: every node that was ever started.
    :ivar views: the Raft cores of the running nodes.
    :ivar leaders: by term, the leader and the number of its process.
    :ivar committed: by index, the term of each entry that a node has reported as committed.
    :ivar committed_in: by index, the term of that node at that time. Leaders of later terms must have the entry
        (section 5.4.3). A leader of an earlier term may lack it, and may still be elected by late votes.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, ObservedNode] = {}
        self.views: dict[str, NodeView] = {}
        self.leaders: dict[int, tuple[str, int]] = {}
        self.committed: dict[int, int] = {}
        self.committed_in: dict[int, int] = {}
