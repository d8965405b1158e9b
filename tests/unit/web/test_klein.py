"""The Klein application as the only table of routes, and as a resource of Twisted's own server."""

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from werkzeug.routing import Map, Rule

from raftkv.config import Limits
from raftkv.web import klein_app
from raftkv.web.routes import Operation
from tests import marks
from tests.support.fake_node import FakeNode, ports_of
from tests.unit.daemon.workers.memory_worker import WorkerServer
from tests.unit.web.api_test_case import ApiServer, parse_responses, request

URL = "http://localhost:8080"


class ResourceTests(SynchronousTestCase):
    """``api.app.resource()``."""

    def setUp(self) -> None:
        self.key_value = FakeNode()
        self.api = ports_of(self.key_value, Clock(), etcd_api=False).api
        self.treq = StubTreq(self.api.app.resource())

    def ask(self, method: str, path: str, **more: object) -> tuple[int, bytes]:
        response = self.successResultOf(self.treq.request(method, URL + path, **more))
        self.assertEqual(response.headers.getRawHeaders("X-Raft-Leader"), ["10.0.0.2:8080"])
        return response.code, self.successResultOf(response.content())

    def test_keys(self) -> None:
        """The whole life of a key, with treq as the client."""
        self.assertEqual(
            self.ask("POST", "/set", json={"key": "a/b", "value": "é"}), (200, b'{"key":"a/b","revision":1}\n')
        )
        status, body = self.ask("GET", "/get", params={"key": "a/b"})
        self.assertEqual((status, b'"value":"\xc3\xa9"' in body), (200, True))
        self.assertEqual(self.ask("PUT", "/v1/kv/a%2Fb", data=b"\xff"), (200, b'{"key":"a/b","revision":2}\n'))
        self.assertEqual(self.ask("GET", "/v1/kv/a/b", headers={"Accept": "application/octet-stream"}), (200, b"\xff"))
        self.assertEqual(self.ask("GET", "/v1/kv/a/b", headers={"If-None-Match": '"2"'}), (304, b""))
        self.assertEqual(self.ask("DELETE", "/delete", params={"key": "a/b"})[0], 200)
        self.assertEqual(self.ask("GET", "/get", params={"key": "a/b"})[0], 404)

    def test_everything_else(self) -> None:
        """The routes that only Klein serves, and errors."""
        for path in ("/v1/status", "/v1/cluster", "/health/live", "/health/ready", "/metrics"):
            self.assertEqual(self.ask("GET", path)[0], 200)
        status, body = self.ask("GET", "/v1/nope")
        self.assertEqual((status, b'"code":"not_found"' in body), (404, True))
        status, body = self.ask("POST", "/v1/status")
        self.assertEqual((status, b'"code":"method_not_allowed"' in body), (405, True))
        self.assertEqual(self.ask("OPTIONS", "/get"), (204, b""))

    def test_large_bodies(self) -> None:
        """The limits hold here too, although Twisted has read the body by then (B70)."""
        for method, path, size in (("PUT", "/v1/kv/a", 3 * 2**19 + 1), ("POST", "/set", 10 * 2**20 + 1)):
            status, body = self.ask(method, path, data=b"x" * size)
            self.assertEqual((status, b"limits.max" in body), (413, True))

    def test_waiting(self) -> None:
        """An answer may take its time."""
        self.key_value.holds = True
        answer = self.treq.get(URL + "/get?key=a")
        self.assertNoResult(answer)
        self.key_value.let_through()
        self.treq.flush()
        self.assertEqual(self.successResultOf(answer).code, 404)

    def test_routes_are_data(self) -> None:
        """Each route has a summary, and the most frequent ones are served directly."""
        for method, path, endpoint in (
            (b"POST", b"/set", "/set"),
            (b"HEAD", b"/v1/kv/a/b", "/v1/kv/{key}"),
            (b"POST", b"/v1/leases", "/v1/leases"),
            (b"DELETE", b"/v1/leases/7", "/v1/leases/{id}"),
            (b"POST", b"/ns/shop/v1/leases/7/keepalive", "/v1/leases/{id}/keepalive"),
            (b"POST", b"/v1/locks/a/b", "/v1/locks/{name}"),
            (b"PUT", b"/v1/elections/a/b", "/v1/elections/{name}"),
            (b"GET", b"/v1/elections/a/observe", None),
            (b"POST", b"/v1/leases/7/unknown", None),
            (b"GET", b"/v1/leases", None),
            (b"GET", b"/metrics", None),
            (b"POST", b"/v3/kv/put", None),
        ):
            self.assertEqual(self.api.app.direct_endpoint(method, path), endpoint, path)
        for route in self.api.routes:
            for operation in route.methods.values():
                self.assertTrue(operation.summary)

    def test_wrong_method(self):
        """A method that a path does not have is refused, and not given to a less specific route."""
        self.assertEqual(self.ask("POST", "/v1/elections/a/observe")[0], 405)
        self.assertEqual(self.key_value.commands, [])

    def test_routes_of_other_nodes(self):
        """A node without etcd's API does not serve its routes, although they are in the shared URL map."""
        status, body = self.ask("POST", "/v3/kv/put")
        self.assertEqual((status, b'"code":"not_found"' in body), (404, True))


class DeclarationTests(SynchronousTestCase):
    """``@app.route`` and ``@Operation``."""

    def test_right_is_required(self):
        """A route without a right cannot be declared, and leaves no rule."""
        app = klein_app.ApiKlein()
        error = self.assertRaises(TypeError, app.route("/new", methods=["GET"]), lambda *_: None)
        self.assertIn("/new has no right", str(error))
        self.assertRaises(TypeError, Operation, "A new route")
        self.assertEqual([*app.url_map.iter_rules()], [])

    def test_two_handlers(self):
        """A second handler cannot replace the first one, and with it the right."""
        app = klein_app.ApiKlein()

        class Routes:
            first = app.route("/new", methods=["GET"])(Operation("", right="admin")(lambda *_: None))
            second = app.route("/new", methods=["GET"])(Operation("", right="public")(lambda *_: None))

        self.assertRaises(ValueError, app.routes_of, Routes())

    def test_all_are_served(self):
        """A node with etcd's API serves every declared route."""
        routes = ports_of(FakeNode(), Clock()).api.routes
        self.assertEqual({route.template for route in routes}, set(klein_app.app.endpoints))


class RouteTableTests(SynchronousTestCase):
    """Every path of a request follows Klein's URL map."""

    requests = (
        ("/set", "POST", "/set", b'{"key":"a","value":"1"}'),
        ("/get", "GET", "/get?key=a", None),
        ("/v1/kv/{key}", "PUT", "/v1/kv/a", b"1"),
        ("/v1/kv/{key}", "GET", "/v1/kv/a", None),
        ("/v1/kv/{key}", "GET", "/ns/default/v1/kv/a", None),
        ("/delete", "DELETE", "/delete?key=a", None),
    )

    def servers(self, endpoint, path):
        """Return servers in whose URL map an endpoint has another path, or none. Workers keep the original map."""
        original = klein_app.app.url_map
        paths = {rule.endpoint: rule.rule for rule in original.iter_rules()} | {endpoint: path}
        rules = [Rule(each, endpoint=name) for name, each in paths.items() if each]
        patch = self.patch(klein_app.app, "_url_map", Map(rules, strict_slashes=False, converters=original.converters))
        servers = [ApiServer(uses_direct_path=each, limits=Limits()) for each in (True, False)]
        restore = patch.restore

        class Server(WorkerServer):
            def connect(self, *arguments):
                restore()
                super().connect(*arguments)

        return [*servers, Server(limits=Limits())]

    def ask(self, server, method, target, body):
        server.connection.dataReceived(request(method, target, body=body))
        return parse_responses(server.received(), [method.encode()])[0]

    @marks.long
    def test_removed_route(self):
        """A route that is not in the application is 404, also for a known caller, and the others still work."""
        for removed in ("/get", "/set", "/delete", "/v1/kv/{key}"):
            for server in self.servers(removed, None):
                for endpoint, method, target, body in self.requests * 2:
                    response = self.ask(server, method, target, body)
                    is_unknown = response.status == 404 and response.error["code"] == "not_found"
                    self.assertEqual(is_unknown, endpoint == removed, (removed, target, response.body))
            self.assertGreater(server.operations, 0)

    def test_route_among_keys(self):
        """A more specific rule takes its path from the route for keys."""
        for server in self.servers("/health/live", "/v1/kv/live"):
            self.assertEqual([self.ask(server, "PUT", "/v1/kv/a", b"1").status for _ in range(2)], [200, 200])
            self.assertEqual(self.ask(server, "GET", "/v1/kv/live", None).status, 200)
