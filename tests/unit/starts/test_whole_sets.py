"""Tools that start a whole set of new machines, in a cluster with ``discovery.voters``."""

from dataclasses import replace

from twisted.logger import capturedLogs, formatEvent

from raftkv.cli.cluster_checks import check_cluster
from raftkv.membership import first_readiness, member_replacement
from tests import marks
from tests.unit.starts.machines import NAMES, config_of
from tests.unit.starts.replacement_test_case import ReplacementTestCase

TIER = marks.long

NEW = ("n4", "n5", "n6")


class WholeSetTests(ReplacementTestCase):
    """The source keeps listing the machines that have stopped."""

    def setUp(self) -> None:
        machines = self.begin(discovery_voters=3)
        machines.listed = lambda: machines.disks
        machines.write("n1", "first")

    def start(self, *names: str) -> None:
        self.machines.start(*(config_of(name, "discovery", **self.settings) for name in names))
        self.wait(lambda: self.machines.are_ready(*names))
        self.assertEqual([self.machines.node(name).status()["alarms"] for name in names], [[]] * len(names))

    def assert_works(self) -> None:
        name = self.leader().identity.node_id
        self.machines.write(name, "last")
        self.assertEqual(self.machines.keys(name), {"first", "last"})

    def test_old_set_is_killed(self) -> None:
        """When all new nodes are ready, the old ones may lose power together, and a further failure is tolerated."""
        self.start(*NEW)
        self.machines.stop(*NAMES, silently=True)
        self.assert_works()
        self.machines.stop(self.machines.leader())
        self.assert_works()

    def test_slow_pace(self) -> None:
        """A leader that has not seen the first two nodes arrive knows that they are new. So does the next rollout."""
        for old, new in ((NAMES, NEW), (NEW, ("m1", "m2", "m3"))):
            self.start(new[0])
            self.start(new[1])
            self.start(*old)
            self.start(new[2])
            self.machines.shut_down(*old)
            self.assert_works()
            self.assertEqual(self.voters(), set(new))

    def test_part_of_a_set_is_killed(self) -> None:
        """Two new nodes may be killed. The next attempt gets all votes, although the source still lists those two."""
        self.start("m1", "m2")
        self.machines.stop("m1", "m2")
        self.assert_works()
        self.start(*NEW)
        self.machines.stop(*NAMES)
        self.assert_works()

    def test_killed_before_the_set_is_whole(self) -> None:
        """Two new voters that are killed while the third node catches up do not get all votes with it."""
        self.start("n4", "n5")
        self.machines.start(config_of("n6", "discovery", **self.settings))
        while self.machines.node("n6").status()["role"] != "learner":
            self.machines.clock.advance(0.05)
        self.machines.clock.advance(0.6)
        self.assertEqual(self.voters(), {*NAMES, "n4", "n5"})
        self.machines.stop("n4", "n5")
        self.machines.run(3)
        self.assert_works()

    def test_given_up(self) -> None:
        """New nodes that stop together return their votes, and do not get them again while their processes end."""
        self.start(*NEW)
        with capturedLogs() as events:
            self.assertLess(self.machines.shut_down(*NEW, linger_seconds=5), 5 + 5)
        self.assertCountEqual([each["node_id"] for each in events if "given up its vote" in formatEvent(each)], NEW)
        self.assert_works()
        self.assertEqual(self.voters(), set(NAMES))

    @marks.sweep
    def test_given_up_at_any_moment(self) -> None:
        """The new nodes may be stopped just before they get the votes, or during that change."""
        for tenths in range(0, 16, 3):
            self.setUp()
            self.machines.start(*(config_of(name, "discovery", **self.settings) for name in NEW))
            self.wait(lambda: all(self.machines.node(name).status()["role"] != "joining" for name in NEW))
            self.machines.clock.advance(tenths / 10)
            self.machines.shut_down(*NEW)
            self.assert_works()

    def test_given_up_beside_a_dead_machine(self) -> None:
        """Without standbys, too, new nodes return the votes that the running old ones need for a majority."""
        self.machines.listed = lambda: self.machines.running
        self.machines.stop("n1")
        self.join("n4")
        self.wait_until_replaced()
        self.start("n5", "n6")
        self.machines.listed = lambda: self.machines.disks
        self.assertLess(self.machines.shut_down(*NEW), 10)
        self.assert_works()

    def test_standbys(self) -> None:
        """Running old machines stay ready members without votes, also after restarts, and are removed once gone."""
        self.patch(member_replacement, "FORMER_SECONDS", 3)
        self.start(*NEW)
        self.machines.listed = NEW.__iter__
        self.machines.shut_down("n1")
        self.start("n1")
        self.assert_voters_stay(3)
        members = self.leader().local_cluster()["members"]
        self.assertEqual(
            [(each["id"], each["promoting"]) for each in members if each.get("standby")],
            [(name, False) for name in NAMES],
        )
        self.assertTrue(self.machines.are_ready(*NAMES))
        (remark,) = self.doctor()
        self.assertIn("6 voters and standbys run", remark)
        self.machines.stop(*NAMES)
        self.machines.settle()

    def test_new_nodes_restart(self) -> None:
        """After each new node has restarted beside the standbys, the old machines may still be killed together."""
        self.start(*NEW)
        for name in NEW:
            self.machines.shut_down(name)
            self.start(name)
        self.machines.stop(*NAMES)
        self.assert_works()

    def test_standby_replaces_a_silent_voter(self) -> None:
        """New machines that fail one after the other lose their votes to standbys."""
        self.start(*NEW)
        for name in NEW:
            self.machines.stop(name)
            self.wait(lambda name=name: name not in self.voters())
        self.assertEqual(self.voters(), set(NAMES))

    def test_all_stop(self) -> None:
        """Standbys that are stopping get no votes, so the new set alone can start again."""
        self.start(*NEW)
        self.machines.make_leader("n6")
        self.machines.run(4)
        self.assertLess(self.machines.shut_down(*NAMES, *NEW, linger_seconds=0.3, gap_seconds=0.02), 5)
        self.start(*NEW)
        self.assertEqual(self.voters(), set(NEW))

    def test_standbys_stop_without_leader(self) -> None:
        """Nobody can give them votes, so they do not wait."""
        self.start(*NEW)
        self.machines.stop(*NEW)
        self.assertLess(self.machines.shut_down(*NAMES), 5)

    def test_standby_is_promoted_by_hand(self) -> None:
        """The request also has its effect if the standby has to catch up first."""
        self.start(*NEW)
        self.machines.stop("n1")
        self.machines.run(2)
        self.machines.call("n4", lambda node: node.change_members({"promote": ["n1"]}))
        self.start("n1")
        self.assertEqual(self.voters(), {"n1", *NEW})

    def test_ordinary_restarts(self) -> None:
        """A restart changes no vote and is not delayed, with three voters and with more."""
        for added in ((), ("n4", "n5")):
            self.start(*added)
            index = self.leader().driver.node.configuration_index
            for name in list(self.machines.running):
                self.assertLessEqual(self.machines.shut_down(name), 1)
                self.start(name)
            self.assertEqual(self.leader().driver.node.configuration_index, index)

    def test_size_stated_later(self) -> None:
        """Six voters from before the setting, or from an earlier release, keep their votes, also after an absence."""
        machines = self.begin(6)
        self.settings = {"discovery_voters": 3}
        for name in list(machines.running):
            machines.shut_down(name)
            self.start(name)
        machines.stop("n6")
        self.wait_until_replaced()
        self.start("n6")
        self.assert_voters_stay(6)

    def test_outgrown_setting(self) -> None:
        """Doctor warns of a forgotten setting before and after it costs votes, and its advice brings them back."""
        self.assertEqual(self.doctor(), [])
        self.start("n4", "n5")
        expected = "^5 voters and standbys run, but discovery.voters is 3 .* 2 failures .* normal during a replacement"
        self.assertRegex("".join(self.doctor()), expected)
        self.start("n6")
        self.machines.listed = lambda: self.machines.running
        self.machines.stop("n1")
        self.wait(lambda: self.members()["n1"] == "former")
        self.assertRegex("".join(self.doctor()), expected)
        self.settings = {"discovery_voters": 5}
        for name in list(self.machines.running):
            self.machines.shut_down(name)
            self.start(name)
        self.wait_until_replaced()
        self.assertEqual(self.doctor(), [])

    def test_stop_is_bounded(self) -> None:
        """A voter that finds no leader to take its vote stops after the stated time, with a warning."""
        self.start(*NEW)
        self.machines.stop("n5", "n6")
        self.machines.run(3)
        with capturedLogs() as events:
            self.assertEqual(int(self.machines.shut_down("n4")), 20)
        self.assertEqual(sum("start this node again" in formatEvent(event) for event in events), 1)

    def test_hints_are_optional(self) -> None:
        """A configuration equals what an earlier release makes of it, and forgets removed members."""
        self.start(*NEW)
        self.machines.call("n4", lambda node: node.change_members({"remove": ["n1", "n6"]}))
        configuration = self.leader().driver.node.configuration
        self.assertEqual(configuration, replace(configuration, arrivals=(), standbys=frozenset()))
        self.assertEqual(set(configuration.arrivals), {"n4", "n5"})
        self.wait(lambda: self.voters() == {"n3", "n4", "n5"})


class NewSettingTests(ReplacementTestCase):
    """Only the new machines have ``discovery.voters``, so the leader lets all six vote."""

    def setUp(self) -> None:
        self.patch(first_readiness, "WAIT_SECONDS", 8)
        self.begin()
        self.join("n4", "n5", discovery_voters=3)
        self.assertTrue(self.machines.run(3, lambda: self.machines.are_ready("n4", "n5")))

    def test_last_node_waits(self) -> None:
        """It permits no third stop. Its wait ends with an alarm that names the setting, and whose advice ends it."""
        self.join("n6", discovery_voters=3)
        node = self.machines.node("n6")
        self.assertFalse(self.machines.run(4, lambda: self.machines.are_ready("n6")))
        self.assertIn("discovery.voters is 3, which is no majority of the 6", node.is_ready()[1])
        with capturedLogs() as events:
            self.assertTrue(self.machines.run(5, lambda: self.machines.are_ready("n6")))
        (line,) = (formatEvent(event) for event in events if event.get("alarm") == "join_incomplete")
        self.assertIn("discovery.voters", line)
        self.assertRegex(self.doctor()[-1], "n6: join_incomplete.*discovery.voters")
        self.assertEqual([self.machines.node(name).status()["alarms"] for name in ("n4", "n5")], [[], []])
        self.machines.call("n4", lambda node: node.change_members({"remove": ["n1"]}))
        self.wait(lambda: not node.status()["alarms"])

    def test_others_do_not_wait(self) -> None:
        """Neither a node without the setting waits, nor one with it that starts again."""
        self.join("n6")
        self.machines.stop("n4")
        self.join("n4", discovery_voters=3)
        self.assertTrue(self.machines.run(4, lambda: self.machines.are_ready(*NEW)))

    def test_doctor_counts_failures(self) -> None:
        """The warning names the fewest failures that leave the stated voters without a majority."""
        statuses = {name: each.node.status() for name, each in self.machines.running.items()}
        statuses["n4"]["discovery_voters"] = statuses["n5"]["discovery_voters"] = 4
        (found,) = (each for each in check_cluster(self.leader().local_cluster(), statuses) if each.check == "voters")
        self.assertIn("only 4 with a vote, so 2 failures", found.message)

    def test_doctor(self) -> None:
        """The lowest setting counts, and only running voters and standbys. The finding is no problem."""

        def results() -> list[tuple[str, bool]]:
            found = [each for each in check_cluster(cluster, statuses) if each.check == "voters"]
            return [(each.result, "is 3 on n4;" in each.message) for each in found]

        cluster = self.leader().local_cluster()
        statuses = {name: each.node.status() for name, each in self.machines.running.items()}
        statuses["n5"]["discovery_voters"] = 5
        statuses["n2"] = None
        self.assertEqual(results(), [("warning", True)])
        cluster["members"][0]["role"] = "learner"
        self.assertEqual(results(), [])
