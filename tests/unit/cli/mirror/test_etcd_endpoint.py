"""The mirror's client, with a server that answers like a proxy."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.mirror.etcd_endpoint import EndpointError, RemoteEndpoint
from raftkv.etcd.etcd_errors import INVALID_ARGUMENT, UNAVAILABLE


class ProxyErrorTests(SynchronousTestCase):
    def code_for(self, status):
        """Return the code of a call that is answered with an error page."""

        class Proxy(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_error(status)

            def log_message(self, *arguments):
                """Print nothing."""

        with HTTPServer(("127.0.0.1", 0), Proxy) as server:
            thread = threading.Thread(target=server.handle_request, daemon=True)
            thread.start()
            endpoint = RemoteEndpoint([f"http://127.0.0.1:{server.server_port}"])
            self.addCleanup(endpoint.close)
            error = self.assertRaises(EndpointError, endpoint.call, "Put", key=b"k")
            thread.join()
        return error.code

    def test_too_large(self):
        """A request that is too large for a proxy is refused, so that the mirror splits it. Other pages are retried."""
        self.assertEqual([self.code_for(413), self.code_for(502)], [INVALID_ARGUMENT, UNAVAILABLE])
