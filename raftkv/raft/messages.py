"""The messages between members, and the parts of a log, as plain values.

Names follow Figures 2 and 13 of the Raft paper, in Python's spelling. ``sender`` is the paper's leaderId or
candidateId; ``sender`` and ``to`` are member ids, which the connection implies on the wire. Indexes start at 1; 0 means
"before the first entry".
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import dataclass_transform

from raftkv.raft.configuration import Configuration


@dataclass_transform(kw_only_default=True, frozen_default=True)
def quick_value[T](cls: type[T]) -> type[T]:
    """Make a dataclass that only mypy keeps frozen. Each write creates a dozen; frozen ones take twice as long."""
    return dataclass(slots=True, kw_only=True, unsafe_hash=True)(cls)


class EntryKind(IntEnum):
    """The type of an entry's payload. The values are part of the formats on disk and on the wire."""

    COMMANDS = 0  #: a batch of commands for the state machine, opaque to Raft
    NOOP = 1  #: empty; a new leader's first entry (section 8)
    CONFIGURATION = 2  #: an encoded :class:`Configuration`, in force as soon as it is appended (section 6)


@quick_value
class Entry:
    """One entry of the log (section 5.3).

    :ivar index: position in the log, from 1.
    :ivar term: the term of the leader that created it.
    :ivar kind: type of the payload.
    :ivar payload: encoded once by the leader; the same bytes are sent and stored.
    """

    index: int
    term: int
    kind: EntryKind
    payload: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class HardState:
    """The term and vote, which must be on disk before a message that depends on them (Figure 2, "persistent state").

    :ivar term: the latest term seen (currentTerm); 0 at first.
    :ivar voted_for: member that received this node's vote in ``term``, or ``None``.
    """

    term: int = 0
    voted_for: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotMeta:
    """The last entry in a snapshot, and its configuration (section 7).

    :ivar index: the last entry in the snapshot (last_included_index, Figure 13).
    :ivar term: term of that entry (last_included_term).
    :ivar configuration: the committed configuration at ``index``; it may be joint.
    :ivar configuration_index: index of the entry with that configuration; 0 for the initial one.
    """

    index: int
    term: int
    configuration: Configuration
    configuration_index: int


@quick_value
class Message:
    """Base class of all messages.

    :ivar term: the sender's term; for a pre-vote, the term of the planned campaign.
    :ivar sender: id of the member that sends it (leader_id or candidate_id, Figure 2).
    :ivar to: id of the receiver.
    """

    term: int
    sender: str
    to: str


@quick_value
class RequestVote(Message):
    """A candidate requests a vote (section 5.2), or asks whether it would get one (``pre_vote``, thesis 9.6).

    :ivar to_incarnation: the receiver's incarnation in the candidate's configuration; empty if unknown. A node ignores
        requests for another incarnation, so that a server with a new disk does not vote in place of its former self.
    :ivar leadership_transfer: whether the leader requested this election (thesis 3.10). Then a server votes even if it
        hears the leader.
    """

    last_log_index: int
    last_log_term: int
    pre_vote: bool = False
    leadership_transfer: bool = False
    to_incarnation: str = ""


@quick_value
class RequestVoteResponse(Message):
    """The response to a :class:`RequestVote` with the same ``pre_vote``."""

    vote_granted: bool
    pre_vote: bool = False


@quick_value
class AppendEntries(Message):
    """The leader replicates the entries after ``prev_log_index`` (section 5.3). ``entries`` may be empty.

    :ivar read_round: the leader's newest read round; the response confirms all rounds up to it.
    """

    prev_log_index: int
    prev_log_term: int
    leader_commit: int
    entries: tuple[Entry, ...] = ()
    read_round: int = 0


@quick_value
class AppendEntriesResponse(Message):
    """A follower's response to AppendEntries or InstallSnapshot, sent after the acknowledged entries are on disk.

    :ivar success: whether the entry at ``prev_log_index`` matched.
    :ivar match_index: on success, the last index that is equal to the leader's log and on disk.
    :ivar rejected_index: on failure, the ``prev_log_index`` that did not match.
    :ivar hint_index: on failure, the largest index at which the logs may match.
    :ivar hint_term: on failure, the follower's term at ``hint_index``, to skip a whole term (end of section 5.3).
    :ivar read_round: on success, that of the request.
    """

    success: bool
    match_index: int = 0
    rejected_index: int = 0
    hint_index: int = 0
    hint_term: int = 0
    read_round: int = 0


@quick_value
class Heartbeat(Message):
    """A sign of life of the leader.

    :ivar commit_index: the smaller of the leader's commit index and the receiver's match index.
    :ivar read_round: as in :class:`AppendEntries`.
    :ivar lease: whether the leader requests a promise for its lease (thesis 6.4.1).
    :ivar sent_at: the leader's own clock in seconds; the receiver only returns it.
    :ivar turn: how many voters should campaign before the receiver if the leader fails; ``None`` if unknown.
    """

    commit_index: int
    read_round: int = 0
    lease: bool = False
    sent_at: float = 0.0
    turn: int | None = None


@quick_value
class HeartbeatResponse(Message):
    """The response to a :class:`Heartbeat`.

    :ivar sent_at: that of the request.
    :ivar promised_seconds: for how long after this response, on its own clock, the sender votes for no server except a
        successor chosen by the leader; 0 for no promise.
    :ivar room: how much space the sender's disk has, as a value of :class:`~raftkv.raft.disk_condition.Room`.
    :ivar memory: likewise a value of :class:`~raftkv.raft.disk_condition.Memory`.
    :ivar priority: the sender's priority as leader; ``None`` if unknown.
    :ivar is_fit: whether the sender could serve as leader now.
    :ivar has_listeners: whether the sender needs each new commit index at once.
    """

    read_round: int = 0
    sent_at: float = 0.0
    promised_seconds: float = 0.0
    room: int = 0
    priority: int | None = None
    is_fit: bool = True
    memory: int = 0
    has_listeners: bool = True


@quick_value
class InstallSnapshot(Message):
    """A snapshot file of the leader has arrived and was verified (section 7).

    The file is sent in chunks outside the core. The receiving service passes this message to the core at the end.
    """

    snapshot: SnapshotMeta


@quick_value
class ReadIndexRequest(Message):
    """A follower requests a read index from the leader (thesis 6.4). ``context`` is a number of the follower's.

    :ivar lease: whether a valid lease of the leader is sufficient.
    """

    context: int
    lease: bool = False


@quick_value
class ReadIndexResponse(Message):
    """The read index, after the leader has confirmed that it still led when the request was sent."""

    context: int
    index: int


@quick_value
class TimeoutNow(Message):
    """The leader asks its successor to campaign at once (thesis 3.10)."""
