"""A client that compacts regularly through etcd's API decides how much history there is."""

from dataclasses import replace

from raftkv.errors import Overloaded
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.kvstore import commands
from tests import marks
from tests.unit.etcd.simulated_etcd import EtcdTestCase
from tests.unit.server.trio import NAMES

TIER = marks.long


class ClientCompactionTests(EtcdTestCase):
    """The leader keeps five revisions by itself."""

    settings = replace(EtcdTestCase.settings, history_max_revisions=5)

    def churn(self) -> int:
        """Write more revisions than are kept even for pages, and return the compact revision afterwards."""
        self.native(*(commands.put(b"k", b"%d" % number) for number in range(30)))
        self.run_for(2.5)
        return self.replica(self.node).state().compact_revision

    def test_below_automatic_compaction(self) -> None:
        """The first call for a revision succeeds although the leader was faster, and a repeat fails, as in etcd."""
        self.assertGreater(self.churn(), 3)
        for revision in (0, 2, 3):
            self.call("Compact", revision=revision)
        for revision in (-1, 0, 2, 3):
            self.assert_fails(11, "has been compacted", "Compact", revision=revision)
        self.assert_fails(11, "future revision", "Compact", revision=99)

    def test_simultaneous_calls(self) -> None:
        """Of the calls for one revision, only the first in the log succeeds, whichever nodes receive them."""
        discarded = self.churn() - 1
        for revision in (discarded, self.replica(self.node).revision()):
            calls = []
            for self.node in NAMES * 2:
                calls.append(self.begin("Compact", revision=revision))
            self.wait(lambda calls=calls: all(calls))
            errors = [outcome.message for (outcome,) in calls if isinstance(outcome, EtcdError)]
            self.assertEqual(errors, ["etcdserver: mvcc: required revision has been compacted"] * 5)

    def test_overtaken(self) -> None:
        """A call fails if one for a later revision comes first in the log."""
        self.churn()
        latest = self.replica(self.node).revision()
        first, second = (self.begin("Compact", revision=revision) for revision in (latest, latest - 1))
        self.wait(lambda: first and second)
        self.assertEqual((type(first[0]), second[0].code), (dict, 11))

    def test_regular_calls(self) -> None:
        """After the second call, no leader compacts, even after all nodes have restarted."""
        self.call("Compact", revision=self.churn() + 1)
        self.assertGreater(revision := self.churn(), 30)
        self.call("Compact", revision=revision + 1)
        self.assertEqual(self.churn(), revision + 1)
        for name in NAMES:
            self.cluster.crash(name, power_loss=True)
        for name in NAMES:
            self.cluster.start(name)
        self.stabilize()
        self.assertEqual(self.churn(), revision + 1)

    def test_no_session_left(self) -> None:
        """The history is compacted even if the call cannot be remembered."""
        revision = self.churn() + 1
        self.patch(self.api._authorizer, "write_as_node", lambda commands, done: done(Overloaded()))
        self.call("Compact", revision=revision)
        self.assertEqual(self.replica(self.cluster.leader()).state().compact_revision, revision)
