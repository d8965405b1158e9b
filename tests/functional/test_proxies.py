"""Reads, conditional requests, watches and health checks through common HTTP proxies."""

import http.client
import shutil
import subprocess
from collections.abc import Mapping
from functools import partial
from typing import Any
from unittest import skipUnless

from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import Node, free_port
from tests.functional.proxies import NGINX, ProxyTestCase

HAPROXY, VARNISH = shutil.which("haproxy"), shutil.which("varnishd")

HAPROXY_CONF = """
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
    default-server check inter 100ms fastinter 100ms downinter 100ms rise 1 fall 1
frontend all
    bind 127.0.0.1:{port}
    default_backend nodes
backend nodes
    option httpchk {check}
{servers}
"""


class CacheTests(ProxyTestCase):
    """Caches with their default settings."""

    def check_cache(self, node: Node, port: int) -> None:
        """Check that responses through a cache are equal to the node's."""
        proxy = Node(self.folder, "proxy", node.settings, port)

        def read(target: str, **headers: str) -> tuple[int, Any]:
            answer = proxy.request("GET", target, headers=headers)
            return answer.status, answer.json or answer.body

        raw: Mapping[str, str] = {"Accept": "application/octet-stream"}
        self.assertEqual([read(target)[0] for target in ("/get?key=a", "/v1/kv/a")], [404, 404])
        for value in ("first", "second"):
            revision = node.set("a", value).json["revision"]
            for _ in range(2):
                self.assertEqual(proxy.get("a"), value)
                self.assertEqual(read("/v1/kv/a")[1]["value"], value)
                self.assertEqual(read("/v1/kv/a", **raw), (200, value.encode()))
                self.assertEqual(read("/v1/kv?prefix=a")[1]["revision"], revision)
                self.assertEqual(read("/v1/status")[1]["revision"], revision)
        for tag, status in (('"1"', 412), ('"1", "2"', 200)):
            self.assertEqual(proxy.request("PUT", "/v1/kv/a", b"third", headers={"If-Match": tag}).status, status)
        self.assertEqual(read("/v1/kv/a", **raw, **{"If-None-Match": '"3"'}), (200, b"third"))
        # nginx keeps the condition of a read to itself if it has a cache, so that it may send the whole again.
        self.assertIn(read("/v1/kv/a", **raw, **{"If-None-Match": '"3-raw"'}), ((304, b""), (200, b"third")))
        self.assertEqual(proxy.request("PUT", "/v1/kv/x//y%2Fz/%2E%2E/", b"").json["key"], "x//y/z/../")
        self.check_stream(proxy)
        self.assertEqual(read("/health/ready")[0], 200)
        node.stop()
        self.assertNotEqual(read("/health/ready")[0], 200)

    def check_stream(self, proxy: Node) -> None:
        """Check that events arrive without a delay."""
        connection = http.client.HTTPConnection("127.0.0.1", proxy.http_port, timeout=20)
        self.addCleanup(connection.close)
        connection.request("GET", "/v1/watch?key=b", headers={"Accept": "text/event-stream"})
        stream = connection.getresponse()
        self.assertEqual(stream.readline(), b"event: progress\n")
        proxy.set("b", "now")
        while stream.readline() != b"event: put\n":
            pass

    @skipUnless(VARNISH, "varnishd is not installed")
    def test_varnish(self) -> None:
        """Varnish, which caches responses without Cache-Control for two minutes, returns no old values."""
        node, port = self.started(), free_port()
        name, address = str(self.folder / "varnish"), f"127.0.0.1:{port}"
        backend = f"127.0.0.1:{node.http_port}"
        self.run_proxy(port, str(VARNISH), "-F", "-a", address, "-b", backend, "-n", name, "-s", "malloc,16m")
        self.check_cache(node, port)

    @skipUnless(NGINX, "nginx is not installed")
    def test_nginx(self) -> None:
        """nginx with a cache for all cacheable responses returns no old values."""
        node = self.started()
        self.check_cache(
            node, self.run_nginx("proxy_set_header Host $http_host; proxy_cache all; proxy_cache_valid any 10m;", node)
        )


class GrpcProxyTests(ProxyTestCase, EtcdctlTestCase):
    """A proxy that offers HTTP/2 and HTTP/1.1 to a node with TLS."""

    @skipUnless(HAPROXY and shutil.which("curl"), "haproxy or curl is not installed")
    def test_both_versions(self) -> None:
        """A gRPC client gets the name of the setting. With that, it works, and curl falls back to HTTP/1.1."""
        (node,), port = self.make_cluster(1, tls=True), free_port()
        server = f"    server n1 127.0.0.1:{node.http_port} ssl ca-file {self.certs.authority_path} alpn h2,http/1.1"
        text = HAPROXY_CONF.format(
            port=f"{port} proto h2", check="", servers=f"    http-reuse never\n{server} no-check"
        )
        (conf := self.folder / "haproxy.cfg").write_text(text)
        self.run_proxy(port, str(HAPROXY), "-db", "-f", str(conf))
        proxy = [Node(self.folder, "proxy", {}, port)]
        self.assertIn("set tls.preferHTTP2", self.etcdctl(proxy, "put", "a", "1"))
        node.path.write_text(node.path.read_text() + "tls.preferHTTP2: true\n")
        node.control("POST", "/v1/reload")
        self.assertEqual(self.etcdctl(proxy, "put", "a", "1"), "OK\n")
        curl = ["curl", "-sS", "--noproxy", "*", "--cacert", str(self.certs.authority_path), f"{node.url}/v1/kv/a"]
        self.assertIn(b'"value":"1"', subprocess.run(curl, capture_output=True, timeout=60, check=True).stdout)


class BalancerTests(ProxyTestCase):
    """HAProxy with its default health check."""

    @skipUnless(HAPROXY, "haproxy is not installed")
    def test_haproxy(self) -> None:
        """HAProxy sends requests only to the node that is ready."""
        ready = self.started()
        alone = self.make_node("n2", peers={name: f"127.0.0.1:{free_port()}" for name in ("n2", "n3", "n4")})
        alone.start()
        self.wait_until(alone.status, "the other node to answer")
        servers = "\n".join(f"    server {node.name} 127.0.0.1:{node.http_port}" for node in (alone, ready))
        for check in ("", "OPTIONS /health/ready", "GET /health/ready"):
            port = free_port()
            conf = self.folder / f"haproxy{port}.cfg"
            conf.write_text(HAPROXY_CONF.format(port=port, check=check, servers=servers))
            self.run_proxy(port, str(HAPROXY), "-db", "-f", str(conf))
            balancer = Node(self.folder, "balancer", {}, port)
            # A server counts as up until its first check has failed.
            self.wait_until(partial(self.only_n1_answers, balancer), f"the check {check!r} to decide")

    def only_n1_answers(self, balancer: Node) -> bool:
        """Return whether n1 has responded to several requests."""
        answers = [balancer.request("GET", "/v1/status") for _ in range(6)]
        return all(answer.headers.get("x-raft-node") == "n1" for answer in answers)
