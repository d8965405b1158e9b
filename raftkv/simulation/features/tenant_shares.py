"""Lets a greedy tenant use up the leases and locks of a cluster, beside a modest one and one with quotas.

The modest tenant stays within its reserve, so no limit may refuse it. No state may exceed a quota, and the counts that
reserves and quotas rely on must be those of the state, also after a restart or a snapshot.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftkv.config import NodeConfig
from raftkv.errors import LimitReached, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store, account_commands, commands
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.kvstore.leases import OF_LOCK
from raftkv.kvstore.namespaces import Namespace, stored_client_id
from raftkv.raft.messages import Entry
from raftkv.simulation.checked_cluster import CheckedCluster
from raftkv.simulation.checkers import Violation
from raftkv.simulation.program_changes import run_in
from raftkv.testing.cluster import ClusterObserver

_LIMIT: Final = 20  # of leases and of locks, with a reserve of 2
_TTL_MS: Final = 1500
_USER: Final = "sharer"
_CLIENTS: Final = (b"c1", b"c2", b"c3")
_QUOTAS: Final = {"max_sessions": 2, "max_leases": 2, "max_locks": 3, "max_lock_bytes": 8}
_NAMESPACES: Final = {"greedy": {}, "modest": {}, "capped": _QUOTAS}


class TenantWorkload(ClusterObserver):
    """The three tenants, each with a namespace. They are created as soon as the cluster accepts that.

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
            return replace(config, limits=replace(config.limits, max_leases=_LIMIT, max_lock_waiters=_LIMIT))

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
        modest = (commands.put(b"key", b"", ttl_ms=_TTL_MS), commands.lock(b"lock", ttl_ms=_TTL_MS))
        for namespace, sent in (
            ("greedy", [self._draw(100) for _ in range(12)]),
            ("modest", [self._rng.choice(modest)]),
            ("capped", [self._in_session(self._draw(4)) for _ in range(3)]),
        ):
            self._send(node, sent, Caller(user.number, namespace=namespace))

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

    def _in_session(self, command: Command) -> Command:
        self._sequence += 1
        return commands.in_session(self._rng.choice(_CLIENTS), self._sequence, command)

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
            if is_over or held != reported:
                raise Violation("quota", f"{namespace.name} holds {held} on {name}, which reports {reported}")

    def _store(self, name: str) -> Store | None:
        life = self._cluster.nodes[name].life
        return None if life is None or life.replica is None else life.replica.state_machine.store


def _count(store: Store, namespace: Namespace) -> tuple[int, int, int, int]:
    """Return sessions, leases, locks and the size of their names, by visiting all of them."""
    user, (start, end) = store.accounts.user(_USER), namespace.range(b"", b"")
    ids = [stored_client_id(namespace.number, user.number, each) for each in _CLIENTS] if user else []
    leases = [each for each in store.owned_leases(namespace.number, None) if store.lease_kind(each) != OF_LOCK]
    locks = store.locks(start=start, end=end, limit=store.ticket_count)
    names = [namespace.strip(lock.name) for lock in locks for _ in range(1 + lock.waiting)]
    return sum(map(store.has_session, ids)), len(leases), len(names), sum(map(len, names))
