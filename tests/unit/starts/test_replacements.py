"""Machines that are replaced under new names. The nodes run the real protocols, with a simulated source."""

from functools import partial
from typing import Any

from twisted.logger import capturedLogs, formatEvent

from raftkv.kvstore.commands import put
from raftkv.membership import first_readiness, member_replacement
from tests import marks
from tests.unit.starts.machines import NAMES, Machines, config_of
from tests.unit.starts.replacement_test_case import ReplacementTestCase


class ReplacementTests(ReplacementTestCase):
    """Which members lose their votes, and which are removed."""

    @marks.long
    def test_ten_replacements(self) -> None:
        """The new machine may come first or last. Then a failure is tolerated, and the first node can return."""
        self.patch(member_replacement, "ALARM_SECONDS", 10)
        machines = self.begin()
        machines.write("n1", "first")
        for number in range(1, 11):
            if number % 2:
                machines.stop(f"n{number}")
            self.join(f"n{number + 3}")
            machines.stop(f"n{number}")
            self.wait_until_replaced()
        self.assertEqual((self.doctor(), self.leader().status()["unreachable"]), ([], []))
        machines.stop(machines.leader())
        machines.write(self.leader().identity.node_id, "last")
        self.join("n1")
        self.assertEqual(machines.keys("n1"), {"first", "last"})

    @marks.long
    def test_slow_source(self) -> None:
        """Listed members keep their votes. If two replacements overlap, a later leader finishes both."""
        machines = self.begin(4)
        machines.listed = lambda: machines.disks
        machines.make_leader("n2")
        machines.stop("n1")
        self.join("n5")
        machines.stop("n2")
        self.assert_voters_stay(5)
        machines.listed = lambda: machines.running
        self.wait(lambda: len(self.voters()) == 4)
        self.wait_until_replaced()

    @marks.long
    def test_partition_of_five(self) -> None:
        """Five voters stay five, although the source omits the two that are cut off, with and without ``expect``."""
        for expect in (3, 0):
            machines = self.begin(5)
            if not expect:
                self.join(*machines.running, discovery_expect=0)
            cut = list({machines.leader(): None, **machines.running})[:2]
            rest = [name for name in machines.running if name not in cut]
            machines.streams.network.partition(cut, rest)
            machines.listed = rest.copy
            machines.run(4)
            self.assert_voters_stay(5)
            machines.listed = list
            self.assert_voters_stay(5)

    @marks.long
    def test_useless_source(self) -> None:
        """A source that is empty, or lists only silent or foreign nodes, takes no vote. An answering member stays."""
        machines = self.begin(5, discovery_voters=3)
        machines.start(config_of("foreign", "none"))
        machines.stop("n1")
        for listed in ([], ["nowhere"], ["foreign"]):
            machines.listed = listed.copy
            self.assert_voters_stay(5)
        machines.listed = ["n2"].copy
        self.wait(lambda: "n1" not in self.voters())
        self.assert_voters_stay(4)

    @marks.long
    def test_other_spelling(self) -> None:
        """If the source has other addresses than the members advertise, a silent one may be the silent member's."""
        machines = self.begin(4)
        client = machines.streams.client
        machines.streams.client = lambda address, clock: client(address.removeprefix("ip-"), clock)
        machines.listed = lambda: [f"ip-{name}" for name in machines.disks]
        machines.stop("n1")
        self.assert_voters_stay(4)
        machines.wipe("n1")
        self.wait_until_replaced()

    @marks.long
    def test_wanted_size(self) -> None:
        """With ``discovery.voters``, two machines may come at once. Three voters remain."""
        self.begin(5, discovery_voters=3).stop("n1", "n2")
        self.wait_until_replaced()
        self.machines.stop("n3")
        self.assert_voters_stay(3)

    @marks.long
    def test_founded_with_four(self) -> None:
        """No vote is taken if no voter has joined."""
        machines = self.machines = Machines(0)
        machines.listed = lambda: machines.running
        machines.start(*(config_of(name, "discovery", discovery_expect=4) for name in (*NAMES, "n4")))
        machines.settle()
        machines.stop("n1")
        self.assert_voters_stay(4)

    def lose_vote_with_disk(self, name: str) -> None:
        self.machines.wipe(name)
        self.machines.start(config_of(name, "discovery"))
        self.wait(lambda: self.members()[name] == "learner")

    @marks.long
    def test_learner_without_replacement(self) -> None:
        """A member that fails while it refills a new disk was not replaced: it raises the alarm, and stays."""
        self.patch(member_replacement, "ALARM_SECONDS", 8)
        self.patch(member_replacement, "FORMER_SECONDS", 8)
        for size in (3, 5):
            machines = self.begin(size)
            machines.make_leader("n2")
            self.lose_vote_with_disk("n1")
            machines.stop("n1")
            machines.run(12)
            self.assertEqual(self.members().get("n1"), "learner")
            self.assertEqual(self.leader().status()["alarms"], ["member_silent"])
            self.join("n6")
            self.wait(lambda: "n1" not in self.members())

    @marks.long
    def test_new_disk_replaces_no_other_member(self) -> None:
        """A voter that returns with a new disk does not take the vote of a silent one."""
        machines = self.begin(5)
        machines.make_leader("n2")
        machines.stop("n5")
        self.lose_vote_with_disk("n1")
        self.wait(lambda: "n1" in self.voters())
        self.assert_voters_stay(5)

    @marks.long
    def test_shrunk_by_operator(self) -> None:
        """After two of five voters were removed, replacements leave three, also beside a former member."""
        machines = self.begin(6)
        machines.make_leader("n2")
        machines.stop("n6")
        self.wait_until_replaced()
        machines.stop("n4", "n5")
        machines.call("n2", lambda node: node.change_members({"remove": ["n4", "n5"]}))
        self.assertEqual(self.members()["n6"], "former")
        machines.stop("n1")
        self.join("n7")
        self.wait_until_replaced()

    @marks.long
    def test_turned_off(self) -> None:
        """With ``discovery.replaceMembers: false``, the silent member keeps its vote."""
        self.begin(4, discovery_replace_members=False).stop("n1")
        self.assert_voters_stay(4)

    @marks.long
    def test_alarm(self) -> None:
        """Without discovery, too, a silent member raises an alarm, which the command in its advice ends."""
        machines = self.machines = Machines(0)
        machines.start(*(config_of(name, "peers") for name in NAMES))
        machines.settle()
        machines.stop("n1")
        self.assertFalse(machines.run(55, lambda: self.leader().status()["alarms"]))
        with capturedLogs() as events:
            machines.run(8)
        self.assertEqual(sum("raftkv member remove n1" in formatEvent(event) for event in events), 1)
        self.assertRegex(self.doctor()[-1], "member_silent.*raftkv member remove")
        machines.call(machines.leader(), lambda node: node.change_members({"remove": ["n1"]}))
        self.assertEqual(self.leader().status()["alarms"], [])

    @marks.long
    def test_former_member_holds_nothing_back(self) -> None:
        """A leader that has never met a former member frees its log."""
        machines = self.begin(4, max_snapshots=1, log_cache_bytes=2**16)
        machines.stop("n1")
        self.wait_until_replaced()
        self.join("n5")
        machines.make_leader("n5")
        self.wait(lambda: self.members()["n1"] == "former")
        first_index = self.leader().status()["last_index"]
        for _ in range(4):
            machines.call("n5", lambda node: node.write([put(b"k", bytes(10_000))], lambda outcome: None))
        self.assertEqual(len(self.leader().driver.node.committed_entries(first_index, 1)), 0, "still in memory")
        machines.call("n5", lambda node: node.backups.take("linearizable"))
        status = self.leader().status()
        self.assertEqual(status["first_index"], status["last_index"] + 1)

    @marks.long
    def test_reused_address(self) -> None:
        """A new machine may have the address of the one that it replaces. That one stays a former member."""
        machines = self.begin()
        machines.wipe("n1")
        machines.start(config_of("n1", "discovery", node_id="n4"))
        self.wait(lambda: self.members() == {"n1": "former"} | dict.fromkeys(("n2", "n3", "n4"), "voter"))
        machines.make_leader("n2")
        self.assertFalse(machines.run(12, lambda: any(machines.node(each).status()["unreachable"] for each in NAMES)))
        machines.listed = lambda: NAMES
        machines.stop("n1")
        self.assertFalse(machines.run(5, lambda: self.members()["n1"] != "former"))

    @marks.long
    def test_address_of_an_absent_member(self) -> None:
        """A member that is away can return at a new address, although an old member has got its previous one."""
        machines = self.begin(4)
        machines.make_leader("n3")
        machines.stop("n1")
        self.wait_until_replaced()
        for name, host in (("n2", "n1"), ("n1", "new")):
            machines.stop(name)
            machines.listed = [host, "n1", "n3", "n4"].copy
            machines.start(
                config_of(name, "discovery", raft_advertised_addr=f"{host}:8082", rpc_advertised_addr=f"{host}:8081")
            )
            machines.run(8)
        machines.settle()

    @marks.long
    def test_power_loss_before_a_join(self) -> None:
        """Followers notice a lost machine later than its successor gets a vote; that is no growth to five voters."""
        machines = self.begin(4)
        machines.make_leader("n2")
        machines.stop("n1", silently=True)
        self.join("n5")
        self.wait_until_replaced()
        machines.make_leader("n3")
        machines.stop("n2")
        self.wait_until_replaced()

    def test_address_of_a_running_member(self) -> None:
        """A node that advertises the address of a running member is refused."""
        machines = self.begin()
        for name in NAMES:
            machines.start(config_of("n4", "join", raft_advertised_addr=f"{name}:8082"))
            self.assertRaisesRegex(Exception, f"is the address of {name}", machines.run, 10)
            machines.errors.clear()

    @marks.long
    def test_former_members_are_removed(self) -> None:
        """The oldest former member is removed if there are too many, and each one after its time."""
        self.patch(member_replacement, "MAX_FORMER", 1)
        machines = self.begin()
        for old, new in (("n2", "n4"), ("n1", "n5")):
            machines.stop(old)
            self.join(new)
            self.wait_until_replaced()
        machines.run(3)
        self.assertEqual(self.members().keys() - self.voters(), {"n1"})
        self.patch(member_replacement, "FORMER_SECONDS", 10)
        machines.settle()


@marks.long
class FirstReadinessTests(ReplacementTestCase):
    """What a tool sees that reads only the health check."""

    def start_and_wait(self, name: str) -> None:
        self.machines.start(config_of(name, "discovery"))
        self.wait(lambda: self.machines.are_ready(name))

    def join_beside_silent_voter(self) -> Any:
        """Return n4, which has its vote, while the source keeps listing n1."""
        machines = self.begin()
        machines.listed = lambda: machines.disks
        machines.stop("n1")
        self.join("n4")
        machines.run(2)
        return machines.node("n4")

    def test_lagging_source(self) -> None:
        """To stop an old node as soon as a new one is ready loses no majority, although the source lags by 30 s."""
        machines = self.begin()
        stopped: dict[str, float] = {}
        machines.listed = lambda: [h for h in machines.disks if machines.clock.seconds() < stopped.get(h, 1e9) + 30]
        for old, new in zip(NAMES, ("n4", "n5", "n6"), strict=True):
            self.start_and_wait(new)
            self.assertEqual(machines.node(new).status()["alarms"], [])
            machines.stop(old)
            stopped[old] = machines.clock.seconds()
        machines.write(self.leader().identity.node_id, "last")

    def test_waits_for_its_vote(self) -> None:
        """A future voter serves as a learner, but is ready only as a voter."""
        machines = self.begin()
        machines.start(config_of("n4", "discovery"))
        self.wait(lambda: machines.node("n4").can_serve())
        self.assertEqual(machines.node("n4").is_ready(), (False, "the node has joined, and waits for its vote"))
        self.wait(lambda: machines.are_ready("n4"))
        self.assertIn("n4", self.voters())

    def test_stays_ready(self) -> None:
        """A node that has been ready does not wait again, although an old machine is killed at once."""
        machines = self.begin()
        machines.listed = lambda: machines.disks
        machines.make_leader("n2")
        machines.start(config_of("n4", "discovery"))
        while not machines.are_ready("n4"):
            machines.clock.advance(0.002)
        machines.stop("n1")
        self.assertFalse(machines.run(2, lambda: not machines.are_ready("n4")))

    def test_without_discovery(self) -> None:
        """Machines with ``raft.peers`` or ``raft.join`` can be rebuilt one after the other by their readiness."""
        for settings in ("peers", "join"):
            machines = self.machines = Machines(0)
            machines.start(*(config_of(name, "peers") for name in NAMES))
            machines.settle()
            for name in NAMES:
                machines.wipe(name)
                machines.start(config_of(name, settings))
                self.wait(partial(machines.are_ready, name))
                self.assertEqual(self.voters(), set(NAMES))
            machines.write("n1", "last")

    def test_late_founder(self) -> None:
        """A founder that starts after the others is ready when it votes."""
        machines = self.machines = Machines(0)
        machines.start(*(config_of(name, "peers", founding_needs_all_peers=False) for name in ("n1", "n2")))
        self.wait(lambda: machines.are_ready("n1", "n2"))
        machines.start(config_of("n3", "peers"))
        self.wait(lambda: machines.are_ready("n3"))
        self.assertEqual(self.voters(), set(NAMES))

    def test_after_recovery(self) -> None:
        """The survivor of a recovery is ready alone, and each empty node when it votes."""
        machines = self.machines = Machines(0)
        machines.start(*(config_of(name, "peers") for name in NAMES))
        machines.settle()
        machines.wipe("n2", "n3")
        machines.recover("n1")
        for count, name in enumerate(NAMES, 1):
            machines.start(config_of(name, "peers"))
            self.wait(partial(machines.are_ready, name))
            self.assertEqual(self.voters(), set(NAMES[:count]))

    def test_former_member_returns(self) -> None:
        """A member that has lost its vote waits for it at its next start."""
        machines = self.begin(4)
        machines.stop("n1")
        self.wait_until_replaced()
        self.start_and_wait("n1")
        self.assertIn("n1", self.voters())

    def test_restart_while_waiting(self) -> None:
        """The node names the silent voter and serves meanwhile. A restart does not end the wait."""
        self.assertRegex(self.join_beside_silent_voter().is_ready()[1], "to lose their votes: n1$")
        self.machines.start(config_of("n4", "discovery"))
        self.assertFalse(self.machines.run(5, lambda: self.machines.are_ready("n4")))
        self.machines.write("n4", "served")

    def test_only_once(self) -> None:
        """After its first readiness, a silent voter does not delay a node, also after a restart."""
        machines = self.begin(4)
        machines.listed = lambda: machines.disks
        machines.settle()
        machines.make_leader("n2")
        machines.stop("n1")
        self.assertFalse(machines.run(5, lambda: not machines.are_ready("n4")))
        self.start_and_wait("n4")
        self.assertIn("n1", self.voters())

    def test_bounded_wait(self) -> None:
        """After its time the node is ready with an alarm, which ends when the silent voter has lost its vote."""
        self.patch(first_readiness, "WAIT_SECONDS", 10)
        node = self.join_beside_silent_voter()
        self.assertEqual((node.is_ready()[0], node.status()["alarms"]), (False, []))
        with capturedLogs() as events:
            self.machines.run(10)
        self.assertEqual((node.is_ready()[0], node.status()["alarms"]), (True, ["join_incomplete"]))
        self.assertEqual(sum(event.get("alarm") == "join_incomplete" for event in events), 1)
        self.assertRegex(self.doctor()[-1], "n4: join_incomplete.*stop no other voter")
        self.machines.listed = lambda: self.machines.running
        self.wait(lambda: not node.status()["alarms"])

    def test_others_do_not_wait(self) -> None:
        """A node that stays a learner does not wait, and one without discovery waits for no silent voter."""
        machines = self.begin()
        machines.listed = lambda: NAMES
        machines.make_leader("n2")
        machines.stop("n1")
        learner = {"id": "n4", "raft_addr": "n4:8082", "role": "learner"}
        machines.call("n2", lambda node: node.change_members(learner))
        machines.start(config_of("n4", "discovery"), config_of("n5", "join"))
        self.wait(lambda: machines.are_ready("n4", "n5"))
        self.assertEqual((self.members()["n1"], self.members()["n4"]), ("voter", "learner"))
