"""The output of the core: entries to write, messages to send and committed entries to apply; and its status."""

from dataclasses import dataclass
from enum import Enum

from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, HardState, Message, SnapshotMeta, quick_value


class Role(Enum):
    """The role of a node (section 5.1); the values appear in ``/v1/status``."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre_candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


@quick_value
class Write:
    """What one ``Ready`` has to persist, in the order of the fields. After a crash, only the first part may be on disk.

    Writes complete in the order of their ids.

    :ivar write_id: increases by one with each write since the start of the process.
    :ivar hard_state: the new term and vote; ``None`` if they did not change.
    :ivar lost_term: only with ``hard_state``: acknowledged entries of terms up to this one may be missing. The next
        start must get the highest one. 0 for none.
    :ivar snapshot: an installed snapshot, whose file is already on disk; ``None`` for none. It replaces the log up to
        its index, or the whole log if that does not have the entry (index, term).
    :ivar entries: entries to append, contiguous. Existing entries from ``entries[0].index`` on are removed first, since
        they conflict (section 5.3).
    """

    write_id: int
    hard_state: HardState | None = None
    lost_term: int = 0
    snapshot: SnapshotMeta | None = None
    entries: tuple[Entry, ...] = ()

    @property
    def only_appends(self) -> bool:
        """Whether there are only entries."""
        return self.hard_state is None and self.snapshot is None and bool(self.entries)


@quick_value
class ReadState:
    """The result of a request for a read index.

    :ivar context: the argument of ``node.read_index``.
    :ivar index: the read can be served after this entry is applied; ``None`` if the request failed and must be
        repeated.
    """

    context: int
    index: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class EntriesWanted:
    """A request to read entries from our disk; the driver must answer it with ``entries_read`` in any case.

    To limit the memory, there is at most one request for each peer, and one for the state machine.

    :ivar number: unique since the start of the process.
    :ivar peer: the member that needs them; ``None`` for our own state machine.
    :ivar start: index of the first entry; all of them are on disk.
    :ivar stop: index after the last one that is needed.
    :ivar max_bytes: read as many as fit, but at least one.
    """

    number: int
    peer: str | None
    start: int
    stop: int
    max_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SoftState:
    """The state that is not persisted."""

    role: Role
    term: int
    leader: str | None


@dataclass(slots=True, kw_only=True)  # not frozen: one is created in each turn, which would take three times as long
class Ready:
    """The output of the core. The driver processes the fields in their order.

    :ivar soft_state: role, term and leader, if one of them changed since the last ``Ready``.
    :ivar messages: to send at once. Messages that depend on our disk (votes, acknowledgements, a candidate's requests)
        are kept in the node until ``advance`` reports their write.
    :ivar send_snapshots: peers that need the newest snapshot; report the result with ``report_snapshot``.
    :ivar write: to persist, then to report with ``advance(write.write_id)``; ``None`` if nothing changed.
    :ivar committed: committed entries to apply, contiguous with those of earlier ``Ready`` values and limited in size.
        If there are more, ``has_ready()`` remains true. They may not be on this node's disk yet. The state machine must
        restore ``write.snapshot`` first.
    :ivar withheld_index: a new commit index that some follower gets only with its next message; 0 for none. Call
        ``announce_commit`` if ``announced_index`` has not reached it after a while.
    :ivar entries_wanted: entries to read from the disk in the background.
    :ivar reads: reads whose index is known now, or which failed because the leader changed.
    :ivar configuration_changed: whether the configuration in force changed (appended, truncated or restored).
    :ivar events: short messages for the log.
    """

    soft_state: SoftState | None = None
    messages: tuple[Message, ...] = ()
    send_snapshots: tuple[str, ...] = ()
    write: Write | None = None
    committed: tuple[Entry, ...] = ()
    withheld_index: int = 0
    entries_wanted: tuple[EntriesWanted, ...] = ()
    reads: tuple[ReadState, ...] = ()
    configuration_changed: bool = False
    events: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftStatus:
    """The state of one server at one moment, for observers.

    :ivar leader: the leader of the term, if known.
    :ivar commit_index: the highest index known to be committed.
    :ivar first_index: first index that is still in the log.
    :ivar last_index: last index of the log.
    :ivar snapshot_index: last index in the newest snapshot; 0 without one.
    :ivar configuration: the one in force, committed or not.
    :ivar may_lack_entries: whether the log may lack entries that the server acknowledged.
    :ivar disk_stalled: whether the disk is too slow for the server to lead.
    :ivar disk_lacks_room: whether the disk has so little space that others should lead, if they can.
    :ivar disk_is_full: whether the disk has no space except the reserve.
    :ivar cluster_lacks_room: whether the server leads and refuses writes that need space.
    """

    node_id: str
    role: Role
    term: int
    leader: str | None
    commit_index: int
    first_index: int
    last_index: int
    snapshot_index: int
    configuration: Configuration
    may_lack_entries: bool
    disk_stalled: bool
    disk_lacks_room: bool
    disk_is_full: bool
    cluster_lacks_room: bool
