"""The interfaces between the services of a node, and the values that they exchange.

Tests can replace each service by a fake. Callbacks named ``done`` are called exactly once, in the reactor's thread, and
may be called before the method returns.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from twisted.internet.defer import Deferred
from zope.interface import Attribute, Interface

from raftkv.errors import RaftKVError
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.log import OnDisk, TermRuns
from raftkv.raft.messages import Entry, EntryKind, HardState, Message, SnapshotMeta
from raftkv.raft.ready import Write

if TYPE_CHECKING:
    from raftkv.interfaces.watches import IWatch, WatchReceiver, WatchRequest
    from raftkv.kvstore import Store
    from raftkv.kvstore.callers import Caller, CallerRuns

Command = tuple[Any, ...]  #: a command of the state machine, see ``raftkv.kvstore.commands``
Result = tuple[Any, ...]  #: the result of a command; the first element is its status
Record = tuple[bytes, int, int, int, int]  #: value, create_revision, mod_revision, version, lease (0: none)
Consistency = Literal["linearizable", "lease", "stale"]


class Position(NamedTuple):
    """How far the state of a node has come.

    :ivar applied_index: of its last entry.
    :ivar term: the node's current term at that time, which may be later than that of the entry.
    :ivar revision: that a state with this entry has at least.
    """

    applied_index: int = 0
    term: int = 0
    revision: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The identity of a node, as stored in its data directory and sent when a connection is opened.

    :ivar cluster_id: hex; equal on all members.
    :ivar node_id: the member id.
    :ivar incarnation: hex; a random id of the data directory.
    :ivar raft_addr: where other nodes reach its Raft port; likewise ``rpc_addr`` and ``http_addr``.
    :ivar feature_level: the highest feature level that its program supports.
    :ivar history_id: in a hello: the id of its history; empty while unknown, ``None`` from a client.
    :ivar founders: in a hello: the incarnations that it knows to belong to its history: its own, and those of the
        members at its first start and at present.
    :ivar history: of a member's own identity: supplies these two, which change while it runs.
    :ivar peers_id: of a member's own identity: the cluster id that an empty node derives from the same ``raft.peers``.
    """

    cluster_id: str
    node_id: str
    incarnation: str
    raft_addr: str
    rpc_addr: str
    http_addr: str
    feature_level: int = 0
    history_id: str | None = None
    founders: tuple[str, ...] = ()
    history: IHistoryIdentity | None = field(default=None, compare=False, repr=False)
    peers_id: str = field(default="", compare=False, repr=False)


class IHistoryIdentity(Interface):
    """Distinguishes the history of a member from other histories with the same cluster id."""

    def describe(identity: Identity) -> Identity:
        """Return the member's identity with the present ``history_id`` and ``founders``, for a hello."""

    def is_other(peer: Identity) -> bool:
        """Return whether the hello of a node shows that it has another history."""

    def update(members: Mapping[str, Member], peers: Iterable[Identity]) -> None:
        """Note the members, and the latest hellos of the connected nodes. This may provide the id."""

    def on_new_id(listener: Callable[[], None]) -> None:
        """Call ``listener`` when the member has got an id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundingReport:
    """How far a node without data has agreed with others; see :mod:`raftkv.membership.discovered_founding`.

    :ivar seen: the cluster id of the complete set of founders that it sees; else empty.
    :ivar promised: the cluster id of the set that it has promised in this attempt; else empty.
    :ivar abstains: whether it knows of data elsewhere or has had data, so that others must not count it as a founder.
    :ivar encrypts: whether it has an active key for its files; ``None`` if it has not said so.
    """

    attempt: int = 0
    seen: str = ""
    promised: str = ""
    abstains: bool = False
    encrypts: bool | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The response of a node to one with an empty data directory.

    :ivar identity: the identity of the responding node, or its future one.
    :ivar holds: whether it may have data that the other node has lost: it has been in some term, so it may have voted
        and have a log. ``None`` from a founding member that has not been in a term and has not been connected to this
        incarnation: the cluster may have started without it, or never. Also from an empty node that abstains.
    :ivar knows_address: ``False`` if it knows the name of the other node, but not at this address.
    """

    identity: Identity
    holds: bool | None
    founding: FoundingReport = FoundingReport()
    knows_address: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Joined:
    """How a node became a member: it joined a running cluster, or bootstrapped one with others.

    :ivar incarnation: hex; stored before the cluster is contacted, so that a repeated request has no further effect.
    :ivar cluster_id: hex; empty until the cluster has responded.
    :ivar configuration: the committed configuration that added this node, or the one that the founding members agreed
        on; ``None`` until then.
    :ivar configuration_index: index of its entry; earlier entries may refer to another node with the same id. 0 for a
        founding member.
    """

    incarnation: str
    cluster_id: str = ""
    configuration: Configuration | None = None
    configuration_index: int = 0

    @property
    def is_founder(self) -> bool:
        """Whether this node is a founding member."""
        return self.configuration is not None and self.configuration_index == 0


@dataclass(frozen=True, slots=True, kw_only=True)
class EntriesRequest:
    """A request for log entries, from a node whose log is damaged.

    It names an entry that the node has, the anchor. Two logs with an entry of the same index and term are equal up to
    it (section 5.3). So any member that has the anchor can return the entries before it, whether it leads or not.

    :ivar anchor_index: index of the anchor, which has ``anchor_term``.
    :ivar first: index of the first requested entry; ``stop`` is the index after the last one, at most one after the
        anchor. If they are equal, only the term of the entry before ``first`` is requested.
    """

    anchor_index: int
    anchor_term: int
    first: int
    stop: int


@dataclass(frozen=True, slots=True, kw_only=True)
class EntriesAnswer:
    """The response to an :class:`EntriesRequest`.

    :ivar previous_term: term of the entry before the first one; 0 for none. ``None`` if this member lacks the anchor or
        some of the entries; then ``entries`` is empty.
    :ivar entries: as many as fit, from the first one on.
    :ivar is_damaged: whether the log of this member is damaged, too, so that it may have had the missing entries.
    """

    previous_term: int | None = None
    entries: tuple[Entry, ...] = ()
    is_damaged: bool = False


# -- the disk ----------------------------------------------------------------------------------------------------


class IFile(Interface):
    """An open file of an :class:`IDisk`. All methods can block and raise :exc:`OSError`."""

    def write_at(offset: int, data: bytes) -> None:
        """Write ``data`` at ``offset``. It can be lost in a crash until :meth:`sync` returns."""

    def read_at(offset: int, length: int) -> bytes:
        """Return up to ``length`` bytes; fewer only at the end of the file."""

    def size() -> int:
        """Return the size of the file in bytes."""

    def truncate(length: int) -> None:
        """Truncate the file, or extend it with zeros. This is durable only after :meth:`sync`."""

    def allocate(length: int) -> None:
        """Reserve space, so that writes before ``length`` need no new metadata. The new bytes are zero."""

    def sync() -> None:
        """Return when all earlier writes are on the disk (``fdatasync``)."""

    def forget_cached(offset: int = 0, length: int = 0) -> None:
        """Ask the system to drop a range from its cache, so that it is read from the disk; length 0 for the rest."""

    def close() -> None:
        """Close the file; closing twice is allowed."""


class IDisk(Interface):
    """One data directory. Names are relative, with ``/`` as separator. Methods can block and raise :exc:`OSError`."""

    root = Attribute("Path of the directory, for messages.")

    def open(name: str, create: bool = False) -> IFile:
        """Open a file for reading and writing. With ``create``, create an empty one if it does not exist."""

    def exists(name: str) -> bool:
        """Return whether a file or directory exists."""

    def names(folder: str) -> list[str]:
        """Return the sorted names in a directory; empty if it does not exist."""

    def make_folder(name: str) -> None:
        """Create a directory and its parents, unless they exist."""

    def rename(old: str, new: str) -> None:
        """Rename a file atomically, replacing an existing one. This is durable only after :meth:`sync_folder`."""

    def remove(name: str) -> None:
        """Delete a file. This is durable only after :meth:`sync_folder`."""

    def sync_folder(name: str) -> None:
        """Return when new, renamed and deleted names in a directory are on the disk."""

    def free_bytes() -> int:
        """Return the free space in bytes."""


class IBatchWorker(Interface):
    """Runs blocking work outside the reactor: in a thread, or on a virtual clock in simulations."""

    def start(process: Callable[[list[Any]], None], done: Callable[[list[Any], BaseException | None], None]) -> None:
        """Start the worker.

        ``process`` runs outside the reactor with all items since its last run, in order. Then ``done`` runs in the
        reactor with the same items and the exception of ``process``, or ``None``. After an exception, nothing more is
        processed.
        """

    def submit(item: Any, *, here: bool = False) -> None:
        """Add an item, and return at once if ``here`` is false.

        :param here: whether the caller can wait for a moment. If the worker is idle and such work was fast recently, it
            may process the item and call ``done`` before this method returns.
        """

    def stop() -> Deferred[None]:
        """Fire when everything submitted was processed and reported. The worker can be started again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """The content of the data directory at the start.

    :ivar hard_state: the last one that was synced.
    :ivar snapshot: the newest readable snapshot, or ``None``.
    :ivar entries: the last part of the log, contiguous. The log may begin before the end of the snapshot, since some
        entries are kept for slow followers.
    :ivar first_previous_term: term of the entry before ``entries[0]``; 0 for none.
    :ivar on_disk: the log before ``entries``, which was not loaded; ``None`` if it is empty.
    :ivar is_new: whether the directory was never used.
    :ivar lost_term: acknowledged entries of terms up to this one may be missing, unless the log has an entry of a later
        term; 0 for none.
    :ivar changes_users: whether an entry, possibly a truncated one, changes a user or closes the cluster.
    :ivar last_by_head: the last index by the first two bytes of a payload, which show its format. The entry may have
        been truncated.
    """

    hard_state: HardState
    snapshot: SnapshotMeta | None
    entries: Sequence[Entry]
    first_previous_term: int
    is_new: bool
    on_disk: OnDisk | None = None
    lost_term: int = 0
    changes_users: bool = field(default=False, compare=False)
    last_by_head: Mapping[bytes, int] = field(default_factory=dict, compare=False)

    @property
    def terms(self) -> TermRuns:
        """The terms of all entries of the log. An empty log continues after the snapshot."""
        if self.on_disk is not None:
            terms = self.on_disk.terms.copy()
        elif self.entries:
            terms = TermRuns(self.entries[0].index - 1, self.first_previous_term)
        elif self.snapshot is not None:
            terms = TermRuns(self.snapshot.index, self.snapshot.term)
        else:
            terms = TermRuns()
        for entry in self.entries:
            terms.append(entry.term)
        return terms

    @property
    def configurations(self) -> Sequence[Entry]:
        """All entries of the log with a configuration, in order."""
        earlier = self.on_disk.configurations if self.on_disk is not None else ()
        return [*earlier, *(entry for entry in self.entries if entry.kind is EntryKind.CONFIGURATION)]


class IStorage(Interface):
    """The durable log and hard state."""

    def recover() -> Recovered:
        """Read the stored data; blocks. Called once, before :meth:`write`.

        :raises raftkv.errors.CorruptData: the log is damaged, and must not be truncated at the damage.
        """

    def start(durable: Callable[[int], None], failed: Callable[[BaseException], None]) -> None:
        """Start to accept writes.

        ``durable(write_id)`` runs in the reactor, in order. It can skip ids, since an id stands for all before it.
        ``failed`` runs at most once; the process must stop then.
        """

    def write(write: Write, *, may_wait: bool = False) -> None:
        """Queue a write, and return at once if ``may_wait`` is false.

        :param may_wait: whether the caller can wait for a fast disk. Then ``durable`` or ``failed`` may be called
            before this method returns.
        """

    def read(start: int, stop: int, max_bytes: int, done: Callable[[Sequence[Entry]], None]) -> None:
        """Read entries with ``start <= index < stop``: as many as fit into ``max_bytes``, but at least one.

        All of them must be durable. ``done`` is called later, in the reactor, with an empty sequence if the log no
        longer has the first entry. It may never be called if the disk fails or the storage is stopped.
        """

    def compact(index: int, done: Callable[[], None] | None = None) -> None:
        """Queue the removal of the entries up to and including ``index``. A snapshot that includes them must be on
        disk. ``done`` is called afterwards, unless the disk fails.
        """

    def end_segment(done: Callable[[int | None], None]) -> None:
        """Queue the start of a new file, so that :meth:`compact` can remove all present entries from the disk.

        :param done: called with the last index of the earlier files, or with ``None`` if the disk lacks the space.
        """

    def snapshot_taken(index: int) -> None:
        """Note that our own snapshot up to ``index`` is on disk, so that :meth:`log_bytes` counts from there.
        :meth:`compact` removes entries, usually up to a smaller index.
        """

    def log_bytes() -> int:
        """Return the size of the log after the newest snapshot, including queued writes. The result may be slightly too
        large.
        """

    def room_bytes() -> int:
        """Return how much the log can grow without allocating more disk space.

        It is negative if the queued writes need more than that. Any thread may call this.
        """

    def log_bytes_behind(index: int) -> int:
        """Return the size of the log after an entry, like :meth:`log_bytes`, as far as the log still has it."""

    def stop() -> Deferred[None]:
        """Fire when all queued writes are durable and the files are closed."""


# -- the network between members ------------------------------------------------------------------------------------


class IPeerReceiver(Interface):
    """The methods of the driver that the transport calls."""

    def received(messages: Sequence[Message]) -> None:
        """Process messages of other members that arrived together, in order."""

    def peer_unreachable(peer: str) -> None:
        """Note that the connection to a member was lost, or that a message was dropped."""

    def peer_closed(peer: str) -> None:
        """Note that a member has closed all its connections to this node, most likely because its process has ended.

        This is not called for connections that this node has closed, that timed out, or that were never established.
        """

    def snapshot_sent(peer: str, index: int, delivered: bool) -> None:
        """Note the end of a snapshot transfer."""


class IPeerTransport(Interface):
    """Sends messages to other members. It can lose messages, and never blocks."""

    def start(receiver: IPeerReceiver) -> None:
        """Start to deliver messages."""

    def send(messages: Sequence[Message]) -> None:
        """Send each message to its ``to``. The order for one receiver is kept while its connection lasts."""

    def set_members(configuration: Configuration) -> None:
        """Connect to the members of this configuration, and to no others."""

    def leave() -> None:
        """Stop all communication, since this node is not a member any more."""

    def send_snapshot(peer: str) -> None:
        """Send the newest snapshot file over its own connection, then call ``snapshot_sent``."""

    def known_peers() -> Mapping[str, Identity]:
        """Return the last known identity of each peer, by member id."""

    def suggest(addresses: Mapping[str, str]) -> None:
        """Add possible addresses of members, by member id. They are tried if a member cannot be reached at its known
        address; its identity is verified on connection.
        """

    def trust(later: Callable[[], Mapping[str, Member]]) -> None:
        """Set a function that returns the members of a committed configuration that our log has not reached yet; empty
        if it has.

        Messages for a member may also be sent to the incarnation in this configuration.
        """

    def problems() -> Mapping[str, str]:
        """Return an explanation for each member without any connection: its addresses, and the reason."""

    def connected_peers() -> frozenset[str]:
        """Return the members to which messages can be sent."""


# -- the store as the interfaces see it --------------------------------------------------------------------------------


class IKeyValue(Interface):
    """The replicated store, for the HTTP API and the RPC port. Any node accepts requests and forwards them to the
    leader.
    """

    def write(
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        *,
        forwarded: bool = False,
        caller: Caller = ...,
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        """Replicate commands in one log entry, and return one result for each.

        :param done: called with the results in order, or with one error that applies to all commands.
        :param forwarded: whether another node has forwarded the request; it is never forwarded again (B64).
        :param caller: the leader checks its rights, and executes the commands in its namespace. A refusal is the result
            of one command. The default is the node itself, which has all rights.
        :param callers: replaces ``caller`` in a forwarded write; empty for ``anonymous``.
        :param term: the only one in which a forwarded write may enter the log; 0 for any.
        """

    def acquire(
        command: Command, done: Callable[[Result | RaftKVError], None], *, caller: Caller = ...
    ) -> Callable[[], None]:
        """Acquire a lock, waiting as long as the command says.

        :param command: a ``LOCK``, with or without a session or fence.
        :param done: called with the final result, such as ``(OK, token, lease, ticket)`` or ``(LOCK_HELD, token)``
            after the wait, or with an error.
        :return: to be called if the client has disconnected. It gives up the wait or the lock, unless the client can
            still repeat the request in its session. Then ``done`` is not called.
        """

    def barrier(
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        """Wait until this node's state can be read with the given consistency.

        :param done: called with ``None`` when it can be read; the caller must read it within this call. Otherwise
            called with the error.
        :param max_stale_seconds: for ``stale`` only: the state must include everything that was committed so long ago.
            If this is not known, the leader is asked, as for a lease read. ``None`` for any state that is not older
            than one that this node has reported.
        """

    def awaits_accounts() -> bool:
        """Return whether ``auth.initial`` is set, but not in force yet; the state looks open meanwhile."""

    def is_replaying_accounts() -> bool:
        """Return whether the node has started with accounts that it has not applied yet."""

    def report_token_uses(last_uses: Callable[[], Mapping[str, float]]) -> None:
        """Let the leader ask ``last_uses`` when each token was last used here: Unix time in milliseconds, by id."""

    def on_accounts_changed(listener: Callable[[], None]) -> None:
        """Call ``listener`` after an entry or a snapshot has changed the accounts, before watches get its events."""

    def at_turn_end(call: Callable[[], None]) -> bool:
        """Call a function after the responses of the current batch, so that they can be sent at once and together.

        :return: whether there is a batch now; otherwise the function is not called.
        """

    def staleness() -> float | None:
        """Return the maximum age of this node's state in seconds; ``None`` if it is unknown. Call this when the state
        is read.
        """

    def get(key: bytes) -> Record | None:
        """Return a record of this node's state; for calls from ``done`` of a :meth:`barrier`. The same as
        ``state().get(key)``.
        """

    def revision() -> int:
        """Return the revision of this node's state."""

    def position() -> Position:
        """Return the latest state that this node has reported: its own, or the leader's after a forwarded write."""

    def state() -> Store:
        """Return this node's state for reads; for calls from ``done`` of a :meth:`barrier`.

        Do not keep it, since a restored snapshot replaces it.
        """

    def watch(request: WatchRequest, receiver: WatchReceiver) -> IWatch:
        """Return a watch of this node's state, which must then be started. ``receiver`` gets its events."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leadership:
    """The values of the headers in each HTTP response.

    :ivar node_id: this node.
    :ivar term: its current term.
    :ivar leader: id of the leader, or ``None``.
    :ivar leader_http_addr: address of the leader's HTTP server; empty if unknown.
    :ivar leader_rpc_addr: address of the leader's RPC server; empty if unknown.
    :ivar is_leader: whether this node is the leader.
    :ivar history_id: the id of the cluster's history; empty if unknown.
    :ivar leaderless_seconds: if there is no leader, for how long.
    :ivar members_id: changes with the HTTP addresses of the members; empty if unknown.
    :ivar rpc_addrs: of the members, as far as they are known.
    """

    node_id: str
    term: int
    leader: str | None
    leader_http_addr: str
    leader_rpc_addr: str
    is_leader: bool
    history_id: str = ""
    leaderless_seconds: float = float("inf")
    members_id: str = ""
    rpc_addrs: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestReport:
    """What a port knows about a slow request. Only the key is text that the client has chosen.

    :ivar user: ``None`` if the client has not been identified.
    :ivar client: its IP address.
    :ivar size_bytes: of the request and the response together.
    :ivar result: the HTTP status, ``ok`` or the code of an error of the RPC port, or ``cancelled``.
    :ivar sending_seconds: the part of ``seconds`` after a response in pieces had begun.
    """

    operation: str
    user: str | None
    client: str
    key: bytes | None
    size_bytes: int
    seconds: float
    result: int | str
    sending_seconds: float = 0.0


class INode(Interface):
    """A node, for operators."""

    def leadership() -> Leadership:
        """Return the current leadership; fast, since it is called for every request."""

    def status() -> dict[str, Any]:
        """Return the JSON object of ``GET /v1/status``."""

    def cluster() -> Deferred[dict[str, Any]]:
        """Fire with the JSON object of ``GET /v1/cluster``. A follower asks the leader. Without a leader, unknown
        values are ``None``.
        """

    def local_cluster() -> dict[str, Any]:
        """Return the same object as far as this node knows it, without asking others."""

    def member_statuses() -> Deferred[dict[str, Any]]:
        """Fire with the :meth:`status` of every member by its id; ``None`` for those that do not answer in time."""

    def namespace_documents(name: str | None = None) -> Iterable[dict[str, Any]]:
        """Return the JSON objects of all namespaces by name, or of one if it exists, from the state of this node."""

    def report_slow(request: RequestReport) -> None:
        """Log a request that ends now, and has taken longer than ``limits.slowRequest``."""

    def open_watches(limit: int) -> dict[str, Any]:
        """Return the JSON object of ``GET /v1/watches``, with at most ``limit`` watches of this node."""

    def change_members(document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        """Change the members, with the body of ``POST /v1/cluster/members``. Any node forwards it to the leader.

        Fires with the cluster as the leader sees it, when the change is committed.
        """

    def transfer_leadership(document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        """Transfer leadership to the member ``"to"``, or to the most up-to-date voter. Fires with ``{"leader",
        "term"}`` when there is a new leader.
        """

    def is_ready() -> tuple[bool, str]:
        """Return the result of the health checks, and what is missing: :meth:`can_serve`, after the wait of
        :mod:`raftkv.membership.first_readiness`.
        """

    def can_serve() -> bool:
        """Return whether the node knows a leader and has caught up."""

    def counters() -> Mapping[str, float]:
        """Return the counters for the metrics by name, such as ``proposals`` and ``applied_commands``. Only
        ``watchers`` can decrease.
        """


class IBackup(Interface):
    """A snapshot that is being read as a backup. It is kept until it is closed."""

    facts = Attribute("The JSON object that describes it, with index, term, revision, bytes and checksum.")
    awaits_report = Attribute("Set if the client will report the outcome; otherwise a complete read counts as saved.")

    def read(offset: int, length: int) -> Deferred[bytes]:
        """Fire with bytes of the file; fewer only at its end. Fails with a :exc:`raftkv.errors.RaftKVError` if the
        snapshot may not be returned any more.
        """

    def close() -> None:
        """Release the snapshot; closing twice is allowed."""


class IBackups(Interface):
    """The snapshots of one node, for operators."""

    def take(consistency: Consistency) -> Deferred[dict[str, Any]]:
        """Take a snapshot, and fire with its description when it is on disk and was verified.

        :param consistency: which state is required, as for a read. If the newest snapshot is sufficient, it is verified
            and returned instead.
        """

    def compact() -> Deferred[dict[str, Any]]:
        """Like a linearizable :meth:`take`, and remove older snapshots and all entries that were committed before."""

    def defragment() -> Deferred[None]:
        """Return this node's unused disk space to the file system; needs no leader. A failure names missing space."""

    def report(is_saved: bool) -> None:
        """Note for the metrics that a client has saved a backup, or has failed to."""

    def progress() -> Deferred[dict[str, Any]]:
        """Fire with figures that change while a snapshot is being written."""

    def list() -> Deferred[list[dict[str, Any]]]:
        """Fire with the descriptions of all snapshots, the newest first. The ends of their files were checked."""

    def open(consistency: Consistency | None) -> Deferred[IBackup]:
        """Fire with the newest snapshot, after checking the whole file.

        :param consistency: take a new snapshot first, as for :meth:`take`; ``None`` to take one only if there is none.
        """

    def open_again(checksum: str) -> Deferred[IBackup | None]:
        """Fire with a snapshot that was opened before, to continue reading it; ``None`` if it was deleted."""

    def archive() -> Deferred[dict[str, Any]]:
        """Archive everything that is committed now, and fire with the state of the archive when that is done."""


class IForwarder(Interface):
    """Sends requests to the RPC port of other nodes."""

    def write(
        rpc_addr: str,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        """Send a write with its callers to the leader, marked as forwarded.

        If the connection is lost after sending, the error is :exc:`raftkv.errors.OutcomeUnknown`; if it cannot be
        established, :exc:`raftkv.errors.NoLeader`.

        :param term: as for :meth:`IKeyValue.write`.
        """

    def on_position(listener: Callable[[Position], None]) -> None:
        """Call ``listener`` before the results of each write, with a position of the leader that includes the write."""

    def call(rpc_addr: str, name: str, arguments: Mapping[str, Any]) -> Deferred[Any]:
        """Send an infrequent request, such as ``"cluster"``, to another node. Fires with a value from msgpack, or fails
        with a :exc:`raftkv.errors.RaftKVError`.
        """

    def prepare(rpc_addr: str) -> None:
        """Connect to an address in advance, so that it is known whether it can be reached."""

    def suspect(rpc_addr: str) -> None:
        """Note that the leader at an address was replaced. If it is silent, its requests fail before their timeout."""

    def problem(rpc_addr: str) -> str:
        """Return why an address cannot be reached; empty if it can, or if this is unknown."""

    def stop() -> Deferred[None]:
        """Close all connections."""
