"""Lets a greedy tenant use up the limits of a cluster, beside a modest one, one with quotas and one with a rate.

The modest tenant stays within its reserve, so no limit may refuse it. No rate may refuse a renewal or release. No state
may exceed a quota, and the counts that reserves and quotas rely on must be those of the state, also after a restart.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from raftkv.config import NodeConfig
from raftkv.errors import LimitReached, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.interfaces.watches import WatchEvent, WatchRequest
from raftkv.kvstore import Store, account_commands, commands
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.leases import OF_LOCK
from raftkv.kvstore.namespaces import Namespace, stored_client_id
from raftkv.raft.messages import Entry
from raftkv.server.replica import Replica
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.program_changes import run_in

_LIMIT: Final = 20  # of leases and of locks, with a reserve of 2
_SESSION_LIMIT: Final = 300  # with a reserve of 30, since the other clients of a run need theirs
_TTL_MS: Final = 1500
_USER: Final = "sharer"
_CLIENTS: Final = (b"c1", b"c2", b"c3")
_QUOTAS: Final = {"max_sessions": 2, "max_leases": 2, "max_locks": 3, "max_lock_bytes": 8}
_NAMESPACES: Final = {"greedy": {}, "modest": {}, "capped": _QUOTAS, "rated": {"requests_per_second": 3}}


class _Receiver:
    """Notes whether a limit has refused a watch, and ignores the rest."""

    is_refused = False

    def ended(self, error: RaftKVError) -> None:
        self.is_refused = isinstance(error, LimitReached)

    def begun(self, revision: int) -> None:
        pass

    def progress(self, revision: int) -> None:
        pass

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        return True


def _fail(message: str) -> None:
    raise Violation("reserve", message)


class TenantWorkload(ClusterObserver):
    """The four tenants, each with a namespace. They are created as soon as the cluster accepts that.

    :param counts: gets the number of refusals, and of writes that a reserve has admitted.
    """

    def __init__(self, cluster: CheckedCluster, rng: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._rng = rng
        self._counts = counts
        self._sequence = 0
        self._is_over = False
        cluster.observers.append(self)

    def prepare(self) -> None:
        """Set the limits, before a node starts."""
        adapt = self._cluster.adapt  # not the settings, from which some configurations are made already

        def with_limits(config: NodeConfig) -> NodeConfig:
            config = adapt(config)
            limits = replace(
                config.limits,
                max_leases=_LIMIT,
                max_lock_waiters=_LIMIT,
                max_watchers=_LIMIT,
                max_sessions=_SESSION_LIMIT,
            )
            return replace(config, limits=limits)

        self._cluster.adapt = with_limits

    def step(self) -> None:
        """Send some requests to any node, and continue until :meth:`stop`."""
        if self._is_over:
            return
        self._cluster.clock.callLater(self._rng.expovariate(3), self.step)
        node = self._rng.choice(self._cluster.names)
        store = self._store(node)
        if store is None:
            return
        user = store.accounts.user(_USER)
        missing = [
            account_commands.set_namespace(name, **quotas)
            for name, quotas in _NAMESPACES.items()
            if store.accounts.namespace(name) is None
        ]
        if user is None or missing:
            creation = account_commands.set_user(_USER, roles=["all"], disabled=False)
            self._send(node, [creation, *missing], Caller(CONTROL_USER))
            return
        modest = self._rng.choice((commands.put(b"key", b"", ttl_ms=_TTL_MS), commands.lock(b"lock", ttl_ms=_TTL_MS)))
        for namespace, sent in (
            ("greedy", [self._draw(100) for _ in range(12)]),
            ("greedy", [self._in_session(commands.delete(b"none"), is_new=True) for _ in range(30)]),
            ("modest", [self._in_session(modest) if store.session_count >= _SESSION_LIMIT else modest]),
            ("capped", [self._in_session(self._draw(4)) for _ in range(3)]),
        ):
            self._send(node, sent, Caller(user.number, namespace=namespace))
        self._use_allowance(node, Caller(user.number, namespace="rated"))
        run_in(self._cluster, node, partial(self._watch, store))

    def _use_allowance(self, node: str, caller: Caller) -> None:
        """Create a lease; then use up the rate, and renew and revoke the lease."""
        clock = self._cluster.clock
        alive_until = clock.seconds() + _TTL_MS / 3000  # with a margin for clocks that drift

        def granted(outcome: Sequence[Result] | RaftKVError) -> None:
            if not isinstance(outcome, RaftKVError) and outcome[0][0] == commands.OK:
                lease = outcome[0][1]
                sent = [*[commands.delete(b"none")] * 4, commands.keepalive(lease), commands.revoke(lease)]
                self._write(node, sent, caller, judge)

        def judge(outcome: Sequence[Result] | RaftKVError) -> None:
            if isinstance(outcome, RaftKVError):
                return
            last_write, *upkeep = (result[0] for result in outcome[3:])
            if commands.RATE_EXCEEDED in upkeep and clock.seconds() < alive_until:
                raise Violation("allowance", f"a rate has refused a renewal or a revocation: {outcome}")
            self._counts["renewals_over_rate"] += (last_write, upkeep[0]) == (commands.RATE_EXCEEDED, commands.OK)

        self._write(node, [commands.grant(_TTL_MS)], caller, granted)

    def _watch(self, store: Store, replica: Replica) -> None:
        """Let the greedy tenant open more watches than a node allows, and then the modest one its reserve."""
        greedy, modest = filter(None, map(store.accounts.namespace, ("greedy", "modest")))
        receivers = [_Receiver() for _ in range(_LIMIT + 3)]
        watches = []
        for namespace, receiver in zip([greedy] * (_LIMIT + 1) + [modest] * 2, receivers, strict=True):
            start, end = namespace.range(b"", b"")
            watches.append(
                replica.watch(WatchRequest(start=start, end=end, from_revision=store.revision + 1), receiver)
            )
            watches[-1].begin()
        for watch in watches:
            watch.cancel()
        if any(each.is_refused for each in receivers[-2:]):
            self._cluster.clock.callLater(0, _fail, "a watch of the modest tenant was refused")
        self._counts["watches_in_reserve"] += receivers[_LIMIT].is_refused

    def stop(self) -> None:
        """Send no more requests."""
        self._is_over = True

    def _draw(self, names: int) -> Command:
        rng = self._rng
        name = b"n" * rng.randint(1, 3) + b"%d" % rng.randrange(names)
        return rng.choice(
            (
                commands.grant(_TTL_MS),
                commands.put(name, b"1", ttl_ms=_TTL_MS),
                commands.transaction([], [commands.increment(name + each, 1, _TTL_MS) for each in (b"", b"+")]),
                *[commands.lock(name, ttl_ms=_TTL_MS, wait_ms=_TTL_MS)] * 3,
            )
        )

    def _in_session(self, command: Command, *, is_new: bool = False) -> Command:
        self._sequence += 1
        client = b"%d" % self._sequence if is_new else self._rng.choice(_CLIENTS)
        return commands.in_session(client, self._sequence, command)

    def _send(self, node: str, sent: list[Command], caller: Caller) -> None:
        def judge(outcome: Sequence[Result] | RaftKVError) -> None:
            if isinstance(outcome, LimitReached):
                if caller.namespace == "modest":
                    raise Violation("reserve", f"the modest tenant got '{outcome}' for {sent}")
                self._counts["writes_over_limit"] += 1
            elif not isinstance(outcome, RaftKVError):
                self._counts["writes_over_share"] += sum(result[0] == commands.QUOTA_EXCEEDED for result in outcome)
                store = self._store(node)
                if caller.namespace == "modest" and outcome[0][0] == commands.OK and store is not None:
                    self._counts["writes_in_reserve"] += store.lease_count > _LIMIT
                    self._counts["writes_at_session_limit"] += store.session_count >= _SESSION_LIMIT

        self._write(node, sent, caller, judge)

    def _write(
        self, node: str, sent: list[Command], caller: Caller, judge: Callable[[Sequence[Result] | RaftKVError], None]
    ) -> None:
        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            self._cluster.clock.callLater(0, judge, outcome)  # outside the node, which would catch a violation

        run_in(self._cluster, node, lambda replica: replica.write(sent, answered, caller=caller))

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Count what the tenants hold on this node, after every few entries."""
        store = self._store(name)
        if store is None or entry.index % 8:
            return
        for namespace in filter(None, map(store.accounts.namespace, _NAMESPACES)):
            held, reported = _count(store, namespace), store.holdings.of(namespace)
            is_over = namespace.name == "capped" and any(map(int.__gt__, held, _QUOTAS.values()))
            first = int(namespace.name == "greedy")  # its sessions have other ids
            if is_over or held[first:] != reported[first:]:
                raise Violation("quota", f"{namespace.name} holds {held} on {name}, which reports {reported}")

    def _store(self, name: str) -> Store | None:
        life = self._cluster.nodes[name].life
        return None if life is None or life.replica is None else life.replica.state_machine.store


class MeteredWorkload:
    """A tenant with ``max_scan_keys`` and ``write_bytes_per_second``, whose writes to any node must obey both.

    :param counts: gets the number of refusals.
    """

    def __init__(self, cluster: CheckedCluster, rng: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._rng = rng
        self._counts = counts
        self._is_over = False

    def step(self) -> None:
        """Send a write, and continue until :meth:`stop`."""
        if not self._is_over:
            self._cluster.clock.callLater(self._rng.expovariate(2), self.step)
            run_in(self._cluster, self._rng.choice(self._cluster.names), self._write)

    def stop(self) -> None:
        """Send no more requests."""
        self._is_over = True

    def _write(self, replica: Replica) -> None:
        accounts = replica.state_machine.store.accounts
        user = accounts.user(_USER)
        if user is None or accounts.namespace("metered") is None:
            creation = account_commands.set_namespace("metered", max_scan_keys=5, write_bytes_per_second=8000)
            replica.write([creation], lambda outcome: None, caller=Caller(CONTROL_USER))
            return
        compare = commands.compare(commands.TARGET_VERSION, commands.GREATER, b"k", 0, end=b"l")
        sent = [
            *(commands.put(b"k%d" % number, b"") for number in range(3)),
            commands.transaction([compare] * 2, [commands.delete(b"none")]),  # of keys that are not applied yet
            commands.delete_range(b"", b""),
            commands.put(b"large", bytes(8000)),
            commands.put(b"next", b""),
        ]

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            self._cluster.clock.callLater(0, self._judge, outcome)  # outside the node, which would catch a violation

        replica.write(sent, answered, caller=Caller(user.number, namespace="metered"))

    def _judge(self, outcome: Sequence[Result] | RaftKVError) -> None:
        if isinstance(outcome, RaftKVError):
            return
        *_, last_put, scan, delete, large, following = (result[0] for result in outcome)
        if last_put == scan == commands.OK or large == following == commands.OK or delete == commands.QUOTA_EXCEEDED:
            raise Violation("write limits", f"the metered tenant got {outcome}")
        self._counts["scans_over_limit"] += scan == commands.QUOTA_EXCEEDED
        self._counts["bytes_over_rate"] += (large, following) == (commands.OK, commands.RATE_EXCEEDED)


def _count(store: Store, namespace: Namespace) -> tuple[int, int, int, int]:
    """Return sessions, leases, locks and the size of their names, by visiting all of them."""
    user, (start, end) = store.accounts.user(_USER), namespace.range(b"", b"")
    ids = [stored_client_id(namespace.number, user.number, each) for each in _CLIENTS] if user else []
    leases = [each for each in store.owned_leases(namespace.number, None) if store.lease_kind(each) != OF_LOCK]
    locks = store.locks(start=start, end=end, limit=store.ticket_count)
    names = [namespace.strip(lock.name) for lock in locks for _ in range(1 + lock.waiting)]
    return sum(map(store.has_session, ids)), len(leases), len(names), sum(map(len, names))
