"""Status, members, health and metrics, through both servers."""

from dataclasses import replace
from typing import Any

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import Collector
from treq.testing import StubTreq
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.config import NodeConfig
from raftkv.server.client_ports import PortEnvironment, client_ports
from tests import marks
from tests.support.fake_node import FakeNode
from tests.unit.web.api_test_case import GET_STATUS, ApiTestCase


class StatusTests(ApiTestCase):
    """``/v1/status`` and ``/v1/cluster``."""

    def test_status(self) -> None:
        """The response is the status that the node reports."""
        self.assertEqual(self.ask_json("GET", "/v1/status"), self.direct.node.status())
        head = self.ask("HEAD", "/v1/status")
        self.assertEqual((head.status, head.body), (200, b""))
        self.assertGreater(int(head.headers[b"Content-Length"]), 0)

    def test_cluster(self) -> None:
        """The response is the list of members that the node reports."""
        self.assertEqual(self.ask_json("GET", "/v1/cluster"), self.direct.node.local_cluster())

    def test_member_statuses(self) -> None:
        """The response has the status of each member, and null for one that does not answer."""
        found = self.ask_json("GET", "/v1/cluster/status")
        self.assertEqual(found, {"node1": self.direct.node.status(), "node2": None})

    def test_fault_tolerance(self) -> None:
        """The response has the answer and its reason."""
        self.assertEqual(
            self.ask_json("GET", "/v1/cluster/fault-tolerance"),
            {"can_lose_node": False, "reason": "node2 does not confirm that it leads", "voters": {}},
        )

    def test_cluster_takes_its_time(self) -> None:
        """The answer waits for the leader's, and so does the next request of the connection."""
        waiting: list[Deferred[dict[str, Any]]] = []
        for server in self.servers:
            server.node.cluster_result = Deferred()
            waiting.append(server.node.cluster_result)
        self.assertEqual(self.send(b"GET /v1/cluster HTTP/1.1\r\nHost: x\r\n\r\n" + GET_STATUS), b"")
        for result in waiting:
            result.callback({"members": []})
        self.assertIn(b'{"members":[]}\nHTTP/1.1 200 OK', self.received())

    def test_cluster_fails(self) -> None:
        """An error of the leader keeps its status."""
        for server in self.servers:
            server.node.cluster_result = Deferred()
            server.node.cluster_result.errback(errors.RequestTimeout("the leader did not answer", "unknown"))
        refused = self.ask("GET", "/v1/cluster")
        self.assert_refused(refused, 504, "timeout", "the leader did not answer")
        self.assertEqual(refused.error["outcome"], "not_applied")


class CommonHeaderTests(ApiTestCase):
    """The headers of every answer."""

    def test_nobody_adds_a_header(self) -> None:
        """Text from another node stays within its line."""
        for server in self.servers:
            server.node.now = replace(server.node.now, leader_http_addr="a:1\r\nSet-Cookie: b\x00\n\r\n<p>")
        for path in ("/v1/status", "/get?key=a", "/nope"):
            answer = self.ask("GET", path)
            self.assertEqual(answer.headers[b"X-Raft-Leader"], b"a:1??Set-Cookie: b????<p>")
            self.assertNotIn(b"Set-Cookie", answer.headers)


class HealthTests(ApiTestCase):
    """``/health/live`` and ``/health/ready``."""

    def test_live(self) -> None:
        """A node that answers is alive, whatever else it lacks."""
        self.each(lambda server: setattr(server.node, "ready", (False, "no leader is known")))
        self.assertEqual(self.ask("GET", "/health/live").status, 200)

    def test_ready(self) -> None:
        """A node is ready once it knows a leader and has caught up; until then the response has the reason."""
        self.assertEqual(self.ask("GET", "/health/ready").status, 200)
        self.each(lambda server: setattr(server.node, "ready", (False, "applied 3 of 9 entries")))
        refused = self.ask("GET", "/health/ready")
        self.assert_refused(refused, 503, "not_ready", "applied 3 of 9 entries")
        self.assertEqual(refused.headers[b"Retry-After"], b"1")

    def test_options(self) -> None:
        """OPTIONS, with which HAProxy checks, has the status that GET has, and so has HEAD."""
        for ready in (True, False):
            self.each(lambda server, ready=ready: setattr(server.node, "ready", (ready, "no leader")))  # type: ignore[misc]
            for path, status in (("/health/ready", 200 if ready else 503), ("/health/live", 200)):
                for method in ("GET", "HEAD", "OPTIONS"):
                    self.assertEqual((path, method, self.ask(method, path).status), (path, method, status))
        self.assertEqual(self.ask("OPTIONS", "/health/live").headers[b"Allow"], b"GET, HEAD, OPTIONS")

    def test_root(self) -> None:
        """The path that load balancers check by default reports whether the node is ready."""
        for ready, status in ((True, 200), (False, 503)):
            self.each(lambda server, ready=ready: setattr(server.node, "ready", (ready, "no leader")))  # type: ignore[misc]
            for method, path in (("GET", "/"), ("HEAD", "/"), ("OPTIONS", "/"), ("OPTIONS", "*")):
                self.assertEqual((method, path, self.ask(method, path).status), (method, path, status))
        self.assertEqual(self.ask("POST", "/").status, 405)


class MetricsTests(ApiTestCase):
    """``/metrics``."""

    def samples(self) -> dict[str, float]:
        """Return the metrics, by name and labels."""
        answer = self.ask("GET", "/metrics")
        self.assertEqual(answer.headers[b"Content-Type"], b"text/plain; version=0.0.4; charset=utf-8")
        return {
            sample.name + "".join(f" {k}={v}" for k, v in sorted(sample.labels.items())): sample.value
            for family in text_string_to_metric_families(answer.body.decode())
            for sample in family.samples
        }

    def test_alarms(self) -> None:
        """Each alarm is shown, raised or not, and one that is not known here too."""
        for known in ("disk_stalled", "disk_nearly_full", "sessions_nearly_full"):
            self.assertEqual(self.samples()[f"raftkv_alarm alarm={known}"], 0)
        self.each(lambda server: setattr(server.node, "alarms", ["disk_stalled", "other"]))
        samples = self.samples()
        self.assertEqual(samples["raftkv_alarm alarm=disk_stalled"], 1)
        self.assertEqual(samples["raftkv_alarm alarm=other"], 1)

    def test_requests_are_counted(self) -> None:
        """Requests are counted by route, method and status, and timed by route and method."""
        self.each(lambda server: setattr(server.key_value, "holds", True))
        self.send(b"GET /v1/kv/secret?consistency=stale HTTP/1.1\r\nHost: x\r\n\r\n")
        self.each(lambda server: server.clock.advance(0.3))
        self.each(lambda server: server.key_value.let_through())
        self.received()
        self.ask("POST", "/v1/kv/x")
        self.ask("MADEUP", "/nope")
        self.ask("PUT", "/v1/kv/x", "Content-Length: 99999999")
        samples = self.samples()
        requests, duration = "raftkv_http_requests_total", "raftkv_http_request_duration_seconds"
        self.assertEqual(samples[f"{requests} method=GET route=/v1/kv/{{key}} status=404"], 1)
        self.assertEqual(samples[f"{requests} method=POST route=/v1/kv/{{key}} status=405"], 1)
        self.assertEqual(samples[f"{requests} method=other route=other status=404"], 1)
        self.assertEqual(samples[f"{requests} method=PUT route=other status=413"], 1)
        self.assertEqual(samples[f"{duration}_bucket le=0.25 method=GET route=/v1/kv/{{key}}"], 0)
        self.assertEqual(samples[f"{duration}_bucket le=0.5 method=GET route=/v1/kv/{{key}}"], 1)
        self.assertEqual(samples[f"{duration}_bucket le=+Inf method=GET route=/v1/kv/{{key}}"], 1)
        self.assertEqual(samples[f"{duration}_count method=GET route=/v1/kv/{{key}}"], 1)
        self.assertAlmostEqual(samples[f"{duration}_sum method=GET route=/v1/kv/{{key}}"], 0.3)
        self.assertEqual(samples["raftkv_http_connections"], 1)
        self.ask("GET", "/v1/kv/x?revision=x")
        samples = self.samples()
        self.assertEqual(samples[f"{requests} method=GET route=/v1/kv/{{key}} status=400"], 1)
        self.assertEqual(samples[f"{duration}_count method=GET route=/v1/kv/{{key}}"], 2)
        self.assertAlmostEqual(samples[f"{duration}_sum method=GET route=/v1/kv/{{key}}"], 0.3)
        self.assertNotIn("secret", str(samples))

    def test_the_node_is_measured(self) -> None:
        """The node's status and counters are exported under separate names."""
        samples = self.samples()
        for name, value in {
            "raftkv_term": 7,
            "raftkv_revision": 42,
            "raftkv_uptime_seconds": 1.5,
            "raftkv_is_leader": 0,
            "raftkv_has_leader": 1,
            "raftkv_ready": 1,
            "raftkv_proposed_commands_total": 3,
            "raftkv_applied_commands_total": 5,
            "raftkv_watchers": 7,
        }.items():
            self.assertEqual((name, samples[name]), (name, value))

    def test_pending_writes_are_a_gauge(self) -> None:
        """A number that can decrease is a gauge, without the suffix of counters."""
        families = {
            family.name: (family.type, family.samples[0].value)
            for family in text_string_to_metric_families(self.ask("GET", "/metrics").body.decode())
            if family.name.startswith("raftkv_pending")
        }
        self.assertEqual(families, {"raftkv_pending_commands": ("gauge", 2.0)})

    @marks.long
    def test_labels_are_bounded(self) -> None:
        """Whatever methods and paths clients make up, they make no new time series (B70)."""
        before = len(self.samples())
        for i in range(20):
            self.ask(f"METHOD{i}", f"/path{i}")
            self.ask(f"METHOD{i}", f"/v1/kv/key{i}")
        first = len(self.samples())
        for i in range(20, 40):
            self.ask(f"METHOD{i}", f"/path{i}")
            self.ask(f"METHOD{i}", f"/v1/kv/key{i}")
        self.assertEqual(len(self.samples()), first)
        self.assertGreater(first, before)


class RegistryTests(SynchronousTestCase):
    """One registry a node."""

    def test_two_nodes_and_more_collectors(self) -> None:
        """Nodes of one process do not share their metrics, and each may be given more."""

        class More(Collector):
            def collect(self) -> list[GaugeMetricFamily]:
                return [GaugeMetricFamily("raftkv_more", "more", value=1)]

        for _ in range(2):
            environment = PortEnvironment(clock=Clock(), wall_seconds=float, collectors=(More(),))
            ports = client_ports(FakeNode(), NodeConfig(node_id="node1", data_dir="node1"), environment)
            response = self.successResultOf(StubTreq(ports.api.app.resource()).get("http://127.0.0.1/metrics"))
            self.assertEqual(self.successResultOf(response.text()).splitlines().count("raftkv_more 1.0"), 1)


class MembersTests(ApiTestCase):
    """Changes of the members reach the node, and its results reach the client."""

    def asked(self) -> list[tuple[str, Any]]:
        """Return, once, what both nodes were asked for."""
        direct, klein = (list(server.node.requests) for server in self.servers)
        self.assertEqual(direct, klein)
        self.each(lambda server: server.node.requests.clear())
        return direct

    def test_change(self) -> None:
        """The document goes to the node as it is, and the answer is the cluster."""
        answer = self.ask_json(
            "POST", "/v1/cluster/members", body=b'{"add":[{"id":"n4"}],"remove":["n1"],"force":true}'
        )
        self.assertEqual(answer, self.direct.node.local_cluster())
        self.assertEqual(self.asked(), [("change", {"add": [{"id": "n4"}], "remove": ["n1"], "force": True})])

    def test_short_forms(self) -> None:
        """A member that the path names is removed or promoted."""
        self.ask_json("DELETE", "/v1/cluster/members/n%34")
        self.ask_json("DELETE", "/v1/cluster/members/n4?force=true")
        self.ask_json("POST", "/v1/cluster/members/n4/promote")
        self.assertEqual(
            self.asked(),
            [
                ("change", {"remove": ["n4"], "force": False}),
                ("change", {"remove": ["n4"], "force": True}),
                ("change", {"promote": ["n4"], "force": False}),
            ],
        )

    def test_transfer(self) -> None:
        """The target may be named or not, with a body or without."""
        self.ask_json("POST", "/v1/cluster/transfer-leadership", body=b'{"to":"n2"}')
        self.ask_json("POST", "/v1/cluster/transfer-leadership", body=b"{}")
        self.ask_json("POST", "/v1/cluster/transfer-leadership")
        self.assertEqual(self.asked(), [("transfer", {"to": "n2"}), ("transfer", {}), ("transfer", {})])

    def test_refusals(self) -> None:
        """An invalid request is refused before it reaches the node."""
        for method, target, body, status in (
            ("POST", "/v1/cluster/members", b"", 400),
            ("POST", "/v1/cluster/members", b"[]", 400),
            ("POST", "/v1/cluster/members", b'{"ad":[]}', 400),
            ("POST", "/v1/cluster/transfer-leadership", b'{"too":"n2"}', 400),
            ("DELETE", "/v1/cluster/members/n4?force=perhaps", None, 400),
            ("DELETE", "/v1/cluster/members/%ff", None, 400),
            ("GET", "/v1/cluster/members", None, 405),
            ("DELETE", "/v1/cluster/members/n4/promote", None, 405),
            ("DELETE", "/v1/cluster/members/n4/x", None, 404),
        ):
            self.assertEqual((target, self.ask(method, target, body=body).status), (target, status))
        self.assertEqual(self.asked(), [])

    def test_conditions(self) -> None:
        """A change that is to depend on a tag or a lock is refused rather than made without it."""
        for header in ('If-Match: "1"', "If-None-Match: *", "X-Lock: l=1"):
            for method, path in (
                ("DELETE", "members/n4"),
                ("POST", "members/n4/promote"),
                ("POST", "transfer-leadership"),
            ):
                refused = self.ask(method, f"/v1/cluster/{path}", header)
                self.assert_refused(refused, 400, "bad_request", header.partition(":")[0])
        self.assertEqual(self.asked(), [])

    def test_errors(self) -> None:
        """Errors of the node keep their status and outcome."""
        for error, status in (
            (errors.Conflict("the quorum would be lost"), 409),
            (errors.NotFound("remove: there is no member n9"), 404),
            (errors.RequestTimeout("not committed in time", "unknown"), 504),
            (errors.Removed(), 503),
        ):
            for server in self.servers:
                server.node.cluster_result = Deferred()
                server.node.cluster_result.errback(error)
            refused = self.ask("DELETE", "/v1/cluster/members/n4")
            self.assert_refused(refused, status, error.code, str(error))
            self.assertEqual(refused.error["outcome"], error.outcome)
