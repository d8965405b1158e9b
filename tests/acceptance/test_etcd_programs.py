"""Traefik, CoreDNS and Vault with a node as their etcd, and gRPC behind Traefik and HAProxy with TLS on both sides."""

import http.client
import json
import re
import shutil
import socket
import struct
import subprocess
from typing import Any

import yaml
from twisted.trial.unittest import SkipTest

from tests.functional.canaries import PASSWORD
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import ROOT, Node, free_port

ONLY_NODES = True

TRAEFIK_OPTIONS = ("--global.checknewversion=false", "--global.sendanonymoususage=false")

HAPROXY_CONF = """
defaults
    mode http
    timeout connect 30s
    timeout client 1h
    timeout server 1h
    timeout check 30s
frontend grpc
    bind 127.0.0.1:{port} ssl crt {certificate} alpn h2
    default_backend nodes
backend nodes
    option httpchk GET /readyz
    server n1 127.0.0.1:{node_port} ssl ca-file {authority} alpn h2 check check-alpn h2 inter 200ms rise 1
"""


def component(name: str) -> str:
    """Return the path of a program that ``make acceptance`` installs, or skip the test."""
    program = shutil.which(ROOT / ".components" / "etcd-clients" / "bin" / name)
    if program is None:
        raise SkipTest(f"{name} is not installed; run make acceptance")
    return str(program)


def status_of(server: Node, path: str) -> int | None:
    """Return the status of a GET request; ``None`` without a response."""
    try:
        return server.request("GET", path).status
    except OSError, http.client.HTTPException:
        return None


def resolve(port: int, name: str) -> str | None:
    """Return the address that a DNS server on loopback has for a name, or ``NXDOMAIN``; ``None`` for a failure."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in [*name.split("."), ""])
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        client.sendto(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!2H", 1, 1), ("127.0.0.1", port))
        try:
            answer = client.recv(512)
        except OSError:
            return None
    return {0: socket.inet_ntoa(answer[-4:]), 3: "NXDOMAIN"}.get(answer[3] & 15)


class ProgramTestCase(EtcdctlTestCase):
    """A test that starts other servers."""

    timeout = 600
    etcd_version = "3.5"

    def start_program(self, name: str, port: int, *command: str) -> Node:
        """Start a server without the environment, which may name a proxy or a real cluster."""
        server = Node(self.folder, name, {}, port)
        server.command = ("env", "-i", f"HOME={self.folder}", *command)
        self.nodes.append(server)
        server.start()
        return server


class ClientProgramTests(ProgramTestCase):
    """Programs that keep their state or their configuration in etcd."""

    def start_store(self) -> Node:
        node = self.make_node(logLevel="info")
        node.start()
        self.wait_ready(node)
        return node

    def test_traefik(self) -> None:
        """Traefik reads its routes, and follows their changes, also after a restart of the store."""
        store, port = self.start_store(), free_port()

        def route(path: str) -> None:
            self.assertEqual(self.etcdctl([store], "put", "traefik/http/routers/r/rule", f"Path(`{path}`)"), "OK\n")

        self.etcdctl([store], "put", "traefik/http/routers/r/service", "ping@internal")
        route("/first")
        traefik = self.start_program(
            "router",
            port,
            *(component("traefik"), *TRAEFIK_OPTIONS, f"--entrypoints.web.address=127.0.0.1:{port}"),
            *("--ping.manualrouting=true", f"--providers.etcd.endpoints=127.0.0.1:{store.http_port}"),
            "--providers.providersthrottleduration=100ms",
        )
        self.wait_until(lambda: status_of(traefik, "/first") == 200, "the route", 90)
        route("/second")
        self.wait_until(lambda: status_of(traefik, "/second") == 200, "the changed route", 90)
        self.assertEqual(status_of(traefik, "/first"), 404)
        store.kill()
        store.start()
        self.wait_until(lambda: self.etcdctl([store], "get", "missing") == "", "the store", 90)
        route("/third")
        self.wait_until(lambda: status_of(traefik, "/third") == 200, "the route after the restart", 180)

    def test_coredns(self) -> None:
        """CoreDNS serves records, also one with a lease until that ends."""
        store, port = self.start_store(), free_port()
        lease = self.etcdctl([store], "lease", "grant", "600").split()[1]
        self.etcdctl([store], "put", "/skydns/test/fixed", '{"host": "192.0.2.1"}')
        self.etcdctl([store], "put", "/skydns/test/leased", '{"host": "192.0.2.2"}', f"--lease={lease}")
        (self.folder / "Corefile").write_text(f"test:{port} {{\nbind 127.0.0.1\netcd {{\nendpoint {store.url}\n}}\n}}")
        self.start_program("coredns", port, component("coredns"), "-conf", "Corefile")

        def answer(name: str) -> str:
            return self.wait_until(lambda: resolve(port, f"{name}.test"), f"an answer for {name}", 90)

        self.assertEqual([*map(answer, ("fixed", "leased", "missing"))], ["192.0.2.1", "192.0.2.2", "NXDOMAIN"])
        self.etcdctl([store], "lease", "revoke", lease)
        self.assertEqual(answer("leased"), "NXDOMAIN")

    def test_vault(self) -> None:
        """Two servers of Vault are initialised and unsealed; the second takes over with all secrets, one of 1.2 MB."""
        store = self.start_store()
        first = self.start_vault("first", store)
        keys = self.vault(first, "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
        self.vault(first, "PUT", "sys/unseal", {"key": keys["keys"][0]})
        self.wait_until(lambda: status_of(first, "/v1/sys/health") == 200, "the first server to be active", 90)
        second = self.start_vault("second", store)
        self.vault(second, "PUT", "sys/unseal", {"key": keys["keys"][0]})
        self.wait_until(lambda: status_of(second, "/v1/sys/health") == 429, "the second server to stand by", 90)
        first.headers = second.headers = {"X-Vault-Token": keys["root_token"]}
        self.vault(first, "POST", "sys/mounts/secret", {"type": "kv"})
        secrets = {"large": {"a": "a" * 600_000, "b": "b" * 600_000}, "small": {"a": "1"}}
        for name, secret in secrets.items():
            self.vault(first, "PUT", f"secret/{name}", secret)
        first.stop()
        self.wait_until(lambda: status_of(second, "/v1/sys/health") == 200, "the second server to be active", 120)
        names = self.vault(second, "LIST", "secret/")["data"]["keys"]
        self.assertTrue({name: self.vault(second, "GET", f"secret/{name}")["data"] for name in names} == secrets)

    def start_vault(self, name: str, store: Node) -> Node:
        address, cluster_address = (f"127.0.0.1:{free_port()}" for _ in range(2))
        storage = {"address": store.url, "ha_enabled": "true", "request_timeout": "30s", "lock_timeout": "60s"}
        config = {
            "storage": {"etcd": storage},
            "listener": {"tcp": {"address": address, "cluster_address": cluster_address, "tls_disable": True}},
            "api_addr": f"http://{address}",
            "cluster_addr": f"https://{cluster_address}",
            "disable_mlock": True,
            "reporting": {"license": {"enabled": False}},
        }
        (self.folder / f"{name}.json").write_text(json.dumps(config))
        command = ("CHECKPOINT_DISABLE=1", component("vault"), "server", f"-config={name}.json")
        server = self.start_program(name, int(address.rpartition(":")[2]), *command)
        self.wait_until(lambda: status_of(server, "/v1/sys/seal-status") == 200, "Vault", 90)
        return server

    def vault(self, server: Node, method: str, path: str, document: Any = None) -> Any:
        answer = server.request(method, f"/v1/{path}", document, limit=90)
        self.assertIn(answer.status, (200, 204), answer.body[:500])
        return answer.json


class ControlTests(ClientProgramTests):
    """The same with etcd."""

    def start_store(self) -> Node:
        return self.start_etcd()


class TlsProxyTests(ProgramTestCase, ClosedNodeTestCase):
    """A closed node behind a proxy that checks its health."""

    def setUp(self) -> None:
        super().setUp()
        self.node, self.port = self.closed_node(), free_port()
        self.certs.add_node("proxy", [])
        self.certificate = self.certs.node_path("proxy")

    def test_haproxy(self) -> None:
        """HAProxy offers only HTTP/2, so the node needs no setting."""
        both = self.folder / "proxy.pem"
        both.write_text(self.certificate.read_text() + self.certificate.with_suffix(".key").read_text())
        names = {"certificate": both, "authority": self.certs.authority_path, "node_port": self.node.http_port}
        (self.folder / "haproxy.cfg").write_text(HAPROXY_CONF.format(port=self.port, **names))
        self.check(self.start_program("haproxy", self.port, str(shutil.which("haproxy")), "-db", "-f", "haproxy.cfg"))

    def test_traefik(self) -> None:
        """Traefik offers both versions, so the node needs ``tls.preferHTTP2``."""
        self.node.configure(tls={**self.node.settings["tls"], "preferHTTP2": True})
        self.administer("POST", "/v1/reload")
        balancer = {
            "servers": [{"url": self.node.url}],
            "serversTransport": "nodes",
            "healthCheck": {"path": "/readyz", "interval": "200ms", "timeout": "30s"},
        }
        files = {"certFile": str(self.certificate), "keyFile": str(self.certificate.with_suffix(".key"))}
        routes = {
            "http": {
                "routers": {"grpc": {"rule": "PathPrefix(`/`)", "service": "nodes", "tls": {}}},
                "services": {"nodes": {"loadBalancer": balancer}},
                "serversTransports": {"nodes": {"rootCAs": [str(self.certs.authority_path)]}},
            },
            "tls": {"stores": {"default": {"defaultCertificate": files}}},
        }
        (self.folder / "routes.yaml").write_text(yaml.safe_dump(routes))
        options = (
            f"--entrypoints.grpc.address=127.0.0.1:{self.port}",
            "--entrypoints.grpc.transport.respondingtimeouts.readtimeout=0",  # it would end streams after a minute
            "--providers.file.filename=routes.yaml",
        )
        self.check(self.start_program("proxy", self.port, component("traefik"), *TRAEFIK_OPTIONS, *options))

    def check(self, proxy: Node) -> None:
        """Check logins, errors, large values and each kind of stream."""
        proxy.tls, login = self.node.tls, f"--user=alice:{PASSWORD}"

        def etcdctl(*arguments: str, data: str = "") -> str:
            return self.etcdctl([proxy], login, *arguments, data=data)

        self.wait_until(lambda: etcdctl("put", "k", "1") == "OK\n", "the proxy", 90)
        self.assertIn("user name is empty", self.etcdctl([proxy], "get", "k"))
        _, watched = self.start_etcdctl([proxy], login, "watch", "k", "--rev=1")
        self.wait_until(watched, "the first event", 90)
        self.assertEqual(etcdctl("put", "large", data="v" * 1_500_000), "OK\n")
        self.assertTrue(etcdctl("get", "large") == f"large\n{'v' * 1_500_000}\n")
        lease = etcdctl("lease", "grant", "600").split()[1]
        self.assertIn("TTL(600)", etcdctl("lease", "keep-alive", "--once", lease))
        self.assertEqual(etcdctl("lock", "l", "/bin/echo", "locked"), "locked\n")
        self.assertIn("Snapshot saved", etcdctl("snapshot", "save", str(self.folder / "backup")))
        etcdctl("put", "k", "2")
        self.wait_until(lambda: watched() == "PUT\nk\n1\nPUT\nk\n2\n", "the second event", 90)

        # A refusal keeps its status, also that of a stream.
        self.administer("PUT", "/v1/auth/users/idle", {"roles": []})
        token = self.administer("POST", "/v1/auth/tokens", {"user": "idle"})["token"]
        statuses = [self.grpc_status(proxy, method, token) for method in ("Range", "RangeStream")]
        self.assertEqual(statuses, ["7", "7"])

    def grpc_status(self, server: Node, method: str, token: str) -> str:
        """Read the key ``k`` with a method of the service KV, and return the status."""
        command = [
            *("curl", "-sSi", "--http2", "--noproxy", "*", "--cacert", str(self.certs.authority_path)),
            *("-H", "content-type: application/grpc", "-H", "te: trailers", "-H", f"token: {token}"),
            *("--data-binary", "@-", f"{server.url}/etcdserverpb.KV/{method}"),
        ]
        done = subprocess.run(command, input=b"\0\0\0\0\3\n\1k", capture_output=True, timeout=60, check=False)
        return "".join(re.findall(r"grpc-status: (\d+)", done.stdout.decode())) or repr(done)
