"""The state of a server (Figure 2, "state on all servers") and its queued output.

The parts of a node share one :class:`ServerState`. Only ``node`` changes the role.
"""

from collections.abc import Callable, Sequence

from raftkv.errors import InvariantViolation
from raftkv.raft.configuration import Configuration, ConfigurationHistory
from raftkv.raft.disk_condition import DiskRoom, Memory, Room, StallDetector
from raftkv.raft.durability import Durability
from raftkv.raft.log import Log, OnDisk
from raftkv.raft.messages import Entry, EntryKind, HardState, Message, SnapshotMeta
from raftkv.raft.ready import EntriesWanted, ReadState, Role
from raftkv.raft.settings import RaftSettings
from raftkv.raft.succession import Preference


class ServerState:
    """The state of one server, and the output that the next ``Ready`` returns.

    Invariant: ``last_applied <= commit_index <= log.last_index``. Only :meth:`apply_again` decreases one of them.

    :ivar joined: whether only configurations with our incarnation refer to this server; see :meth:`is_voter`.
    :ivar role: changed only by the ``_become_*`` methods of the node.
    :ivar leader: the leader of the current term, if known.
    :ivar current_term: the latest term that this server has seen (Figure 2).
    :ivar voted_for: the candidate that received its vote in the current term (Figure 2).
    :ivar configuration: the one in force: the latest in the log, committed or not (section 6).
    :ivar last_applied: the last entry that was returned for application.
    :ivar last_append: of the last AppendEntries that matched: its term and last index, and how far it committed.
    :ivar last_rejection: of the last AppendEntries that did not match: its term, ``prev_log_index`` and
        ``prev_log_term``.
    :ivar lost_term: see :attr:`may_lack_entries`; 0 if no entries were lost.
    :ivar now: the driver's monotonic clock in seconds. ``None`` if the driver does not set it; then there are neither
        leases nor promises.
    :ivar least_room: how much space we have for writes, on the disk and in memory.
    :ivar admits_missed: returns whether we have the memory for an entry that was committed without us.
    :ivar may_apply: whether the state machine accepts entries now.
    :ivar has_listeners: whether this server needs each new commit index at once while it follows.
    :ivar withheld_index: for the next ``Ready``; 0 for none.
    :ivar messages: to be returned by the next ``Ready``, like ``reads``, ``snapshot_peers``, ``entries_wanted`` and
        ``events``. ``queues`` has these five lists.
    :ivar send: sends a message that does not depend on our disk.
    """

    def __init__(
        self,
        *,
        node_id: str,
        incarnation: str,
        settings: RaftSettings,
        hard_state: HardState,
        snapshot: SnapshotMeta | None,
        entries: Sequence[Entry],
        first_previous_term: int,
        configuration: Configuration,
        on_disk: OnDisk | None,
        joined: bool,
        lost_term: int,
    ) -> None:
        """Start with the recovered data; the parameters are those of :class:`~raftkv.raft.node.RaftNode`.

        :raises InvariantViolation: there is a gap between snapshot and log (B45), or the log has a later term than the
            hard state, which is written first (B3).
        """
        log = _recovered_log(
            snapshot, entries, first_previous_term=first_previous_term, on_disk=on_disk, settings=settings
        )
        if log.last_term > hard_state.term:
            raise InvariantViolation(f"entry {log.last_index} has term {log.last_term}, but {hard_state} is earlier")
        self.node_id = node_id
        self.incarnation = incarnation
        self.joined = joined
        self.lost_term = lost_term
        self.settings = settings
        self.log = log
        self.configurations = _recovered_configurations(
            configuration, snapshot, [*(on_disk.configurations if on_disk is not None else ()), *entries]
        )
        self.configuration = self.configurations.current
        self.durability = Durability(hard_state=hard_state, log=log)
        self.current_term, self.voted_for = hard_state.term, hard_state.voted_for
        self.disk = StallDetector(patience_ticks=settings.election_ticks)
        self.room = DiskRoom()
        self.memory = Memory.AMPLE
        self.least_room = Room.AMPLE
        self.admits_missed: Callable[[Entry], bool] = lambda entry: True
        self.preference = Preference(priority=settings.leader_priority, election_ticks=settings.election_ticks)
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.commit_index = log.snapshot_index
        self.last_applied = log.snapshot_index
        self.last_append = 0, 0, 0
        self.last_rejection = 0, 0, 0
        self.now: float | None = None
        self.may_apply = True
        self.has_listeners = True
        self.withheld_index = 0
        self._wanted_to_apply: EntriesWanted | None = None
        self._read_to_apply: tuple[Entry, ...] = ()
        self._last_request = 0
        self.entries_wanted: list[EntriesWanted] = []
        self.messages: list[Message] = []
        self.send = self.messages.append
        self.reads: list[ReadState] = []
        self.snapshot_peers: list[str] = []
        self.events: list[str] = []
        self.queues = (self.messages, self.reads, self.snapshot_peers, self.entries_wanted, self.events)

    def update_least_room(self) -> None:
        """Compute ``least_room`` after a change of ``room`` or ``memory``."""
        self.least_room = Room.NONE if self.memory else self.room.level

    # -- term and vote ---------------------------------------------------------------------------------------------

    def enter_term(self, term: int) -> None:
        """Enter a later term, in which this server has not voted yet."""
        if term <= self.current_term:
            raise InvariantViolation(f"term {term} does not follow term {self.current_term}")
        self._set_hard_state(HardState(term=term))

    def vote_for(self, candidate: str) -> None:
        """Vote in the current term. The vote cannot change until the term ends (section 5.2, B2)."""
        if self.voted_for not in (None, candidate):
            raise InvariantViolation(f"the vote of term {self.current_term} already belongs to {self.voted_for}")
        if self.voted_for is None:
            self._set_hard_state(HardState(term=self.current_term, voted_for=candidate))

    def _set_hard_state(self, hard_state: HardState) -> None:
        self.durability.hard_state = hard_state
        self.durability.write_wanted = True
        self.current_term, self.voted_for = hard_state.term, hard_state.voted_for

    @property
    def may_lack_entries(self) -> bool:
        """Whether the log may lack entries that this server has acknowledged. Then it does not vote.

        They have terms up to ``lost_term``. When the log has an entry of a later term, it has all of them that were
        committed: the leader of that term was elected without this server's vote, so it had them (section 5.4.3), and
        logs with the same entry are equal up to it.
        """
        return self.lost_term > 0 and self.log.last_term <= self.lost_term

    def note_loss(self) -> None:
        """Note that the leader of this term has shown that we lack acknowledged entries. Unsent messages are void."""
        self.lost_term = self.durability.lost_term = self.current_term
        self._set_hard_state(HardState(term=self.current_term, voted_for=self.voted_for))  # its write has the loss
        self.messages.clear()
        self.durability.discard_held()

    @property
    def is_in_lost_term(self) -> bool:
        """Whether entries of the current term were lost. Then this server follows no leader, and sends it nothing.

        It may also have forgotten a vote that has deposed this leader. Any response would count towards a majority:
        for a commit, a read, a lease or the check of the quorum.
        """
        return self.lost_term > 0 and self.current_term <= self.lost_term

    @property
    def must_leave_lost_term(self) -> bool:
        """Whether to enter the next term, so that the leader that counts our lost entries steps down.

        The loss must be on disk first. After a restart, the next leader would not show it again.
        """
        return self.is_in_lost_term and self.durability.hard_state_is_durable

    # -- time --------------------------------------------------------------------------------------------------------

    def check_disk(self) -> None:
        """Count a tick of the writes in progress, and log when our disk stalls or recovers."""
        durability = self.durability
        if self.disk.tick(
            write_id=durability.last_write_id, done_write_id=durability.done_write_id, last_index=self.log.last_index
        ):
            stalled = "the disk stalls: a write has taken an election timeout"
            self.events.append(stalled if self.disk.stalled else "the stall of the disk has ended")

    # -- the log ---------------------------------------------------------------------------------------------------

    def is_voter(self, configuration: Configuration) -> bool:
        """Return whether this server, and not an earlier one with the same id, is a voter of a configuration."""
        if not configuration.is_voter(self.node_id):
            return False
        named = configuration.members[self.node_id].incarnation
        return named == self.incarnation or (not named and not self.joined)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log. A configuration is in force at once.

        :raises InvariantViolation: a configuration is malformed; skipping it could split the cluster.
        """
        self.room.spend(entries, self.log.append(entries))
        for entry in entries:
            self.durability.write_wanted = True
            if entry.kind is EntryKind.CONFIGURATION:
                self.configurations.append(entry.index, decoded_configuration(entry))
                self.configuration = self.configurations.current

    def truncate_from(self, index: int) -> None:
        """Remove the entries from ``index`` on, which conflict with the leader's. Its entries must be appended next.

        :raises InvariantViolation: one of them is committed.
        """
        if index <= self.commit_index:
            raise InvariantViolation(f"entry {index} conflicts, but everything up to {self.commit_index} is committed")
        self.log.truncate_from(index)
        self.configurations.truncate_from(index)
        self.configuration = self.configurations.current

    def commit_to(self, index: int) -> None:
        """Increase the commit index; a smaller one changes nothing (B13)."""
        if index > self.log.last_index:
            raise InvariantViolation(f"cannot commit {index}: the log ends at {self.log.last_index}")
        self.commit_index = max(self.commit_index, index)

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replace the whole log and the state machine by a snapshot."""
        self.log.restore(snapshot.index, snapshot.term)
        self.configurations.restore(snapshot.configuration, snapshot.configuration_index)
        self.configuration = snapshot.configuration
        self.commit_index = self.last_applied = snapshot.index
        self.durability.snapshot = snapshot
        self.durability.write_wanted = True

    def compact(self, index: int) -> None:
        """Discard the entries up to and including ``index``, which a snapshot must include."""
        if index >= self.log.first_index:
            self.log.compact(index)
            self.configurations.compact(index)

    # -- application -------------------------------------------------------------------------------------------------

    @property
    def is_replaying(self) -> bool:
        """Whether the state machine lacks committed entries that are only on disk, as after a restart."""
        return self.last_applied < self.commit_index and (
            not self.may_apply or self.last_applied + 1 < self.log.cached_index
        )

    @property
    def has_committed(self) -> bool:
        """Whether :meth:`take_committed` would return entries, or request them from the disk."""
        if self.last_applied >= self.commit_index or not self.may_apply:
            return False
        in_memory = self.last_applied + 1 >= self.log.cached_index
        return in_memory or bool(self._read_to_apply) or self._wanted_to_apply is None

    def take_committed(self) -> tuple[Entry, ...]:
        """Return the next committed entries to apply, limited in size, and count them as applied.

        There must be some, and the state machine must accept them.
        """
        start = self.last_applied + 1
        if start < self.log.cached_index:
            return self._take_from_disk(start)
        entries = self.log.slice(start, self.commit_index + 1, self.settings.max_committed_bytes)
        self.last_applied, self._read_to_apply = entries[-1].index, ()
        return entries

    def _take_from_disk(self, start: int) -> tuple[Entry, ...]:
        """Return the entries that were read for the state machine, if any, and request the next ones."""
        entries, self._read_to_apply = self._read_to_apply, ()
        if entries and entries[0].index != start:
            entries = ()  # a snapshot was installed since they were requested
        if entries:
            self.last_applied = entries[-1].index
        if self.last_applied + 1 < self.log.cached_index and self.has_committed:
            # Request them now, so that the disk reads while the state machine works.
            self._wanted_to_apply = self.request_entries(
                peer=None, start=self.last_applied + 1, stop=min(self.commit_index + 1, self.log.cached_index)
            )
        return entries

    def apply_again(self, after: int) -> None:
        """Count the entries after ``after`` as not applied."""
        if not self.log.first_index - 1 <= after <= self.last_applied:
            raise InvariantViolation(
                f"cannot apply again after {after}: the log begins at {self.log.first_index}, {self.last_applied=}"
            )
        self.last_applied = after
        self._read_to_apply, self._wanted_to_apply = (), None

    def request_entries(self, *, peer: str | None, start: int, stop: int) -> EntriesWanted:
        """Request entries from the disk, not more than can be sent or applied at once."""
        self._last_request += 1
        settings = self.settings
        max_bytes = min(
            settings.max_read_bytes, settings.max_committed_bytes if peer is None else settings.max_append_bytes
        )
        wanted = EntriesWanted(number=self._last_request, peer=peer, start=start, stop=stop, max_bytes=max_bytes)
        self.entries_wanted.append(wanted)
        return wanted

    def entries_read(self, wanted: EntriesWanted, entries: Sequence[Entry]) -> None:
        """Process the entries that were requested for the state machine.

        If a snapshot was installed meanwhile, they are not needed, and may be missing.

        :raises InvariantViolation: they differ from our log.
        """
        if wanted != self._wanted_to_apply:
            return
        self._wanted_to_apply = None
        if wanted.start == self.last_applied + 1:
            if not entries:
                raise InvariantViolation(f"entry {wanted.start} is neither applied nor on our disk")
            self._read_to_apply = self.checked(wanted, entries)

    def checked(self, wanted: EntriesWanted, entries: Sequence[Entry]) -> tuple[Entry, ...]:
        """Return entries that were read from the disk.

        :raises InvariantViolation: they differ from our log.
        """
        for index, entry in enumerate(entries, wanted.start):
            if (entry.index, entry.term) != (index, self.log.term_at(index)):
                raise InvariantViolation(f"the disk has entry {entry.index} of term {entry.term} for entry {index}")
        return tuple(entries)

    # -- messages --------------------------------------------------------------------------------------------------

    def send_once_durable(self, message: Message) -> None:
        """Send a message after everything that this server knows now is on disk."""
        durability = self.durability
        if durability.write_wanted or durability.done_write_id < durability.last_write_id:
            durability.hold(message)
        else:
            self.messages.append(message)


def decoded_configuration(entry: Entry) -> Configuration:
    """Return the configuration in an entry.

    :raises InvariantViolation: it is malformed or of an unknown version.
    """
    try:
        return Configuration.decode(entry.payload)
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise InvariantViolation(f"entry {entry.index} has a malformed configuration: {error}") from error


def _recovered_log(
    snapshot: SnapshotMeta | None,
    entries: Sequence[Entry],
    *,
    first_previous_term: int,
    on_disk: OnDisk | None,
    settings: RaftSettings,
) -> Log:
    previous_index, previous_term = (snapshot.index, snapshot.term) if snapshot is not None else (0, 0)
    if on_disk is not None:
        previous_index, previous_term = on_disk.terms.last_index, on_disk.terms.last_term
    elif entries:
        previous_index, previous_term = entries[0].index - 1, first_previous_term
    log = Log(
        entries=entries,
        previous_index=previous_index,
        previous_term=previous_term,
        snapshot_index=snapshot.index if snapshot is not None else 0,
        on_disk=on_disk.terms if on_disk is not None else None,
        cache_bytes=settings.log_cache_bytes,
    )
    if log.first_index > log.snapshot_index + 1:
        raise InvariantViolation(f"the log begins at {log.first_index}, the snapshot ends at {log.snapshot_index}")
    if snapshot is not None and log.term_at(snapshot.index) != snapshot.term:
        raise InvariantViolation(f"the log does not have the last entry of the snapshot, {snapshot.index}")
    return log


def _recovered_configurations(
    initial: Configuration, snapshot: SnapshotMeta | None, entries: Sequence[Entry]
) -> ConfigurationHistory:
    history = ConfigurationHistory(initial, 0)
    if snapshot is not None:
        history = ConfigurationHistory(snapshot.configuration, snapshot.configuration_index)
    for entry in entries:
        if entry.kind is EntryKind.CONFIGURATION and entry.index > history.current_index:
            history.append(entry.index, decoded_configuration(entry))
    return history
