"""A reverse proxy for GET requests that sends each response in chunks, or without any length."""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class ChunkingProxy(ThreadingHTTPServer):
    """Passes requests on to a node.

    :ivar forbidden: the paths that it refuses.
    :ivar keeps_alive: whether it accepts several requests on one connection.
    :ivar has_chunks: without them, a body ends with its connection.
    :ivar cuts: how many of the next such bodies lose their second half.
    :ivar ports: the client's port, for each request.
    """

    def __init__(self, node_url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.node_address = node_url.removeprefix("http://")
        self.forbidden: set[str] = set()
        self.keeps_alive = True
        self.has_chunks = True
        self.cuts = 0
        self.ports: list[int] = []


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: ChunkingProxy

    def do_GET(self) -> None:
        self.server.ports.append(self.client_address[1])
        if self.path in self.server.forbidden:
            self.send_error(403)
            return
        with closing(HTTPConnection(self.server.node_address)) as node:
            node.request("GET", self.path, headers=dict(self.headers))
            response = node.getresponse()
            body = response.read()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        if not self.server.has_chunks:
            self.send_header("Connection", "close")
            self.end_headers()
            if self.server.cuts > 0:
                self.server.cuts -= 1
                body = body[: len(body) // 2]
            self.wfile.write(body)
            return
        self.send_header("Transfer-Encoding", "chunked")
        if self.close_connection or not self.server.keeps_alive:
            self.send_header("Connection", "close")
        self.end_headers()
        chunks = [*(body[start : start + 100] for start in range(0, len(body), 100)), b""]
        self.wfile.write(b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in chunks))

    def log_message(self, *arguments: object) -> None:
        """Write no access log."""


@contextmanager
def chunking_proxy(node_url: str) -> Iterator[ChunkingProxy]:
    """Run a proxy during a block."""
    with ChunkingProxy(node_url) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
