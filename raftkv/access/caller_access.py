"""The store as one client may use it, with the rules for the reads and writes of all ports."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import cast

from raftkv.access.caller_rights import CallerRights, command_fields, error_of_refusal
from raftkv.access.guarded_requests import GuardedWait, GuardedWatch
from raftkv.access.local_accounts import LocalAccounts
from raftkv.access.overload import Cohort
from raftkv.access.permitted_state import PermittedState
from raftkv.access.request_keys import first_key
from raftkv.errors import RaftKVError, Unauthenticated, may_concern_one
from raftkv.interfaces import Command, Consistency, Position, RequestReport, Result
from raftkv.interfaces.watches import IWatch, WatchReceiver, WatchRequest
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.command_table import only_renews, returns_records
from raftkv.kvstore.commands import REFUSALS, UNAUTHENTICATED, scans_of
from raftkv.kvstore.digest import Record
from raftkv.kvstore.lock_reports import is_recent_grant
from raftkv.kvstore.rights import MONITOR, READ, WRITE
from raftkv.kvstore.store import Store

_Written = Callable[[Sequence[Result] | RaftKVError], None]
type _EachWritten[_Request] = Callable[[Sequence[_Request], Sequence[Result] | RaftKVError], None]


def write_each[Request](
    write: Callable[[Sequence[Command], _Written], None],
    requests: Sequence[Request],
    commands: Sequence[Command],
    done: _EachWritten[Request],
    count_of: Callable[[Request], int] = lambda request: 1,
    *,
    is_alone: bool = False,
) -> None:
    """Write the commands of independent requests together, and each request alone if one may cause a refusal of all.

    Later requests may then be applied first. That is allowed: their sender has not waited for these responses.

    :param requests: any values that stand for them.
    :param done: gets requests with the results of their commands, or with their error; each request exactly once.
    :param count_of: returns the number of commands of a request.
    :param is_alone: write each request alone from the start.
    """

    def write_alone() -> None:
        stop = 0
        for request in requests:
            start, stop = stop, stop + count_of(request)
            write(commands[start:stop], partial(done, (request,)))

    def written(outcome: Sequence[Result] | RaftKVError) -> None:
        if isinstance(outcome, RaftKVError) and len(requests) > 1 and may_concern_one(outcome):
            write_alone()
        else:
            done(requests, outcome)

    if is_alone:
        write_alone()
    else:
        write(commands, written)


def _parts_to_forward[Request](
    requests: Sequence[Request], commands: Sequence[Command], count_of: Callable[[Request], int]
) -> Iterator[tuple[Sequence[Request], Sequence[Command]]]:
    """End a part after each request that returns records, since the leader sends the results of a write in one message.

    The requests before it stay in its part. Their results are short, and they save a request to the leader.
    """
    first_request = first_command = stop = 0
    for taken, request in enumerate(requests, 1):
        start, stop = stop, stop + count_of(request)
        if taken == len(requests) or any(map(returns_records, commands[start:stop])):
            yield requests[first_request:taken], commands[first_command:stop]
            first_request, first_command = taken, stop


class Access:
    """Reads and writes like :class:`~raftkv.interfaces.IKeyValue`, for one client in one namespace.

    Reads are authorized against the state that they read, writes by the leader. So an instance grants nothing by
    itself, and can be kept for as long as a connection or stream lasts.
    """

    def __init__(self, local: LocalAccounts, rights: CallerRights) -> None:
        self.rights = rights
        self._local = local
        self._journal = local.journal
        self._key_value = local.key_value
        self._overload = local.overload
        self._scheduler = local.scheduler
        self._is_default = rights.namespace_name == DEFAULT_NAMESPACE

    def require(self, right: str) -> None:
        """Raise the refusal if the client has lost a right to the cluster, as during a download."""
        if refusal := self.refusal(right):
            raise refusal

    def refusal(self, right: str) -> RaftKVError | None:
        """Record and return why the client lacks a right, according to this node's state."""
        refusal = self.rights.refusal(right)
        return refusal and self.rights.refused(refusal, right)

    @property
    def may_monitor(self) -> bool:
        """Whether a route that needs no right may add details about the cluster."""
        return self.rights.refusal(MONITOR) is None and not self._local.are_loading

    def report_slow(self, operation: str, subject: object, result: int | str, size_bytes: int, seconds: float) -> None:
        """Have a slow request of this client logged; see :class:`~raftkv.interfaces.RequestReport`.

        :param subject: its key, command or message.
        """
        report = RequestReport(
            operation=operation,
            user=self.rights.tally.user,
            client=self.rights.caller.address,
            key=first_key(subject),
            size_bytes=size_bytes,
            seconds=seconds,
            result=result,
        )
        self._local.node.report_slow(report)

    def count_requests(self, count: int = 1) -> None:
        """Add to the list of recent callers."""
        tally = self.rights.tally
        tally.requests += count
        tally.last = self._local.wall_seconds()

    @contextmanager
    def guarding_stream(self, end: Callable[[RaftKVError], None]) -> Iterator[None]:
        """End a stream of etcd's API when its user gets another namespace, even if the stream is idle.

        The checks also count as uses of the token, so a login lasts for as long as its stream.
        """

        def use() -> None:
            if refusal := self.rights.move_refusal():
                end(refusal)

        if self.rights.has_credentials:
            self._local.guards[use] = None
        try:
            yield
        finally:
            self._local.guards.pop(use, None)

    # -- writes ------------------------------------------------------------------------------------------------------

    def write(self, commands: Sequence[Command], done: _Written) -> None:
        """Write the valid commands of one request. A limit or a full disk refuses all of them or none."""
        if (self.rights.has_credentials or self.rights.may_be_refused) and self.rights.permissions() is None:
            self._identify(lambda error: self.write(commands, done) if error is None else done(error))
        elif self._local.config.limits.max_transaction_scan_keys and (refusal := self._scan_refusal(commands)):
            done(refusal)
        else:
            written = partial(self._written, commands, done, self._overload.begin(len(commands)))
            self._key_value.write(commands, written, caller=self.rights.caller)

    def write_each[Request](
        self,
        requests: Sequence[Request],
        commands: Sequence[Command],
        done: _EachWritten[Request],
        count_of: Callable[[Request], int] = lambda request: 1,
    ) -> None:
        """Write several requests, of which each gets the outcome that it would get alone; see :func:`write_each`."""
        # During a long command, a write of keepalives is answered early only if all its leases exist.
        is_alone = self._key_value.state().is_applying and only_renews(commands)
        if len(requests) > 1 and not self._local.node.leadership().is_leader and any(map(returns_records, commands)):
            for part, its_commands in _parts_to_forward(requests, commands, count_of):
                write_each(self.write, part, its_commands, done, count_of)
        else:
            write_each(self.write, requests, commands, done, count_of, is_alone=is_alone)

    def _scan_refusal(self, commands: Sequence[Command]) -> RaftKVError | None:
        try:
            for command in filter(scans_of, commands):
                self.state().check_scans(command, self._local.config.limits)
        except RaftKVError as refusal:
            return refusal
        return None

    def acquire(self, command: Command, done: Callable[[Result | RaftKVError], None]) -> Callable[[], None]:
        def settled(outcome: Result | RaftKVError) -> None:
            done(outcome if isinstance(outcome, RaftKVError) else self._recorded(command, outcome))

        wait = GuardedWait(self._local, self.rights, command, settled)
        if self.rights.permissions() is None:
            self._identify(wait.begin)
        else:
            wait.begin(None)
        return wait.abandon

    def _identify(self, done: Callable[[RaftKVError | None], None]) -> None:
        """Check unknown credentials again after a barrier: they may be newer than this node's state."""

        def confirmed(error: RaftKVError | None) -> None:
            refusal = None if error else self.rights.refusal("login")
            done(self.rights.refused(refusal, WRITE) if refusal else error)

        self._local.confirm(confirmed)

    def _written(
        self, commands: Sequence[Command], done: _Written, cohort: Cohort, outcome: Sequence[Result] | RaftKVError
    ) -> None:
        count = len(commands)
        self._overload.end(cohort, count, is_write=True, is_success=not isinstance(outcome, RaftKVError))
        records_writes = self._journal.records_writes
        if not isinstance(outcome, RaftKVError):
            for result in outcome:
                if records_writes or result[0] in REFUSALS:
                    outcome = [*map(self._recorded, commands, outcome)]
                    break
        elif records_writes and outcome.outcome == "unknown":
            for command in commands:
                self.rights.record(WRITE, command_fields(self.rights.caller, command), "unknown")
        if self._scheduler.must_wait(count):
            self._scheduler.add(partial(done, outcome))
        else:
            done(outcome)

    def _recorded(self, command: Command, result: Result) -> Result:
        """Record the leader's decision, and return the result that the client gets."""
        rights = self.rights
        if result[0] in REFUSALS:
            error = rights.refused(rights.error_of(result), WRITE, command_fields(rights.caller, command))
            return (UNAUTHENTICATED, rights.caller.user) if isinstance(error, Unauthenticated) else result
        if self._journal.records_writes:
            rights.record(WRITE, command_fields(rights.caller, command))
        return result

    # -- reads -------------------------------------------------------------------------------------------------------

    def read(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        """Begin a request that reads: count it against ``requests_per_second``, and wait for its :meth:`barrier`."""
        if self.rights.has_rate:
            if refusal := self._rate_refusal():
                done(refusal)
                return
            done = partial(self._in_turn, done)
        if consistency != "stale":
            done = partial(self._passed, done, self._overload.begin(1), 1)
        self.barrier(consistency, done, max_stale_seconds=max_stale_seconds)

    def read_each[Request](
        self,
        requests: Sequence[Request],
        consistency: Consistency,
        done: Callable[[Sequence[Request], RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        """Do the same for several requests, with one barrier. ``done`` gets each request exactly once."""
        if self.rights.has_rate:
            within_rate = []
            for request in requests:
                if refusal := self._rate_refusal():
                    done((request,), refusal)
                else:
                    within_rate.append(request)
            requests = within_rate
            if self.rights.turns:
                done = partial(self._each_in_turn, done)
        if requests:
            passed = partial(done, requests)
            if consistency != "stale":
                passed = partial(self._passed, passed, self._overload.begin(len(requests)), len(requests))
            self.barrier(consistency, passed, max_stale_seconds=max_stale_seconds)

    def _in_turn(self, done: Callable[[RaftKVError | None], None], error: RaftKVError | None) -> None:
        if self.rights.turns:
            self.rights.turns.soon(partial(done, error))
        else:
            done(error)

    def _each_in_turn[Request](
        self,
        done: Callable[[Sequence[Request], RaftKVError | None], None],
        requests: Sequence[Request],
        error: RaftKVError | None,
    ) -> None:
        for request in requests:
            self._in_turn(partial(done, (request,)), error)

    def _passed(
        self, done: Callable[[RaftKVError | None], None], cohort: Cohort, count: int, error: RaftKVError | None
    ) -> None:
        self._overload.end(cohort, count, is_write=False, is_success=error is None)
        done(error)

    def _rate_refusal(self) -> RaftKVError | None:
        rights = self.rights
        if not rights.has_rate or rights.permissions() is None:
            return None
        result = self._local.read_rates.take(self._local.clock.seconds(), rights.user, rights.namespace)
        return None if result is None else rights.refused(error_of_refusal(result), READ)

    def barrier(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        """Wait until :meth:`state` may be read. A request begins with :meth:`read`, and uses this for later steps."""
        if consistency == "stale" and (self._local.are_loading or self._local.are_outdated):
            max_stale_seconds = 0.0  # asks the leader
        self._key_value.barrier(consistency, done, max_stale_seconds=max_stale_seconds)

    def state(self) -> Store:
        store = self._key_value.state()
        if self._gets_directly(store):
            return store
        return cast(Store, PermittedState(store, self.rights))  # its other members raise an error

    def _gets_directly(self, store: Store) -> bool:
        """Return whether a read needs no check and no audit, since the cluster has no accounts."""
        if not (self._is_default and store.accounts.shows_all_keys) or self._journal.records_reads:
            return False
        return not self.rights.may_be_refused or self.rights.permissions() is not None

    def get(self, key: bytes) -> Record | None:
        """Return ``state().get(key)``."""
        store = self._key_value.state()
        return (store if self._gets_directly(store) else self.state()).get(key)

    def is_larger(self, key: bytes, size_bytes: int) -> bool:
        """Return whether the client may read a key, and its value here exceeds a size. It does not count as a read."""
        namespace = self.rights.namespace
        try:
            record = namespace and self._key_value.state().get(namespace.key(key))
        except RaftKVError:  # the read itself reports it
            return False
        return bool(record and len(record[0]) > size_bytes and not self.rights.range_refusal(READ, key, key + b"\0"))

    def getter(self) -> Callable[[bytes], Record | None]:
        """Return :meth:`get` for many calls in this turn. The credentials are checked only once."""
        store, rights = self._key_value.state(), self.rights
        if self._gets_directly(store):
            return store.get
        state = self.state()
        if self._journal.records_reads:
            return state.get
        permissions, namespace = rights.permissions(), rights.namespace
        if permissions is None or namespace is None:
            return state.get
        if permissions.allows(READ, namespace.name, b"", b""):
            return lambda key: store.get(namespace.key(key))
        may_read = partial(permissions.allows_key, READ, namespace.name)
        return lambda key: store.get(namespace.key(key)) if may_read(key) else state.get(key)  # which refuses

    def watch(
        self,
        request: WatchRequest,
        receiver: WatchReceiver,
        *,
        is_request: bool = True,
        for_write: Command | None = None,
    ) -> IWatch:
        """Return a watch. Its beginning counts as a read, unless it is only a step of another request.

        :param for_write: a write that waits for a lock; the watch also ends when this write loses its right.
        """
        count = self._rate_refusal if is_request else None
        return GuardedWatch(self._local, self.rights, request, receiver, count, for_write)

    def is_recent_grant(self, *, lease: int, revision: int, age_seconds: float) -> bool:
        """Return whether a lock that a write of this client has acquired can be reported without a :meth:`barrier`."""
        return is_recent_grant(self._key_value.state(), lease=lease, revision=revision, age_seconds=age_seconds)

    def revision(self) -> int:
        return self._key_value.revision()

    def position(self) -> Position:
        return self._key_value.position()

    def staleness(self) -> float | None:
        return self._key_value.staleness()

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        return self._key_value.at_turn_end(call)
