"""Reads that need much work spread it over several turns of the reactor."""

from collections import Counter

from prometheus_client.parser import text_string_to_metric_families
from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import commands
from raftkv.kvstore.history import History
from raftkv.server import replica
from tests import marks
from tests.support.served_cluster import CONTROL
from tests.unit.costs.crowded_node import CrowdedNode, SmallJobs


class TurnTests(SynchronousTestCase):
    def setUp(self):
        self.case = CrowdedNode("memory")
        self.turn = 0
        clock = self.case.cluster.clock
        after_event = clock.after_event

        def count_turn(event):
            self.turn += 1
            after_event(event)

        clock.after_event = count_turn

    def postpone_history(self):
        """Give the node a history as after a start, with 20 steps to load; return their number in each turn."""
        records, steps = self.case.node.replica.state().records, Counter()

        def load(earlier):
            for _ in range(20):
                steps[self.turn] += 1
                yield
            return earlier

        segments = [(segment, 0) for _, segment in records.history.capture_segments()]
        records.history = History.restored([], records.revision + 1)
        records.history.postpone(load(History.restored(segments, records.revision + 1)))
        return steps

    def test_past_after_restart(self):
        """No read of the past loads a postponed history at once."""
        case, most = self.case, {}
        revision = case.with_versions(3)
        requests = SmallJobs(case, revision)
        requests.further_fields["TxnRequest"] = [{"success": [{"request_range": {"key": b"k", "revision": revision}}]}]
        for sent in requests.all():
            if any(word in sent.name for word in ("revision", "KV/Range", "Txn", "txn", "RPC r", "Watch", "audit")):
                steps = self.postpone_history()
                case.send_request(sent)
                most[sent.name] = max(steps.values(), default=0)
        self.assertEqual({name: count for name, count in most.items() if count > 2}, {})
        self.assertTrue(all(most[name] for name in ("GET /v1/kv/k?revision", "RPC record", "KV/Txn #2")), most)

    def test_results_after_restart(self):
        """An old value and the next page of a range are returned after these steps."""
        case = self.case
        first = case.ask("GET /v1/kv?prefix=job/&limit=4", peer=CONTROL).json()
        case.write([commands.put(b"job/4", b"new")])
        for target in (f"/job/4?revision={first['revision']}", f"?prefix=job/&continue={first['continue']}"):
            steps = self.postpone_history()
            found = case.ask(f"GET /v1/kv{target}", peer=CONTROL).json()
            self.assertEqual(found.get("kvs", [found])[0]["value"], "v")
            self.assertLessEqual(max(steps.values()), 2)

    @marks.long
    def test_many_namespaces(self):
        """Their list and their metrics are complete, and made in several turns."""
        case, made, document = self.case, Counter(), replica.namespace_document
        case.with_namespaces(1099)
        self.patch(replica, "namespace_document", lambda *given: made.update([self.turn]) or document(*given))
        names = [each["name"] for each in case.ask("GET /v1/namespaces", peer=CONTROL).json()["namespaces"]]
        families = text_string_to_metric_families(case.ask("GET /metrics", peer=CONTROL).body.decode())
        (usage,) = [each for each in families if each.name == "raftkv_namespace_usage"]
        self.assertEqual([each.labels["namespace"] for each in usage.samples if "keys" in each.labels.values()], names)
        self.assertEqual(len(names), 1100)
        self.assertLessEqual(max(made.values()), 500)
