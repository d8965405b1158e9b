"""The base class for tests of pending writes, with a fake Raft core and forwarder."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.errors import NoLeader
from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    put,
)
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.raft.messages import Entry
from raftkv.server.requests.proposals import ClusterClock, Proposals
from raftkv.transport.memory_account import MemoryAccount
from tests.unit.server.fakes import FakeForwarder, FakeNode, unbounded_deletes


class ProposalsTestCase(SynchronousTestCase):
    """Proposals over a fake node, with answers gathered by name."""

    limits = Limits(
        request_timeout_seconds=5,
        leader_wait_seconds=2,
        max_batch_bytes=100,
        max_batch_commands=4,
        max_pending_writes=10,
        max_pending_bytes=4000,
        max_sessions=1,
        max_leases=2,
        max_lock_waiters=2,
    )

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.forwarder = FakeForwarder()
        self.store = Store()
        self.store._state.feature_level = HIGHEST_LEVEL  # without an entry, so that the log begins empty
        self.wakes = 0
        self.answers: dict[str, Any] = {}
        self.leader_address = "host:1"
        self.account = MemoryAccount()
        self.proposals = Proposals(
            node=self.node,  # type: ignore[arg-type]
            store=lambda: self.store,
            forwarder=self.forwarder,
            leader_rpc_addr=lambda: self.leader_address,
            cluster_clock=ClusterClock(
                monotonic=self.clock.seconds, wall=lambda: 1000.0, applied_ms=lambda: self.store.cluster_time_ms
            ),
            clock=self.clock,
            wake=self._wake,
            limits=self.limits,
            account=self.account,
            history_id=lambda: "history",
            no_leader=NoLeader,
            barrier=lambda consistency, done: done(None),
            memory_limit_bytes=lambda: 0,
            bytes_until_alarm=lambda: 0,
            deletes=unbounded_deletes(self.node, lambda: self.store),
        )

    def _wake(self) -> None:
        self.wakes += 1

    def submit(self, name: str, *commands: Any, forwarded: bool = False, term: int = 0) -> None:
        def done(outcome: Any) -> None:
            self.assertNotIn(name, self.answers, "answered twice")
            self.answers[name] = outcome

        self.proposals.submit(commands or (put(name.encode(), b"v"),), done, forwarded=forwarded, term=term)

    def commit(self, entry: Entry) -> None:
        self.proposals.applied(entry, self.store.apply(entry.index, entry.payload))
