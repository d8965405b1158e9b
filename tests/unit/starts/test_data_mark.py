"""Starts of nodes that have the file ``has-data``."""

from itertools import combinations
from pathlib import Path
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import ConfigurationError
from raftkv.offline.archive_replay import RebuiltState
from raftkv.offline.backup_restore import restore
from raftkv.server.node_identity import has_begun
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.unit.starts.machines import LOG, NAMES, Machines, config_of

TIER = marks.long


class MarkedTestCase(SynchronousTestCase):
    """A cluster with one key, whose nodes are marked."""

    settings = "peers"
    names: tuple[str, ...] = NAMES

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()
        self.configs = {name: config_of(name, self.settings, data_mark_path=str(self.folder / name)) for name in NAMES}
        self.machines = Machines(0)
        self.start(*self.names)
        self.machines.settle()
        self.machines.write("n1", "card")
        self.mark(*self.names)

    def start(self, *names: str) -> None:
        self.machines.start(*(self.configs[name] for name in names))

    def mark(self, *names: str) -> None:
        """Leave the mark on only these nodes."""
        for name in NAMES:
            (self.folder / name).unlink(missing_ok=True)
        for name in names:
            (self.folder / name).touch()

    def begun(self) -> list[str]:
        return [name for name, disk in self.machines.disks.items() if has_begun(disk)]

    def restore_all(self) -> None:
        """Replace the directory of each node by a backup of its state."""
        nodes = {name: self.machines.node(name) for name in self.names}
        term = nodes["n1"].status()["term"]
        self.machines.wipe(*nodes)
        for name, node in nodes.items():
            backup = RebuiltState(store=node.state(), cluster_id=node.identity.cluster_id, term=term)
            disk = self.machines.disks[name] = MemoryDisk(name)
            config = config_of(name, "peers" if len(nodes) > 1 else "none")
            restore(disk, backup, config=config, margin=1000, token="", make_id=self.machines.make_id, settings=LOG)

    def assert_has_key(self) -> None:
        self.machines.settle()
        for name in self.names:
            self.assertEqual(self.machines.keys(name), {"card"})


class PeersTests(MarkedTestCase):
    def test_all_emptied(self) -> None:
        """One mark prevents a bootstrap, also with restarts at any moment."""
        for marked in (each for count in (1, 2, 3) for each in combinations(NAMES, count)):
            random = Random(str(marked))
            self.machines.wipe(*NAMES)
            self.mark(*marked)
            for name in (*random.sample(NAMES, 3), *random.choices(NAMES, k=3)):
                self.start(name)
                self.machines.run(random.choice((0, 0.5, 2)))
            self.machines.run(15)
            self.assertEqual(self.begun(), [], marked)

    def test_remedies(self) -> None:
        """A waiting node names the remedies. After the removal of the marks, the nodes bootstrap without a restart."""
        self.machines.wipe(*NAMES)
        self.start(*NAMES)
        self.machines.run(10)
        reason = self.machines.node("n2").is_ready()[1]
        self.assertRegex(reason, r"n2 has lost its data.*n3:8082 \(empty data directory\).*--restore.*--new-cluster")
        self.assertIn(f"remove {self.folder / 'n2'} ", reason)
        self.mark()
        self.machines.settle()
        self.assertEqual(self.machines.keys("n1"), set())

    def test_one_emptied(self) -> None:
        """Each node in turn loses its disk, and rejoins by itself."""
        for name in NAMES:
            self.machines.wipe(name)
            self.start(name)
            self.assert_has_key()

    def test_emptied_node_starts_first(self) -> None:
        """A node that has asked for the operator rejoins by itself when the others return."""
        self.machines.stop(*NAMES)
        self.machines.wipe("n1")
        self.start("n1")
        self.machines.run(10)
        self.assertIn("--restore", self.machines.node("n1").is_ready()[1])
        self.start("n2", "n3")
        self.assert_has_key()

    def test_restored(self) -> None:
        """Restored nodes start."""
        self.restore_all()
        self.start(*NAMES)
        self.assert_has_key()


class DiscoveryTests(PeersTests):
    settings = "discovery"


class AloneTests(MarkedTestCase):
    settings = "none"
    names = ("n1",)

    def test_emptied(self) -> None:
        """A cluster of one refuses each start without its data, until the mark is removed."""
        self.machines.wipe("n1")
        for _ in range(2):
            self.assertIn("--new-cluster", str(self.assertRaises(ConfigurationError, self.start, "n1")))
        self.mark()
        self.start("n1")
        self.machines.settle()

    def test_emptied_with_discovery(self) -> None:
        """With ``discovery.expect: 1``, it waits."""
        self.machines.wipe("n1")
        self.machines.listed = lambda: self.names
        self.machines.start(config_of("n1", "discovery", discovery_expect=1, data_mark_path=str(self.folder / "n1")))
        self.machines.run(15)
        self.assertEqual(self.begun(), [])
        self.mark()
        self.machines.settle()

    def test_with_data(self) -> None:
        """It starts with its data, and after a restore."""
        self.start("n1")
        self.assert_has_key()
        self.restore_all()
        self.start("n1")
        self.assert_has_key()
