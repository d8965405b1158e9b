"""The address with which a node lists itself, for a client that has reached it under another name."""

import grpc

from raftkv.config import parse_config
from raftkv.etcd import cluster_service
from tests.functional.processes import ROOT, FunctionalTestCase
from tests.unit.etcd.etcd_model import BY_NAME


class ReachedAddressTests(FunctionalTestCase):
    def test_single_node(self) -> None:
        """gRPC, the gateway and raftkv's API name the client's address, if that is a host with a port."""
        node, method = self.make_node(auth={"anonymous": True}), BY_NAME["MemberList"]
        node.start()
        self.wait_ready(node)
        own = f"127.0.0.1:{node.http_port}"
        for host, listed in (
            ("db.example:23790",) * 2,
            ("[::1]:80",) * 2,
            ("upstream", own),
            ("a'b:1", own),
            (":1", own),
        ):
            with grpc.insecure_channel(own, [("grpc.default_authority", host)]) as channel:
                (member,) = method.response.decode(channel.unary_unary(method.path)(b"", timeout=30)).members
            self.assertEqual([*member.clientURLs], [f"http://{listed}"])
            (member,) = node.request("POST", "/v3/cluster/member/list", {}, headers={"Host": host}).json["members"]
            self.assertEqual(member["clientURLs"], [f"http://{listed}"])
            (member,) = node.request("GET", "/v1/cluster", headers={"Host": host}).json["members"]
            self.assertEqual(member["http_addr"], listed)

    def test_configured(self) -> None:
        """The image's configuration has a guessed address. A configured one stays, as do those of several members."""
        image = (ROOT / "deploy" / "container" / "single.yaml").read_text()
        for setting, size, listed in (
            ("", 1, "db:1"),
            ("", 2, "127.0.0.1:8080"),
            ("httpAdvertisedAddr: 127.0.0.1:8080", 1, "127.0.0.1:8080"),
            ("raft.advertisedAddr: n1:8082", 1, "n1:8080"),
        ):
            config = parse_config(image + setting, "node.yaml").with_tls_dir("tls")
            cluster = {"members": [{"http_addr": config.http_advertised_addr}] * size}
            shown = cluster_service.as_reached(cluster, config.guessed_http_addr, b"db:1")
            self.assertEqual(shown["members"][0]["http_addr"], listed)
