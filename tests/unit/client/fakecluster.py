"""A fake cluster on the loopback address: faults that a test chooses, in front of the real API of a ``MemoryStore``.

Three nodes share the store; each has its own port and threads. Faults are scripted by request, never by time, and
cluster time passes only by :meth:`FakeCluster.advance`, so that the same test always meets the same trouble.
"""

import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Any, Literal
from urllib.parse import parse_qsl

import h11
from twisted.internet.address import IPv4Address
from twisted.internet.protocol import connectionDone
from twisted.internet.testing import StringTransport

from raftkv import errors
from raftkv.errors import NoLeader, RaftKVError
from raftkv.kvstore import Store, commands
from raftkv.testing import MemoryStore
from raftkv.web.http.error_responses import error_response
from tests.functional.processes import free_port

Trouble = Literal[
    *("lose request", "lose answer", "cut answer", "no leader", "no leader for long", "hang"),
    *("end stream", "silent stream", "overflow"),
]
LOOK_SECONDS = 0.02  # between two looks at whether a client has gone
GUARD_SECONDS = 20.0  # after which whatever waits in vain gives up, so that a test fails rather than hangs


@dataclass
class Request:
    """A request; ``headers`` by lower-case name."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes

    @property
    def line(self) -> str:
        return f"{self.method} {self.target.partition('?')[0]}"

    @property
    def query(self) -> dict[str, str]:
        return dict(parse_qsl(self.target.partition("?")[2], keep_blank_values=True))


@dataclass
class Seen:
    """A request as a node got it."""

    node: int
    request: Request

    @property
    def line(self) -> str:
        return self.request.line

    @property
    def number(self) -> tuple[str | None, str | None]:
        headers = self.request.headers
        return headers.get("x-client-id"), headers.get("x-request-seq")


@dataclass
class Planned:
    """A fault for the next request whose line has the given beginning."""

    line: str
    trouble: Trouble


class FakeCluster:
    """See the module.

    :ivar before: functions by the line of a request, which run before it is served. An error is its response.
    :ivar seen: all requests but health checks, in the order in which they came.
    :ivar probes: the health checks.
    :ivar history: that the responses name; empty for none, as if a proxy removes it.
    :ivar leader: the URL that they name as the leader's; empty for none.
    :ivar term: that they name; empty for the store's.
    :ivar is_alone: whether the nodes claim to be a cluster of one.
    :ivar unready: the nodes whose health check fails.
    :ivar streamed: the bodies of all streams, as far as they were sent.
    """

    def __init__(self, nodes: int = 3) -> None:
        self.changed = threading.Condition()
        self.before: dict[str, Callable[[Request], object]] = {}
        self._seconds = 0.0
        self.replace_store()
        self.seen: list[Seen] = []
        self.probes: list[Seen] = []
        self.history = self.leader = self.term = ""
        self.is_alone = False
        self.unready: set[int] = set()
        self._silent: set[socket.socket | int] = set()
        self.streams = 0
        self.streamed = bytearray()
        self._planned: deque[Planned] = deque()
        self._open: set[socket.socket] = set()
        self._streaming: set[socket.socket] = set()
        self._is_closed = False
        self._threads: list[threading.Thread] = []
        self._listeners = [self._listen(number) for number in range(nodes)]

    @property
    def addresses(self) -> list[str]:
        return [f"http://127.0.0.1:{listener.getsockname()[1]}" for listener in self._listeners]

    def plan(self, trouble: Trouble, line: str = "") -> None:
        """Plan a fault for the next request whose line has this prefix, after the faults that were planned before."""
        with self.changed:
            self._planned.append(Planned(line, trouble))

    def forget_plans(self) -> None:
        """Let nothing more go wrong."""
        with self.changed:
            self._planned.clear()

    @property
    def store(self) -> Store:
        return self.memory._replica.state()

    def replace_store(self, cluster_id: str | None = None) -> None:
        """Continue with an empty store, as after a restore. Open streams stay with the old one."""
        with self.changed:
            self.memory = MemoryStore()
            replica = self.memory._replica
            replica.identity = replace(replica.identity, cluster_id=cluster_id or replica.identity.cluster_id)
            cluster_clock = replica._parts.proposals._cluster_clock
            cluster_clock._monotonic = lambda: self._seconds
            cluster_clock.stand_still()

    def apply(self, *written: commands.Command) -> None:
        """Write to the store, beside the clients."""
        with self.changed:
            self.memory._replica.write(written, lambda _: None)
            self.memory.advance(0)
            self.changed.notify_all()

    def advance(self, seconds: float) -> None:
        """Advance cluster time; leases expire."""
        with self.changed:
            self._seconds += seconds
            self.apply(commands.expire(1000))

    def wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until something holds."""
        with self.changed:
            for _ in range(round(GUARD_SECONDS / LOOK_SECONDS)):
                if condition():
                    return
                self.changed.wait(LOOK_SECONDS)
        raise AssertionError("waited in vain")

    def break_streams(self) -> None:
        """Cut all streams."""
        with self.changed:
            for connection in self._streaming:
                cut(connection)

    def break_connections(self) -> None:
        """Cut all connections."""
        with self.changed:
            for connection in self._open:
                cut(connection)

    def silence(self, node: int | None = None) -> None:
        """Let a node send no more responses; without one, the connections that are open now."""
        with self.changed:
            self._silent |= self._open if node is None else {node}

    def close(self) -> None:
        """Stop all nodes; returns once nothing is left."""
        with self.changed:
            self._is_closed = True
            for connection in [*self._listeners, *self._open]:
                cut(connection)
            self.changed.notify_all()
        for thread in self._threads:
            thread.join(GUARD_SECONDS)
        for listener in self._listeners:
            listener.close()

    # -- nodes ---------------------------------------------------------------------------------------------------------

    def _listen(self, node: int) -> socket.socket:
        # After close(), clients keep dialling. An ephemeral port could belong to another process's cluster by then.
        listener = socket.create_server(("127.0.0.1", free_port()))
        self._start(self._accept, node, listener)
        return listener

    def _start(self, work: Callable[..., None], *arguments: Any) -> None:
        thread = threading.Thread(target=work, args=arguments, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self, node: int, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with self.changed:
                    if self._is_closed:
                        connection.close()
                        return
                    self._open.add(connection)
                self._start(self._serve, node, connection)

    def _serve(self, node: int, connection: socket.socket) -> None:
        try:
            http = h11.Connection(h11.SERVER)
            while (request := read_request(http, connection)) is not None:
                if not self._answer(node, http, connection, request):
                    return
                http.start_next_cycle()
        except OSError, h11.RemoteProtocolError:
            pass
        finally:
            with self.changed:
                self._open.discard(connection)
                self._streaming.discard(connection)
                self.changed.notify_all()
            connection.close()

    def _answer(self, node: int, http: h11.Connection, connection: socket.socket, request: Request) -> bool:
        """Answer a request; return whether the connection is to be used again."""
        with self.changed:
            is_probe = request.target.startswith("/health/")
            (self.probes if is_probe else self.seen).append(Seen(node, request))
            trouble = ("no leader" if node in self.unready else None) if is_probe else self._trouble_for(request.line)
            self.changed.notify_all()
            if trouble == "lose request":
                return False
            if trouble == "hang" or self._silent & {node, connection}:
                return self._hang(connection)
            try:
                if trouble in ("no leader", "no leader for long"):
                    refusal = NoLeader()
                    refusal.retry_after_seconds = 0 if trouble == "no leader" else 3600
                    raise refusal
                if self.is_alone and "x-raft-if-peers" in request.headers:
                    raise errors.NodeAlone
                self.before.get(request.line, lambda _: None)(request)
            except RaftKVError as error:
                told = error_response(error, is_write=request.method != "GET")
                head, body = h11.Response(status_code=told.status, headers=list(told.headers)), told.body
            else:
                with closing(self._ask(request, connection, waits=trouble != "lose answer")) as response:
                    head = next(response, None)
                    if head is None or trouble == "lose answer":
                        return False
                    if (b"content-type", b"text/event-stream") in [(n, v.partition(b";")[0]) for n, v in head.headers]:
                        self._stream(http, connection, head, response, trouble)
                        return False
                    body = b"".join(response)
            if self._silent & {node, connection}:
                return self._hang(connection)
        data = http.send(self._passed_on(head, ("Content-Length", str(len(body)))))
        data += http.send(h11.Data(data=body)) + http.send(h11.EndOfMessage())
        connection.sendall(data[: len(data) - len(body) // 2 - 1] if trouble == "cut answer" else data)
        return trouble != "cut answer"

    def _hang(self, connection: socket.socket) -> bool:
        while not self._is_closed and not gone(connection):
            self.changed.wait(LOOK_SECONDS)
        return False

    def _passed_on(self, head: Any, framing: tuple[str, str]) -> h11.Response:
        """Return the head of a response for the client."""
        own = (b"x-raft-leader", b"x-raft-history", b"content-length", b"transfer-encoding", b"connection")
        own += (b"x-raft-members",)  # a client would ask for their list at a random time
        own += (b"x-raft-term",) if self.term else ()
        named = (("X-Raft-Leader", self.leader.removeprefix("http://")), ("X-Raft-History", self.history))
        named += (("X-Raft-Term", self.term),)
        headers = [framing, *(each for each in named if each[1]), *(h for h in head.headers if h[0] not in own)]
        return h11.Response(status_code=head.status_code, headers=headers)

    def _trouble_for(self, line: str) -> Trouble | None:
        if self._planned and line.startswith(self._planned[0].line):
            return self._planned.popleft().trouble
        return None

    def _ask(self, request: Request, connection: socket.socket, *, waits: bool) -> Iterator[Any]:
        """Pass a request to the store, and yield the head and the pieces of its response until the client has gone.

        :param waits: ``False``: the connection breaks without the store noticing it, so a lock's queue is unchanged.
        """
        memory, http, end = self.memory, h11.Connection(h11.CLIENT), _StoreEnd(self.changed)
        headers = [each for each in request.headers.items() if each[0] != "x-raft-if-peers"]
        head = h11.Request(method=request.method, target=request.target, headers=headers)
        protocol = memory._site.buildProtocol(end.getPeer())
        protocol.makeConnection(end)
        protocol.dataReceived(http.send(head) + http.send(h11.Data(data=request.body)) + http.send(h11.EndOfMessage()))
        memory.advance(0)
        if not waits:
            return
        try:
            while not isinstance(event := http.next_event(), h11.EndOfMessage):
                if event is not h11.NEED_DATA:
                    yield bytes(event.data) if isinstance(event, h11.Data) else event
                elif data := end.value():
                    end.clear()
                    http.receive_data(data)
                elif self._is_closed or end.disconnecting or gone(connection):
                    return
                else:
                    self.changed.wait(LOOK_SECONDS)
                    memory.advance(0)
        finally:
            protocol.connectionLost(connectionDone)
            memory.advance(0)

    def _stream(
        self, http: h11.Connection, connection: socket.socket, head: Any, pieces: Iterator[bytes], trouble: str | None
    ) -> None:
        connection.sendall(http.send(self._passed_on(head, ("Transfer-Encoding", "chunked"))))
        self._streaming.add(connection)
        self.streams += 1
        self.changed.notify_all()
        for piece in troubled(pieces, trouble):
            connection.sendall(http.send(h11.Data(data=piece)))
            self.streamed += piece
        connection.sendall(http.send(h11.EndOfMessage()))


class _StoreEnd(StringTransport):
    """The transport of the store's end of a connection."""

    bufferSize = 2**62

    def __init__(self, changed: threading.Condition) -> None:
        loopback = IPv4Address("TCP", "127.0.0.1", 0)
        super().__init__(loopback, loopback, lenient=True)
        self._changed = changed

    def write(self, data: bytes) -> None:
        super().write(data)
        self._changed.notify_all()


def troubled(pieces: Iterator[bytes], trouble: str | None) -> Iterator[bytes]:
    """Yield the pieces of a stream, whose first message has its position."""
    if trouble in ("silent stream", "overflow"):
        first = next(pieces)
        first = first[: first.index(b"\n\n", first.index(b"event:")) + 2]
        yield first
        if trouble == "overflow":
            yield first.replace(b"progress", b"overflow")
        else:
            deque(pieces, maxlen=0)
        return
    for piece in pieces:
        if trouble == "end stream" and b'{"type":"put"' in piece:
            # Only a list without the last event of a revision, and so without an id.
            events = piece[piece.rindex(b"data: [") : piece.rindex(b',{"type":"put"')]
            yield piece[: piece.rindex(b"event: events")] + b"event: events\n%b]\n\n" % events
            return
        yield piece


def read_request(http: h11.Connection, connection: socket.socket) -> Request | None:
    """Read a request; ``None`` at the end of the connection."""
    head: h11.Request | None = None
    body = b""
    while True:
        event = http.next_event()
        if event is h11.NEED_DATA:
            http.receive_data(connection.recv(65536))
        elif isinstance(event, h11.Request):
            head = event
        elif isinstance(event, h11.Data):
            body += event.data
        elif isinstance(event, h11.EndOfMessage) and head is not None:
            headers = {name.decode(): value.decode() for name, value in head.headers}
            return Request(head.method.decode(), head.target.decode(), headers, body)
        else:
            return None


def gone(connection: socket.socket) -> bool:
    """Return whether the peer has closed a connection."""
    try:
        return bool(select.select([connection], [], [], 0)[0]) and not connection.recv(1, socket.MSG_PEEK)
    except OSError, ValueError:
        return True


def cut(connection: socket.socket) -> None:
    """Shut down a connection, which wakes a thread that waits for it."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
