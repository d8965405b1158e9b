"""Runs the Raft core: passes it all input, and carries out the ``Ready`` that it returns.

Everything that arrives in one turn of the reactor (messages, proposals, reads, completed disk writes) is passed to the
core first and then handled by one ``Ready``. The driver makes no decisions of Raft, and knows nothing of commands.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Protocol, runtime_checkable

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from zope.interface import implementer

from raftkv.errors import StorageError
from raftkv.interfaces import IPeerReceiver, IPeerTransport, IStorage
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry, Message, SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import EntriesWanted, ReadState, Ready, Role, SoftState
from raftkv.transport.reactor_calls import reactor_calls

#: Reads wait at most twice this time for the confirmation of earlier reads. On a fast network that arrives sooner, and
#: all reads that have waited share one round. On a slow network, waiting for it would add up to a round trip.
READ_OVERLAP_SECONDS: Final = 0.002
#: A follower without listeners learns of a commit within twice this time. The next write usually brings it sooner.
ANNOUNCEMENT_SECONDS: Final = 0.004

_FIRST_TURN_TICKS: Final = 0.2
_TURN_TICKS: Final = 2  # between two candidates; enough for the request of one to reach the next
_REVERTED_ALARM_SECONDS: Final = 300.0  # the log is usually complete again before an operator could look


class Participant(Protocol):
    """A service that the driver calls at each tick. The calls run in the reactor thread and must not block."""

    def tick(self) -> None:
        """One tick of Raft's logical time has passed."""


@runtime_checkable
class RoleObserver(Protocol):
    """A participant that also learns of elections."""

    def soft_state_changed(self, state: SoftState) -> None:
        """The role, the term or the leader changed."""


@runtime_checkable
class Gatherer(Protocol):
    """A participant that is also called in each turn."""

    def gather(self) -> None:
        """Pass the requests that have arrived since the last turn to the core."""


@runtime_checkable
class AppendObserver(Protocol):
    """A participant that also sees new entries."""

    def appended(self, entries: Sequence[Entry]) -> None:
        """Entries are about to be written to the log. They may never be committed."""


@runtime_checkable
class Reporter(Protocol):
    """A participant whose ticks only feed the log, alarms and metrics. Their exceptions do not stop the node."""

    only_reports: bool


class Applier(Protocol):
    """The methods of the state machine that the driver calls."""

    def apply(self, entries: tuple[Entry, ...]) -> None:
        """Apply committed entries, in order."""

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replace the state by an installed snapshot; later entries wait for it."""

    @property
    def is_behind(self) -> bool:
        """Whether entries are waiting to be applied. The driver passes no more until the state machine wakes it."""


@implementer(IPeerReceiver)
class Driver(Service):
    """Runs one Raft node.

    :param node: the Raft core; only the driver calls its ``take_ready`` and ``advance``.
    :param clock: the reactor, or a test's clock.
    :param storage: the log on disk.
    :param transport: the connections to the other members.
    :param applier: the state machine.
    :param tick_interval_seconds: length of a tick.
    :param steady_seconds: the clock of leases; monotonic, and continues while the machine sleeps.
    :param fatal: called once, with an error after which the process must stop.
    :ivar disk_seconds: for how long writes of the log have blocked the reactor, in total.
    :ivar leaders_gone: how often a leader has closed its connections.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        clock: IReactorTime,
        storage: IStorage,
        transport: IPeerTransport,
        applier: Applier,
        tick_interval_seconds: float,
        steady_seconds: Callable[[], float],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self.node = node
        self.failure: BaseException | None = None
        self._clock = clock
        self._storage = storage
        self._transport = transport
        self._applier = applier
        self._tick_interval_seconds = tick_interval_seconds
        self._steady_seconds = steady_seconds
        self._fatal = fatal
        self._participants: list[Participant] = []
        self._failed_reporters: set[Participant] = set()
        self._gatherers: list[Callable[[], None]] = []
        self._role_observers: list[RoleObserver] = []
        self._append_observers: list[AppendObserver] = []
        self._check: Callable[[], None] = lambda: None  # called in each turn, before the output of the core is taken
        self._beginnings: list[Callable[[], None]] = []  # called once, in the next turn
        self._check_configuration: Callable[[], None] = lambda: None
        self._known_configuration: Configuration | None = None  # the latest one that was checked when it was committed
        self._on_reads: Callable[[tuple[ReadState, ...]], None] = lambda reads: None
        self._ticking = LoopingCall(self._tick)
        self._ticking.clock = clock
        self._call_soon = reactor_calls(clock).soon
        self._turn_is_due = False
        self._early_campaign: IDelayedCall | None = None
        self._read_overlap: IDelayedCall | None = None
        self._announcement: IDelayedCall | None = None
        self._withheld_index = 0  # the latest one
        self._draining = False
        self._disk_is_done = False  # a write became durable during this turn
        self._wanted_again = False
        self._endings: list[Callable[[], None]] = []  # called at the end of this turn
        self._on_failure: Callable[[], None] = lambda: None
        self._is_fit: Callable[[], bool] = lambda: True
        self._silent = False
        self._reached: Mapping[str, Member] = {}
        self.messages_received = 0
        self.messages_sent = 0
        self.leaders_gone = 0
        self.disk_seconds = 0.0
        self._leader_changes = 0
        self._announced_leader: str | None = None
        self._lost_term = node.lost_term
        self._reverted_until: float | None = None

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {
            "messages_sent": self.messages_sent,
            "messages_received": self.messages_received,
            "leader_changes": self._leader_changes,
            "leaders_gone": self.leaders_gone,
        }

    def alarms(self) -> list[str]:
        """Return the active alarms of the Raft core."""
        raft = self.node.status()
        raised = {
            "disk_stalled": raft.disk_stalled,
            "disk_nearly_full": raft.disk_lacks_room,
            "disk_full": raft.disk_is_full,
            "cluster_full": raft.cluster_lacks_room,
            "log_incomplete": raft.may_lack_entries,
            "log_reverted": self._reverted_until is not None and self._steady_seconds() < self._reverted_until,
        }
        return [name for name, is_raised in raised.items() if is_raised]

    def add_participant(self, participant: Participant) -> None:
        """Call ``participant`` at each tick, and in each turn if it is a :class:`Gatherer`. They are called in the
        order in which they were added.
        """
        self._participants.append(participant)
        if isinstance(participant, Gatherer):
            self._gatherers.append(participant.gather)
        if isinstance(participant, RoleObserver):
            self._role_observers.append(participant)
        if isinstance(participant, AppendObserver):
            self._append_observers.append(participant)

    def deliver_reads_to(self, receiver: Callable[[tuple[ReadState, ...]], None]) -> None:
        """Set the receiver of read states."""
        self._on_reads = receiver

    def in_each_turn(self, check: Callable[[], None]) -> None:
        """Set the function that is called in each turn, when everything that has arrived was passed to the core."""
        self._check = check

    def on_configuration(self, check: Callable[[], None]) -> None:
        """Call ``check`` in each turn from a change of the configuration until the one in force is committed."""
        self._check_configuration = check

    def in_next_turn(self, call: Callable[[], None]) -> None:
        """Call ``call`` once in the next turn, after the participants. This does not request a turn."""
        self._beginnings.append(call)

    def on_failure(self, give_up: Callable[[], None]) -> None:
        """Set the function that fails all pending requests after this node has failed."""
        self._on_failure = give_up

    def judge_fitness_by(self, is_fit: Callable[[], bool]) -> None:
        """Set the function that returns, at each tick, whether this node could serve as leader."""
        self._is_fit = is_fit

    def startService(self) -> None:
        """Start the storage, the transport and the ticks, in this order."""
        super().startService()
        self.node.note_fitness(False)  # until the first tick, before which a heartbeat may arrive
        self._storage.start(self._durable, self.fail)
        self._connect()
        self._transport.start(self)
        # A LoopingCall skips the ticks that it missed, so a paused process does not catch up on them in a burst.
        self._ticking.start(self._tick_interval_seconds, now=False).addErrback(self._tick_failed)
        self.wake()

    def stopService(self) -> Deferred[None]:
        """Stop the ticks, then the storage; fires when all queued writes are durable."""
        self.stop_receiving()
        return self._storage.stop()

    def stop_receiving(self) -> None:
        """Stop ticks and turns. Later messages are dropped, as if the process had ended."""
        super().stopService()
        self._stop_turning()

    def _stop_turning(self) -> None:
        if self._ticking.running:
            self._ticking.stop()
        for call in (self._early_campaign, self._read_overlap, self._announcement):
            if call is not None:
                call.cancel()
        self._turn_is_due = False
        self._early_campaign = self._read_overlap = self._announcement = None

    # -- what arrives --------------------------------------------------------------------------------------------

    def wake(self) -> None:
        """Make sure that a turn follows. Cheap: it is called for everything that arrives."""
        if self._draining:
            self._wanted_again = True
        elif not self._turn_is_due and self.running and self.failure is None:
            self._turn_is_due = True
            self._call_soon(self._run_due_turn)

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        """Call ``call`` at the end of the current turn, for output that is collected during the turn and then sent at
        once.

        :return: whether a turn is running; otherwise ``call`` is not called.
        """
        if self._draining:
            self._endings.append(call)
        return self._draining

    def received(self, messages: Sequence[Message]) -> None:
        """Pass messages to the core.

        A follower acts on them at once, since only its leader sends any. A leader waits for the end of the reactor's
        turn, so that the messages of all followers and the requests of clients are handled together.
        """
        self.messages_received += len(messages)
        if self._silent or not self.running or self.failure is not None:
            return
        try:
            self.node.time_is(self._steady_seconds())
            for message in messages:
                self.node.step(message)
        except Exception as error:
            # An exception of the core must stop the node, even if the caller would ignore it.
            self.fail(error)
            return
        if self.node.has_ready():
            if self._draining or self._turn_is_due or self.node.role is Role.LEADER:
                self.wake()
            else:
                self._run_turn()
        elif self.node.waiting_reads:
            self._schedule_read_overlap()

    def peer_unreachable(self, peer: str) -> None:
        self._feed(self.node.report_unreachable, peer)

    def peer_closed(self, peer: str) -> None:
        """The connections of a peer were closed. If it was the leader, start an election soon.

        All followers notice this at the same time. They campaign in turns, so that they do not split the votes. The
        first waits a moment, since a voter that has not noticed yet would ignore it.
        """
        if peer != self.node.leader or self._silent or not self.running or self.failure is not None:
            return
        self.leaders_gone += 1
        wait_seconds = (_FIRST_TURN_TICKS + self.node.campaign_turn * _TURN_TICKS) * self._tick_interval_seconds
        self._feed(self.node.report_closed, peer)
        if self._early_campaign is None and self.failure is None:
            self._early_campaign = self._clock.callLater(wait_seconds, self._campaign_early)

    def _campaign_early(self) -> None:
        self._early_campaign = None
        self._feed(self.node.campaign_early)

    def snapshot_sent(self, peer: str, index: int, delivered: bool) -> None:
        self._feed(self.node.report_snapshot, peer, index, delivered)

    def _feed(self, method: Callable[..., None], *arguments: Any) -> None:
        if not self._silent:
            self._hand_in(method, *arguments)

    def _hand_in(self, method: Callable[..., None], *arguments: Any) -> None:
        if not self.running or self.failure is not None:
            return
        try:
            self.node.time_is(self._steady_seconds())
            method(*arguments)
        except Exception as error:
            self.fail(error)
        else:
            if self.node.has_ready():
                self.wake()

    def _durable(self, write_id: int) -> None:
        if self.failure is not None:
            return
        try:
            self.node.time_is(self._steady_seconds())
            self.node.advance(write_id)
            self.node.may_apply(not self._applier.is_behind)
        except Exception as error:
            self.fail(error)
            return
        if self._draining:
            self._disk_is_done = True
        elif self.running and self.node.has_ready():
            # Not in a separate turn: acknowledgements and commits wait for nothing else.
            self._run_turn()

    def _tick(self) -> None:
        self.node.note_fitness(self._is_fit())
        if self.node.lost_term != self._lost_term:
            self._report_reverted_log()
        self._feed(self.node.tick)
        self._connect()
        for participant in self._participants:
            try:
                if self.failure is None:
                    participant.tick()
            except Exception:
                if not isinstance(participant, Reporter):
                    raise
                if participant not in self._failed_reporters:  # it may fail at each tick
                    self._failed_reporters.add(participant)
                    self._log.failure("a report failed: {what}", what=type(participant).__name__)

    def _report_reverted_log(self) -> None:
        self._lost_term, self._reverted_until = self.node.lost_term, self._steady_seconds() + _REVERTED_ALARM_SECONDS
        self._log.warn(
            "{node_id} lacks log entries that it has acknowledged to the leader of term {term}: its data directory is "
            "an old copy, or its disk has lost writes. It does not vote until a new leader has brought it up to date",
            node_id=self.node.node_id,
            term=self._lost_term,
            alarm="log_reverted",
        )

    # -- the turn ------------------------------------------------------------------------------------------------

    def _run_due_turn(self) -> None:
        if self._turn_is_due:  # otherwise it has run in the meantime, or the node has stopped
            self._run_turn()

    def _run_turn(self) -> None:
        node = self.node
        self._turn_is_due = self._wanted_again = False
        self._draining = True
        try:
            # Read the clock after all input of this turn has arrived, and before any output is sent (B30, B31).
            node.time_is(self._steady_seconds())
            for gather in self._gatherers:
                gather()
            if self._beginnings:
                beginnings, self._beginnings = self._beginnings, []
                for begin in beginnings:
                    begin()
            if node.configuration is not self._known_configuration:
                self._check_configuration()
                if node.configuration_index <= node.commit_index:
                    self._known_configuration = node.configuration
            self._check()
            # A follower acknowledges entries before it applies them, since the leader waits only for the
            # acknowledgement. They are applied in the turn in which the write is durable, or in the next one without a
            # write.
            acknowledges_first = node.role is Role.FOLLOWER and node.has_unwritten
            node.may_apply(not acknowledges_first and not self._applier.is_behind)
            if node.has_ready():
                self._carry_out(node.take_ready())
            if self._disk_is_done:
                # The write completed within this turn. If its results waited for the next turn, more entries would
                # arrive first: each acknowledgement would be late by one sync, and nothing would ever be applied.
                self._disk_is_done = False
                if self.failure is None and node.has_ready():
                    self._carry_out(node.take_ready())  # sends the acknowledgement, then applies the committed entries
        except Exception as error:
            self.fail(error)
        finally:
            self._draining = False
        if self._endings:
            endings, self._endings = self._endings, []
            for ending in endings:
                try:
                    ending()
                except Exception:
                    # The replicated state is not affected, and other clients still wait for their responses.
                    self._log.failure("a callback at the end of a turn failed")
        if self._wanted_again or node.has_ready():
            self.wake()
        if node.waiting_reads:
            self._schedule_read_overlap()

    def _schedule_read_overlap(self) -> None:
        batch = self.node.blocking_read_batch
        if batch is not None and self._read_overlap is None and self.failure is None and self.running:
            self._read_overlap = self._clock.callLater(READ_OVERLAP_SECONDS, self._overlap_reads, batch)

    def _overlap_reads(self, batch: int) -> None:
        self._read_overlap = None
        if self.node.blocking_read_batch == batch:
            self._feed(self.node.overlap_reads)
        else:
            self._schedule_read_overlap()

    def _schedule_announcement(self) -> None:
        if self.failure is None and self.running:
            self._announcement = self._clock.callLater(
                ANNOUNCEMENT_SECONDS, self._announce_commit, self._withheld_index
            )

    def _announce_commit(self, index: int) -> None:
        """Send the commit index if ``index`` is still withheld. One timer serves many commits, since it is costly."""
        self._announcement = None
        if self.node.announced_index < index:
            self._feed(self.node.announce_commit)
        elif self._withheld_index > index:
            self._schedule_announcement()

    def _carry_out(self, ready: Ready) -> None:
        if ready.configuration_changed:
            self._connect()
        if ready.messages:  # first, so that followers write in parallel; no message depends on ready.write
            self.messages_sent += len(ready.messages)
            self._transport.send(ready.messages)
        if ready.write is not None:
            for observer in self._append_observers:
                observer.appended(ready.write.entries)
            # A follower may wait for its disk, since no other node depends on it alone. A leader continues with the
            # other nodes, if any, while its own disk hangs.
            is_only_member = len(self._reached) == 1
            began = self._clock.seconds()
            self._storage.write(ready.write, may_wait=self.node.role is Role.FOLLOWER or is_only_member)
            self.disk_seconds += self._clock.seconds() - began
            if self.failure is not None:
                return
            if ready.write.snapshot is not None:
                self._applier.restore(ready.write.snapshot)
        for peer in ready.send_snapshots:
            self._transport.send_snapshot(peer)
        for event in ready.events:
            self._log.info("{node_id}: {what}", node_id=self.node.node_id, what=event)
        if ready.soft_state is not None:
            self._report_role(ready.soft_state)
        if ready.committed:
            self._applier.apply(ready.committed)
        if ready.withheld_index:
            self._withheld_index = ready.withheld_index
            if self._announcement is None:
                self._schedule_announcement()
        for wanted in ready.entries_wanted:
            self._read_back(wanted)
        if ready.reads:
            self._on_reads(ready.reads)

    def _read_back(self, wanted: EntriesWanted) -> None:
        def read(entries: Sequence[Entry]) -> None:
            # Also after this node was removed: entries that were committed while it was a member are still applied.
            self._hand_in(self.node.entries_read, wanted, entries)

        self._storage.read(wanted.start, wanted.stop, wanted.max_bytes, read)

    def _report_role(self, state: SoftState) -> None:
        self._leader_changes += state.leader not in (None, self._announced_leader)
        self._announced_leader = state.leader
        self._log.info(
            "{node_id} is {role} in term {term}, leader: {leader}",
            node_id=self.node.node_id,
            role=state.role.value,
            term=state.term,
            leader=state.leader,
        )
        for observer in self._role_observers:
            observer.soft_state_changed(state)

    def _connect(self) -> None:
        """Connect to all members, and to former members that do not know yet that they were removed.

        A configuration is in force once it is appended, but a member that it removes still votes until it is committed;
        and the leader sends to it until it has learned of that (B7, B22).
        """
        if self._silent:
            return
        node = self.node
        members = {**node.committed_configuration()[0].members, **node.configuration.members}
        for peer in node.progress():
            if peer not in members and peer in self._reached:
                members[peer] = self._reached[peer]
        if members != self._reached:
            self._reached = members
            self._transport.set_members(replace(node.configuration, members=members))

    # -- the end -------------------------------------------------------------------------------------------------

    def leave_cluster(self) -> None:
        """Stop participating in the cluster, but keep running: this node was removed, and reports that to clients."""
        self._silent = True
        self._transport.leave()

    def _tick_failed(self, failure: Any) -> None:
        self.fail(failure.value)

    def fail(self, error: BaseException) -> None:
        """Stop for good: no answer is better than a wrong one."""
        if self.failure is not None:
            return
        self.failure = error
        # The core may be in an invalid state, so its output must not be carried out.
        self._stop_turning()
        # If only the disk failed, the core is valid, and can let another node take over at once (B50).
        may_speak = isinstance(error, StorageError) and self.running and not self._silent
        if may_speak and (words := self.node.resign()):
            self._transport.send(words)
        self._fatal(error)
        self._on_failure()
