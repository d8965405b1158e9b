"""No turn grows with the number of connections."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.transport.scheduler import Scheduler
from raftkv.web.http import http_server
from tests import marks
from tests.unit.costs.bursts import ConnectedCrowd, growing_turns

TIER = marks.long


class BurstTests(SynchronousTestCase):
    maxDiff = None

    def test_sweep(self):
        """Requests, responses and closes are spread over turns; the acceptance tests have all ports."""
        self.assertEqual(growing_turns("grpc", 20), {})

    def test_detection(self):
        """The sweep reports the responses that one round of reads releases at once."""
        self.patch(Scheduler, "must_wait", lambda scheduler, size=1: False)
        self.assertIn("read", growing_turns("rpc", 20))

    def test_idle_streams(self):
        """Idle watches that require a leader cause no work."""
        self.patch(http_server, "_SAMPLED_CONNECTIONS", 2)
        totals = []
        for count in (1, 50):
            crowd = ConnectedCrowd("grpc", count)
            totals.append([sum(crowd.turns(action)) for action in ("watch", "idle", "idle")][-1])
            self.assertEqual(crowd.node.site.count_busy(), count + 1)  # the first put has left its own
        self.assertLess(totals[1] - totals[0], 50)
