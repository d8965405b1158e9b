"""The replication progress of each peer: the known match index, and the flow control of AppendEntries.

A peer has one of three states. *Probe*: the last matching index is unknown, so one message is sent at a time.
*Replicate*: messages are sent without waiting for responses, up to a limit. *Snapshot*: the peer needs a compacted
entry, and nothing is sent until the snapshot has arrived. ``replication`` sends the messages.
"""

import math
from collections import deque
from enum import Enum
from typing import Final

from raftkv.raft.disk_condition import Memory, Room
from raftkv.raft.messages import quick_value
from raftkv.raft.ready import EntriesWanted

# A probe is repeated after each heartbeat, and heartbeats overtake entries. A larger one is repeated without its
# entries: they may still be on their way, and the copies would fill a slow link.
_REPEATED_PROBE_BYTES: Final = 4096


class ProgressState(Enum):
    """How a leader sends to a peer."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@quick_value
class ProgressView:
    """A copy of a peer's progress, for the status of the node.

    :ivar ticks_since_contact: ticks since its last message.
    :ivar room: how much space its disk has, according to its last report; ``None`` before the first one.
    :ivar priority: its priority as leader; ``None`` if unknown.
    :ivar round_trip_seconds: how long it takes to respond to a heartbeat, smoothed; ``None`` if unknown.
    :ivar failed_snapshots: how many transfers of a snapshot have failed in a row.
    :ivar is_fit: whether it could serve as leader, according to its last report.
    """

    match_index: int
    next_index: int
    state: ProgressState
    recent_active: bool
    ticks_since_contact: int
    room: Room | None = None
    priority: int | None = None
    round_trip_seconds: float | None = None
    memory: Memory = Memory.AMPLE
    failed_snapshots: int = 0
    is_fit: bool = True

    def answers_within(self, ticks: int) -> bool:
        """Return whether the peer has acknowledged entries in this term, and has been silent for fewer ticks."""
        return self.match_index > 0 and self.ticks_since_contact < ticks


class Window:
    """The unacknowledged messages to a peer, limited in number and size."""

    def __init__(self, *, max_messages: int, max_bytes: int) -> None:
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._messages: deque[tuple[int, int]] = deque()  # (index of the last entry, bytes)
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether to wait for a response before sending more."""
        return len(self._messages) >= self._max_messages or self._bytes >= self._max_bytes

    def add(self, last_index: int, size: int) -> None:
        """Add a message whose last entry is ``last_index``."""
        self._messages.append((last_index, size))
        self._bytes += size

    def free_to(self, index: int) -> None:
        """Remove the messages up to ``index``; one response may acknowledge several."""
        while self._messages and self._messages[0][0] <= index:
            self._bytes -= self._messages.popleft()[1]

    def clear(self) -> None:
        """Remove all messages."""
        self._messages.clear()
        self._bytes = 0


class PeerProgress:
    """One peer's progress in one term of the leader.

    Invariant: ``match_index < next_index``. In *replicate*, ``next_index`` is after the last entry that was sent.

    :ivar match_index: the highest index known to be on the peer's disk and equal to ours (Figure 2).
    :ivar next_index: the next entry to send (Figure 2).
    :ivar pending_snapshot: in *snapshot*, the last index of the snapshot.
    :ivar recent_active: whether a message arrived since the last check of the quorum.
    :ivar ticks_since_contact: ticks since its last message.
    :ivar commit_sent: the largest commit index that was sent to it.
    :ivar read_round: the newest read round that it has confirmed.
    :ivar promised_until: the time on our clock until which it votes for no other server (thesis 6.4.1).
    :ivar contact_wanted: whether to send an AppendEntries even without entries.
    :ivar commit_wanted: whether to send our commit index even without entries.
    :ivar reading: the entries that are being read from the disk for it; ``None`` for none.
    :ivar departing: whether it was removed from the configuration, and only has to learn that.
    :ivar room: how much space its disk has, according to its last report in this term; ``None`` before the first one.
    :ivar priority: from its last response to a heartbeat, like ``is_fit``, ``memory`` and ``has_listeners``.
    :ivar turn: for its next heartbeat.
    :ivar is_reachable: see :meth:`~raftkv.raft.node.RaftNode.note_successor`, like ``is_approved``.
    :ivar healthy_ticks: for how long it has been healthy without interruption.
    """

    def __init__(self, *, next_index: int, max_messages: int, max_bytes: int) -> None:
        self.match_index = 0
        self.next_index = next_index
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.recent_active = False
        self.ticks_since_contact = 0
        self.commit_sent = 0
        self.read_round = 0
        self.promised_until = -math.inf
        self.contact_wanted = True
        self.commit_wanted = False
        self.reading: EntriesWanted | None = None
        self.departing = False
        self.room: Room | None = None
        self.memory = Memory.AMPLE
        self.priority: int | None = None
        self.is_fit = True
        self.has_listeners = True
        self.turn: int | None = None
        self.is_reachable = self.is_approved = True
        self.healthy_ticks = 0
        self._due_index = 0
        self._failed_snapshots = 0
        self._round_trip_seconds: float | None = None
        self._probe_sent = False
        self._probe_has_entries = False
        self._large_probe_pending = False  # without a response
        self._sent_before_tick = 0  # the last entry that had been sent at the last tick
        self._window = Window(max_messages=max_messages, max_bytes=max_bytes)

    @property
    def least_room(self) -> Room:
        """How much space it has for writes, on its disk and in memory."""
        return Room.NONE if self.memory else self.room or Room.AMPLE

    @property
    def must_not_grow(self) -> bool:
        """Whether its last space has to be kept for the entries that cannot be committed without it."""
        return self.room is Room.NONE or self.memory is Memory.EXHAUSTED

    @property
    def may_send_entries(self) -> bool:
        """Whether entries may be sent now."""
        if self.state is ProgressState.REPLICATE:
            return not self._window.is_full
        return self.state is ProgressState.PROBE and not self._probe_sent and not self._large_probe_pending

    @property
    def may_send_probe(self) -> bool:
        """Whether a message without entries may be sent now, even if the window is full."""
        return self.state is ProgressState.REPLICATE or (self.state is ProgressState.PROBE and not self._probe_sent)

    def is_healthy(self, election_ticks: int) -> bool:
        """Return whether the peer could take over now: it is fit, responds, and keeps up with the log."""
        return self.is_fit and self.ticks_since_contact <= election_ticks // 2 and self.match_index >= self._due_index

    def tick(self, *, due_index: int, election_ticks: int) -> None:
        """Count one tick.

        :param due_index: the last entry that a peer has by now if it keeps up.
        """
        self.ticks_since_contact += 1
        self._sent_before_tick = self.next_index - 1
        self._due_index = due_index
        self.healthy_ticks = self.healthy_ticks + 1 if self.is_healthy(election_ticks) else 0

    def note_round_trip(self, seconds: float) -> None:
        """Add the time between a heartbeat and its response to a moving average."""
        before = self._round_trip_seconds
        self._round_trip_seconds = seconds if before is None else before + (seconds - before) / 8

    def heard(self, read_round: int) -> None:
        """Note that a response of the peer has arrived, which confirms a read round."""
        self.recent_active = True
        self.ticks_since_contact = 0
        if read_round > self.read_round:
            self.read_round = read_round

    def sent(self, *, last_index: int, size: int, commit_index: int) -> None:
        """Note that an AppendEntries was sent.

        :param last_index: its last entry, or its ``prev_log_index`` if it has none.
        :param size: size of its entries in bytes; 0 for none.
        """
        self.contact_wanted = self.commit_wanted = False
        if commit_index > self.commit_sent:
            self.commit_sent = commit_index
        if self.state is ProgressState.PROBE:
            self._probe_sent = True
            self._probe_has_entries = bool(size)
            self._large_probe_pending |= size > _REPEATED_PROBE_BYTES
        elif size:
            self.next_index = last_index + 1
            self._window.add(last_index, size)

    def acknowledged(self, match_index: int, *, first_index: int) -> None:
        """Process a successful response.

        If the logs match but the peer accepted none of the entries of a probe, it has no disk space for them. The peer
        stays in *probe* until its next message; sending them again at once would only repeat this.

        :param first_index: the first index of our own log.
        """
        took_nothing = self._probe_has_entries and match_index < self.next_index
        self._large_probe_pending = False
        if match_index > self.match_index:
            self.match_index = match_index
        if match_index >= self.next_index:
            self.next_index = match_index + 1
        self._window.free_to(match_index)
        if self.state is ProgressState.SNAPSHOT:
            # If our log continues after the peer's last entry, the snapshot is not needed any more.
            arrived = self.match_index >= self.pending_snapshot or self.match_index + 1 >= first_index
            if not arrived:
                return
        if self.state is not ProgressState.REPLICATE and not took_nothing:
            self.next_index = self.match_index + 1
            self._enter(ProgressState.REPLICATE)

    def rejected(self, rejected_index: int, *, retry_index: int) -> bool:
        """Process a response saying that the entry at ``rejected_index`` does not match.

        :param retry_index: the largest index at which the logs may match.
        :return: whether anything changed; ``False`` for a late response.
        """
        if self.state is ProgressState.SNAPSHOT or rejected_index <= self.match_index:
            return False
        if self.state is ProgressState.PROBE and rejected_index != self.next_index - 1:
            return False
        self.next_index = max(min(rejected_index, retry_index + 1), self.match_index + 1)
        self._enter(ProgressState.PROBE)
        return True

    def heartbeat_answered(self, last_index: int) -> None:
        """Process the response to a heartbeat. If the peer lags behind, send it an AppendEntries.

        An earlier one may have been lost. If there are no new entries, only this detects it (B18). Entries that were
        sent since the last tick are probably on their way: the heartbeats of reads overtake them all the time.
        """
        self._probe_sent = False
        if self.state is ProgressState.REPLICATE and self._sent_before_tick <= self.match_index < self.next_index - 1:
            return
        if self.match_index < last_index:
            self.contact_wanted = True

    def lost(self) -> None:
        """Note that messages to the peer may have been lost, and send again from ``match_index`` on."""
        self.is_fit, self.healthy_ticks = False, 0
        if self.state is ProgressState.REPLICATE:
            self.next_index = self.match_index + 1
            self._enter(ProgressState.PROBE)

    def snapshot_needed(self, index: int) -> None:
        """Note that a snapshot up to ``index`` is being sent to the peer."""
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index

    def snapshot_finished(self, index: int, *, delivered: bool) -> None:
        """Note the end of the transfer, and wait for the peer's next message before sending more.

        The peer may still be installing the snapshot; and if it has refused it, sending it again at once would end in a
        tight loop. A peer also refuses a snapshot that it does not need, so the next probe always asks whether the
        peer has the snapshot's last entry.
        """
        if self.state is not ProgressState.SNAPSHOT:
            return
        self._failed_snapshots = 0 if delivered else self._failed_snapshots + 1
        self.next_index = max(self.match_index, index if delivered else self.pending_snapshot) + 1
        self._enter(ProgressState.PROBE)
        self._probe_sent = True

    def view(self) -> ProgressView:
        """Return a copy of the values that are part of the status."""
        return ProgressView(
            match_index=self.match_index,
            next_index=self.next_index,
            state=self.state,
            recent_active=self.recent_active,
            ticks_since_contact=self.ticks_since_contact,
            room=self.room,
            memory=self.memory,
            priority=self.priority,
            round_trip_seconds=self._round_trip_seconds,
            failed_snapshots=self._failed_snapshots,
            is_fit=self.is_fit,
        )

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.pending_snapshot = 0
        self.contact_wanted = state is ProgressState.PROBE
        self.commit_wanted = state is ProgressState.REPLICATE  # a commit during a probe was not announced
        self._probe_sent = self._probe_has_entries = self._large_probe_pending = False
        self._window.clear()
