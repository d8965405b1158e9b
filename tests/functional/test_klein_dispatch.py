"""On a running node, the Klein application routes and dispatches the requests for keys."""

from tests.functional.processes import FunctionalTestCase

#: Runs at the start of the node and of its worker. It removes one route, and prints each endpoint that Klein executes.
OBSERVER = """
import os
from klein import Klein

route, execute = Klein.route, Klein.execute_endpoint

def executed(app, endpoint, request, **parameters):
    with open("endpoints", "a") as file:
        print(os.getpid(), endpoint, file=file)
    return execute(app, endpoint, request, **parameters)

Klein.execute_endpoint = executed
Klein.route = lambda app, url, **options: (lambda f: f) if url == "/v1/increment" else route(app, url, **options)
"""


class KleinDispatchTests(FunctionalTestCase):
    """A node with an HTTP worker; the control socket reaches the node itself."""

    def test_keys(self):
        """Klein executes the endpoints for keys in both processes, and a route that it lacks is 404."""
        (self.folder / "sitecustomize.py").write_text(OBSERVER)
        node = self.make_node(httpWorkers=1)
        node.start(first_path=str(self.folder))
        self.wait_ready(node)
        self.wait_until(lambda: b"raftkv_http_workers 1" in node.control("GET", "/metrics").body, "the worker")
        record = self.folder / "endpoints"
        for send, is_node in ((node.control, True), (node.request, False)):
            record.write_text("")
            self.assertEqual(send("POST", "/set", {"key": "a", "value": "1"}).status, 200)
            for method, path in (("GET", "/get?key=a"), ("GET", "/v1/kv/a"), ("DELETE", "/delete?key=a")):
                self.assertEqual(send(method, path).status, 200)
            self.assertEqual(send("POST", "/v1/increment", {"key": "n"}).json["error"]["code"], "not_found")
            executed = [line.split() for line in record.read_text().splitlines()]
            self.assertLessEqual(
                {"/get", "/v1/kv/{key}", "/delete", *["/set"] * is_node},  # a worker relays a body that comes late
                {endpoint for pid, endpoint in executed if (int(pid) == node.process.pid) == is_node},
            )
