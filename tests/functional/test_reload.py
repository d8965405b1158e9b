"""Reloads of a real node's configuration, and the check of ``Host``."""

import http.client
import signal
import socket

from raftkv.client import NativeClient
from raftkv.errors import TooLarge
from tests.functional.commands import CommandTestCase

BROWSER = {"User-Agent": "Mozilla/5.0"}


class ReloadTests(CommandTestCase):
    """One node."""

    async def test_limits(self) -> None:
        """Changed limits apply to every API, also on open connections; other changes are listed for a restart."""
        node = self.make_node(limits={"maxConnections": 5, "maxKeyBytes": 3, "maxValueBytes": 3, "headerTimeout": 600})
        node.start()
        self.wait_ready(node)
        native, ports = NativeClient(f"127.0.0.1:{node.rpc_port}"), (node.rpc_port, node.raft_port)
        self.addCleanup(native.close)
        kept = http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=20)
        self.addCleanup(kept.close)

        def statuses() -> list[int]:
            found = []
            for method, path, body in (
                ("PUT", "/v1/kv/long", "v"),
                ("POST", "/set", '{"key":"k","value":"long"}'),
                ("POST", "/v1/txn", '{"success":[{"op":"put","key":"long","value":"long"}]}'),
                ("POST", "/v3/kv/put", '{"key":"bG9uZw==","value":"bG9uZw=="}'),
                ("GET", "/v1/kv?prefix=long", ""),
            ):
                kept.request(method, path, body)
                response = kept.getresponse()
                response.read()
                found.append(response.status // 100)
            return found

        self.assertEqual(statuses(), [4] * 5)
        await self.assertFailure(native.set("long", "long"), TooLarge)
        node.configure(limits={"headerTimeout": 2, "maxTransactionOperations": 5000}, httpAccessLog=True)
        (changes,) = self.documents(f"reload -a {node.url}")
        applied = [f"limits.{key}" for key in ("maxKeyBytes", "maxValueBytes", "headerTimeout", "maxConnections")]
        restart = ["httpAccessLog", "limits.maxTransactionOperations"]
        self.assertEqual(changes, {"address": node.url, "applied": applied, "restart": restart})
        self.assertEqual(statuses(), [2] * 5)
        await native.set("long", "longer")
        self.assertEqual(await native.get("long"), "longer")
        for silent in [self.enterContext(socket.create_connection(("127.0.0.1", port), timeout=20)) for port in ports]:
            self.assertRaises(ConnectionResetError, silent.recv, 1)
        for _ in range(10):
            another = http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=20)
            self.addCleanup(another.close)
            another.request("GET", "/v1/watch?key=long", headers={"Accept": "text/event-stream"})
            self.assertEqual(another.getresponse().status, 200)

    def test_invalid_file_and_sighup(self) -> None:
        """An invalid file or tls.dir changes nothing. SIGHUP turns on TLS and changes the level of the log."""
        node = self.make_node(logLevel="error")
        node.start()
        self.wait_ready(node)
        for tls, part in (({"mode": "on"}, "tls.mode"), ({"mode": "required"}, "tls.dir"), ({"dir": "x"}, "tls.crt")):
            node.configure(tls=tls, limits={"maxValueBytes": 1})
            error = node.request("POST", "/v1/reload").json["error"]
            self.assertEqual((error["code"], part in error["message"]), ("bad_request", True), error)
        node.signal(signal.SIGHUP)
        self.wait_until(lambda: node.log().count("is not reloaded") == 4, "the line about SIGHUP")
        self.assertEqual(node.set("k", "long").status, 200)
        self.assertNotIn("#info", node.log())
        self.use_tls(node)
        node.configure(raft={**node.settings["raft"], "logLevel": "info"})
        node.signal(signal.SIGHUP)
        self.wait_until(lambda: "applied: tls.dir, tls.mode, raft.logLevel" in node.log(), "the reload")
        self.assertEqual((node.set("k", "long").status, node.get("k")), (413, "long"))
        self.assertEqual(node.control("POST", "/v1/reload").json["applied"], [])

        def is_renewal_listed() -> bool:  # unless the node's periodic check has loaded the files first
            self.certs.renew(within_days=400)
            return node.control("POST", "/v1/reload").json["applied"] == ["tls.dir"]

        self.wait_until(is_renewal_listed, "a reload that lists the renewed certificate")

    def test_b86_foreign_host(self) -> None:
        """A foreign Host gets 403 until a reload lists it; only programs may use it for public routes (B86)."""
        self.start_node()
        (node,) = self.nodes

        def statuses(host: str, headers: dict[str, str]) -> list[int]:
            requests = (("PUT", "/v1/kv/a"), ("POST", "/v1/reload"), ("GET", "/v1/auth/self"), ("GET", "/version"))
            return [node.request(*each, headers={"Host": host, **headers}).status for each in requests]

        node.set("a", "")
        for headers in (BROWSER, {"Sec-Fetch-Site": "same-origin"}, {"Origin": "http://kv.example"}):
            self.assertEqual(statuses("kv.example", headers), [403] * 4)
        node.configure(httpHosts="KV.example:8080, other.example")
        self.assertEqual(node.control("POST", "/v1/reload").json, {"applied": ["httpHosts"], "restart": []})
        for host in ("localhost:1", "LOCALHOST.", "127.0.0.1", "[::1]:8080", "[::1]", "kv.example:443"):
            self.assertEqual(statuses(host, BROWSER), [200] * 4, host)
        for host in ("localhost.example", "127.0.0.1.example", "a.kv.example"):
            self.assertEqual((statuses(host, BROWSER), statuses(host, {})), ([403] * 4, [403, 403, 403, 200]), host)
