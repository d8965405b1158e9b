"""The choice of ports for nodes that start later."""

import sys
from contextlib import ExitStack

from twisted.trial.unittest import SynchronousTestCase

from raftkv.common.free_ports import reserve_port


class ReservationTests(SynchronousTestCase):
    """With real sockets."""

    def test_different_without_sockets(self) -> None:
        """No port is chosen twice on a system that cannot keep it bound."""
        self.patch(sys, "platform", "darwin")
        with ExitStack() as reservations:
            ports = {reserve_port("127.0.0.1", reservations) for _ in range(800)}
        self.assertEqual(len(ports), 800)
