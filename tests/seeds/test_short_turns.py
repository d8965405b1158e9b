"""The guarantees hold under faults if nearly all work for clients waits in the scheduler, as in a crowd."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.transport import scheduler
from raftkv.transport.scheduler import Scheduler
from raftkv.web.http import grpc_call, grpc_connection
from tests.simulator.kubernetes.kubernetes_simulation import run_kubernetes_seed
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import run_seed


class ShortTurnTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(scheduler, "UNTIMED_STEPS", 1)
        self.patch(scheduler, "TURN_STEPS", 0)  # each lane still gets one
        self.lanes, add = [], Scheduler.add

        def counting(own, step, lane=scheduler.Lane.OUTPUT, **options):
            self.lanes.append(lane)
            add(own, step, lane, **options)

        self.patch(Scheduler, "add", counting)

    def test_ports(self) -> None:
        """Requests and responses of all ports wait, beside changes of the accounts."""
        outcome = run_seed(1, features=["accounts", "ports"], reduction=Reduction(seconds=15.0))
        self.assertEqual(outcome.details, "")
        self.assertGreater(min(map(self.lanes.count, (scheduler.Lane.OUTPUT, scheduler.Lane.REQUESTS))), 20)

    def test_kubernetes(self) -> None:
        """So do the swaps, ranges and watches of Kubernetes."""
        self.assertEqual(run_kubernetes_seed(0).details, "")
        self.assertGreater(len(self.lanes), 20)

    def test_postponed_calls(self) -> None:
        """Calls of gRPC give way to keepalives, which are never late in a simulation: its work takes no time."""
        self.patch(grpc_call, "LATE_RENEWAL_SECONDS", -1.0)
        self.patch(grpc_connection, "place_of", lambda transport: scheduler.Place(scheduler.Lane.RENEWALS))
        for seed in (1, 8):
            self.assertEqual(run_kubernetes_seed(seed).details, "")
        self.assertGreater(self.lanes.count(scheduler.Lane.POSTPONED), 20)
