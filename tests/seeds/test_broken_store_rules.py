"""The simulator detects broken rules of the key-value model. If only the store breaks a rule, the reference store shows
it. The rules of leases and locks are broken in both, as if they had been misunderstood: then the checks without a model
must detect it."""

from typing import Any

from raftkv.interfaces import Command, Result
from raftkv.kvstore.commands import FENCED, LOCK_NOT_HELD, OK
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.records import Records
from raftkv.kvstore.store import Store
from raftkv.kvstore.work_steps import Steps
from raftkv.server.requests.proposals import ClusterClock
from raftkv.server.state import leader_tasks as housekeeping
from tests import marks
from tests.seeds.broken_rule_test_case import BrokenRuleTestCase
from tests.seeds.seed_search import assert_caught
from tests.simulator import simulation
from tests.simulator.client_operations import MIXES
from tests.simulator.reference_store import ReferenceStore
from tests.simulator.simulation import Simulation, run_seed
from tests.simulator.workload import WorkloadSettings

TIER = marks.planted_bug


class BrokenStoreRuleTests(BrokenRuleTestCase):
    """Each test breaks one rule."""

    def mix(self, number: int) -> None:
        """Let the clients use this mix of operations."""

        def draw_operations(rng: Any, settings: WorkloadSettings) -> WorkloadSettings:
            return WorkloadSettings(
                clients=settings.clients,
                think_seconds=settings.think_seconds,
                patience_seconds=settings.patience_seconds,
                attempts=settings.attempts,
                session_share=settings.session_share,
                complex_share=0.8,
                mix=MIXES[number],
            )

        self.patch(simulation, "draw_operations", draw_operations)

    def test_wrong_past(self) -> None:
        """A store that returns the present value for a past revision is detected (B33)."""
        self.patch(Records, "get_at", lambda records, key, revision: records.get(key))
        self.mix(2)
        self.assert_caught("wrong read", "wrong result", "wrong state")

    def test_half_a_command_is_read(self) -> None:
        """A store that shows the changes of an incomplete command is detected."""
        self.patch(simulation, "draw_steps", lambda rng: {"step_keys": 1, "step_seconds": 0.2})
        honest = Store._revision_to_read
        self.patch(Store, "_revision_to_read", lambda store, revision: revision and honest(store, revision))
        self.mix(2)
        self.assert_caught("wrong read", start=24)

    def test_compacted_and_read(self) -> None:
        """A store that reads compacted revisions is detected."""
        self.patch(Store, "_revision_to_read", lambda store, revision: revision)
        self.mix(2)
        self.assert_caught("wrong read", "LookupError", "the receiver of a read barrier failed")

    def test_leases_end_early(self) -> None:
        """Leases that end after half of their time are detected, although all nodes agree (B34)."""

        def is_alive(leases: Leases, number: int, now_ms: int) -> bool:
            lease = leases.get(number)
            return lease is not None and lease[1] - lease[0] // 2 > now_ms

        def plainly_alive(plain: ReferenceStore, number: int) -> bool:
            lease = plain.leases.get(number)
            return lease is not None and lease[1] - lease[0] // 2 > plain.cluster_time_ms

        self.patch(Leases, "is_alive", is_alive)
        self.patch(ReferenceStore, "is_alive", plainly_alive)
        self.mix(1)
        self.assert_caught("lease ended early", "lock exclusion")

    def test_late_keepalives(self) -> None:
        """Leases that can be renewed after their end are detected, although all nodes agree (B37)."""
        self.patch(Leases, "is_alive", lambda leases, number, now_ms: leases.get(number) is not None)
        self.patch(ReferenceStore, "is_alive", lambda plain, number: number in plain.leases)
        self.mix(1)
        self.assert_caught("lease outlives its time", start=6)

    def test_cluster_time_runs_ahead(self) -> None:
        """A cluster time that is faster than all clocks ends leases too early (B34, B36)."""
        honest = ClusterClock.now_ms

        def now_ms(clock: ClusterClock) -> int:
            return max(clock._applied_ms(), clock._base_ms + 3 * (honest(clock) - clock._base_ms))

        self.patch(ClusterClock, "now_ms", now_ms)
        self.mix(1)
        self.assert_caught("lease ended early")

    def test_nobody_tells_the_time(self) -> None:
        """If leaders do not advance the cluster time, a lease never ends while leadership changes often (B36)."""
        self.patch(housekeeping, "_TIME_MARK_MS", 10**9)
        self.mix(1)
        assert_caught(self, run_seed, "liveness", suits=lambda seed: Simulation(seed).rotates_leadership, start=188)

    def test_lock_taken_away(self) -> None:
        """Locks that every client can acquire at any time are detected, although all nodes agree (B62)."""

        def free(tenures: LeasesAndLocks, name: bytes, now_ms: int) -> Steps[None]:
            while (holder := tenures.locks.first(name)) is not None:
                yield from tenures._leave(holder[0], now_ms)

        def evict(plain: ReferenceStore, name: bytes) -> None:
            while plain.queues.get(name):
                plain._leave(name, plain.queues[name][0].number)

        self.patch(LeasesAndLocks, "_release_if_expired", free)
        self.patch(ReferenceStore, "_evict", evict)
        self.mix(1)
        self.assert_caught("lock exclusion", "lease ended early")

    def test_fence_let_down(self) -> None:
        """A fence that accepts every token is detected, although all nodes agree (B62)."""
        honest = ReferenceStore._lease_or_lock

        def about_tenures(plain: ReferenceStore, command: Command) -> Result:
            return plain._write(command[4]) if command[0] == FENCED else honest(plain, command)

        self.patch(LeasesAndLocks, "error_of_fence", lambda tenures, name, token, now_ms: None)
        self.patch(ReferenceStore, "_lease_or_lock", about_tenures)
        self.mix(1)
        self.assert_caught("fenced write of a former holder")

    def test_unfair_queue(self) -> None:
        """A lock that goes to the last waiting client first is detected (B62)."""
        honest = LeasesAndLocks._take

        def take(tenures: LeasesAndLocks, number: int, now_ms: int) -> None:
            ticket = tenures.locks.get(number)
            if ticket is not None:
                queue = tenures.locks._by_name[ticket.name]
                queue.sort(reverse=True)
                number = queue[0]
            honest(tenures, number, now_ms)

        self.patch(LeasesAndLocks, "_take", take)
        self.mix(1)
        self.assert_caught("wrong result", "wrong state")

    def test_refused_release(self) -> None:
        """A state machine that returns an error for a successful release is detected."""
        honest = LeasesAndLocks.unlock

        def unlock(tenures: LeasesAndLocks, command: Command, now_ms: int) -> Steps[Result]:
            result = yield from honest(tenures, command, now_ms)
            return (LOCK_NOT_HELD, 0) if result[0] == OK and result[2] else result

        self.patch(LeasesAndLocks, "unlock", unlock)
        self.mix(1)
        self.assert_caught("wrong result")
