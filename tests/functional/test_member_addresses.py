"""Commands that ask all members, through a forwarded port."""

import json

from tests.functional.canaries import PASSWORD
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import CommandTestCase
from tests.functional.processes import Node, free_port


class ForwardedPortTests(CommandTestCase):
    """``status`` and ``bench``."""

    def bench(self, node: Node, *more: str) -> tuple[str, str]:
        """Run a short load without errors; return its interface and address."""
        done = self.raftkv("bench", "-a", node.url, "--requests", "5", "--json", *more)
        self.assertEqual(done.returncode, 0, done.stderr)
        result = json.loads(done.stdout)
        return result["via"], result["address"]

    def test_unreachable_addresses(self) -> None:
        """One follower shows all members, and takes the load."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2")}
        nodes = [self.make_node(name, peers=peers, httpAdvertisedAddr=f"127.0.0.1:{free_port()}") for name in peers]
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        follower = next(node for node in nodes if node is not self.leader(nodes))
        self.wait_until(lambda: "no answer" not in self.call(f"status -a {follower.url}"), "all members")
        self.assertEqual(self.bench(follower, "--via", "http"), ("http", f"127.0.0.1:{follower.http_port}"))

    def test_other_cluster_at_the_addresses(self) -> None:
        """A cluster on this machine is not taken for the remote one, which advertises the same addresses."""
        local = self.make_node("local")
        addresses = {f"{port}AdvertisedAddr": local.settings[f"{port}Addr"] for port in ("http", "rpc")}
        remote = self.make_node("remote", **addresses)
        local.start()
        remote.start()
        self.wait_ready(local, remote)
        self.assertEqual(
            json.loads(self.call(f"status -a {remote.url} --json"))["nodes"]["remote"]["node_id"], "remote"
        )
        self.assertEqual(self.bench(remote), ("http", f"127.0.0.1:{remote.http_port}"))
        self.assertIn("use --via http", self.call(f"bench -a {remote.url} --via native", status=1))
        self.assertEqual(local.status()["revision"], 0)


class OrdinaryAccountTests(CommandTestCase, ClosedNodeTestCase):
    """Commands that run for long also use the members whose addresses were not given."""

    def test_members_are_requested_only_with_the_right(self) -> None:
        """Without the right ``monitor``, they cause no refusal in the node's log. With it, they list the members."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.close_cluster()
        self.administer("PUT", "/v1/auth/users/shop", {"roles": [], "password": PASSWORD})
        self.variables = {"RAFTKV_ADDRESSES": node.url}
        self.variables["RAFTKV_TOKEN"] = self.administer("POST", "/v1/auth/tokens", {"user": "shop"})["token"]
        for rights in ([], ["monitor"]):
            grants = [{"rights": ["read", "write", "lock"], "prefix": "shop/"}]
            self.administer("PUT", "/v1/auth/roles/shop", {"grants": grants, "cluster": rights})
            self.administer("PUT", "/v1/auth/users/shop", {"roles": ["shop"]})
            self.call("lock shop/report -- true")
            self.assertNotIn("refused shop", node.log())
            self.assertEqual(b'route="/v1/cluster"' in node.control("GET", "/metrics").body, bool(rights))
