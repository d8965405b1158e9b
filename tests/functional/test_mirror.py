"""B108: ``raftkv mirror`` between real nodes of raftkv and of etcd."""

import itertools
import json
import shutil
import subprocess
import threading
from typing import Any
from unittest import skipUnless

from raftkv.cli.mirror.etcd_endpoint import EndpointError, RemoteEndpoint, _GatewayChannel, _GrpcChannel
from raftkv.client.routing.discovered_route import Discovery, client_source
from raftkv.common.dialing.host_names import SYSTEM_NAMES
from raftkv.common.discovery.source_model import SourceFailed
from tests import marks
from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import RAFTKV, Node, environment, free_port
from tests.functional.proxies import NGINX, ProxyTestCase
from tests.unit.common.dialing.hosts import FakeDns


class MirrorCommandTests(ProxyTestCase, EtcdctlTestCase):
    """The command, with a real etcd on one side."""

    def start_mirror(self, *options: str) -> Node:
        """Start a mirror, and wait until it follows changes."""
        mirror = self.make_node(f"mirror{len(self.nodes)}")
        mirror.command = (*RAFTKV, "mirror", *options)
        mirror.start()
        self.wait_until(lambda: "lag" in mirror.log() or not mirror.is_running, "the copy", 60)
        self.assertTrue(mirror.is_running, mirror.log())
        return mirror

    def check(self, *options: str, status: int = 0) -> str:
        """Compare both sides, and return the output."""
        command = [*RAFTKV, "mirror", "--check", *options]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=90, check=False)
        self.assertEqual(done.returncode, status, f"{done.stdout}{done.stderr}{self.logs(8)}")
        return done.stdout + done.stderr

    def connect(self, node: Node) -> RemoteEndpoint:
        """Return a client for a node."""
        endpoint = RemoteEndpoint([node.url])
        self.addCleanup(endpoint.close)
        endpoint.connect(b"any")
        return endpoint

    @marks.more_commands
    def test_from_etcd(self) -> None:
        """Keys move during writes, although the mirror and a node are killed, and etcd compacts and restarts."""
        etcd, nodes = self.start_etcd(), self.make_cluster()
        source, writing, stop = self.connect(etcd), self.connect(etcd), threading.Event()
        source.call("Put", key=b"old/large", value=bytes(range(256)) * 4096)
        source.call("Put", key=b"old/gone", value=b"soon")

        def write() -> None:
            for number in itertools.takewhile(lambda _: not stop.wait(0.01), itertools.count()):
                writing.call("Put", key=b"old/%d" % (number % 50), value=b"%d" % number)

        writer = threading.Thread(target=write)
        writer.start()
        self.addCleanup(writer.join)
        self.addCleanup(stop.set)
        options = ("--from", etcd.url, "--to", ",".join(node.url for node in nodes), "--prefix", "old/")
        options += ("--dest-prefix", "new/")
        mirror = self.start_mirror(*options)
        self.assertIn("no difference", self.check(*options))
        stop.set()
        writer.join()
        last = source.call("Put", key=b"old/last").header.revision
        self.wait_until(lambda: f"at revision {last}, lag 0" in mirror.log(), "no lag")
        mirror.kill()

        source.call("Compact", revision=source.call("DeleteRange", key=b"old/gone").header.revision, physical=True)
        self.assertIn("'new/gone': only in the destination", self.check(*options, status=1))
        mirror = self.start_mirror(*options)
        source.call("Put", key=b"old/leased", value=b"up", lease=source.call("LeaseGrant", TTL=600).ID)
        self.wait_until(lambda: nodes[1].get("new/leased"), "the key with a lease")
        nodes[0].kill()
        etcd.stop()
        etcd.start()
        self.wait_until(lambda: etcd.log().count("ready to serve client requests") == 2, "etcd")
        last = self.connect(etcd).call("Put", key=b"old/last", value=b"again").header.revision
        self.wait_until(lambda: f"at revision {last}, lag 0" in mirror.log(), "no lag")
        self.assertEqual([nodes[1].get(key) for key in ("new/gone", "new/last")], [None, "again"])
        self.check(*options)
        self.assertEqual(mirror.stop(), 0)
        nodes[1].set("new/order", "of a program")
        mirror.start()
        self.wait_until(lambda: not mirror.is_running, "the refusal")
        self.assertIn("'new/order' was written in the destination", mirror.log())

    def test_program_in_the_destination(self) -> None:
        """A running mirror ends with the key that a program has written, in etcd and in raftkv, and keeps its value."""
        etcd, node = self.start_etcd(), self.started()
        for prefix, sides in ((b"a/", (node, etcd)), (b"b/", (etcd, node))):
            source, destination = map(self.connect, sides)
            source.call("Put", key=prefix + b"k", value=b"copied")
            mirror = self.start_mirror("--from", sides[0].url, "--to", sides[1].url, "--prefix", prefix.decode())
            destination.call("Put", key=prefix + b"k", value=b"of a program")
            for key in (b"other", b"k"):
                source.call("Put", key=prefix + key, value=b"later")
            self.wait_until(lambda mirror=mirror: not mirror.is_running, "the refusal")
            self.assertIn(f"'{prefix.decode()}k' was written in the destination", mirror.log())
            self.assertEqual(destination.call("Range", key=prefix + b"k").kvs[0].value, b"of a program")

    def test_to_etcd(self) -> None:
        """Keys move from a node with TLS to an etcd with a login and without a JSON gateway, and back."""
        etcd, node = self.start_etcd("--enable-grpc-gateway=false"), self.make_node(tls=True)
        node.start()
        for command in ("user add root:pass:word", "auth enable"):
            self.assertNotIn("Error", self.etcdctl([etcd], *command.split()))
        login, ca = self.folder / "login", str(self.certs.authority_path)
        login.write_text("root:pass:word\r\n", encoding="utf-8-sig")
        self.wait_ready(node)
        node.request("POST", "/set", {"key": "a/1", "value": "before", "ttl": 600})

        there = ("--from", node.url, "--from-ca", ca, "--to", etcd.url, "--prefix", "a/")
        self.assertIn("use --to-auth", self.check(*there, status=1))
        self.start_mirror(*there, "--to-auth", str(login))
        back = ("--from", etcd.url, "--from-auth", str(login), "--to", node.url, "--to-ca", ca, "--dest-prefix", "b/")
        self.start_mirror(*back)
        node.set("a/2", "after")
        self.wait_until(lambda: node.get("b/a/2") == "after", "the key to return")
        result = json.loads(self.check(*back, "--json"))
        self.assertEqual((result["keys"], result["differences"]), (2, []))

    @marks.more_commands
    def test_client_certificates(self) -> None:
        """Mirror and discovery use an etcd that demands client certificates, and name the options without one."""
        self.certs.create_authority()
        self.certs.add_node("etcd", [])
        self.certs.add_user("mirror")
        ca, own, user = str(self.certs.authority_path), self.certs.node_path("etcd"), self.certs.user_path("mirror")
        url, cert, key = f"https://127.0.0.1:{free_port()}", str(user), str(user.with_suffix(".key"))
        self.start_etcd(
            *("--listen-client-urls", url, "--advertise-client-urls", url, "--client-cert-auth"),
            *("--trusted-ca-file", ca, "--cert-file", str(own), "--key-file", str(own.with_suffix(".key"))),
        )
        node = self.make_node(
            discovery={"source": f"etcd:{url}/kv", "expect": 1, "caFile": ca, "certFile": cert, "keyFile": key}
        )
        node.start()
        self.wait_ready(node)

        sides = ("--from", url, "--from-ca", ca, "--to", node.url)
        self.assertRegex(self.check(*sides, status=1), "needs a client certificate.*--from-cert")
        self.assertIn("'kv/members/n1'", self.check(*sides, "--from-cert", cert, "--from-key", key, status=1))

        def look_up(given: Discovery, **files: Any) -> list[str]:
            source = client_source(given, has_tls=False, **{"ca": None, **files})
            assert source is not None
            return source.looking_up("http")()

        source = f"etcd:{url}/kv"
        self.assertIn("RAFTKV_DISCOVER_CERT", str(self.assertRaises(SourceFailed, look_up, Discovery(source, ca=ca))))
        self.assertEqual(look_up(Discovery(source, ca=ca, cert=cert, key=key)), [node.url])
        self.assertEqual(look_up(Discovery(source), ca=ca, cert=cert, key=key), [node.url])

    @marks.more_commands
    @skipUnless(NGINX, "nginx is not installed")
    def test_buffering_proxy(self) -> None:
        """The documented cut-over loses no write if nginx holds back the last events of etcd's watch."""
        etcd, node = self.start_etcd(), self.started()
        source = self.connect(etcd)
        options = ("--from", f"127.0.0.1:{self.run_nginx('', etcd)}", "--to", node.url)
        mirror = self.start_mirror(*options)
        for number in range(25):
            last = source.call("Put", key=b"%d" % number, value=b"x" * 200).header.revision
        self.wait_until(lambda: f"at revision {last}, lag 0" in mirror.log(), "no lag", 60)
        self.assertEqual(mirror.stop(), 0)
        self.assertIn("no difference in 25 keys", self.check(*options))

    def test_remembered_address(self) -> None:
        """While DNS fails, etcd gets a write only if it shows the known cluster id, over the gateway and over gRPC."""
        etcd, dns = self.start_etcd(), FakeDns(self)
        url, clusters = etcd.url.replace("127.0.0.1", dns.name), SYSTEM_NAMES.host(dns.name).clusters
        for channel in (_GatewayChannel, _GrpcChannel):
            dns.addresses, endpoint = ["127.0.0.1"], RemoteEndpoint([url])
            self.addCleanup(endpoint.close)
            endpoint.connect(b"k")
            dns.addresses = []
            endpoint._reopen(channel)
            endpoint.call("Put", key=b"k", value=b"ours")
            clusters.update(dict.fromkeys(clusters, "another"))
            endpoint._reopen(channel)
            self.assertRaises(EndpointError, endpoint.call, "Put", key=b"k", value=b"theirs")
            self.assertEqual(self.connect(etcd).call("Range", key=b"k").kvs[0].value, b"ours")

    def test_tenant(self) -> None:
        """A login is accepted by an open etcd, and selects its namespace even if ``anonymous`` may use ``default``."""
        etcd, node, login = self.start_etcd(), self.started(), self.folder / "login"
        login.write_text("app:a long password")
        self.connect(etcd).call("Put", key=b"k")
        for method, path, body in (
            ("PUT", "/v1/namespaces/own", {}),
            ("PUT", "/v1/auth/roles/public", {"grants": [{"prefix": "", "rights": ["read", "write"]}]}),
            ("PUT", "/v1/auth/users/app", {"roles": ["admin"], "password": "a long password"}),
            ("PUT", "/v1/auth/users/anonymous", {"roles": ["public"]}),
            ("PUT", "/v1/auth/users/app", {"etcd_namespace": "own"}),
        ):
            self.assertEqual(node.control(method, path, body).status, 200, path)
        self.start_mirror("--from", etcd.url, "--from-auth", str(login), "--to", node.url, "--to-auth", str(login))
        self.assertEqual([node.control("GET", f"/ns/{name}/v1/kv/k").status for name in ("own", "default")], [200, 404])

    def test_second_tenant(self) -> None:
        """Two tenants get copies of the same key with a lease, although they share the ids of leases."""
        etcd, node = self.start_etcd(), self.started()
        source = self.connect(etcd)
        source.call("Put", key=b"k", lease=source.call("LeaseGrant", TTL=3600).ID)
        node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": "a long password"})
        self.assertEqual(node.control("POST", "/v1/auth/close").status, 200)
        for name in ("trial", "db"):
            user = {"roles": ["admin"], "password": "a long password", "etcd_namespace": name}
            for path, body in ((f"/v1/namespaces/{name}", {}), (f"/v1/auth/users/{name}", user)):
                self.assertEqual(node.control("PUT", path, body).status, 200, path)
            (self.folder / name).write_text(f"{name}:a long password")
            self.assertEqual(self.start_mirror("--from", etcd.url, "--to", node.url, "--to-auth", name).stop(), 0)
        leases = {node.control("GET", f"/ns/{name}/v1/kv/k").json["lease"] for name in ("trial", "db")}
        self.assertEqual(len(leases), 2)

    def test_source_bootstrapped_again(self) -> None:
        """A mirror refuses a cluster with the same id, but another history."""
        sources, destination = self.make_cluster(2), self.make_node("destination")
        destination.start()
        self.wait_ready(destination)
        sources[0].set("old", "")
        mirror = self.start_mirror("--from", sources[0].url, "--to", destination.url)
        for node in sources:
            node.kill()
            shutil.rmtree(node.data_dir)
        for node in sources:
            node.start()
        self.wait_until(lambda: not mirror.is_running, "the refusal")
        self.assertIn("the source has another history", mirror.log())
        self.assertEqual(destination.get("old"), "")

    def test_unreachable(self) -> None:
        """An address without a server is an error at once."""
        address = f"127.0.0.1:{free_port()}"
        self.assertIn(f"{address}: Connection refused", self.check("--from", address, "--to", address, status=1))
