"""What other machines get from a node by default, and with each waiver. The machines are network namespaces."""

import json
import shutil
import subprocess
import sys
from typing import Any

from tests.acceptance.host_networks import WAIVERS, make_network
from tests.functional.processes import RAFTKV, FunctionalTestCase, Node, environment, etcd_program
from tests.support.released.programs import released_program

HOSTS = ("n1", "n2", "n3")
WITHOUT_GUARD = "dbf46bb"  # 0.11.0, which lets a single node grow with any file
NATIVE = """
import sys
from twisted.internet.task import react
from raftkv.client.native import NativeClient

async def main(reactor):
    client = NativeClient(sys.argv[1], ca=sys.argv[2] or None, timeout=3)
    for call in (lambda: client.get("k"), lambda: client.delete("other")):
        try:
            print("served", await call())
        except Exception as error:
            print("refused", error)
    await client.close()

react(main)
"""
CLIENTS = """
import sys
from twisted.internet.task import deferLater, react
from raftkv.client import KVClient, NativeClient
from raftkv.errors import Unauthenticated

async def main(reactor):
    hosts = sys.argv[1:]
    for client in KVClient([f"http://{host}:8080" for host in hosts]), NativeClient([f"{host}:8081" for host in hosts]):
        try:
            for _ in range(20):
                await client.increment("n")
                await deferLater(reactor, 0.2)
            print("served")
        except Unauthenticated as error:
            print("refused" if "auth.anonymous: true" in str(error) else error)
        await client.close()

react(main)
"""


class MachinesTestCase(FunctionalTestCase):
    """Three machines for nodes, and one for clients."""

    def setUp(self) -> None:
        self.network = make_network(self, *HOSTS, "client")
        self.addresses = self.network.addresses
        super().setUp()

    def node_on(self, host: str, *, peers: tuple[str, ...] = (), **settings: Any) -> Node:
        """Return a node that listens on all interfaces of a machine."""
        node = self.make_node(host, httpAddr=":8080", rpcAddr=":8081", bindAddr=":8082", **settings)
        if peers:
            node.settings["raft"]["peers"] = {name: f"{self.addresses[name]}:8082" for name in peers}
        node.configure(raft={**node.settings["raft"], "advertisedAddr": f"{self.addresses[host]}:8082"})
        node.wrapper = self.network.wrapper(host)
        return node

    def with_tls(self, node: Node) -> Node:
        """Give a node a certificate for its address."""
        self.certs.create_authority()
        self.certs.add_node(node.name, [self.addresses[node.name]])
        node.configure(tls={"dir": f"certs/{node.name}"})
        return node

    def output(self, host: str, *command: object) -> str:
        """Run a command on a machine, and return all that it prints."""
        line = [*self.network.wrapper(host), *map(str, command)]
        done = subprocess.run(
            line, cwd=self.folder, env=environment(), input="password\n", capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    def curl(self, path: str, *options: object, host: str = "client", scheme: str = "http") -> str:
        """Return the response of n1 to a machine."""
        trust = ("--cacert", self.certs.authority_path) if scheme == "https" else ()
        url = f"{scheme}://{self.addresses['n1']}:8080{path}"
        return self.output(host, "curl", "-sS", "--noproxy", "*", "-m", "20", *trust, *options, url)

    def native(self, *, host: str = "client", ca: object = "") -> list[str]:
        """Return the outcomes of a read and a write at the RPC port of n1."""
        return self.output(host, sys.executable, "-c", NATIVE, f"{self.addresses['n1']}:8081", ca).splitlines()

    def readiness(self, node: Node) -> str:
        """Return what the health check of a node says."""
        try:
            return node.control("GET", "/health/ready").body.decode()
        except OSError:
            return ""

    def wait_serving(self, *nodes: Node) -> None:
        """Wait until nodes are ready."""
        for node in nodes:
            self.wait_until(lambda node=node: '"status":"ready"' in self.readiness(node), f"{node.name} to be ready")

    def serve(self, node: Node) -> Node:
        """Start a single node with one key."""
        node.start()
        self.wait_serving(node)
        self.assertEqual(node.control("PUT", "/v1/kv/k", b"secret").status, 200)
        return node

    def reload(self, node: Node, **settings: Any) -> None:
        """Change settings of a running node."""
        node.configure(**settings)
        response = node.control("POST", "/v1/reload")
        self.assertEqual((response.status, response.json.get("restart")), (200, []), response.body)


class SingleNodeTests(MachinesTestCase):
    workers = 0

    def test_plain_text(self) -> None:
        """Without further settings, a node serves its machine, and only health checks to others. Waivers add them."""
        node = self.serve(self.node_on("n1", httpWorkers=self.workers))
        self.assertIn("secret", self.curl("/v1/kv/k", host="n1"))
        self.assertEqual([line.split()[0] for line in self.native(host="n1")], ["served"] * 2)
        for path in ("/v1/kv/k", "/v1/snapshots/latest", "/metrics"):
            self.assertIn("tls.mode: plaintext", self.curl(path))
        self.assertIn('"ready"', self.curl("/health/ready"))
        self.assertIn("<html", self.curl("/", "-H", "Accept: text/html"))
        self.assertEqual(["tls.mode: plaintext" in line for line in self.native()], [True] * 2)
        raft_port = f"http://{self.addresses['n1']}:8082"
        self.assertIn("tls.mode: plaintext", self.output("client", "curl", "-sS", "--noproxy", "*", raft_port))
        etcdctl = (etcd_program("etcdctl"), "--endpoints", f"{self.addresses['n1']}:8080", "get", "k")
        self.assertIn("tls.mode: plaintext", self.output("client", *etcdctl))

        self.reload(node, tls={"mode": "plaintext"})
        self.assertIn("auth.anonymous: true", self.curl("/v1/kv/k"))
        self.assertIn("auth.anonymous: true", self.output("client", *etcdctl))
        self.assertEqual(["auth.anonymous: true" in line for line in self.native()], [True] * 2)

        self.reload(node, auth={"anonymous": True})
        self.assertIn("secret", self.curl("/v1/kv/k"))
        self.assertIn("secret", self.output("client", *etcdctl))
        self.assertEqual([line.split()[0] for line in self.native()], ["served"] * 2)

    def test_tls(self) -> None:
        """With TLS, another machine needs a certificate; the node's own does not."""
        self.serve(self.with_tls(self.node_on("n1", httpWorkers=self.workers)))
        self.assertIn("secret", self.curl("/v1/kv/k", host="n1", scheme="https"))
        self.output("client", *RAFTKV, "certs", "user", "job")
        certificate = ("--cert", "certs/users/job.crt", "--key", "certs/users/job.key")
        self.assertIn("secret", self.curl("/v1/kv/k", *certificate, scheme="https"))
        self.assertIn("auth.anonymous: true", self.curl("/v1/kv/k", scheme="https"))
        outcomes = self.native(ca=self.certs.authority_path)
        self.assertEqual(["auth.anonymous: true" in line for line in outcomes], [True] * 2)

    def test_foreign_host(self) -> None:
        """A node on all interfaces refuses a foreign name, and accepts that of its machine."""
        self.serve(self.node_on("n1", httpWorkers=self.workers))
        name = self.output("n1", "uname", "-n").strip()
        self.assertIn("secret", self.curl("/v1/kv/k", "-H", f"Host: {name}:8080", host="n1"))
        for agent in ("Mozilla/5.0", "curl"):
            self.assertIn("httpHosts", self.curl("/v1/kv/k", "-H", "Host: other.example", "-A", agent, host="n1"))


class WorkerTests(SingleNodeTests):
    workers = 1


class MemberTests(MachinesTestCase):
    def test_join(self) -> None:
        """A node of another machine cannot join a cluster that has not waived TLS."""
        first = self.serve(self.node_on("n1"))
        joiner = self.node_on("n2", join=[f"{self.addresses['n1']}:8081"])
        joiner.configure(tls={"mode": "plaintext"})
        joiner.start()
        self.wait_until(lambda: "only with TLS" in joiner.log() or "has caught up" in joiner.log(), "an answer")
        self.assertEqual([member["id"] for member in first.control("GET", "/v1/cluster").json["members"]], ["n1"])

    def test_members_only_in_the_data(self) -> None:
        """A node whose file names no member keeps its waiver at a reload, and needs it at a start."""
        waivers: dict[str, Any] = {"auth": {"anonymous": True}}
        first, joiner = (
            self.node_on("n1", **waivers),
            self.node_on("n2", join=[f"{self.addresses['n1']}:8081"], **waivers),
        )
        for node in (first, joiner):
            node.configure(tls={"mode": "plaintext"})
        self.serve(first)
        learner = {"id": "n2", "raft_addr": f"{self.addresses['n2']}:8082", "role": "learner"}
        self.assertEqual(first.control("POST", "/v1/cluster/members", learner).status, 200)
        self.serve(joiner)
        first.configure(tls=None)
        self.assertIn("tls.mode: plaintext", first.control("POST", "/v1/reload").json["error"]["message"])
        first.stop()
        first.start()
        self.assertEqual(first.wait(), 1)
        self.assertIn(f"the member at {self.addresses['n2']}:8082 is on another machine", first.log())

    def open_node(self, host: str, **settings: Any) -> Node:
        node = self.node_on(host, auth={"anonymous": True}, **settings)
        node.configure(tls={"mode": "plaintext"})
        return node

    def reload_with_peers(self, node: Node) -> None:
        peers = {name: f"{self.addresses[name]}:8082" for name in HOSTS}
        node.configure(raft={**node.settings["raft"], "peers": peers})
        self.assertEqual(node.control("POST", "/v1/reload").status, 200)

    def wait_for_voters(self, node: Node) -> None:
        def roles() -> list[str]:
            return [each["role"] for each in node.control("GET", "/v1/cluster").json.get("members", ())]

        self.wait_until(lambda: roles() == ["voter"] * 3, "three voters")

    def wait_for_alarms(self, node: Node, alarms: list[str]) -> None:
        self.wait_until(lambda: node.control("GET", "/v1/status").json["alarms"] == alarms, f"the alarms {alarms}")

    def assert_rejoins(self, node: Node) -> None:
        """Require that n1 gets its key again after the loss of its disk."""
        node.stop()
        shutil.rmtree(node.data_dir)
        self.serve(node)
        self.assertIn("kept", self.curl("/v1/kv/card"))

    def test_single_node_grows(self) -> None:
        """A single node refuses a voter on another machine, and grows without a restart once its file names it."""
        first = self.serve(self.open_node("n1"))
        self.curl("/v1/kv/card", "-X", "PUT", "-d", "kept")
        joiner = self.open_node("n2", join=[f"{self.addresses['n1']}:8081"])
        joiner.start()
        self.assertEqual(joiner.wait(), 70)
        self.assertIn("From one node to three", joiner.log())
        self.reload_with_peers(first)
        joiner.start()
        third = {"id": "n3", "raft_addr": f"{self.addresses['n3']}:8082"}
        self.wait_until(lambda: first.control("POST", "/v1/cluster/members", third).status == 200, "n3 to be added")
        self.open_node("n3", peers=HOSTS).start()
        self.wait_for_voters(first)
        self.assertNotIn("second cluster", first.log())
        self.wait_for_alarms(first, [])
        self.assert_rejoins(first)

    def test_grown_with_earlier_release(self) -> None:
        """The first node of a cluster that grew by ``raft.join`` has an alarm, until its file names the others."""
        first = self.open_node("n1")
        nodes = [first, *(self.open_node(host, join=[f"{self.addresses['n1']}:8081"]) for host in HOSTS[1:])]
        for node in nodes:
            node.start(first_path=released_program(WITHOUT_GUARD))
            self.wait_serving(node)
        self.curl("/v1/kv/card", "-X", "PUT", "-d", "kept")
        self.wait_for_voters(first)
        for node in nodes:
            node.stop()
        for node in nodes:
            node.start()
        self.wait_serving(*nodes)
        self.wait_for_alarms(first, ["would_bootstrap"])
        self.reload_with_peers(first)
        self.wait_for_alarms(first, [])
        self.assert_rejoins(first)

    def test_upgrade(self) -> None:
        """The files of 0.10.0 lack two settings. A node names each one, and serves the old data with them."""
        nodes = [self.node_on(host, peers=HOSTS) for host in HOSTS]
        for node in nodes:
            node.start(first_path=released_program("0.10.0"))  # the last release that needed no waivers
        self.wait_serving(*nodes)
        first = nodes[0]
        self.assertEqual(first.control("PUT", "/v1/kv/k", b"secret").status, 200)
        for node in nodes:
            node.stop()
        for node in nodes[1:]:
            node.configure(tls={"mode": "plaintext"}, auth={"anonymous": True})
            node.start()
        self.assertIn("tls.mode: plaintext", self.output("n1", *RAFTKV, "config", "check", first.path))
        first.start()
        self.assertEqual(first.wait(), 1)
        self.assertIn("tls.mode: plaintext", first.log().splitlines()[-1])

        first.configure(tls={"mode": "plaintext"})
        first.start()
        self.wait_until(lambda: "auth.anonymous: true" in self.curl("/health/ready"), "the reason")
        self.wait_logged(first, "this node is not ready: the cluster is open")
        self.assertIn("n1 is not ready", self.output("n1", *RAFTKV, "doctor"))
        self.reload(first, auth={"anonymous": True})
        self.wait_serving(first)
        for leader in ("n2", "n1"):
            self.assertEqual(first.control("POST", "/v1/cluster/transfer-leadership", {"to": leader}).status, 200)
            for host in HOSTS:
                self.assertIn(
                    "revision", self.output("client", *RAFTKV, "set", "a", "b", "--json", "-a", self.addresses[host])
                )

        self.assertIn("secret", self.curl("/v1/kv/k"))
        checks = json.loads(self.output("client", *RAFTKV, "doctor", "--json", "-a", self.addresses["n2"]))["checks"]
        named = [
            check["message"].partition(": ")[2].partition(":")[0] for check in checks if check["check"] == "access"
        ]
        self.assertEqual(named, ["plaintext on n1, n2 and n3", "true on n1, n2 and n3"])
        warnings = json.loads(self.output("n1", *RAFTKV, "config", "check", "--json", first.path))["warnings"]
        self.assertEqual([warning["key"] for warning in warnings], ["tls.mode", "auth.anonymous"])


class ProcedureTests(MachinesTestCase):
    """The manual's procedures, on a cluster with both waivers."""

    def setUp(self) -> None:
        super().setUp()
        self.members = [self.node_on(host, peers=HOSTS) for host in HOSTS]
        for node in self.members:
            node.configure(**WAIVERS)
            node.start()
        self.wait_serving(*self.members)
        first = self.members[0]
        self.assertEqual(first.control("PUT", "/v1/kv/k", b"secret").status, 200)
        alice = {"roles": ["admin"], "password": "password"}
        self.assertEqual(first.control("PUT", "/v1/auth/users/alice", alice).status, 200)

    def test_closing(self) -> None:
        """Another machine is served after each step of "Close a running cluster", and in the end only with a login."""
        for node in self.members:
            self.reload(self.with_tls(node), tls={"dir": f"certs/{node.name}", "mode": "migrating"})
        self.assertIn("secret", self.curl("/v1/kv/k"))
        for node in self.members:
            self.reload(node, tls={"dir": f"certs/{node.name}"})
        login = ("-u", "alice:password")
        self.wait_until(lambda: "secret" in self.curl("/v1/kv/k", scheme="https"), "a read with TLS")
        self.assertIn('"open":false', self.curl("/v1/auth/close", *login, "-X", "POST", scheme="https"))
        self.assertIn("unauthenticated", self.curl("/v1/kv/k", scheme="https"))
        for node in self.members:
            self.reload(node, auth=None)
        self.wait_serving(*self.members)
        self.assertIn("secret", self.curl("/v1/kv/k", *login, scheme="https"))

    def test_lost_majority(self) -> None:
        """A closed cluster without TLS gets its members back after a recovery, and stays closed meanwhile."""
        survivor, *lost = self.members
        self.assertEqual(survivor.control("POST", "/v1/auth/close", {"plaintext": True}).status, 200)
        self.assertIn("unauthenticated", self.curl("/v1/kv/k"))
        for node in self.members:
            node.stop()
        self.output("n1", *RAFTKV, "recover", survivor.data_dir, "--force-new-cluster", "--node-id", "n1", "--yes")
        survivor.start()
        self.wait_serving(survivor)
        for node in lost:
            shutil.rmtree(node.data_dir)
            node.start()
        self.wait_serving(*lost)
        self.assertEqual(len(survivor.control("GET", "/v1/cluster").json["members"]), 3)
        self.assertIn("unauthenticated", self.curl("/v1/kv/k"))
        self.assertIn("secret", self.curl("/v1/kv/k", "-u", "alice:password"))


class MissingWaiverTests(MachinesTestCase):
    """An open cluster in which one node lacks ``auth.anonymous``. The clients get its address first."""

    def clients(self, *hosts: str) -> list[str]:
        return self.output("client", sys.executable, "-c", CLIENTS, *map(self.addresses.get, hosts)).splitlines()

    def test_other_addresses(self) -> None:
        """The other nodes serve them, also if that node leads. Without these, they get its refusal."""
        first, *others = (self.node_on(host, peers=HOSTS, auth={"anonymous": host != "n1"}) for host in HOSTS)
        for node in self.nodes:
            node.configure(tls={"mode": "plaintext"})
            node.start()
        self.wait_serving(*others)
        notes = [self.output(node.name, *RAFTKV, "config", "check", node.path) for node in self.nodes]
        self.assertEqual(["need a login" in each for each in notes], [True, False, False])
        self.assertIn("or auth.anonymous: true", notes[0])
        self.assertIn("HTTP/1.1 401", self.curl("/v1/kv/k", "-i"))
        addresses = ",".join(map(self.addresses.get, HOSTS))
        for leader in ("n2", "n1"):
            self.assertEqual(first.control("POST", "/v1/cluster/transfer-leadership", {"to": leader}).status, 200)
            self.assertEqual(self.clients(*HOSTS), ["served"] * 2)
            self.assertEqual(self.clients("n2"), ["served"] * 2)
            self.assertRegex(self.output("client", *RAFTKV, "get", "n", "-a", addresses), r"^\d+$")
            self.assertIn("n1 is not ready", self.output("client", *RAFTKV, "doctor", "-a", addresses))
        self.assertEqual(self.clients("n1"), ["refused"] * 2)
        self.assertEqual(self.clients("n1", "client"), ["refused"] * 2)  # no node runs at the second address
