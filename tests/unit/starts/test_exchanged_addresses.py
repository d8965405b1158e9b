"""Members that exchange their addresses and lose their disks."""

from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.unit.starts.machines import Machines, config_of

TIER = marks.long

PEERS = {f"n{number}": f"n{number}:8082" for number in range(1, 6)}


class ExchangeTests(SynchronousTestCase):
    def test_both_disks_lost(self) -> None:
        """Each node is refused for the other's address. The error names the way out, and that works."""
        machines = Machines(1)
        machines.start(*(replace(config_of(name, "peers"), peers=PEERS) for name in PEERS))
        machines.settle()
        machines.make_leader("n1")
        machines.write("n1", "k")
        machines.wipe("n4", "n5")
        peers = {**PEERS, "n4": "n5:8082", "n5": "n4:8082"}
        moved = {}
        for name, other in (("n4", "n5"), ("n5", "n4")):
            moved[name] = replace(config_of(other, "peers"), node_id=name, data_dir=name, peers=peers)
            machines.start(moved[name])
            self.assertRaisesRegex(Exception, f"raftkv member remove {other}", machines.run, 12)
            machines.errors.clear()
            machines.stop(name)
        machines.call("n1", lambda node: node.change_members({"remove": ["n4"]}))
        for name in ("n5", "n4"):
            machines.start(moved[name])
            machines.settle()
            self.assertEqual(machines.keys(name), {"k"})
