"""Features of the simulator: how seeds draw them, how they combine, and the bugs that the newer ones find."""

from collections import Counter
from functools import partial
from itertools import combinations

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Conflict
from raftkv.membership import member_changes
from raftkv.persistence.segmented_log import SegmentedLog
from raftkv.server.requests import keepalive_batching
from raftkv.server.requests.delayed_keepalives import DelayedKeepalives
from raftkv.server.requests.lock_waiters import LockWaiters, _Request
from tests import marks
from tests.seeds.fixed_seeds import use_random_failovers
from tests.seeds.seed_search import assert_caught
from tests.simulator.features import FEATURES, FIRST_ENGINE_SEED, FIRST_MIXED_SEED, features_of
from tests.simulator.simulation import run_seed

MIXED = range(FIRST_MIXED_SEED, FIRST_MIXED_SEED + 200)


class DrawTests(SynchronousTestCase):
    def test_earlier_seeds(self) -> None:
        """The seeds before the mixed ones draw nothing."""
        self.assertEqual([features_of(7), features_of(FIRST_ENGINE_SEED, ["backups"])], [[], ["engines", "backups"]])

    def test_all_pairs(self) -> None:
        """The mixed seeds have every pair of features, except the one that only its flag adds."""
        drawn = {pair for seed in MIXED for pair in combinations(features_of(seed), 2)}
        self.assertEqual({*combinations([name for name in FEATURES if FEATURES[name].SHARE], 2)} - drawn, set())

    def test_added(self) -> None:
        """An added feature joins the drawn ones."""
        seed = next(seed for seed in MIXED if "engines" in features_of(seed))
        self.assertEqual({*features_of(seed, ["encryption"])}, {*features_of(seed), "encryption"})

    def test_refused(self) -> None:
        """An unknown feature is an error."""
        self.assertRaises(ValueError, features_of, 0, ["engine"])


class RunTests(SynchronousTestCase):
    def test_combined(self) -> None:
        """Accounts, encryption, backups and ports work in one run, which can be repeated."""
        first, second = (run_seed(2, features=["accounts", "encryption", "backups", "ports"]) for _ in range(2))
        self.assertEqual((first.details, first.digest), ("", second.digest))
        counts = Counter({**first.operations, **first.faults})
        for what in ("writes_authorized", "rotations completed", "clusters restored", "results_through_http"):
            self.assertGreater(counts[what], 0, what)

    def test_all_ports(self) -> None:
        """Results arrive through each port."""
        missing = {"http", "rpc", "grpc", "gateway"}
        for seed in range(10):
            outcome = run_seed(seed, features=["ports"])
            self.assertEqual(outcome.details, "")
            missing = {port for port in missing if not outcome.operations.get(f"results_through_{port}")}
            if not missing:
                return
        self.fail(f"no results through {missing}")

    @marks.planted_bug
    def test_late_cancellation(self) -> None:
        """A node that releases the lock of an abandoned request without a condition is detected."""
        self.patch(_Request, "is_repeatable", False)
        assert_caught(self, partial(run_seed, features=["locks"]), "lock lost", start=18)

    @marks.planted_bug
    def test_old_copy(self) -> None:
        """A voter from an old copy that forgets its loss at a restart is detected."""
        self.patch(SegmentedLog, "record_loss", lambda log, lost_term: None)
        assert_caught(self, partial(run_seed, features=["old-copies"]), "leader completeness")

    @marks.planted_bug
    def test_grant_too_early(self) -> None:
        """A node that reports each hand-over as soon as it has applied it is detected."""
        self.patch(LockWaiters, "_is_confirmed_by_commit", lambda waiters, store, holder: True)
        assert_caught(self, partial(run_seed, features=["locks"]), "ended lock reported")

    @marks.planted_bug
    def test_delayed_keepalives(self) -> None:
        """A lease that ends because its keepalive waits for a long command is detected."""
        self.patch(DelayedKeepalives, "tick", lambda keepalives, now: None)
        assert_caught(self, partial(run_seed, features=["long-commands"]), "renewed lease lost")

    def test_overtaken_keepalive(self) -> None:
        """A lease stays although a former leader's repeat overtakes the client's retry at the next leader."""
        use_random_failovers(self)
        self.assertFalse(run_seed(2701020104).failure)

    def test_closing_connection(self) -> None:
        """A simulated client sends nothing more on a connection that its node closes after a refusal for memory."""
        self.assertFalse(run_seed(2701040166).failure)

    def test_promotion_of_failed_learner(self) -> None:
        """Two of three voters keep their majority although a learner loses its disk just before its promotion."""
        self.assertFalse(run_seed(2701040540).failure)

    def test_empty_node_at_address_of_another(self) -> None:
        """A node that loses its disk after an exchange of addresses is refused, and joins at a later start."""
        self.assertFalse(run_seed(2701042027).failure)

    def test_refusal_of_free_address(self) -> None:
        """A refusal for an address that no other member has is detected."""

        def refuse(wanted, members):
            raise Conflict(f"raft_addr: {wanted.raft_addr} is the address of n1; start it first")

        self.patch(member_changes, "_refuse_taken_address", refuse)
        self.assertIn("JoinRefused", run_seed(2701042027).failure)

    def test_renewal_in_long_entry(self) -> None:
        """A token works after its renewal, also before any node has applied the rest of that entry."""
        self.assertFalse(run_seed(2701041180).failure)

    def test_late_copy_of_a_write(self) -> None:
        """The last check of the nodes waits for it, since the leader may refuse another write meanwhile."""
        self.assertFalse(run_seed(2701150073, features=["outsiders"]).failure)

    def test_backup_with_a_removed_namespace(self) -> None:
        """The restored cluster goes on freeing its keys."""
        self.assertFalse(run_seed(2701150251, features=["deletes"]).failure)

    def test_batched_keepalives(self) -> None:
        """Leases survive faults if keepalives wait for writes."""
        # The simulated load is light, and its leases are short.
        self.patch(keepalive_batching, "TIMEOUT_CREDITS", 0)
        self.patch(keepalive_batching, "MIN_REMAINING_MS", 0)
        waited, end_wait = [], keepalive_batching.KeepaliveBatching.end_wait
        self.patch(
            keepalive_batching.KeepaliveBatching, "end_wait", lambda it: waited.append(end_wait(it)) or waited[-1]
        )
        for seed in range(4):
            self.assertEqual(run_seed(seed, features=["accounts", "long-commands"]).details, "")
        self.assertGreater(sum(waited), 10)
