"""The names of sources, DNS, and servers that answer badly. Functional tests use a real etcd and Consul."""

import json
import os
import pickle
import socket
import time
from base64 import b64encode
from pathlib import Path
from typing import Any

import dns.name
import dns.resolver
from twisted.trial.unittest import SynchronousTestCase

from raftkv.common.discovery import open_source
from raftkv.common.discovery.source_model import SourceAccess, SourceFailed, SourceName
from raftkv.common.discovery.source_requests import read_credentials
from raftkv.config import Address, load_config
from raftkv.errors import ConfigurationError
from tests import marks
from tests.unit.common.discovery.source_servers import NameServer, serve_tcp

OK = b"HTTP/1.1 200 OK\r\n\r\n"


def look_up(source: str, **access: Any) -> tuple[str, ...]:
    """Return the Raft addresses of a source."""
    return open_source(SourceName.parse(source), SourceAccess(**access)).addresses("raft", 7)


class NameTests(SynchronousTestCase):
    """Sources as users write them."""

    def test_valid(self) -> None:
        """A source has a server and a name."""
        for text, parts in {
            "dns:kv.test.": (("", 0), "kv.test."),
            "dns://kv.test": (("", 0), "kv.test"),
            "dns:///kv.test:80": (("", 0), "kv.test:80"),
            "dns://[::1]/kv": (("::1", 53), "kv"),
            "etcd:http://e:2379/a/b/": (("e", 2379), "a/b"),
            "etcd:https://e//a": (("e", 443), "/a"),
            "consul:http://c:8500/kv": (("c", 8500), "kv"),
        }.items():
            name = SourceName.parse(text)
            self.assertEqual((name.server, name.name), parts)

    def test_invalid(self) -> None:
        """Other texts are refused."""
        for text in (
            *("", "kv.test", "dns:", "dns:a b", "dns:a..b", "dns://name/kv", "etcd:e:2379/a", "etcd:http://e:2379/"),
            *("etcd:http://u:p@e/a", "etcd:http://e:99999/a", "consul:http://c/a/b", "consul:http://c/a?x"),
        ):
            self.assertRaises(ValueError, SourceName.parse, text)

    def test_address_of_a_pod(self) -> None:
        """One configuration serves IPv4 and IPv6, and a missing bracket is named."""
        self.assertEqual([str(Address.parse(f"[{ip}]:1")) for ip in ("10.0.0.1", "::1")], ["10.0.0.1:1", "[::1]:1"])
        path = Path(self.mktemp())
        path.write_text('raft: {nodeID: a, dataDir: d, bindAddr: "::1:8082"}')
        self.assertRaisesRegex(ConfigurationError, "needs brackets", load_config, str(path))

    def test_token_file(self) -> None:
        """A file from Windows works, and an error does not quote the content."""
        path = Path(self.mktemp())
        path.write_bytes(b"\xef\xbb\xbfkv:a:b\r\n")
        self.assertEqual(read_credentials(str(path), "etcd"), "kv:a:b")
        for kind, content in (("etcd", b"secret"), ("consul", b"secret\nX: y"), ("consul", b""), ("etcd", b"a:\xff")):
            path.write_bytes(content)
            self.assertNotIn("secret", str(self.assertRaises(SourceFailed, read_credentials, str(path), kind)))


class DnsTests(SynchronousTestCase):
    """A name server of the test, which also replaces the system's."""

    def setUp(self) -> None:
        self.server = NameServer(self)

        def configure(resolver: dns.resolver.Resolver, path: str) -> None:
            resolver.nameservers, resolver.port = ["127.0.0.1"], self.server.port
            resolver.search = [dns.name.from_text("test")]

        self.patch(dns.resolver.Resolver, "read_resolv_conf", configure)
        self.patch(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.0.9", 0))])

    def test_service_records(self) -> None:
        """SRV records are found through search domains; a named server also resolves their targets."""
        self.server.publish(raft=[1, 2], http=[3])
        self.assertEqual(look_up("dns:kv"), ("host.kv.test:1", "host.kv.test:2"))
        self.assertEqual(look_up(self.server.source), ("127.0.0.1:1", "127.0.0.1:2"))

    def test_address_records(self) -> None:
        """Without SRV records, the addresses of the name get the default port, or that of the source."""
        self.server.records = {"kv.test. A": ["127.0.0.2"], "kv.test. AAAA": ["::1"]}
        self.assertEqual(look_up(self.server.source), ("127.0.0.2:7", "[::1]:7"))
        self.assertEqual(look_up("dns:kv.test:9"), ("127.0.0.9:9",))

    def test_other_domain(self) -> None:
        """With public CAs, an answer cannot choose a foreign name or an IP address for the certificate."""
        self.assertEqual(look_up("dns:kv.test", stays_in_domain=True), ("kv.test:7",))
        targets = self.server.records["_raft._tcp.kv.test. SRV"] = ["0 0 1 notkv.test.", "0 0 1 kv.test.other.test."]
        self.assertRaisesRegex(SourceFailed, "outside", look_up, "dns:kv", stays_in_domain=True)
        targets.append("0 0 1 a.kv.test.")
        self.assertEqual(look_up("dns:kv", stays_in_domain=True), ("a.kv.test:1",))

    def test_all_records(self) -> None:
        """A server that cuts plain answers gives all records, and one without EDNS still works."""
        self.server.publish(raft=range(1, 6))
        self.server.without_edns = 3
        self.assertEqual(len(look_up(self.server.source)), 5)
        self.server.knows_edns = False
        self.assertEqual(len(look_up(self.server.source)), 3)

    def test_ports_of_instances(self) -> None:
        """HTTP has the ports in the SRV records of the name itself, unless they are all ports of a pod."""
        source = open_source(SourceName.parse(self.server.source), SourceAccess())
        records = {"host.kv.test. A": ["127.0.0.1"], "kv.test. A": ["127.0.0.1"]}
        self.server.records = {**records, "kv.test. SRV": ["1 1 81 host.kv.test.", "1 1 82 host.kv.test."]}
        self.assertEqual(source.addresses("http", 7), ("127.0.0.1:81", "127.0.0.1:82"))
        self.assertEqual(source.addresses("http", 81), ("127.0.0.1:81",))
        self.assertEqual(source.addresses("raft", 7), ("127.0.0.1:7",))

    def test_failing_queries(self) -> None:
        """A failure for one type or one target does not hide the other addresses."""
        self.server.publish(raft=[1])
        self.server.records["_raft._tcp.kv.test. SRV"].append("0 0 2 broken.kv.test.")
        self.server.failing = {"host.kv.test. AAAA", "broken.kv.test. A"}
        self.assertEqual(look_up(self.server.source), ("127.0.0.1:1",))
        self.server.failing.add("host.kv.test. A")
        self.assertRaisesRegex(SourceFailed, "SERVFAIL", look_up, self.server.source)

    @marks.long
    def test_silent_server(self) -> None:
        """The second name server is asked in time, whatever the system's timeout and search domains are."""

        def configure(resolver: dns.resolver.Resolver, path: str) -> None:
            resolver.nameserver_ports = {"127.0.0.2": silent.getsockname()[1], "127.0.0.1": self.server.port}
            resolver.nameservers, resolver.timeout, resolver.ndots = ["127.0.0.2", "127.0.0.1"], 5, 5
            resolver.search = [dns.name.from_text(name) for name in ("a", "b", "test")]

        self.patch(dns.resolver.Resolver, "read_resolv_conf", configure)
        self.server.publish(raft=[1])
        with socket.socket(type=socket.SOCK_DGRAM) as silent:
            silent.bind(("127.0.0.2", 0))
            self.assertEqual(look_up("dns:kv", timeout_seconds=1.5), ("host.kv.test:1",))

    def test_bad_answers(self) -> None:
        """B72: empty, oversized and malformed answers are errors."""
        self.assertRaisesRegex(SourceFailed, "no nodes", look_up, self.server.source)
        self.server.publish(raft=range(1, 200))
        self.assertRaisesRegex(SourceFailed, "at most 128", look_up, self.server.source)
        self.server.garbage = pickle.dumps(["127.0.0.1:1"])
        self.assertRaises(SourceFailed, look_up, self.server.source, timeout_seconds=0.1)


class HttpTests(SynchronousTestCase):
    """Prepared responses."""

    def serve(self, response: bytes, forever: bytes = b"") -> str:
        """Return the URL of a server that sends a response, and then more until the client closes the connection."""

        def respond(connection: socket.socket) -> None:
            connection.recv(65536)
            connection.sendall(response)
            while forever:
                connection.sendall(forever)
                time.sleep(0.002)

        return f"http://127.0.0.1:{serve_tcp(self, respond)}/kv"

    def test_malformed(self) -> None:
        """B72: a malformed response is an error of one printable line, and a pickle is not evaluated."""
        folder = self.mktemp()
        bodies = (b"cos\nmkdir\n(V%b\ntR." % folder.encode(), b"", b"7", b"[7]", b'{"kvs":[7]}', b"[" * 100_000)
        for response in (
            b"",
            b"\x93\x01\n\n",
            b"HTTP/1.1 302 Found\r\n\r\n\x1b[2J\na",
            *(OK + each for each in bodies),
        ):
            url = self.serve(response)
            for kind in ("etcd", "consul"):
                self.assertTrue(str(self.assertRaises(SourceFailed, look_up, f"{kind}:{url}")).isprintable())
        self.assertFalse(os.path.exists(folder))

    def test_filtered_by_consul(self) -> None:
        """An empty answer of Consul names the right without which it is always empty."""
        self.assertRaisesRegex(SourceFailed, "node_prefix", look_up, f"consul:{self.serve(OK + b'[]')}")

    def test_open_etcd(self) -> None:
        """A token file can be set before etcd has authentication."""

        def respond(connection: socket.socket) -> None:
            refusal = b'HTTP/1.1 412 \r\n\r\n{"error":"etcdserver: authentication is not enabled"}'
            found = OK + json.dumps({"kvs": [{"value": b64encode(b'{"raft":"a:1"}').decode()}]}).encode()
            connection.sendall(refusal if b"authenticate" in connection.recv(65536) else found)

        path = Path(self.mktemp())
        path.write_text("kv:password")
        source = f"etcd:http://127.0.0.1:{serve_tcp(self, respond)}/kv"
        self.assertEqual(look_up(source, token_file=str(path)), ("a:1",))

    def test_endless(self) -> None:
        """B72: the connection of an endless response is closed, whether it is fast or slow."""
        self.assertRaisesRegex(SourceFailed, "larger than", look_up, f"etcd:{self.serve(OK, b' ' * 500_000)}")
        slow = f"consul:{self.serve(b'HTTP/1.1 200 ', b'K')}"
        self.assertRaisesRegex(SourceFailed, "no answer within", look_up, slow, timeout_seconds=0.1)

    def test_malformed_entries(self) -> None:
        """B83: an entry cannot choose a scheme, a socket or a path, and does not hide the valid ones."""
        addresses = ("http://a:1", "unix:/socket", "a:1/ns/b", "a:1,b:1", "a", 7, "a:1\n", "good:1")
        values = [b"\x80", *(json.dumps({"raft": address}).encode() for address in addresses)]
        body = json.dumps({"kvs": [{"value": b64encode(value).decode()} for value in values]})
        self.assertEqual(look_up(f"etcd:{self.serve(OK + body.encode())}"), ("good:1",))

    def test_instance_without_metadata(self) -> None:
        """An instance that another program has registered with Consul gets the default port."""
        body = b'[{"Node":{"Address":"::1"},"Service":{"Address":"","Port":80,"Meta":null}}]'
        self.assertEqual(look_up(f"consul:{self.serve(OK + body)}"), ("[::1]:7",))
