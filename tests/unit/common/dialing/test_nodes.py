"""Whole nodes on a virtual clock, whose host names have a slow or failing resolver."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.common.dialing import host_endpoint
from raftkv.kvstore import commands
from raftkv.server import peer_network
from raftkv.server.peer_network import PeerNetwork
from tests import marks
from tests.unit.starts import machines
from tests.unit.starts.machines import NAMES, Machines, config_of


class NodeTests(SynchronousTestCase):
    def setUp(self):
        self.machines = Machines(1)
        self.delays = dict.fromkeys(NAMES, 0.0)
        self.records = {name: f"127.0.0.{name[1]}" for name in NAMES}
        self.owners = {address: name for name, address in self.records.items()}
        self.dialled = []
        self.patch(machines._Network, "_connect_socket", PeerNetwork._connect_socket)
        self.patch(machines.Process, "_transport", lambda process, *parts: process.network.make_transport(*parts))
        self.patch(peer_network.secrets, "randbits", self.machines.random.getrandbits)
        self.patch(host_endpoint, "_resolve", self.resolve)
        self.patch(host_endpoint, "TCP4ClientEndpoint", self.endpoint)
        self.addCleanup(lambda: self.assertEqual(self.machines.errors, []))

    def resolve(self, clock, name, done):
        clock.callLater(self.delays[name], lambda: done([self.records[name]] if name in self.records else [], ""))

    def endpoint(self, clock, address, port, seconds):
        self.dialled.append(address)
        return self.machines.streams.client(f"{self.owners[address]}:{port}", clock._reactor)

    def start(self, *names, seconds=20):
        self.machines.start(*(config_of(name, "peers") for name in names))
        self.run_for(seconds)

    def run_for(self, seconds):
        self.machines.clock.advance(seconds)

    def status(self, name):
        return self.machines.running[name].node.status()

    def assert_all_write(self):
        results = []
        for process in self.machines.running.values():
            process.clock.run(partial(process.node.write, [commands.put(b"k", b"v")], results.append))
        self.run_for(5)
        self.assertEqual(
            [isinstance(each, Exception) for each in results], [False] * len(self.machines.running), results
        )

    @marks.long
    def test_empty_node(self):
        """Nodes found a cluster, and an empty one joins it, although each lookup takes five seconds."""
        self.delays = dict.fromkeys(NAMES, 5.0)
        self.start(*NAMES)
        self.machines.wipe("n3")
        self.start("n3", seconds=30)
        self.assert_all_write()

    @marks.long
    def test_slow_name_with_data(self):
        """Two empty nodes found no cluster while they look up the name of the one with data."""
        self.start(*NAMES)
        self.machines.wipe("n2", "n3")
        self.delays["n1"] = 10.0
        self.start("n2", "n3")
        self.assertEqual([self.status(name)["role"] for name in ("n2", "n3")], ["joining"] * 2)

    def test_reason(self):
        """An empty node reports the step that has failed for each peer."""
        del self.records["n2"]
        self.delays["n3"] = 50.0
        self.start("n1")
        _, reason = self.machines.running["n1"].node.is_ready()
        self.assertIn("n2:8082 (the host name cannot be resolved)", reason)
        self.assertIn("n3:8082 (the lookup of the host name has not finished)", reason)

    @marks.long
    def test_new_leader_without_dns(self):
        """If the leader dies while DNS is silent, both other nodes accept writes."""
        self.start(*NAMES)
        self.records, self.delays = {}, dict.fromkeys(NAMES, 20.0)
        self.machines.stop(self.status("n1")["leader"])
        self.run_for(8)
        self.assert_all_write()

    @marks.long
    def test_new_owner(self):
        """A last known address that leads to another node is dropped, and the member is found at its new one."""
        self.start(*NAMES)
        self.owners[self.records.pop("n3")] = "n2"
        self.machines.stop("n3")
        self.run_for(5)
        self.dialled.clear()
        self.run_for(30)
        self.assertEqual(self.dialled, [])
        self.records["n3"], self.owners["127.0.0.9"] = "127.0.0.9", "n3"
        self.start("n3", seconds=3)
        self.assert_all_write()
