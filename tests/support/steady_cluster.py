"""Three simulated nodes with the real protocols of the Raft port, in which every delay is constant."""

from math import floor

from raftkv.kvstore.callers import ANONYMOUS
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.cluster.simulated_cluster import SimulatedCluster
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.network import NetworkSettings
from tests.simulator.streams import StreamNetwork
from tests.support.served_cluster import ServedClusterTestCase

TICK_SECONDS = 1.0  #: long, so that many requests fit between two ticks
ELECTION_TICKS = 3
NETWORK_SECONDS = 0.0002
DISK_SECONDS = 0.0005


class SteadyClusterTestCase(ServedClusterTestCase):
    """An open cluster whose nodes have had no request for a while.

    :ivar node: a follower.
    """

    tick_seconds = TICK_SECONDS
    election_ticks = ELECTION_TICKS

    def setUp(self):
        self.nodes = {}
        self.cluster = SimulatedCluster(
            settings=ClusterSettings(
                heartbeat_interval_seconds=self.tick_seconds,
                election_timeout_seconds=self.election_ticks * self.tick_seconds,
                history_max_revisions=10_000,
                snapshot_threshold_bytes=2**30,
                segment_bytes=2**18,
            ),
            network_settings=NetworkSettings(min_delay_seconds=NETWORK_SECONDS, max_delay_seconds=NETWORK_SECONDS),
            seed=self.seed,
            compose=self._compose,
        )
        self._streams = StreamNetwork(self.cluster.network)
        for node in self.cluster.nodes.values():
            node.draw_disk_delay = lambda items: DISK_SECONDS
        self.advance = self.cluster.clock.advance
        self.cluster.start_all()
        self.wait_ready()
        self.leader = self.nodes[self.cluster.leader()]
        self.node = next(node for node in self.nodes.values() if node is not self.leader)
        for node in self.nodes.values():
            node.api.access_log = False
        self.rest()

    def _compose(self, config, environment):
        return super()._compose(config, with_real_transport(environment, self._streams))

    def rest(self, ticks=ELECTION_TICKS + 3):
        """Let ticks pass, by default until no request is recent, and stop between two of them."""
        clock = self.cluster.clock
        clock.run_until((floor(clock.seconds() / self.tick_seconds) + ticks + 0.3) * self.tick_seconds)

    def write(self, command, node=None, caller=ANONYMOUS):
        """Return the result of a command that reaches a node, by default the leader, without a port."""
        outcomes = []
        (node or self.leader).replica.write([command], outcomes.append, caller=caller)
        self.wait(outcomes.__len__)
        return outcomes[0][0]

    def messages_sent(self):
        """Return the number of Raft's messages so far."""
        return sum(node.replica.driver.messages_sent for node in self.nodes.values())
