"""Requests whose ``Host`` a web page could have chosen (B86)."""

from dataclasses import replace
from typing import Any

from raftkv.config import Limits
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.host_check import HostCheck
from tests.support.served_cluster import CONTROL, PASSWORD, REMOTE, ServedClusterTestCase, bearer
from tests.unit.daemon.workers.memory_worker import WorkerServer
from tests.unit.web.api_test_case import ApiServer, parse_responses, request

LOCAL = ConnectionFacts(host="127.0.0.1")
BROWSER = "User-Agent: Mozilla/5.0"
GET = "GET /v1/kv?prefix=app/"


class ForeignHostTests(ServedClusterTestCase):
    size = 1
    is_closed = False
    settings = {"tls_mode": "", "auth_anonymous": False, "http_hosts": ("kv.example",)}  # noqa: RUF012

    def status(self, line: str, *headers: str, host: str = "other.example", **options: Any) -> int:
        """Return the status of a request from this machine."""
        return self.ask(line, *headers, host=host, **{"peer": LOCAL, **options}).status

    def test_every_route(self) -> None:
        """Each route refuses a browser, and each that needs a right also other clients; invented tokens do not help."""
        for route in self.node.api.routes:
            for verb, method in route.methods.items():
                line = f"{verb.decode()} {route.template.replace('{', '').replace('}', '')}"
                self.assertEqual(self.status(line, BROWSER), 403, line)
                if method.right != "public" and not line.endswith("/authenticate"):
                    self.assertEqual(self.status(line, bearer("invented")), 403, line)

    def test_health_checks(self) -> None:
        """A load balancer may send any name."""
        for line in ("GET /", "OPTIONS /", "GET /health/ready", "GET /health/live", "GET /health", "GET /readyz"):
            self.assertEqual(self.status(line), 200, line)

    def test_own_names(self) -> None:
        """Addresses, the advertised name and ``httpHosts`` are not foreign; names that only resemble them are."""
        for host in ("localhost:1", "LOCALHOST.", "127.0.0.1", "[::1]:8080", "N1:8080", "kv.example:443"):
            self.assertEqual(self.status(GET, BROWSER, host=host), 200, host)
        for host in ("localhost.example", "127.0.0.1.example", "a.kv.example", "n1.example"):
            self.assertEqual(self.status(GET, host=host), 403, host)

    def test_machine_name(self) -> None:
        """The machine's name is not foreign, with or without its domain."""
        hosts = HostCheck(self.node.config, self.node.authorizer, "Box.lan.example")
        found = [hosts.is_foreign(LOCAL, host) for host in (b"box:8080", b"box.lan.example", b"box.example")]
        self.assertEqual(found, [False, False, True])

    def test_exempt_connections(self) -> None:
        """A page can use neither TLS nor the control socket."""
        for peer in (CONTROL, replace(REMOTE, is_own_address=True)):
            self.assertEqual(self.status(GET, BROWSER, peer=peer), 200)

    def test_anonymous(self) -> None:
        """With ``auth.anonymous``, only browsers are refused."""
        self.node.configure(auth_anonymous=True)
        self.assertEqual(self.status(GET), 200)
        for header in (BROWSER, "Sec-Fetch-Site: same-origin", "Origin: http://other.example"):
            self.assertEqual(self.status(GET, header), 403, header)

    def test_closed(self) -> None:
        """A closed cluster offers its login under any name, but the roles of ``anonymous`` only under its own."""
        token = self.user("app")
        self.close()
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["app"]})
        self.assertEqual(self.status("GET /dashboard/main.js", BROWSER), 200)
        self.assertEqual(self.status("POST /v1/auth/login", BROWSER, body={"user": "app", "password": PASSWORD}), 200)
        self.assertEqual(self.status("POST /v3/auth/authenticate", body={"name": "app", "password": PASSWORD}), 200)
        self.assertEqual(self.status(GET, BROWSER, token), 200)
        self.assertEqual(self.status(GET, BROWSER, host="kv.example"), 200)
        for header in (BROWSER, "Cookie: other=1", bearer("invented")):
            self.assertEqual(self.status(GET, header), 401, header)
        self.assertEqual(self.status("POST /v3/kv/range", "Authorization: ", body={"key": "YXBwL2s="}), 401)

    def test_short_paths(self) -> None:
        """A connection that was served before gets no exception, with or without a worker."""
        for server in (ApiServer(uses_direct_path=True, limits=Limits()), WorkerServer(limits=Limits())):
            server.api.hosts.configure(self.node.config)
            for host, status in ((b"localhost", 200), (b"localhost", 200), (b"other.example", 403)):
                data = request("PUT", "/v1/kv/k", body=b"v", host=b"Host: %b\r\n" % host)
                server.connection.dataReceived(data)
                server.clock.advance(0)
                self.assertEqual([each.status for each in parse_responses(server.received())], [status])
