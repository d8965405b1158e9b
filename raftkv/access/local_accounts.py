"""The accounts as one node knows them: whether they can be trusted, and which open requests depend on them."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from raftkv.access.access_journal import AccessJournal
from raftkv.access.overload import OverloadControl
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.access.token_renewals import TokenRenewals
from raftkv.config import NodeConfig
from raftkv.errors import NoLeader, RaftKVError
from raftkv.interfaces import IKeyValue, INode
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.rate_limits import RateLimits
from raftkv.transport.reactor_calls import reactor_calls

_PATIENCE_SECONDS: Final = 0.5


class WatchGuards:
    """The guards of one client's watches. There may be thousands, which need no check while its rights stay the same.

    :param basis: returns all that these rights depend on.
    :ivar checked: the basis on which all guards have passed; ``None`` if there is none.
    """

    def __init__(self, basis: Callable[[], object]) -> None:
        self.basis = basis
        self.checked = basis()
        self.guards: dict[Callable[[], None], None] = {}

    def add(self, guard: Callable[[], None]) -> None:
        """Add a guard that passes now."""
        self.guards[guard] = None
        if self.checked != self.basis():
            self.checked = None


class LocalAccounts:
    """What the callers of one node share.

    :ivar key_value: the store without any checks; it never leaves this package.
    :ivar config: the configuration in force.
    :ivar guards: one function for each stream and wait, which ends it if it has lost its right.
    :ivar watch_guards: the same for the watches, by the rights of their client.
    :ivar is_checking: whether some guards have yet to run after a change. A watch then checks before each event.
    :ivar namespace_turns: by the number of a namespace, for its reads.
    """

    _log = Logger()

    def __init__(
        self,
        key_value: IKeyValue,
        node: INode,
        config: NodeConfig,
        journal: AccessJournal,
        clock: IReactorTime,
        wall_seconds: Callable[[], float],
    ) -> None:
        self.key_value = key_value
        self.node = node
        self.config = config
        self.journal = journal
        self.clock = clock
        self.wall_seconds = wall_seconds
        self.read_rates = RateLimits()
        self.namespace_turns: defaultdict[int, TurnBudget] = defaultdict(lambda: TurnBudget(clock))
        self.scheduler = reactor_calls(clock).scheduler
        self.overload = OverloadControl(lambda: self.config.limits, clock.seconds, self.scheduler)
        self.guards: dict[Callable[[], None], None] = {}
        self.watch_guards: dict[object, WatchGuards] = {}
        self.is_checking = False
        self._is_round_due = False  # of checks, after the present one
        self.renewals = TokenRenewals(
            key_value,
            clock=clock,
            wall_seconds=wall_seconds,
            config=lambda: self.config,
            check_streams=self.check_guards,
        )
        self._ready_at = float("-inf")
        self._is_new = False  # started without data, and has not caught up

    @property
    def accounts(self) -> Accounts:
        """The accounts in this node's state, which may lag behind the leader's."""
        return self.key_value.state().accounts

    @property
    def are_loading(self) -> bool:
        """Whether the node has yet to apply its accounts after a start. Until then, a closed cluster looks open."""
        return self.key_value.is_replaying_accounts() or self.key_value.awaits_accounts()

    @property
    def are_absent(self) -> bool:
        """Whether the cluster has no users, as far as a node can know that without asking the leader."""
        return not (self.accounts.has_users or self.are_loading or self.are_outdated or self._is_new)

    @property
    def are_outdated(self) -> bool:
        """Whether a revocation or closing that is ``auth.maxStaleness`` old may be unknown here."""
        limit_seconds = self.config.max_staleness_seconds
        if not self.accounts.has_users:
            self._is_new = self._is_new and self.key_value.staleness() is None and not self.node.can_serve()
            return self._is_new and self.key_value.revision() > 0  # it may be replaying the open past of its cluster
        if self.clock.seconds() - self._ready_at < limit_seconds:
            return False
        age_seconds = self.key_value.staleness()
        return age_seconds is None or age_seconds > limit_seconds

    def peers(self) -> list[str]:
        """Return the Raft addresses of the other members."""
        members = self.node.local_cluster()["members"]
        return [member["raft_addr"] for member in members if member["id"] != self.config.node_id]

    def has_other_machines(self) -> bool:
        """Return whether a member is on another machine."""
        return bool(self.config.on_other_machines(self.peers()))

    def start(self) -> None:
        """Note whether the node starts without data."""
        self._is_new = not self.node.status()["last_index"]

    def tick(self) -> None:
        """Note whether the node follows a leader. The age of the state is only kept up to date by reads."""
        if (self._is_new or self.accounts.has_users) and self.node.can_serve():
            status, self._is_new = self.node.status(), False
            if status["applied_index"] >= status["commit_index"]:  # a ready node may lag for some seconds
                self._ready_at = self.clock.seconds()

    def last_token_uses(self) -> Mapping[str, float]:
        """Return :meth:`TokenRenewals.last_uses`, with each open request as a present use.

        Not in turns: the leader revokes the tokens that seem unused.
        """
        for _ in self._check(self.guards):
            pass
        for group in self.watch_guards.values():
            group.basis()
        return self.renewals.last_uses()

    def check_guards(self) -> None:
        """End the watches and waits that have lost their right; many of them in several turns."""
        self._is_round_due = True
        if not self.is_checking:
            self.is_checking = True
            self.scheduler.run_steps(self._rounds())

    def _rounds(self) -> Iterator[None]:
        """All changes during one round of checks share the next."""
        try:
            while self._is_round_due:
                self._is_round_due = False
                yield from self._check(self.guards)
                for group in [*self.watch_guards.values()]:
                    yield
                    basis = group.basis()
                    if basis is None or basis != group.checked:
                        yield from self._check(group.guards)
                        group.checked = None if self._is_round_due else basis  # they may have passed on another one
        finally:
            self.is_checking = False

    def _check(self, guards: dict[Callable[[], None], None]) -> Iterator[None]:
        for guard in [*guards]:
            yield
            with self._log.failuresHandled("the check of an open request failed"):  # it must not affect the others
                if guard in guards:
                    guard()

    def confirm(self, done: Callable[[RaftKVError | None], None]) -> None:
        """Wait until the accounts include every change that has been answered anywhere."""
        self.key_value.barrier("linearizable", done)

    def confirm_if_possible(self, done: Callable[[RaftKVError | None], None]) -> None:
        """Do the same, but give up early: operators need the status of a node most when it has no leader."""

        def confirmed(error: RaftKVError | None) -> None:
            if timer.active():
                timer.cancel()
                done(error)

        if self.node.leadership().leader is None:
            done(NoLeader())
        else:
            timer = self.clock.callLater(_PATIENCE_SECONDS, done, NoLeader())
            self.confirm(confirmed)
