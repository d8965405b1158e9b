"""The store as one client may use it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

from raftkv.access.caller_rights import CallerRights, command_fields, error_of_refusal
from raftkv.access.guarded_requests import GuardedWait, GuardedWatch
from raftkv.access.local_accounts import LocalAccounts
from raftkv.access.permitted_state import PermittedState
from raftkv.errors import RaftKVError, Unauthenticated
from raftkv.interfaces import Command, Consistency, Result
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.commands import REFUSALS, UNAUTHENTICATED
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL
from raftkv.kvstore.rights import MONITOR, READ, WRITE
from raftkv.kvstore.store import Store
from raftkv.watches import IWatch, WatchReceiver, WatchRequest

_Written = Callable[[Sequence[Result] | RaftKVError], None]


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

    def count_requests(self, count: int = 1) -> None:
        """Add to the list of recent callers."""
        tally = self.rights.tally
        tally.requests += count
        tally.last = self._local.wall_seconds()

    # -- writes ------------------------------------------------------------------------------------------------------

    def write(self, commands: Sequence[Command], done: _Written) -> None:
        if self.rights.has_credentials and self.rights.permissions() is None:
            self._identify(lambda error: self.write(commands, done) if error is None else done(error))
        else:
            self._key_value.write(commands, partial(self._written, commands, done), caller=self.rights.caller)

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

    def _written(self, commands: Sequence[Command], done: _Written, outcome: Sequence[Result] | RaftKVError) -> None:
        records_writes = self._journal.records_writes
        if not isinstance(outcome, RaftKVError):
            for result in outcome:
                if records_writes or result[0] in REFUSALS:
                    outcome = [*map(self._recorded, commands, outcome)]
                    break
        elif records_writes and outcome.outcome == "unknown":
            for command in commands:
                self.rights.record(WRITE, command_fields(command), "unknown")
        done(outcome)

    def _recorded(self, command: Command, result: Result) -> Result:
        """Record the leader's decision, and return the result that the client gets."""
        rights = self.rights
        if result[0] in REFUSALS:
            error = rights.refused(rights.for_client(error_of_refusal(result)), WRITE, command_fields(command))
            return (UNAUTHENTICATED, rights.caller.user) if isinstance(error, Unauthenticated) else result
        if self._journal.records_writes:
            rights.record(WRITE, command_fields(command))
        return result

    # -- reads -------------------------------------------------------------------------------------------------------

    def limit_read(self) -> None:
        """Count a read against ``requests_per_second`` of the user and the namespace; call it once for each request.

        :raises Overloaded: a rate is exceeded.
        """
        rights = self.rights
        if rights.has_rate and rights.permissions() is not None:
            result = self._local.read_rates.take(self._local.clock.seconds(), rights.user, rights.namespace)
            if result is not None:
                raise rights.refused(error_of_refusal(result), READ)

    def barrier(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None:
        if consistency == "stale" and (self._local.are_loading or self._local.are_outdated):
            max_stale_seconds = 0.0  # asks the leader
        self._key_value.barrier(consistency, done, max_stale_seconds=max_stale_seconds)

    def state(self) -> Store:
        store = self._key_value.state()
        if store.feature_level < ACCOUNTS_LEVEL and self._is_default and not self._journal.records_reads:
            return store  # it has neither accounts nor namespaces
        return cast(Store, PermittedState(store, self.rights))  # its other members raise an error

    def watch(self, request: WatchRequest, receiver: WatchReceiver) -> IWatch:
        return GuardedWatch(self._local, self.rights, request, receiver)

    def revision(self) -> int:
        return self._key_value.revision()

    def staleness(self) -> float | None:
        return self._key_value.staleness()

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        return self._key_value.at_turn_end(call)
