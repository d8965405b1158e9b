"""A sample of all starts, and those that need more than three nodes or several steps."""

from itertools import product
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.unit.starts.advice import failures
from tests.unit.starts.enumeration import Case, all_cases, start
from tests.unit.starts.machines import NAMES, Machines, config_of

TIER = marks.long

PEERS = {name: config_of(name, "peers") for name in NAMES}


class EnumerationTests(SynchronousTestCase):
    def test_sample(self) -> None:
        """Each start ends as one cluster, at the latest after the advice, and no key is lost."""
        self.assertEqual(failures(Random(0).sample(list(all_cases()), 15)), [])

    def test_one_node_grows(self) -> None:
        """With the same ``raft.peers``, two empty nodes join one that ran alone or was recovered, without advice."""
        for kind, has_snapshot in product(("alone", "recovered"), (False, True)):
            machines, keys = start(Case(("empty", "empty", kind), ("peers", "peers"), has_snapshot, "n2"))
            machines.settle()
            self.assertEqual(machines.keys("n1"), keys)

    def test_waiting_node_does_not_choose(self) -> None:
        """A node that had asked to join stops asking when a second history appears."""
        machines, _ = start(Case(("empty", "restored", "foreign"), ("peers", "peers"), True, "n2"))
        machines.recover("n3")
        machines.start(PEERS["n3"])
        machines.run(10)
        self.assertIn("belong to different clusters", machines.node("n1").is_ready()[1])

    def test_three_ran_alone(self) -> None:
        """Nodes whose settings contradict their data start with an alarm."""
        machines, _ = start(Case(("alone",) * 3, ("peers", "peers"), True, "n3"))
        self.assertEqual([machines.node(name).status()["alarms"] for name in NAMES], [["runs_alone"]] * 3)


class StartTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.machines = Machines(0)

    def found(self, key: str, *names: str, **changes: bool) -> str | None:
        """Start nodes and write a key; return the id of their history."""
        self.machines.start(*(config_of(name, "peers", **changes) for name in names))
        self.machines.run(6)
        self.machines.write(names[0], key)
        [history_id] = {self.machines.node(name).status().get("history_id") for name in names}
        return history_id

    def test_later_member_leads_second_history(self) -> None:
        """The only copy of the first history stays whole beside a leader that is no founder, also without its id."""
        for has_id in (True, False):
            machines = self.machines = Machines(0)
            first = self.found("old", *NAMES)
            for number in range(10):
                machines.write("n1", f"old{number}")
            keys = machines.keys("n3")
            machines.stop("n3")
            if not has_id:
                machines.disks["n3"].remove("history")
            machines.wipe("n1", "n2")
            second = self.found("new", "n1", "n2", founding_needs_all_peers=False)
            machines.start(config_of("n4", "join"))
            machines.run(6)
            machines.call("n1", lambda node: node.transfer_leadership({"to": "n4"}))
            self.assertEqual(machines.node("n4").status()["role"], "leader")
            machines.start(PEERS["n3"])
            machines.run(8)
            alarms = [each.node.status()["alarms"] for each in machines.running.values()]
            machines.recover("n3")
            recovered = self.found("later", "n3")
            self.assertEqual(machines.keys("n3"), {*keys, "later"})
            self.assertEqual(alarms, [["other_history"]] * 4)
            self.assertEqual(len({first, second, recovered} - {None}), 3)

    def test_calls_of_another_history(self) -> None:
        """The RPC port refuses a member of another history, which could repair its log with the entries from there."""
        machines, _ = start(Case(("current", "twin", "twin"), ("peers", "peers"), False, "n1"))
        forwarder, calls = machines.running["n1"].network.make_forwarder(machines.node("n1").identity), []
        machines.call("n1", lambda _: calls.append(forwarder.call("n2:8081", "membership", {})))
        self.assertIn("different histories", self.failureResultOf(calls[0]).getErrorMessage())

    def test_id_lasts(self) -> None:
        """The id outlasts a restart of all nodes, a lost disk and a damaged file."""
        first = self.found("a", *NAMES)
        self.machines.wipe("n1")
        self.machines.disks["n2"].flip_bit("history", 20)
        self.assertIsNotNone(first)
        self.assertEqual(self.found("b", *NAMES), first)

    def test_refusal_outlasts_silence(self) -> None:
        """While the refusing node is restarted, no cluster is founded, not even by a node that has never met it."""
        machines = self.machines
        machines.start(config_of("n1", "none"), PEERS["n2"])
        machines.write("n1", "old")
        machines.stop("n1")
        machines.start(PEERS["n3"])
        machines.run(10)
        self.assertEqual([machines.node(name).status()["role"] for name in NAMES[1:]], ["joining"] * 2)
        self.assertIn("restart n1 with the same raft.peers as n2", machines.node("n2").is_ready()[1])
        machines.start(PEERS["n1"])
        machines.settle()
        self.assertEqual(machines.keys("n3"), {"old"})

    def test_last_data_is_emptied(self) -> None:
        """Nodes that wait for a node with data say what to do if it returns empty, and both ways work."""
        for settings, is_restored in product(("peers", "discovery"), (False, True)):
            machines, configs = Machines(0), [config_of(name, settings) for name in NAMES]
            machines.start(*configs)
            machines.settle()
            machines.write("n3", "old")
            machines.wipe("n1", "n2")
            machines.start(*configs[:2])
            machines.run(3)
            disk = machines.disks["n3"]
            machines.wipe("n3")
            machines.start(configs[2])
            machines.run(5)
            for name in NAMES[:2]:
                self.assertRegex(machines.node(name).is_ready()[1], f"n3 had data.* restart {name} ")
            if is_restored:
                machines.disks["n3"] = disk
                machines.recover("n3")
            machines.start(*(configs[2:] if is_restored else configs[:2]))
            machines.settle()
            self.assertEqual(machines.keys("n1"), {"old"} if is_restored else set())

    def test_grows_before_its_log_names_it(self) -> None:
        """A node that has run alone for only a moment does not take the new ``raft.peers`` for its members."""
        self.machines.start(config_of("n1", "none"), *PEERS.values())
        self.machines.run(20, self.machines.is_one_cluster)
        self.assertTrue(self.machines.is_one_cluster(), str(self.machines))

    def test_mistyped_address(self) -> None:
        """An empty node does not take the place of a stopped member of the same name in a foreign cluster."""
        machines = self.machines
        self.found("foreign", *NAMES)
        machines.stop("n2")
        peers = {"n1": "n1:8082", "n2": "n2.new:8082", "n3": "n3.new:8082"}
        machines.start(config_of("n2", "peers", ".new", peers=peers))
        machines.run(10)
        self.assertRegex(machines.node("n2.new").is_ready()[1], r"n1 at n1:8082 \(it has data.*is wrong, correct it")

    def test_replacement_at_new_address(self) -> None:
        """A new machine replaces a member if only its own file has its address, but names a majority correctly."""
        machines = self.machines
        self.found("old", *NAMES)
        machines.stop("n2")
        machines.start(config_of("n2", "peers", ".new", peers={**PEERS["n2"].peers, "n2": "n2.new:8082"}))
        machines.settle()
        self.assertEqual(machines.keys("n2.new"), {"old"})
