"""The traffic of Kubernetes under faults: some seeds, and a planted bug for each check."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.etcd import client_compaction, kv_translation, lock_service, watch_service
from raftkv.etcd.etcd_calls import EtcdCall
from raftkv.kvstore import commands
from raftkv.server.watching import event_delivery
from raftkv.server.watching.watch_hub import Watches
from raftkv.web.http.grpc_call import GrpcCall
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.kubernetes.kubernetes_simulation import run_kubernetes_seed


class SeedTests(SynchronousTestCase):
    """Correct nodes."""

    def test_seeds(self) -> None:
        """The guarantees hold, every kind of call is checked, and a seed repeats exactly."""
        outcomes = [run_kubernetes_seed(seed) for seed in (0, 1, 8, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 4)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        kinds = ("swaps", "conflicts", "later_pages", "events", "requested_progress", "resumed_watches", "restarts")
        self.assertEqual(
            [each for each in (*kinds, "compactions_by_the_client", "later_parts") if not counts[each]], []
        )

    def test_watch_without_a_leader(self) -> None:
        """An isolated node may begin a watch of the present at its own revision."""
        self.assertEqual(run_kubernetes_seed(2701021233).details, "")


@marks.planted_bug
class PlantedBugTests(SynchronousTestCase):
    """Nodes with one bug."""

    def plant(self, owner, name, bug) -> None:
        """Replace a function by one that gets the original as its first argument."""
        original = getattr(owner, name)
        self.patch(owner, name, lambda *arguments, **keywords: bug(original, *arguments, **keywords))

    def assert_caught(self, rule: str, start: int = 0) -> None:
        """Check that a seed breaks a rule. Later seeds stand in if a change of the nodes gives it another course."""
        assert_caught(self, run_kubernetes_seed, f"^Violation: {rule}:", start=start)

    def test_ordered(self) -> None:
        """Past events are sent in reverse."""
        self.plant(watch_service._Watcher, "flush", lambda flush, watcher: (watcher._unsent.reverse(), flush(watcher)))
        self.assert_caught("watch order")

    def test_unique(self) -> None:
        """A message of a watch is sent twice."""
        self.send_twice("/Watch")
        self.assert_caught("watch unique")

    def test_repeated_part(self) -> None:
        """A part of a range is sent twice."""
        self.send_twice("/RangeStream")
        self.assert_caught("wrong read")

    def send_twice(self, method: str) -> None:
        def twice(send, call, messages):
            return send(call, messages + messages[-1:] * call.route.endswith(method))

        self.plant(GrpcCall, "send_encoded", twice)

    def test_complete(self) -> None:
        """Every fifth revision is not sent."""
        self.plant(event_delivery.NewEvents, "add", lambda add, *rest: rest[-1].revision % 5 and add(*rest))
        self.assert_caught("watch reliable", start=3)

    def test_atomic(self) -> None:
        """Each event has a message of its own."""

        def singly(changed, watcher, events, *, is_whole):
            return [changed(watcher, [each], is_whole=True) for each in events][-1]

        self.plant(watch_service._Watcher, "changed", singly)
        self.assert_caught("watch atomic")

    def test_resumable(self) -> None:
        """A watch with a start revision begins after it."""

        def late(begin, watches, watch, first):
            begin(watches, watch, first + bool(watch.request.from_revision))

        self.plant(Watches, "_begin_at", late)
        self.assert_caught("watch resumed")

    def test_previous_values(self) -> None:
        """Past events lack their previous values."""
        self.plant(event_delivery, "read_values", lambda read, *rest: read(*rest)._replace(previous=None))
        self.assert_caught("previous value")

    def test_progress_overtakes(self) -> None:
        """A progress request is answered at once, with the revision of the node."""
        self.patch(
            watch_service._StreamWatches,
            "request_progress",
            lambda watches: watches.send(-1, watches.stream.call.store.revision()),
        )
        self.assert_caught("watch bookmark", start=20)

    def test_progress_is_not_sent(self) -> None:
        """A progress request is ignored."""
        self.patch(watch_service._StreamWatches, "request_progress", lambda watches: None)
        self.assert_caught("liveness")

    def test_cancelled_although_kept(self) -> None:
        """Every watch of the past is reported as compacted."""
        self.patch(event_delivery.LaggingWatches, "add", lambda queue, watch: queue._host.compacted(watch, 1))
        self.assert_caught("watch compacted")

    def test_stale_watch(self) -> None:
        """A watch of the present begins in the past."""
        self.patch(Watches, "_may_begin", lambda watches, watch, error: watches._begin_at(watch, 2))
        self.assert_caught("stale watch", start=4)

    def test_pages(self) -> None:
        """Later pages show the current revision."""

        def current(translate, request, *rest):
            request.revision = 0
            return translate(request, *rest)

        self.plant(kv_translation, "range_operation", current)
        self.assert_caught("wrong read")

    def test_stale_list(self) -> None:
        """A list does not wait for the leader."""
        self.plant(EtcdCall, "read", lambda read, call, *rest: read(call, "stale"))
        self.assert_caught("read misses a write", start=9)

    def test_compare_and_swap(self) -> None:
        """A transaction compares nothing."""
        self.plant(commands, "put", lambda put, key, value, *expect, **options: put(key, value, **options))
        self.assert_caught("compare and swap")

    def test_early_compaction(self) -> None:
        """The leader compacts although a client does."""
        self.patch(client_compaction, "is_expected", lambda store, now_ms: False)
        self.assert_caught("early compaction")

    def test_lock_without_waiting(self) -> None:
        """A contender for a lock overlooks the earlier ones."""
        self.plant(lock_service, "_contender", lambda find, call, name, **bounds: find(call, b"other", **bounds))
        self.assert_caught("lock exclusion")

    def test_lock_too_early(self) -> None:
        """A request takes a lock for free although its transaction has found contenders."""
        self.patch(lock_service, "_count_of", lambda range_result: 0)
        self.assert_caught("lock exclusion")
