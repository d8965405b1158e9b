"""The HTTP side of etcd's JSON gateway, through both servers."""

import json
from typing import Any

from raftkv import errors
from raftkv.kvstore import commands
from tests import marks
from tests.unit.web.api_test_case import ApiServer, Response, WatchApiTestCase, request


def chunks(data: bytes) -> list[bytes]:
    """Return the chunks of a response, whose JSON has no carriage returns."""
    return data.partition(b"\r\n\r\n")[2].split(b"\r\n")[1::2]


class GatewayTests(WatchApiTestCase):
    """A store with the key ``k``, which is ``aw==``."""

    def setUp(self) -> None:
        super().setUp()
        self.write(commands.put(b"k", b"v"))

    def post(self, path: str, body: bytes, *headers: str) -> Response:
        """Make a unary call."""
        return self.ask("POST", f"/v3/{path}", *headers, body=body)

    def test_version(self) -> None:
        """The versions are those of etcd 3.6."""
        self.assertEqual(
            self.ask_json("GET", "/version"), {"etcdserver": "3.6.5", "etcdcluster": "3.6.0", "storage": "3.6.0"}
        )

    def test_fields_of_version(self) -> None:
        """The version of the storage appears from etcd 3.6 on; some clients of older versions refuse it."""
        for version, has_storage in (("3.4.23", False), ("3.5.30", False), ("3.6.0", True), ("3.10.1", True)):
            for server in self.servers:
                server.api.etcd.version = version
            self.assertEqual("storage" in self.ask_json("GET", "/version"), has_storage, version)

    def test_status(self) -> None:
        """The status has the version and the fields of etcd 3.6."""
        status = {"commit_index": 1, "applied_index": 1, "alarms": []}
        self.each(lambda server: self.patch(server.node, "status", (status | server.node.status()).copy))
        found = self.post("maintenance/status", b"").json()
        self.assertEqual((found["version"], found["storageVersion"], found["downgradeInfo"]), ("3.6.5", "3.6.0", {}))

    def test_older_prefix(self) -> None:
        """``/v3beta`` is the same API, and a query string is ignored."""
        for target in ("/v3beta/kv/range", "/v3/kv/range?x=1&x=2"):
            self.assertEqual(self.ask_json("POST", target, body=b'{"key":"aw=="}')["count"], "1")

    def test_health(self) -> None:
        """etcd's health checks follow the readiness and the disk, unless the query excludes these."""
        targets = (
            "/health",
            "/health?serializable=true",
            "/health?exclude=X&exclude=NOSPACE",
            "/livez",
            "/readyz?verbose",
        )
        self.assertEqual(self.ask_json("GET", "/health"), {"health": "true", "reason": ""})
        self.assertEqual([self.ask("GET", path).body for path in ("/livez", "/readyz")], [b"ok\n"] * 2)
        for ready, alarms, reason, statuses in (
            ((False, "secret"), [], "NOT READY", [503, 200, 503, 200, 503]),
            ((True, "ready"), ["disk_full"], "ALARM NOSPACE", [503, 503, 200, 200, 200]),
        ):
            for server in self.servers:
                server.node.ready, server.node.alarms = ready, alarms
            self.assertEqual(self.ask("GET", "/health").json(), {"health": "false", "reason": reason})
            for method in ("GET", "HEAD", "OPTIONS"):
                self.assertEqual([self.ask(method, target).status for target in targets], statuses)

    @marks.long
    def test_largest_object_of_kubernetes(self) -> None:
        """With the default limits, a transaction stores as large a value as in etcd."""
        for size_bytes, status in ((1_570_000, 200), (1_600_000, 400)):
            put = {"request_put": {"key": "aw==", "value": "AAAA" * (size_bytes // 3)}}
            self.assertEqual(self.post("kv/txn", json.dumps({"success": [put]}).encode()).status, status)

    def test_spellings(self) -> None:
        """Any content type, a byte order mark, camelCase, unknown fields and an empty body are accepted."""
        found = self.post(
            "kv/range", b'\xef\xbb\xbf {"key":"aw==","keysOnly":true,"x":1}\r\n', "Content-Type: a/b"
        ).json()
        self.assertEqual(found["kvs"], [{"key": "aw==", "create_revision": "1", "mod_revision": "1", "version": "1"}])
        self.assertEqual(list(self.post("kv/lease/leases", b"").json()), ["header"])

    def test_invalid_bodies(self) -> None:
        """Invalid JSON is code 3, with the reason."""
        for body, reason in (
            (b'{"key":"?"}', "key: expected a string in base64"),
            (b"{", "line 1"),
            (b"[]", "expected an object"),
            (b"{}{}", "several"),
            (b"\xff", "decode"),
            (b"[" * 5000, "invalid request"),
            (b"{}" * 20_000, "request is too large"),
            (bytes(self.limits.max_body_bytes + 1), "request is too large"),
        ):
            response = self.post("kv/put", body)
            self.assertEqual((response.status, response.json()["code"]), (400, 3))
            self.assertIn(reason, response.json()["error"])

    def test_watch_of_huge_key(self) -> None:
        """A watch cannot keep more memory than the longest keys need."""
        response = self.post("watch", b'{"create_request":{"key":"%b"}}' % (b"a" * 100_000))
        self.assertEqual((response.status, response.json()["error"]), (400, "etcdserver: request is too large"))
        self.assertIn("limits.maxKeyBytes", response.json()["limit"])

    def test_errors(self) -> None:
        """Errors of the store have etcd's status, code and text; in streams as an object."""
        for error, status, code, text in (
            (errors.NoLeader(), 503, 14, "etcdserver: no leader"),
            (errors.OutcomeUnknown(), 503, 14, "etcdserver: request timed out"),
            (errors.Overloaded(), 429, 8, "etcdserver: too many requests"),
            (errors.DiskFull(), 429, 8, "etcdserver: mvcc: database space exceeded"),
        ):
            for server in self.servers:
                server.key_value.refusal = error
            response = self.post("kv/put", b'{"key":"aw=="}')
            self.assertEqual(
                (response.status, response.json()), (status, {"error": text, "message": text, "code": code})
            )
            if isinstance(error, errors.Overloaded):
                continue  # such a keepalive is repeated
            response = self.post("lease/keepalive", b'{"ID":1}')
            self.assertEqual(
                (response.status, response.error["grpc_code"], response.error["message"]), (status, code, text)
            )

    def test_foreign_origin(self) -> None:
        """Pages of other origins are refused."""
        self.assertEqual(self.post("kv/put", b'{"key":"aw=="}', "Origin: http://other.example").status, 403)

    def test_lost_lease(self) -> None:
        """The keepalive of a lost lease has no TTL, and its stream ends."""
        line, end = chunks(self.send(request("POST", "/v3/lease/keepalive", body=b'{"ID":"5"}')))
        self.assertEqual((list(json.loads(line)["result"]), end), (["header", "ID"], b""))

    def test_watch(self) -> None:
        """Each message is one chunk and one line. A stopping server ends the stream with 14."""
        data = self.send(request("POST", "/v3/watch", body=b'{"create_request":{"key":"aw=="}}\n' * 2))
        self.write(commands.delete(b"k"))
        self.each(lambda server: server.api.open_bodies.stop())
        *lines, end = chunks(data + self.received())
        self.assertEqual(([line[-2:] for line in lines], end), ([b"}\n"] * 5, b""))
        messages: list[Any] = [json.loads(line) for line in lines]
        self.assertEqual(
            messages[3]["result"]["events"], [{"type": "DELETE", "kv": {"key": "aw==", "mod_revision": "2"}}]
        )
        self.assertEqual(messages[4]["error"]["grpc_code"], 14)

    def test_waiting_lock(self) -> None:
        """A request for a lock leaves the queue if its client disconnects, or with 14 if the server stops."""
        self.write(commands.put(b"k/holder", b""))
        for end in (ApiServer.hang_up, lambda server: server.api.open_bodies.stop()):
            self.each(ApiServer.connect)
            self.assertEqual(self.send(request("POST", "/v3/lock/lock", body=b'{"name":"aw=="}')), b"")
            self.each(end)
            self.assertEqual((len(self.direct.key_value.store), len(self.direct.api.open_bodies)), (2, 0))
        self.assertIn(b'"code":14', self.received())

    def test_disconnected_watcher(self) -> None:
        """A watch ends with its connection."""
        self.send(request("POST", "/v3/watch", body=b'{"create_request":{"key":"aw=="}}'))
        self.assertEqual(len(self.direct.key_value.watches), 1)
        self.each(ApiServer.hang_up)
        self.assertEqual(len(self.direct.key_value.watches), 0)

    def test_long_ranges(self) -> None:
        """Long ranges are sent in pieces, also those of transactions."""
        self.write(*(commands.put(b"%03d" % number, b"") for number in range(900)))
        operations = [{"request_range": {"key": "AA==", "range_end": "AA==", "limit": limit}} for limit in (0, 1, 500)]
        pieces = chunks(self.send(request("POST", "/v3/kv/txn", body=json.dumps({"success": operations}).encode())))
        self.assertGreater(len(pieces), 5)
        ranges = [each["response_range"]["kvs"] for each in json.loads(b"".join(pieces))["responses"]]
        self.assertEqual([len({record["key"] for record in each}) for each in ranges], [901, 1, 500])

    def test_large_values(self) -> None:
        """A few large records are sent in pieces too."""
        self.write(commands.put(b"a", bytes(600_000)))
        pieces = chunks(self.send(request("POST", "/v3/kv/range", body=b'{"key":"AA==","range_end":"AA=="}')))
        self.assertEqual((len(pieces), len(json.loads(b"".join(pieces))["kvs"])), (4, 2))
