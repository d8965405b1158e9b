"""Each source with and without TLS, with all clients; and sources that fail or need credentials."""

import shutil
import signal
from typing import Any

from raftkv.client import Discovery, sync
from tests.functional.canaries import PASSWORD
from tests.functional.discovering import DiscoveryTestCase
from tests.functional.processes import Node, free_port


class ChangedAddressTests(DiscoveryTestCase):
    """B94: one file founds a cluster of three, which returns with its clients after all addresses have changed."""

    async def test_dns(self) -> None:
        """Through DNS; afterwards, a node that has lost its disk joins again."""
        node, *_ = await self.found_and_move(self.names.source)
        node.kill()
        shutil.rmtree(node.data_dir)
        self.start(node)
        self.assertEqual(node.get("n"), "10")

    async def test_dns_with_tls(self) -> None:
        """Through DNS with TLS; a login stays valid when the source lists other addresses."""
        nodes = await self.found_and_move(self.names.source, tls=True)
        nodes[0].control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": PASSWORD})
        self.assertEqual(nodes[0].control("POST", "/v1/auth/close", {}).status, 200)
        self.variables = {
            "RAFTKV_DISCOVER": self.names.source,
            "RAFTKV_CA": str(self.certs.authority_path),
            "XDG_CONFIG_HOME": str(self.folder),
        }
        self.publish(nodes[:1])
        self.call("login root", data=PASSWORD)
        self.publish(nodes[1:])
        self.assertEqual(self.call("incr n"), "11\n")

    async def test_etcd(self) -> None:
        """Through etcd."""
        etcd = self.start_etcd()
        await self.check_loss_of_source(etcd, f"etcd:{etcd.url}/kv")

    async def test_etcd_with_tls(self) -> None:
        """Through etcd, with TLS."""
        await self.found_and_move(f"etcd:{self.start_etcd().url}/kv", tls=True)

    async def test_consul(self) -> None:
        """Through Consul."""
        consul = self.start_consul()
        await self.check_loss_of_source(consul, f"consul:{consul.url}/kv")

    async def test_consul_with_tls(self) -> None:
        """Through Consul, whose checks pass with TLS, and fail for a dead node."""
        consul = self.start_consul()
        nodes = await self.found_and_move(f"consul:{consul.url}/kv", tls=True)
        nodes[0].kill()

        def checks() -> Any:
            found = consul.request("GET", "/v1/agent/checks").json.values()
            return sorted(check["Status"] for check in found if check["Output"])

        self.wait_until(lambda: checks() == ["critical", "passing", "passing"], "the checks")

    def test_existing_cluster(self) -> None:
        """A cluster of ``raft.peers`` changes to the shared file, which cannot restore a backup by itself."""
        before = self.make_cluster()
        before[0].set("k", "v")
        self.call(f"snapshot save {self.folder}/backup -a {before[0].url}")
        for node in before:
            node.stop()
        nodes = self.make_nodes(self.names.source)
        self.start(*nodes)
        self.assertEqual(nodes[2].get("k"), "v")
        variables = {"NODE": "new", **{name: str(free_port()) for name in ("HTTP", "RPC", "RAFT")}}
        done = self.raftkv("snapshot", "restore", "backup", "--config", "shared.yaml", variables=variables)
        self.assertIn("a restore needs the members", done.stderr)

    async def check_loss_of_source(self, server: Node, source: str) -> None:
        """Also check that the cluster and its clients work without the source, and that nodes register again."""
        nodes = await self.found_and_move(source)
        # Only the leader or the source can name the other follower.
        self.wait_until(lambda: not any(node.status()["unreachable"] for node in nodes), "all connections")
        with sync.KVClient(discover=source) as client:
            client.increment("n")
            server.kill()
            self.leader(nodes).kill()
            client.increment("n")
        shutil.rmtree(server.data_dir, ignore_errors=True)
        server.start()
        self.assertEqual(self.call(f"get n --discover {source} --timeout 40"), "12")


class SourceProblemTests(DiscoveryTestCase):
    """B95: nodes wait, report why, and continue."""

    def test_wrong_records(self) -> None:
        """The source is empty, malformed, lists too many nodes, or only ready ones."""
        nodes = self.make_nodes(self.names.source, 4)
        self.publish([])
        for node in nodes:
            node.start()
        self.wait_for_reason(nodes[0], "it lists no nodes")
        self.names.garbage = b"garbage"
        self.wait_for_reason(nodes[0], "no answer within")
        self.names.garbage = b""
        self.names.publish(raft=[nodes[1].http_port])
        self.wait_for_reason(nodes[0], "this is the HTTP port")
        self.publish(nodes[1:3])
        self.wait_for_reason(nodes[0], "must also list nodes that are not ready")
        self.assertEqual(nodes[0].stop(), 0)
        nodes[0].start()
        self.publish(nodes)
        self.wait_for_reason(nodes[0], "found 4 of 3")
        self.publish(nodes[:3])
        self.wait_ready(*nodes, limit_seconds=60)
        self.assertEqual(len({node.status()["cluster_id"] for node in nodes}), 1)

    def test_slow_etcd_with_password(self) -> None:
        """etcd is suspended, and then refuses a wrong password."""
        etcd = self.start_etcd("--bcrypt-cost", "4")
        for path, body in {
            "user/add": {"name": "root", "password": PASSWORD},
            "user/grant": {"user": "root", "role": "root"},
            "enable": {},
        }.items():
            self.assertEqual(etcd.request("POST", f"/v3/auth/{path}", body).status, 200)
        self.check_credentials(etcd, f"etcd:{etcd.url}/kv", f"root:{PASSWORD}", "authentication failed")

    def test_slow_consul_with_token(self) -> None:
        """Consul is suspended, and then refuses a wrong token."""
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": PASSWORD, "agent": PASSWORD}}
        consul = self.start_consul(acl=acl, primary_datacenter="dc1")
        self.check_credentials(consul, f"consul:{consul.url}/kv", PASSWORD, "status 403")

    def check_credentials(self, server: Node, source: str, credentials: str, refusal: str) -> None:
        """Correct the token file while a node waits."""
        file = self.folder / "token"
        [node] = self.make_nodes(source, 1, expect=1, tokenFile="token")
        node.start()
        self.assertNotEqual(node.wait(), 0)
        self.assertIn("discovery.tokenFile", node.log())
        file.write_text("root:wrong")
        server.signal(signal.SIGSTOP)
        node.start()
        self.wait_for_reason(node, "no answer within")
        server.signal(signal.SIGCONT)
        self.wait_for_reason(node, refusal)
        file.write_text(credentials + "\n")
        self.wait_ready(node)
        with sync.KVClient(discover=Discovery(source, token_file=file)) as client:
            client.set("k", "v")
        self.assertEqual(self.call(f"get k --discover {source}", RAFTKV_DISCOVER_TOKEN_FILE=str(file)), "v")

    def test_https_source(self) -> None:
        """An ``https`` source, here another raftkv, is verified with the cluster's CA; ``announce`` can be off."""
        registry = self.make_node("registry", tls=True)
        self.start(registry)
        source = f"etcd:{registry.url}/kv"
        [node] = self.make_nodes(source, 1, tls=True, expect=1, announce=False)
        node.start()
        self.wait_for_reason(node, "it lists no nodes")
        node.kill()
        self.assertIsNone(registry.get("kv/members/n1"))
        node.path.write_text(node.path.read_text().replace("false", "true"))
        self.start(node)
        self.assertEqual(self.call(f"incr n --discover {source} --ca {self.certs.authority_path}"), "1\n")
        self.assertIn("certificate verify failed", self.call(f"get n --discover {source}", status=1))
