"""The duties of a leader: proposals, commitment, configuration changes, read rounds and leadership transfer.

``node`` creates a :class:`LeaderState` after a won election and discards it when the role ends. It asks ``node`` to
step down, and does not change the role itself.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raftkv.errors import BadRequest, Conflict, DiskFull, Overloaded, ProposalDropped
from raftkv.raft import quorum
from raftkv.raft.configuration import Configuration
from raftkv.raft.disk_condition import Room
from raftkv.raft.log import entry_size
from raftkv.raft.messages import (
    AppendEntriesResponse,
    Entry,
    EntryKind,
    HeartbeatResponse,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
)
from raftkv.raft.progress import PeerProgress, ProgressState
from raftkv.raft.reads import ReadRequest, ReadRounds
from raftkv.raft.ready import EntriesWanted, ReadState
from raftkv.raft.replication import Replication
from raftkv.raft.state import ServerState
from raftkv.raft.succession import best_successor, rank

_YIELD_AGAIN_TIMEOUTS = 5


class LeaderState:
    """The leader of one term.

    :ivar transferring_to: the member to which leadership is being transferred (thesis 3.10).
    """

    def __init__(self, state: ServerState, *, step_down: Callable[[str], None]) -> None:
        """
        :param step_down: called with the reason when this server must stop leading. Do not use this object afterwards.
        """
        self._state = state
        self._step_down = step_down
        self.replication = Replication(state)
        self.reads = ReadRounds()
        self._heartbeat_elapsed_ticks = 0
        self._quorum_elapsed_ticks = 0
        self._transfer_elapsed_ticks = 0
        self._timeout_now_sent = False
        self._yielded_on_stall = False
        self._yielded_at = Room.AMPLE
        self._full_memory_ticks = 0
        self._asked_another_to_lead = False
        self._lasting_configuration: Configuration | None = None  # committed, and no step has to follow it
        self.transferring_to: str | None = None
        self._uncommitted_bytes = state.log.size_between(state.commit_index + 1, state.log.last_index + 1)

    def begin(self) -> None:
        """Append an entry of the new term: its commitment shows which earlier entries are committed (section 8)."""
        self._append(EntryKind.NOOP, b"")

    # -- proposals ---------------------------------------------------------------------------------------------------

    @property
    def lacks_room(self) -> bool:
        """Whether writes that need space are refused: we are full, or too many voters are (B50).

        While leadership can move to a server with more space, such writes are retried instead.
        """
        if self._state.least_room is Room.NONE:
            can_transfer = self.transferring_to is not None or self._roomier_successor() is not None
            if not can_transfer:
                return True
        return self.replication.lacks_room

    def propose(self, payload: bytes, *, needs_room: bool) -> Entry:
        """Append an entry for the state machine; it is sent with the next ``Ready``."""
        if needs_room and self._state.least_room is Room.NONE:
            self._yield_on_full_disk()
        self._refuse_while_transferring()
        if not self._state.configuration.is_voter(self._state.node_id):
            # We step down when that configuration is committed; entries after it might never be committed.
            raise ProposalDropped("this server is about to step down")
        if (needs_room and self.lacks_room) or not self._state.room.fits(len(payload)):
            raise DiskFull
        limit = self._state.settings.max_uncommitted_bytes
        # One entry is accepted whatever its size; otherwise a large one could never be.
        if self._uncommitted_bytes and self._uncommitted_bytes + len(payload) > limit:
            raise Overloaded(f"{self._uncommitted_bytes} bytes are not committed yet; the limit is {limit}")
        return self._append(EntryKind.COMMANDS, payload)

    def propose_configuration(self, target: Configuration) -> Entry:
        """Append ``target`` if the voters stay the same, else the joint configuration that leads to it."""
        self._refuse_while_transferring()
        state = self._state
        if not self._has_committed_in_term():
            # Otherwise two successive leaders could each change one server, with majorities that do not overlap (B20).
            raise ProposalDropped("no entry of this term is committed yet")
        if state.configuration.is_joint or state.configurations.current_index > state.commit_index:
            raise Conflict("another configuration change is in progress")
        try:
            target.validate()
        except ValueError as error:
            raise BadRequest(f"invalid configuration: {error}") from error
        if target.is_joint:
            raise BadRequest("a joint configuration cannot be proposed; it is entered automatically")
        if target.voters != state.configuration.voters:
            target = state.configuration.enter_joint(target)
        return self._append_configuration(target)

    def _refuse_while_transferring(self) -> None:
        if self.transferring_to is not None:
            raise ProposalDropped(f"leadership is being transferred to {self.transferring_to}")

    def _append_configuration(self, configuration: Configuration) -> Entry:
        entry = self._append(EntryKind.CONFIGURATION, configuration.encode())
        self.replication.reconfigure()
        self._confirm_reads()  # if we are the only voter now, no response will trigger it
        return entry

    def _append(self, kind: EntryKind, payload: bytes) -> Entry:
        state = self._state
        entry = Entry(index=state.log.last_index + 1, term=state.current_term, kind=kind, payload=payload)
        state.append((entry,))
        self._uncommitted_bytes += entry_size(entry)
        self.replication.wanted = True
        return entry

    # -- commitment --------------------------------------------------------------------------------------------------

    def on_append_entries_response(self, message: AppendEntriesResponse) -> None:
        """Process a peer's response to an AppendEntries or InstallSnapshot."""
        self.replication.answered(message)
        self.advance_commit()
        if self.reads.under_way or self.transferring_to is not None:
            self._confirm_reads()
            self._help_successor()

    def on_heartbeat_response(self, message: HeartbeatResponse) -> None:
        """Process a peer's response to a heartbeat."""
        self.replication.heartbeat_answered(message)
        self._confirm_reads()

    def advance_commit(self) -> None:
        """Commit the entries that a majority has stored; called after a response or a write of our own."""
        state = self._state
        if state.commit_index == state.log.last_index:
            return  # most responses arrive after the majority
        index = self.replication.committable_index()
        if index == state.commit_index:
            return
        self._uncommitted_bytes -= state.log.size_between(state.commit_index + 1, index + 1)
        state.commit_to(index)
        self.replication.commit_advanced()
        if state.configuration is not self._lasting_configuration and state.configurations.current_index <= index:
            self._configuration_committed()

    def _configuration_committed(self) -> None:
        state = self._state
        if state.configuration.is_joint:
            if self.transferring_to is not None:
                return  # the successor would lack the new entry and could not win; it does this itself
            # "Once C_old,new has been committed […] it is now safe for the leader to create a log entry describing
            # C_new" (section 6). A new leader in a joint configuration does this after its first commit.
            self._append_configuration(state.configuration.leave_joint())
            self.advance_commit()
        elif not state.configuration.is_voter(state.node_id):
            # "The leader steps down once it has committed the C_new log entry" (section 6). Another server is asked to
            # campaign at once, rather than after an election timeout (B22).
            self.replication.announce_commit()
            self.replication.flush(read_round=self.reads.number)
            if (successor := self._best_successor(at_once=True)) is not None:
                self._send_timeout_now(successor)
            self._step_down("this server is no longer a voter")
        else:
            self._lasting_configuration = state.configuration

    def _has_committed_in_term(self) -> bool:
        return self._state.log.term_at(self._state.commit_index) == self._state.current_term

    # -- reads -------------------------------------------------------------------------------------------------------

    def read(self, context: int, *, lease: bool) -> None:
        """Process a read of this node: answer it with our lease if allowed, else add it to the next round."""
        self._read(ReadRequest(peer=None, context=context), lease=lease)

    def on_read_index_request(self, message: ReadIndexRequest) -> None:
        """Process a read of a follower: in the same way, or at once if the follower and we are a majority.

        The request proves what a response to a heartbeat would: its sender was in our term after the read began. It
        proves nothing for other reads, which may have begun after it was sent.
        """
        reader = ReadRequest(peer=message.sender, context=message.context)
        if self._confirms_itself(message):
            self._answer_read(reader, self._state.commit_index)
        else:
            self._read(reader, lease=message.lease)

    def _confirms_itself(self, request: ReadIndexRequest) -> bool:
        return self._may_start_round and self.replication.is_quorum({request.sender})

    def _read(self, reader: ReadRequest, *, lease: bool) -> None:
        index = self.lease_index() if lease else None
        if index is None:
            self.reads.add(reader)
        else:
            self._answer_read(reader, index)

    def lease_index(self) -> int | None:
        """Return the read index if our lease is valid, else ``None``.

        The clock must have been read after the read began (B30).
        """
        now = self._state.now
        if now is None or not self._lease_sought or not self._has_committed_in_term():  # (B29)
            return None
        return self._state.commit_index if now < self.replication.promised_until() else None

    @property
    def _lease_sought(self) -> bool:
        """Whether our heartbeats request promises, and we may rely on them.

        Not during a transfer of leadership, since promises do not bind our successor (B10). After a successor was asked
        to campaign, not in the rest of this term: that message may arrive late, and would break later promises. And not
        if we are not a voter: the next leader may be the only voter, which does not need our vote.
        """
        state = self._state
        return (
            state.settings.lease_reads
            and state.now is not None
            and self.transferring_to is None
            and not self._asked_another_to_lead
            and state.configuration.is_voter(state.node_id)
        )

    @property
    def _may_start_round(self) -> bool:
        # Until an entry of our own term is committed, we do not know the commit index (B29).
        return self._has_committed_in_term()

    def _start_round(self) -> None:
        self.reads.start(self._state.commit_index)
        # Heartbeats, since responses to AppendEntries wait for a disk.
        self.replication.broadcast_heartbeat(read_round=self.reads.number, lease=self._lease_sought)
        self._confirm_reads()

    def _confirm_reads(self) -> None:
        while self.reads.under_way and self.replication.echoed(self.reads.oldest):
            index, readers = self.reads.confirmed()
            for reader in readers:
                self._answer_read(reader, index)

    def _answer_read(self, reader: ReadRequest, index: int) -> None:
        state = self._state
        if reader.peer is None:
            state.reads.append(ReadState(context=reader.context, index=index))
            return
        if self.replication.match_index(reader.peer) < index:
            # The response commits the entries up to the read index only if they have arrived, and may overtake them.
            self.replication.announce_commit(reader.peer)
        state.send(
            ReadIndexResponse(
                term=state.current_term, sender=state.node_id, to=reader.peer, context=reader.context, index=index
            )
        )

    def end(self) -> None:
        """Fail the waiting reads of this node; followers notice the end of our leadership themselves."""
        self.transferring_to = None
        own = (reader for reader in self.reads.abandon() if reader.peer is None)
        self._state.reads.extend(ReadState(context=reader.context, index=None) for reader in own)

    # -- transfer of leadership --------------------------------------------------------------------------------------

    def transfer(self, to: str | None) -> None:
        """Transfer leadership: bring the log of another voter up to date, then ask it to campaign (thesis 3.10)."""
        configuration = self._state.configuration
        successor = to if to is not None else self._best_successor()
        if successor == self._state.node_id:
            return
        if successor is None or not configuration.is_voter(successor):
            raise Conflict("there is no other voter" if to is None else f"{to} is not a voter")
        if successor == self.transferring_to:
            return
        self.transferring_to = successor
        self._timeout_now_sent = False
        self._transfer_elapsed_ticks = 0
        self._help_successor()

    def _best_successor(
        self, suits: Callable[[str, PeerProgress], bool] = lambda peer, progress: True, *, at_once: bool = False
    ) -> str | None:
        return best_successor(
            {peer: progress for peer, progress in self.replication.peers.items() if suits(peer, progress)},
            self._state.configuration.voters,
            election_ticks=self._state.settings.election_ticks,
            at_once=at_once,
        )

    def _yield_to_priority(self) -> None:
        """Transfer leadership to a voter with a higher priority, unless the members are being changed."""
        state = self._state
        if self.transferring_to is not None or state.configurations.current_index > state.commit_index:
            return
        successor = self._best_successor(partial(state.preference.should_lead, room=state.least_room))
        if successor is not None:
            state.preference.attempted(successor, self.replication.peers[successor])
            state.events.append(f"transferring leadership to {successor}, which has a higher raft.leaderPriority")
            self.transfer(successor)

    def _help_successor(self) -> None:
        to = self.transferring_to
        if to is None or self._timeout_now_sent:
            return
        if self.replication.match_index(to) == self._state.log.last_index:
            self._timeout_now_sent = True
            self._send_timeout_now(to)

    def _send_timeout_now(self, to: str) -> None:
        self._asked_another_to_lead = True
        self._state.send(TimeoutNow(term=self._state.current_term, sender=self._state.node_id, to=to))

    def _tick_transfer(self) -> None:
        if self.transferring_to is None:
            return
        self._transfer_elapsed_ticks += 1
        is_late = self._transfer_elapsed_ticks >= self._state.settings.election_ticks
        if is_late or not self._state.configuration.is_voter(self.transferring_to):
            # The target may be down: continue to lead, rather than refuse writes forever (B10).
            self._state.events.append(f"the transfer of leadership to {self.transferring_to} was cancelled")
            self.transferring_to = None
            if self._state.configurations.current_index <= self._state.commit_index:
                self._configuration_committed()

    # -- a full or stalled disk --------------------------------------------------------------------------------------

    def _yield_on_full_disk(self) -> None:
        """Transfer leadership to a server that has reported more disk space, if there is one.

        So leadership stays in one place if all disks are full, and reads continue. There is only one attempt at each
        level, in case that server cannot catch up.
        """
        successor = self._roomier_successor() if self.transferring_to is None else None
        if successor is not None:
            self._yielded_at = self._state.least_room
            what = "memory" if self._state.memory else "disk space"
            self._state.events.append(f"transferring leadership to {successor}, which has more {what}")
            self.transfer(successor)

    def _roomier_successor(self) -> str | None:
        level = self._state.least_room

        def is_roomier(peer: str, progress: PeerProgress) -> bool:
            theirs = rank(progress, self._state.settings.election_ticks)
            if theirs.is_unreachable and level is not Room.NONE:
                return False  # we still accept writes, which no follower could forward to that server
            return progress.room is not None and theirs.room < level and not theirs.is_silent and progress.is_fit

        return self._best_successor(is_roomier) if level > self._yielded_at else None

    def resignation_messages(self) -> tuple[Message, ...]:
        """Step down, and return the message that lets another server campaign at once.

        That server may lack our last entries, which are not committed. It wins only if it has all committed ones.
        """
        successor = self._best_successor(at_once=True)
        if successor is None:
            return ()
        self._asked_another_to_lead = True
        self._step_down("this process is ending")
        return (TimeoutNow(term=self._state.current_term, sender=self._state.node_id, to=successor),)

    def _yield_on_disk_stall(self) -> bool:
        """Give up leadership if our disk stalls and the others can commit without us; return whether we stepped down.

        If they cannot, we keep leading, so that at least reads work. There is one attempt to transfer leadership. If it
        fails, we step down and the others elect a leader, since we do not campaign while the disk stalls.
        """
        state = self._state
        self._yielded_on_stall = self._yielded_on_stall and state.disk.stalled
        if self.transferring_to is not None or not state.disk.is_outpaced(state.commit_index):
            return False
        if not self._others_suffice:
            return False
        successor = self._best_successor()
        if self._yielded_on_stall:
            self._step_down("the disk stalls, and the transfer of leadership failed")
            return True
        if successor is not None:
            self._yielded_on_stall = True
            state.events.append(f"the disk stalls: transferring leadership to {successor}")
            self.transfer(successor)
        return False

    @property
    def _others_suffice(self) -> bool:
        """Whether the other voters can elect a leader and commit without us."""
        configuration = self._state.configuration
        others = configuration.members.keys() - {self._state.node_id}
        return quorum.has_quorum(configuration.voters, configuration.outgoing_voters, others)

    # -- time and sending --------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Count one tick."""
        settings = self._state.settings
        self.replication.tick()
        self._tick_transfer()
        if self._yield_on_disk_stall():
            return
        self._full_memory_ticks += bool(self._state.memory)
        if self._full_memory_ticks >= _YIELD_AGAIN_TIMEOUTS * settings.election_ticks:
            # The burst that has filled our memory may also have made the transfer time out.
            self._full_memory_ticks, self._yielded_at = 0, Room.AMPLE
        self._yield_on_full_disk()
        self._quorum_elapsed_ticks += 1
        if self._quorum_elapsed_ticks >= settings.election_ticks:
            self._quorum_elapsed_ticks = 0
            if not self.replication.check_quorum():
                self._step_down("no majority was active for an election timeout")
                return
            self._yield_to_priority()
        self._heartbeat_elapsed_ticks += 1
        if self._heartbeat_elapsed_ticks >= settings.heartbeat_ticks:
            self._heartbeat_elapsed_ticks = 0
            self.replication.broadcast_heartbeat(read_round=self.reads.number, lease=self._lease_sought)

    @property
    def flush_wanted(self) -> bool:
        """Whether :meth:`flush` may have something to send."""
        return self.replication.wanted or (self.reads.wanted and self._may_start_round)

    def flush(self) -> None:
        """Send everything that has accumulated since the last call."""
        if self.reads.wanted and self._may_start_round:
            self._start_round()
        if self.replication.wanted:
            self.replication.flush(read_round=self.reads.number)

    def entries_read(self, wanted: EntriesWanted, entries: Sequence[Entry]) -> None:
        """Process entries that were read from the disk."""
        self.replication.entries_read(wanted, entries, read_round=self.reads.number)

    def unreachable(self, peer: str) -> None:
        """Note that messages to a peer may have been lost."""
        if (progress := self.replication.peers.get(peer)) is not None:
            progress.lost()
            self.replication.wanted = True

    def snapshot_finished(self, peer: str, index: int, *, delivered: bool) -> None:
        """Process the end of a snapshot transfer."""
        progress = self.replication.peers.get(peer)
        if progress is not None and progress.state is ProgressState.SNAPSHOT:
            progress.snapshot_finished(index, delivered=delivered)
            self._state.events.append(f"the snapshot for {peer} {'has arrived' if delivered else 'has not arrived'}")
