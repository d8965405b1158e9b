"""The leader's side of replication: what to send to each peer, and what its responses prove (sections 5.3 and 5.4).

Holds the progress of all peers, and computes the commit index from it. A new leader starts with a new instance, so no
progress of an earlier term remains (Figure 2, volatile state on leaders; B15).
"""

import math
from collections import deque
from collections.abc import Sequence
from operator import attrgetter

from raftkv.errors import InvariantViolation
from raftkv.raft import quorum
from raftkv.raft.configuration import Configuration
from raftkv.raft.disk_condition import Memory, Room
from raftkv.raft.link_sharing import LinkSharing
from raftkv.raft.log import entry_size
from raftkv.raft.messages import AppendEntries, AppendEntriesResponse, Entry, Heartbeat, HeartbeatResponse
from raftkv.raft.progress import PeerProgress, ProgressState
from raftkv.raft.reads import lease_end
from raftkv.raft.ready import EntriesWanted
from raftkv.raft.state import ServerState
from raftkv.raft.succession import assign_turns

_room_of = attrgetter("least_room")


class Replication:
    """The progress of all peers of one leader.

    :ivar peers: progress by member id, without the leader itself; may include members that were just removed.
    :ivar wanted: whether :meth:`flush` may have something to send.
    """

    def __init__(self, state: ServerState) -> None:
        self._state = state
        self._configuration = Configuration()
        self._sharing = LinkSharing(state)
        self.peers: dict[str, PeerProgress] = {}
        self.wanted = True
        self._may_have_full_peer = False  # so that a write need not look at each peer
        # The commit index at each tick of the last half of an election timeout.
        self._recent_commits: deque[int] = deque(maxlen=state.settings.election_ticks // 2 + 1)
        self.reconfigure()

    def reconfigure(self) -> None:
        """Update the peers from the configuration in force.

        A removed member is kept until it has received the entry that removes it. If the incarnation of a member has
        changed, it has a new disk, and its progress starts again (B24).
        """
        before, now = self._configuration, self._state.configuration
        self._configuration = now
        is_leading = bool(before.members)  # False at the start of the term
        for peer in sorted(now.members.keys() - {self._state.node_id}):
            progress = self.peers.get(peer)
            # A member that was removed and added again may be another server with the same id (B23).
            if progress is None or progress.departing:
                self.peers[peer] = self._new_progress(is_heard=is_leading)
            elif _was_replaced(peer, before, now):
                fresh = self.peers[peer] = self._new_progress(is_heard=True)
                if not before.members[peer].incarnation:
                    # Usually the same server, which has just reported its incarnation. Its log is probed again, since
                    # it need not be the same.
                    fresh.ticks_since_contact = progress.ticks_since_contact
        for peer in self.peers.keys() - now.members.keys():
            self.peers[peer].departing = True
        self.peers = {peer: self.peers[peer] for peer in sorted(self.peers)}
        self.wanted = True

    def _new_progress(self, *, is_heard: bool) -> PeerProgress:
        """Return the initial progress of a member.

        :param is_heard: whether it counts as active at the next check of the quorum. A member that joins while we lead
            does, since that check may follow at once.
        """
        settings = self._state.settings
        progress = PeerProgress(
            next_index=self._state.log.last_index + 1,
            max_messages=settings.max_inflight_messages,
            max_bytes=settings.max_inflight_bytes,
        )
        progress.recent_active = is_heard
        return progress

    # -- responses ---------------------------------------------------------------------------------------------------

    def answered(self, message: AppendEntriesResponse) -> None:
        """Process the response to an AppendEntries or InstallSnapshot."""
        progress = self.peers.get(message.sender)
        if progress is None:
            return
        progress.heard(message.read_round)
        log = self._state.log
        if not message.success:
            retry = log.last_index_of_term(message.hint_term, not_after=message.hint_index)
            progress.rejected(message.rejected_index, retry_index=retry)
            self.wanted = True
        elif message.match_index > log.last_index:
            self._state.events.append(f"{message.sender} acknowledged {message.match_index}, which is not in our log")
        else:
            progress.acknowledged(message.match_index, first_index=log.first_index)
            if progress.departing:
                self._dismiss_if_told(message.sender, progress)
            # After most responses there is nothing to send.
            if progress.next_index <= log.last_index or self._needs_commit_index(progress):
                self.wanted = True

    def heartbeat_answered(self, message: HeartbeatResponse) -> None:
        """Process the response to a heartbeat."""
        progress = self.peers.get(message.sender)
        if progress is not None:
            progress.heard(message.read_round)
            if message.promised_seconds and self._state.now is not None and message.sent_at <= self._state.now:
                until = lease_end(message, drift_bound=self._state.settings.clock_drift_bound)
                progress.promised_until = max(progress.promised_until, until)
            if message.sent_at and self._state.now is not None and message.sent_at <= self._state.now:
                progress.note_round_trip(self._state.now - message.sent_at)
            if (message.room, message.memory) != (progress.room, progress.memory):
                progress.room, progress.memory = Room(message.room), Memory(message.memory)
                self._may_have_full_peer = Room.NONE in map(_room_of, self.peers.values())
            progress.priority, progress.is_fit = message.priority, message.is_fit
            progress.has_listeners = message.has_listeners
            progress.heartbeat_answered(self._state.log.last_index)
            self.wanted = self.wanted or progress.contact_wanted or self._needs_commit_index(progress)

    def _dismiss_if_told(self, peer: str, progress: PeerProgress) -> None:
        """Remove the progress of a removed member after it has received the entry and knows that it is committed."""
        index = self._state.configurations.current_index
        if progress.match_index >= index and self._state.commit_index >= index:
            self.heartbeat(peer, read_round=0)
            del self.peers[peer]

    def match_index(self, member: str) -> int:
        """Return the last index that a member is known to have on disk; for this server, the last synced one (B4)."""
        if member in self.peers:
            return self.peers[member].match_index
        return self._state.log.stable_index if member == self._state.node_id else 0

    def committable_index(self) -> int:
        """Return the index up to which entries are committed.

        Only entries of the current term are committed by counting replicas. Earlier entries are then committed, too, by
        the log matching property (section 5.4.2, Figure 8, B11).
        """
        state = self._state
        configuration = state.configuration
        index = quorum.committed_index(configuration.voters, configuration.outgoing_voters, self.match_index)
        if index > state.commit_index and state.log.term_at(index) == state.current_term:
            return index
        return state.commit_index

    def echoed(self, read_round: int) -> bool:
        """Return whether a majority has confirmed a read round."""
        present = {peer for peer, progress in self.peers.items() if progress.read_round >= read_round}
        return self.is_quorum(present)

    def promised_until(self) -> float:
        """Return the time on our clock until which no other leader can be elected."""
        configuration = self._state.configuration
        return quorum.agreed_until(configuration.voters, configuration.outgoing_voters, self._promise_end)

    def _promise_end(self, member: str) -> float:
        if member == self._state.node_id:
            return math.inf  # if we vote for another server, we no longer lead
        progress = self.peers.get(member)
        return progress.promised_until if progress else -math.inf

    # -- time --------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Count one tick for each peer."""
        election_ticks = self._state.settings.election_ticks
        self._recent_commits.append(self._state.commit_index)
        if self._sharing.tick(self.peers):
            self.wanted = True
        for progress in self.peers.values():
            progress.tick(due_index=self._recent_commits[0], election_ticks=election_ticks)
        assign_turns(self.peers, self._configuration.voters, election_ticks=election_ticks)

    def check_quorum(self) -> bool:
        """Return whether a majority was active since the last call (thesis 6.2).

        Removed members that were not active are forgotten.
        """
        present = {peer for peer, progress in self.peers.items() if progress.recent_active}
        self.peers = {
            peer: progress for peer, progress in self.peers.items() if progress.recent_active or not progress.departing
        }
        for progress in self.peers.values():
            progress.recent_active = False
        return self.is_quorum(present)

    def is_quorum(self, present: set[str]) -> bool:
        """Return whether these peers and this server include a majority of the voters, of both sides if joint."""
        configuration = self._state.configuration
        present.add(self._state.node_id)
        return quorum.has_quorum(configuration.voters, configuration.outgoing_voters, present)

    # -- full disks --------------------------------------------------------------------------------------------------

    @property
    def lacks_room(self) -> bool:
        """Whether disks or memories are full and the remaining active voters cannot commit.

        ``False`` if no voter is full: an inactive voter may return at any moment.
        """
        if not self._may_have_full_peer and self._state.least_room is not Room.NONE:
            return False
        state, configuration = self._state, self._configuration
        full = {peer for peer, progress in self.peers.items() if progress.least_room is Room.NONE}
        if state.least_room is Room.NONE:
            full.add(state.node_id)
        voters = configuration.voters | configuration.outgoing_voters
        if not full & voters:
            return False
        heard = {p for p, each in self.peers.items() if each.ticks_since_contact < state.settings.election_ticks}
        able = (heard | {state.node_id}) - full
        return not quorum.has_quorum(configuration.voters, configuration.outgoing_voters, able)

    def _is_spared(self, progress: PeerProgress) -> bool:
        """Return whether a peer gets no entries, since it is full and the others can commit without it.

        Otherwise it gets the few entries that are still written, and accepts as many as fit.
        """
        return progress.must_not_grow and not self.lacks_room

    def spared_peers(self) -> list[str]:
        """Return the active peers that lag, get or accept no entries, and are not receiving a snapshot."""
        return [
            peer
            for peer, progress in self.peers.items()
            if (self._is_spared(progress) or progress.memory is Memory.EXHAUSTED)
            and progress.recent_active
            and progress.match_index < self._state.commit_index
            and progress.state is not ProgressState.SNAPSHOT
        ]

    def offer_snapshot_to_spared(self, *, to_full_disks: bool) -> None:
        """Send our newest snapshot to the spared peers that lack it. It may take less space than what they have."""
        for peer in self.spared_peers():
            progress = self.peers[peer]
            has_full_disk = progress.room is Room.NONE
            if progress.match_index < self._state.log.snapshot_index and (to_full_disks or not has_full_disk):
                self._send_snapshot(peer, "has a full disk" if has_full_disk else "lacks memory")

    # -- sending -----------------------------------------------------------------------------------------------------

    def heartbeat(self, peer: str, *, read_round: int, lease: bool = False) -> None:
        """Send a heartbeat to a peer, with the commit index as far as its log is known to match.

        :param lease: whether to request a promise. It counts from now, which is not after the message is sent.
        """
        state, progress = self._state, self.peers[peer]
        commit_index = min(state.commit_index, progress.match_index)
        progress.commit_sent = max(progress.commit_sent, commit_index)
        state.send(
            Heartbeat(
                term=state.current_term,
                sender=state.node_id,
                to=peer,
                commit_index=commit_index,
                read_round=read_round,
                lease=lease,
                sent_at=state.now or 0.0,
                turn=progress.turn,
            )
        )

    def broadcast_heartbeat(self, *, read_round: int, lease: bool) -> None:
        """Send a heartbeat to all peers."""
        for peer in self.peers:
            self.heartbeat(peer, read_round=read_round, lease=lease)

    def commit_advanced(self) -> None:
        """Note that the commit index has increased."""
        for progress in self.peers.values():
            if self._needs_commit_index(progress):
                self.wanted = True
            else:
                self._state.withheld_index = self._state.commit_index

    @property
    def announced_index(self) -> int:
        """The commit index that was sent to every peer in *replicate*."""
        announced = self._state.commit_index
        for progress in self.peers.values():
            if progress.commit_sent < announced and progress.state is ProgressState.REPLICATE:
                announced = progress.commit_sent
        return announced

    def announce_commit(self, peer: str | None = None) -> None:
        """Send our commit index to a peer, or to all, with the next :meth:`flush`, even without entries."""
        for name, progress in self.peers.items():
            if peer in (None, name) and progress.commit_sent < self._state.commit_index:
                progress.commit_wanted = True
                self.wanted = True

    def flush(self, *, read_round: int) -> None:
        """Send entries, or a new commit index, to every peer that can receive them.

        It is called once per turn of the driver, so that both are in one message.
        """
        self.wanted = False
        for peer, progress in self.peers.items():
            self._flush_peer(peer, progress, read_round)

    def _flush_peer(self, peer: str, progress: PeerProgress, read_round: int) -> None:
        state = self._state
        log = state.log
        # A removed member gets only committed entries. With uncommitted ones, its log could be longer than those of the
        # remaining members, and it would refuse to vote for them.
        last_index = state.commit_index if progress.departing else log.last_index
        if self._sharing.last_index is not None:
            last_index = min(last_index, self._sharing.last_index)
        while True:
            is_behind = progress.next_index <= last_index and progress.may_send_entries
            if self._may_have_full_peer and self._is_spared(progress):
                is_behind = False
            if not is_behind and not self._needs_empty_message(progress):
                return
            prev_log_term = log.term_at(progress.next_index - 1)
            if prev_log_term is None:
                self._offer_snapshot(peer, progress)
                return
            entries: tuple[Entry, ...] = ()
            if is_behind and progress.next_index >= log.cached_index:
                entries = log.slice(progress.next_index, last_index + 1, state.settings.max_append_bytes)
            elif is_behind and progress.state is ProgressState.REPLICATE:
                self._read_for(peer, progress, last_index)
                if not progress.contact_wanted:
                    return  # the commit index is sent with the entries
            # In *probe*, send an empty message, since entries from the disk may not be the right ones.
            self._append_to(peer, progress, prev_log_term, entries, read_round)
            if progress.next_index > last_index:
                return  # the commit index was sent, too

    def _needs_empty_message(self, progress: PeerProgress) -> bool:
        if progress.state is ProgressState.REPLICATE:
            return progress.contact_wanted or self._needs_commit_index(progress)
        return progress.contact_wanted and progress.may_send_probe

    def _needs_commit_index(self, progress: PeerProgress) -> bool:
        """Return whether our commit index must be sent to a peer now, even without entries."""
        if progress.commit_sent >= self._state.commit_index:
            return False
        is_listening = progress.has_listeners and self._state.settings.announce_commit_at_once
        return is_listening or progress.commit_wanted or progress.departing

    def _append_to(
        self, peer: str, progress: PeerProgress, prev_log_term: int, entries: tuple[Entry, ...], read_round: int
    ) -> None:
        state = self._state
        message = AppendEntries(
            term=state.current_term,
            sender=state.node_id,
            to=peer,
            prev_log_index=progress.next_index - 1,
            prev_log_term=prev_log_term,
            leader_commit=state.commit_index,
            entries=entries,
            read_round=read_round,
        )
        state.send(message)
        progress.sent(
            last_index=message.prev_log_index + len(entries),
            size=sum(map(entry_size, entries)),
            commit_index=state.commit_index,
        )

    # -- entries that are only on disk -------------------------------------------------------------------------------

    def _read_for(self, peer: str, progress: PeerProgress, last_index: int) -> None:
        """Request the next entries for a peer from the disk, unless a request is pending."""
        if progress.reading is None:
            stop = min(last_index + 1, self._state.log.cached_index)
            progress.reading = self._state.request_entries(peer=peer, start=progress.next_index, stop=stop)

    def entries_read(self, wanted: EntriesWanted, entries: Sequence[Entry], *, read_round: int) -> None:
        """Send entries that were read for a peer, if it still needs them.

        If the disk no longer has them, a snapshot has replaced them, and the peer gets the snapshot.

        :raises InvariantViolation: they differ from our log.
        """
        progress = self.peers.get(wanted.peer) if wanted.peer is not None else None
        if wanted.peer is None or progress is None or progress.reading != wanted:
            return
        progress.reading = None
        self.wanted = True
        if progress.state is not ProgressState.REPLICATE or progress.next_index != wanted.start:
            return
        prev_log_term = self._state.log.term_at(wanted.start - 1)
        if prev_log_term is None or not entries:
            if wanted.start > self._state.log.snapshot_index:
                raise InvariantViolation(f"entry {wanted.start} is neither on our disk nor in a snapshot")
            self._offer_snapshot(wanted.peer, progress)
            return
        if progress.may_send_entries:
            known = self._state.checked(wanted, entries)
            self._append_to(wanted.peer, progress, prev_log_term, known, read_round)

    def _offer_snapshot(self, peer: str, progress: PeerProgress) -> None:
        # Not to a peer that is down or full.
        if progress.recent_active and not progress.must_not_grow:
            self._send_snapshot(peer, f"needs entry {progress.next_index}, which was compacted")

    def _send_snapshot(self, peer: str, reason: str) -> None:
        state = self._state
        self.peers[peer].snapshot_needed(state.log.snapshot_index)
        state.snapshot_peers.append(peer)
        state.events.append(f"{peer} {reason}: sending a snapshot")


def _was_replaced(peer: str, before: Configuration, now: Configuration) -> bool:
    known = before.members.get(peer)
    return known is not None and known.incarnation != now.members[peer].incarnation
