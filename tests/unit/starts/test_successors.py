"""Leadership moves only to a node that the others can use. The nodes run the real protocols of both ports."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.cluster_checks import check_cluster
from tests import marks
from tests.unit.starts.machines import Machines, config_of

TIER = marks.long


class SuccessorTests(SynchronousTestCase):
    """n3 leads, and n1 has a fault that does not matter while it follows."""

    def begin(self, size: int = 3, closed_rpc_ports: tuple[str, ...] = ()) -> Machines:
        machines = self.machines = Machines(0)
        machines.closed_rpc_ports = closed_rpc_ports
        peers = {f"n{number}": f"n{number}:8082" for number in range(1, size + 1)}
        machines.start(*(config_of(name, "peers", peers=peers) for name in peers))
        machines.run(4)
        machines.make_leader("n3")
        machines.run(4)
        return machines

    def prefer(self, name: str, priority: int) -> None:
        self.machines.node(name).driver.node.set_leader_priority(priority)

    def assert_stays(self) -> None:
        term = self.machines.node("n3").status()["term"]
        self.prefer("n1", 100)
        self.machines.run(8)
        self.assertEqual((self.machines.leader(), self.machines.node("n3").status()["term"]), ("n3", term))

    def assert_moves(self) -> None:
        self.assertTrue(self.machines.run(20, lambda: self.machines.leader() == "n1"))

    def test_closed_rpc_port(self) -> None:
        """The priority of a node counts only after its RPC port has been opened."""
        machines = self.begin(closed_rpc_ports=("n1",))
        self.assert_stays()
        machines.closed_rpc_ports = ()
        machines.start(config_of("n1", "peers", leader_priority=100))
        self.assert_moves()

    def test_rpc_address_of_another_node(self) -> None:
        """An answer of another node does not count; an advertised loopback address leads to one."""
        machines = self.begin(closed_rpc_ports=("n1",))
        machines.start(config_of("n1", "peers", rpc_advertised_addr="n2:8081"))
        self.assert_stays()

    def test_cut_links(self) -> None:
        """The priority of a node does not count while only the leader reaches it."""
        for size, cut in ((3, ["n2"]), (5, ["n2", "n4", "n5"])):
            machines = self.begin(size)
            machines.streams.network.partition(["n1"], cut)
            self.assert_stays()
            machines.streams.network.heal()
            self.assert_moves()

    def test_stopped_follower(self) -> None:
        """A member that is down does not prevent the transfer."""
        self.begin().stop("n2")
        self.prefer("n1", 100)
        self.assert_moves()

    def test_way_back(self) -> None:
        """Priorities take leadership away from a leader whose RPC port is closed."""
        machines = self.begin(closed_rpc_ports=("n1",))
        machines.make_leader("n1")
        machines.run(4)
        self.prefer("n1", 0)
        self.assertTrue(machines.run(10, lambda: machines.are_ready("n1", "n2", "n3")))

    def test_leader_ends(self) -> None:
        """After a stop or a crash of the leader, the node with the open RPC port leads."""
        for end in (lambda: self.machines.call("n3", lambda node: node.hand_over()), lambda: self.machines.stop("n3")):
            machines = self.begin(closed_rpc_ports=("n1",))
            self.prefer("n2", 0)
            machines.run(1)
            end()
            machines.run(1)
            self.assertEqual(machines.leader(), "n2")

    def test_doctor(self) -> None:
        """``doctor`` reports the closed port of a follower, also if it asks that follower."""
        machines = self.begin(closed_rpc_ports=("n1",))
        statuses = {name: machines.node(name).status() for name in machines.running}
        [found] = [each for each in check_cluster(machines.node("n3").local_cluster(), statuses) if each.result != "ok"]
        self.assertRegex(found.message, r"n3: n1 .*RPC port.*\(rpcAddr\): n1:8081")
