"""A node whose file names no other node gets further voters."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Conflict
from raftkv.membership.joining import JoinRefused
from tests import marks
from tests.unit.starts.machines import NAMES, Machines, config_of

TIER = marks.long

ALONE = config_of("n1", "none")
PEERS = {name: config_of(name, "peers") for name in NAMES}
JOINERS = [config_of(name, "join", join=("n1:8081",)) for name in ("n2", "n3")]
ADVICE = "From one node to three"


class BootstrapGuardTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.machines = Machines(0)
        self.start_first(ALONE)
        self.machines.write("n1", "card")

    def start_first(self, config: Any) -> None:
        self.machines.start(config)
        self.assertTrue(self.machines.run(10, lambda: self.machines.are_ready("n1")))
        self.machines.run(3)

    def change(self, **document: object) -> Any:
        """Change the members at n1, and return the cluster or the error."""
        outcomes: list[Any] = []

        def ask(node: Any) -> None:
            node.change_members(document).addErrback(lambda failure: failure.value).addCallback(outcomes.append)

        self.machines.call("n1", ask)
        self.machines.run(5, lambda: outcomes)
        return outcomes[0]

    def voters(self) -> list[str]:
        return sorted(self.machines.node("n1").driver.node.configuration.voters)

    def members(self) -> list[str]:
        return sorted(self.machines.node("n1").driver.node.configuration.members)

    def alarms(self) -> list[str]:
        self.machines.run(1)
        return self.machines.node("n1").status()["alarms"]

    def grow(self) -> None:
        self.machines.start(*JOINERS)
        self.assertTrue(self.machines.run(20, lambda: self.voters() == list(NAMES)), self.machines)

    def test_join(self) -> None:
        """The join of a node on another machine is refused with advice, and changes nothing."""
        self.machines.start(JOINERS[0])
        self.assertIn(ADVICE, str(self.assertRaises(JoinRefused, self.machines.run, 10)))
        self.assertEqual(self.members(), ["n1"])

    def test_add(self) -> None:
        """A voter on another machine cannot be added by name, even with force."""
        for force in (False, True):
            self.assertIn(ADVICE, str(self.change(id="n2", raft_addr="n2:8082", force=force)))
        self.assertEqual(self.members(), ["n1"])

    def test_same_machine(self) -> None:
        """Voters on the node's own host or a loopback address are accepted without an alarm, and admit no other."""
        self.machines.start(config_of("n2", "join", join=("n1:8081",), raft_advertised_addr="n1:9082"))
        self.assertTrue(self.machines.run(20, lambda: self.voters() == ["n1", "n2"]), self.machines)
        self.assertIn("members", self.change(id="n3", raft_addr="127.0.0.1:9182"))
        self.assertEqual(self.alarms(), [])
        self.assertIsInstance(self.change(id="n4", raft_addr="n4:8082"), Conflict)

    def test_learner(self) -> None:
        """A learner on another machine joins without an alarm, but gets no vote by any request."""
        self.change(id="n2", raft_addr="n2:8082", role="learner")
        self.machines.start(JOINERS[0])
        self.machines.run(10)
        self.assertEqual(self.machines.keys("n2"), {"card"})
        self.assertIsInstance(self.change(promote=["n2"]), Conflict)
        self.assertIsInstance(self.change(promote=["n2"], force=True), Conflict)
        self.assertIsInstance(self.change(id="n2", raft_addr="n2:8082", role="voter"), Conflict)
        self.assertEqual(self.alarms(), [])

    def test_files_that_name_others(self) -> None:
        """With ``raft.peers``, ``raft.join`` or discovery, the node accepts voters, and later rejoins when empty."""
        for settings in ("peers", "join", "discovery"):
            self.setUp()
            self.start_first(config_of("n1", settings))
            self.grow()
            self.machines.wipe("n1")
            self.machines.start(config_of("n1", settings))
            self.machines.settle()
            self.assertEqual(self.machines.keys("n1"), {"card"})

    def test_reloaded_file(self) -> None:
        """After a reload with ``raft.peers``, added nodes with the same peers become voters without an alarm."""
        self.machines.running["n1"].file = PEERS["n1"]
        for name in ("n2", "n3"):
            self.assertIn("members", self.change(id=name, raft_addr=f"{name}:8082"))
            self.machines.start(PEERS[name])
        self.machines.settle()
        self.assertEqual(self.machines.keys("n3"), {"card"})

    def test_recovered(self) -> None:
        """A recovered node accepts voters, and has the alarm until its file names them."""
        self.machines.recover("n1")
        self.start_first(ALONE)
        self.assertEqual(self.alarms(), [])
        self.grow()
        self.assertEqual(self.alarms(), ["would_bootstrap"])
        self.machines.running["n1"].file = PEERS["n1"]
        self.assertEqual(self.alarms(), [])

    def test_grown_cluster(self) -> None:
        """In a cluster that has grown, the node has the alarm in each role, and lets another node replace its disk."""
        self.start_first(PEERS["n1"])
        self.grow()
        self.machines.running["n1"].file = ALONE
        self.assertEqual(self.alarms(), ["would_bootstrap"])
        self.machines.wipe("n3")
        self.machines.start(JOINERS[1])
        self.assertTrue(self.machines.run(30, lambda: self.machines.are_ready("n3") and len(self.voters()) == 3))
        self.machines.make_leader("n2")
        self.start_first(ALONE)
        self.assertEqual(self.alarms(), ["would_bootstrap"])
