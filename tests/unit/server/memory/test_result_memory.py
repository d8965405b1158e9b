"""Writes that return records wait for the memory of their results."""

from dataclasses import replace

from raftkv.config import Limits
from raftkv.errors import LimitReached, Overloaded, ShuttingDown
from raftkv.kvstore import commands
from tests import marks
from tests.unit.server.proposals_test_case import ProposalsTestCase

READING = commands.transaction([], [commands.delete(b"k"), commands.range_of(b"a", b"z", 10, 0)])
BY_VALUE = commands.transaction([], [commands.sorted_range(b"a", b"z", sort_by=commands.TARGET_VALUE)])


class ResultMemoryTests(ProposalsTestCase):
    """The account has room for the results of two writes."""

    limits = replace(ProposalsTestCase.limits, max_pending_bytes=2**20)

    def setUp(self):
        super().setUp()
        self.account.resize(2**20)
        for name in "abc":
            self.submit(name, READING)
        self.proposals.gather()

    def test_waits_for_earlier_results(self):
        """The third write is proposed when the others are answered; a delete does not wait."""
        self.submit("delete", commands.delete(b"k"))
        self.proposals.gather()
        for entry in [*self.node.log]:
            self.commit(entry)
        self.assertEqual([*self.answers], ["a", "b", "delete"])
        self.proposals.gather()
        self.commit(self.node.log[-1])
        self.assertEqual(self.answers["c"][0][0], commands.OK)

    def test_bounded_wait(self):
        """A write that has waited for long is refused, and never proposed."""
        self.clock.advance(self.limits.leader_wait_seconds)
        self.proposals.tick()
        self.assertEqual((type(self.answers["c"]), self.answers["c"].outcome), (Overloaded, "not_applied"))
        self.commit(self.node.log[0])
        self.proposals.gather()
        self.assertEqual((len(self.node.log), self.proposals.pending_commands), (1, 0))

    def test_stop(self):
        """A stopping node refuses the writes that wait."""
        stopped = self.proposals.refuse()
        self.assertIsInstance(self.answers["c"], ShuttingDown)
        self.commit(self.node.log[0])
        self.successResultOf(stopped)

    def test_abandon(self):
        """After a failure, only the proposed writes have an unknown outcome."""
        self.proposals.abandon()
        self.assertEqual([self.answers[name].outcome for name in "abc"], ["unknown", "unknown", "not_applied"])

    def test_sorting_by_value(self):
        """With an engine, every node would hold all values of the range. That is refused if they may not fit."""
        self.store.records.large_bytes = 1024
        self.submit("few", BY_VALUE)
        self.assertNotIn("few", self.answers)
        self.store.apply(1, commands.pack_batch(0, 0, [commands.put(b"k", bytes(2**20))]))
        self.submit("sorted", BY_VALUE)
        self.assertIsInstance(self.answers["sorted"], LimitReached)

    def test_sorting_at_old_revision(self):
        """At an old revision, the values that were replaced since then count too, and nothing else."""
        past = commands.sorted_range(b"a", b"z", revision=1, sort_by=commands.TARGET_VALUE)
        self.store.records.large_bytes = 1024
        self.store.apply(1, commands.pack_batch(0, 0, [commands.put(b"k", b"1"), commands.put(b"k", b"2")]))
        self.submit("few", commands.transaction([], [past]))
        self.assertNotIn("few", self.answers)
        self.store.apply(2, commands.pack_batch(0, 0, [commands.put(b"k", bytes(2**20)), commands.delete(b"k")]))
        self.submit("sorted", commands.transaction([], [past]))
        self.assertIsInstance(self.answers["sorted"], LimitReached)


class LargeAccountTests(ProposalsTestCase):
    """The account has 2 GiB, which is room for the largest results of 1,024 reads of a key."""

    limits = Limits()

    def setUp(self):
        super().setUp()
        self.account.resize(2 * 2**30)

    def in_session(self, name, client_id, command):
        self.submit(name, commands.in_session(client_id, len(self.answers) + self.proposals.pending_commands, command))

    def finish(self):
        while self.proposals.pending_commands:
            self.proposals.gather()
            for entry in self.node.log[self.store.applied_index :]:
                self.commit(entry)

    def test_burst(self):
        """Of 600 transactions that can each read 4 MiB, only those that fit are proposed at once; none is refused."""
        for number in range(600):
            self.submit(str(number), commands.transaction([], [commands.delete(b"k"), *[commands.get(b"v")] * 4]))
        self.proposals.gather()
        self.assertEqual(self.proposals.proposed_commands, 384)
        self.finish()
        self.assertEqual({results[0][0] for results in self.answers.values()}, {commands.OK})

    def test_range_of_one_key(self):
        """A range of one key, or with a limit of one, expects one value."""
        for number in range(500):
            self.submit(f"key {number}", commands.transaction([], [commands.sorted_range(b"k", b"k\0")]))
            self.submit(f"first {number}", commands.transaction([], [commands.sorted_range(b"a", b"z", 1)]))
        self.proposals.gather()
        self.assertGreaterEqual(self.proposals.proposed_commands, 1000)

    def test_order_of_a_session(self):
        """The later writes of a session wait with its transactions. Keepalives and other sessions do not."""
        for number in range(400):
            self.in_session(str(number), b"one", READING)
        self.in_session("later", b"one", commands.put(b"k", b""))
        self.in_session("keepalive", b"one", commands.keepalive(1))
        self.in_session("other", b"two", commands.put(b"k", b""))
        self.finish()
        self.assertEqual([*self.answers][-2:], ["399", "later"])
        self.assertLess([*self.answers].index("keepalive"), [*self.answers].index("399"))
        self.assertLess([*self.answers].index("other"), [*self.answers].index("399"))


@marks.long
class SmallRecordTests(ProposalsTestCase):
    limits = replace(ProposalsTestCase.limits, max_pending_bytes=2**20)

    def test_many_small_records(self):
        """Writes whose results can have very many records pass one at a time, although their bytes would fit."""
        self.submit("puts", commands.transaction([], [commands.put(b"k%d" % number, b"") for number in range(500)]))
        self.proposals.gather()
        self.commit(self.node.log[0])
        self.account.resize(32 * 2**20)
        for name in "ab":
            self.submit(name, commands.transaction([], [commands.range_of(b"a", b"z", 1000)] * 100))
        for answered in (["puts", "a"], ["puts", "a", "b"]):
            self.proposals.gather()
            self.commit(self.node.log[-1])
            self.assertEqual([*self.answers], answered)


class StalledReaderTests(ProposalsTestCase):
    """Unread responses have left room for the result of one write."""

    limits = replace(ProposalsTestCase.limits, max_pending_bytes=2**20, leader_wait_seconds=1)

    def test_readers_give_way(self):
        """They are dropped for the further writes, before these are refused."""
        self.account.resize(32 * 2**20)
        unread = [4 * 2**20] * 5
        self.account.responses.count(lambda: sum(unread), unread.pop)
        for name in "abcd":
            self.submit(name, READING)
        self.clock.advance(0.9)
        self.proposals.tick()
        self.proposals.gather()
        self.assertEqual((self.proposals.proposed_commands, len(unread)), (3, 3))
