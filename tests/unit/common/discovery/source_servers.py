"""Small servers on loopback, each in a thread: a name server, and one that sends any bytes."""

import socket
import socketserver
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import dns.message
import dns.rcode
import dns.rrset
from twisted.trial.unittest import SynchronousTestCase


def _serve(test: SynchronousTestCase, kind: Any, handle: Callable[[Any, Any], None]) -> int:
    server = kind(("127.0.0.1", 0), lambda request, client, _: handle(request, client))
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    test.addCleanup(server.server_close)
    test.addCleanup(server.shutdown)
    return int(server.server_address[1])


def serve_tcp(test: SynchronousTestCase, respond: Callable[[socket.socket], object]) -> int:
    """Call a function with each connection; return the port."""

    def handle(connection: socket.socket, client: object) -> None:
        connection.settimeout(10)
        with suppress(OSError):  # the client has closed the connection
            respond(connection)

    return _serve(test, socketserver.TCPServer, handle)


class NameServer:
    """Serves records over UDP.

    :ivar records: by name and type, such as ``"kv.test. A"``.
    :ivar garbage: sent instead of each answer, if set.
    :ivar failing: questions that get SERVFAIL.
    :ivar without_edns: the most records of an answer to such a query, as with Consul.
    :ivar source: ``kv.test`` at this server.
    """

    def __init__(self, test: SynchronousTestCase) -> None:
        self.records: dict[str, list[str]] = {}
        self.garbage = b""
        self.failing: set[str] = set()
        self.without_edns: int | None = None
        self.knows_edns = True
        self.queries = 0
        self.port = _serve(test, socketserver.UDPServer, self._answer)
        self.source = f"dns://127.0.0.1:{self.port}/kv.test"

    def publish(self, **ports: Iterable[int]) -> None:
        """Replace the records with SRV records of loopback ports."""
        records = {
            f"_{name}._tcp.kv.test. SRV": [f"0 0 {port} host.kv.test." for port in ports[name]] for name in ports
        }
        self.records = {**records, "host.kv.test. A": ["127.0.0.1"]}

    def _answer(self, request: tuple[bytes, socket.socket], client: Any) -> None:
        self.queries += 1
        query = dns.message.from_wire(request[0])
        response = dns.message.make_response(query)
        [question] = response.question
        asked = f"{question.name} {question.rdtype.name}"
        if query.edns >= 0 and not self.knows_edns:
            response.set_rcode(dns.rcode.FORMERR)
        elif asked in self.failing:
            response.set_rcode(dns.rcode.SERVFAIL)
        elif texts := self.records.get(asked, [])[: None if query.edns >= 0 else self.without_edns]:
            response.answer.append(dns.rrset.from_text_list(question.name, 0, "IN", question.rdtype, texts))
        else:
            response.set_rcode(dns.rcode.NXDOMAIN)
        request[1].sendto(self.garbage or response.to_wire(max_size=65535), client)
