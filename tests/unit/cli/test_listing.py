"""The pages of the commands that list keys."""

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client.fakecluster import FakeCluster

TIER = marks.long


class ListingTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = FakeCluster(nodes=1)
        self.addCleanup(self.cluster.close)

    def lines(self, *arguments):
        done = CliRunner().invoke(main, [*arguments, "-a", self.cluster.addresses[0], "--timeout", "60s"])
        self.assertEqual(done.exit_code, 0, done.output[-300:])
        return done.stdout.splitlines()

    def test_large_values(self):
        """Values that exceed a response are listed, also with a limit and between folders."""
        keys = [f"p/{number}" for number in range(8)]
        for key in keys:
            self.cluster.apply(commands.put(key.encode(), b"\1" * 1536 * 1024))  # six times as long in JSON
        self.cluster.apply(commands.put(b"p/0/x", b""))
        for arguments, expected in (
            (("get", "--prefix", "p/"), [keys[0], "p/0/x", *keys[1:]]),
            (("ls", "--values", "--limit", "9", "p/"), [keys[0], "p/0/", *keys[1:]]),
        ):
            self.assertEqual([line.partition("\t")[0] for line in self.lines(*arguments)], expected)

    def test_many_keys_and_folders(self):
        """Each name is listed once and in order, and a limit is the size of the only page."""
        keys = [f"{number:04}" + ("/x" if number % 9 == 0 else "") for number in range(4000)]
        self.cluster.apply(*(commands.put(key.encode(), b"") for key in keys))
        self.assertEqual(self.lines("ls", "-r"), keys)
        self.assertEqual(self.lines("ls"), [key.removesuffix("x") for key in keys])
        self.cluster.seen.clear()
        self.assertEqual(self.lines("ls", "-r", "--limit", "3"), keys[:3])
        self.assertEqual([seen.request.query["limit"] for seen in self.cluster.seen], ["3"])
