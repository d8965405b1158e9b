"""etcd's JSON gateway on real nodes: beside a real etcd, and under the clients that use it."""

import subprocess
import sys
from random import Random

import msgspec

from tests import marks
from tests.functional.canaries import PASSWORD
from tests.functional.processes import FunctionalTestCase, Node, environment, require_package
from tests.unit.etcd.etcd_model import BY_NAME, EtcdModel, RandomRequests, comparable
from tests.unit.etcd.simulated_etcd import ANY_REQUEST


class GatewayTests(FunctionalTestCase):
    """One node."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)

    def test_like_etcd(self) -> None:
        """B104: raftkv, a real etcd and the model of the simulated tests give the same JSON for random requests."""
        etcd, model = self.start_etcd("--unsafe-no-fsync"), EtcdModel()
        requests = RandomRequests(Random(1), model)
        for _ in range(400):
            name, request = requests.draw()
            path, document = BY_NAME[name].gateway_paths[0], msgspec.to_builtins(BY_NAME[name].request.to_json(request))
            ours, theirs = (each.request("POST", path, document) for each in (self.node, etcd))
            expected = model.apply(name, request)
            self.assertEqual(comparable(theirs.json), expected, f"etcd: {name} {request}")
            self.assertEqual(comparable(ours.json), expected, f"raftkv: {name} {request}")
            self.assertEqual((ours.status, ours.json.get("code")), (theirs.status, theirs.json.get("code")))

    @marks.more_programs
    def test_switched_off(self) -> None:
        """``/version`` takes no revision, and with ``etcdApi: false`` the routes do not exist."""
        self.assertEqual((self.node.request("GET", "/version").status, self.node.status()["revision"]), (200, 0))
        self.node.kill()
        self.node.configure(etcdApi=False)
        self.node.start()
        self.wait_ready(self.node)
        for method, path in (("GET", "/version"), ("POST", "/v3/kv/range")):
            self.assertEqual(self.node.request(method, path).status, 404)


class ClientTests(FunctionalTestCase):
    """The programs of :mod:`tests.functional.gateway_clients`."""

    def run_client(self, name: str, node: Node, *arguments: str) -> None:
        """Run one in a process of its own, since these libraries leave threads behind."""
        require_package("tooz" if name == "openstack" else name)
        command = [sys.executable, "-m", "tests.functional.gateway_clients", name, str(node.http_port), *arguments]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=90, check=False)
        self.assertEqual(done.returncode, 0, done.stderr + self.logs())

    @marks.more_programs
    def test_three_nodes(self) -> None:
        """etcd3gw, tooz and Patroni work unmodified; Patroni keeps its leader key when our leader is killed."""
        nodes = self.make_cluster()
        leader = self.leader(nodes)
        self.run_client("openstack", next(node for node in nodes if node is not leader))
        assert leader.process is not None
        self.run_client("patroni", leader, f"victim={leader.process.pid}")

    def test_closed_cluster(self) -> None:
        """B109: every route refuses a client without credentials. Patroni logs in, and needs only its prefix."""
        (node,) = self.make_cluster(1)
        foreign_page = {"Host": "other.example", "User-Agent": "Mozilla/5.0"}  # refused even while the cluster is open
        self.assertEqual(node.request("POST", "/v3/kv/put", ANY_REQUEST, headers=foreign_page).status, 403)
        for method, path, document in (
            ("PUT", "roles/db", {"grants": [{"prefix": "/service/db/", "rights": ["read", "write"]}]}),
            ("PUT", "users/db", {"roles": ["db"], "password": PASSWORD}),
            ("PUT", "users/root", {"roles": ["admin"], "password": PASSWORD}),
            ("POST", "close", {}),
        ):
            self.assertEqual(node.control(method, f"/v1/auth/{path}", document).status, 200)
        for name, each in BY_NAME.items():
            for path in each.gateway_paths:
                response = node.request("POST", path, ANY_REQUEST)
                self.assertEqual(response.status, 400, path)
                self.assertIn(
                    b"authentication failed" if name == "Authenticate" else b"user name is empty", response.body
                )
        self.assertEqual(node.control("GET", "/v1/status").json["revision"], 0)
        self.run_client("patroni", node, "username=db", f"password={PASSWORD}")
