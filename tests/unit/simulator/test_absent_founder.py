"""A founder that was away from the first seconds of its cluster, with the real protocols of the Raft port."""

from raftkv.server.node import assemble
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.network import NetworkSettings
from tests.unit.simulator.cluster_test_case import ClusterTestCase

TIER = marks.long


class AbsentFounderTests(ClusterTestCase):
    """Its log has no RPC address of any member."""

    def setUp(self) -> None:
        cluster = self.cluster = CheckedCluster(
            settings=ClusterSettings(nodes=5, asks_first=True),
            network_settings=NetworkSettings(),
            seed=1,
            compose=lambda config, environment: assemble(config, with_real_transport(environment, cluster.streams)),
        )
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)

    def votes(self, name: str) -> bool:
        raft = self.cluster.nodes[name].raft
        if raft is None:
            return False
        configuration, _ = raft.committed_configuration()
        is_own = configuration.members[name].incarnation == self.cluster.nodes[name].incarnation
        return is_own and name in configuration.voters and not configuration.is_joint

    def test_all_others_replaced(self) -> None:
        """It catches up although each of the other founders has got a new disk since."""
        cluster, absent = self.cluster, self.followers()[0]
        self.assertFalse(any(each.rpc_addr for each in self.replica(absent).driver.node.configuration.members.values()))
        cluster.crash(absent, power_loss=False)
        cluster.clock.advance(2)
        for name in cluster.names:
            if name != absent:
                cluster.lose_disk(name)
                cluster.start(name)
                self.wait(lambda name=name: self.votes(name))
        self.write(self.leader())
        cluster.start(absent)
        self.wait(lambda: self.replica(absent).get(b"key") is not None)
