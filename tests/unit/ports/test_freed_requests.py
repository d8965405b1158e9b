"""However a request ends, reference counting frees it and its connection. A node cannot rely on the collector."""

import gc
import json
from collections import Counter
from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, commands
from raftkv.web.http2.http2_frames import RST_STREAM, frame
from raftkv.web.prometheus_metrics import _Durations
from tests import marks
from tests.support.reference_cycles import forget_garbage, freeze, frozen_cycles
from tests.support.served_cluster import CONTROL, REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket
from tests.unit.ports.every_request import EveryRequest, Sent
from tests.unit.web.api_test_case import request

TIER = marks.long

#: The modules whose objects belong to one client.
PER_CLIENT = (
    "raftkv.web.",
    "raftkv.web.http2.",
    "raftkv.etcd.",
    "raftkv.daemon.workers.",
    "raftkv.access.guarded",
    "twisted.web.",
)


def client_objects() -> Counter[type]:
    kinds = Counter(map(type, gc.get_objects()))
    del kinds[_Durations]  # one for each route and status
    return Counter({kind: count for kind, count in kinds.items() if str(kind.__module__).startswith(PER_CLIENT)})


class FollowerTests(ServedClusterTestCase):
    """Sends every request of the tables to a follower, each on its own connection."""

    is_closed = False

    def setUp(self) -> None:
        super().setUp()
        self.clients: list[ClientSocket] = []
        self.requests = EveryRequest(self.node, self.operate)
        many = [commands.put(b"many/%d" % number, bytes(60)) for number in range(600)]  # read in several steps
        self.leader.clock.callLater(0, self.leader.replica.write, many, lambda results: None)
        self.advance(0.2)

    def operate(self, verb: str, path: str, body: object) -> object:
        client = self.attach(ClientSocket(peer=CONTROL), self.leader.site.buildProtocol(None))
        client.send(request(verb, path, "Connection: close", body=json.dumps(body).encode()))
        response = self.finish(client)
        self.leave(client)
        return response.json()

    def attach(self, client: ClientSocket, protocol: object) -> ClientSocket:
        client.protocol = protocol
        protocol.makeConnection(client)
        return client

    def connect_http(self, client: ClientSocket) -> None:
        self.attach(client, self.node.site.buildProtocol(None))

    def send(self, sent: Sent, room_bytes: int = 2**62) -> ClientSocket:
        client = ClientSocket(room_bytes, REMOTE)
        if sent.protocol == "rpc":
            self.attach(client, self.node.ports.rpc.build_connection())
        else:
            self.connect_http(client)
        client.send(sent.data)
        self.clients.append(client)
        freeze()
        return client

    def leave(self, client: ClientSocket) -> None:
        client.producer = None  # as a socket does
        client.hang_up()

    def assert_freed(
        self, send: Callable[[Sent], object], then: Callable[[], object], *, at_once: bool = False
    ) -> None:
        """Send the requests, let something happen, and close their connections.

        :param at_once: whether all can be sent together, since none of them will have an effect.
        """
        forget_garbage()
        before = client_objects()
        self.addCleanup(gc.unfreeze)
        gc.freeze()
        after_event = self.cluster.clock.after_event
        self.cluster.clock.after_event = lambda clock: (after_event(clock), freeze())
        for group in [self.requests.all()] if at_once else self.requests.groups():
            for sent in group:
                send(sent)
            then()
            while self.clients:
                self.leave(self.clients.pop())
            self.advance(0.1)
        self.advance(20)
        if cycles := frozen_cycles():
            self.fail("\n".join(["these cycles are never freed:", *cycles]))
        self.assertEqual(dict(client_objects() - before), {}, "these objects are still referenced")

    def pause(self, seconds: float) -> None:
        """Let time pass; only a little if the group is a single request, which waits for nothing."""
        self.advance(seconds if len(self.clients) > 1 else 0.1)

    def test_answered(self) -> None:
        """The clients leave after the responses; streams have had events, and waits have ended."""
        names, statuses = [], {}

        def read() -> None:
            self.pause(20)
            for name, client in zip(names, self.clients, strict=True):
                if client.value().startswith(b"HTTP/1.1"):
                    statuses.setdefault(int(client.value()[9:12]), []).append(name)
            names.clear()

        self.assert_freed(lambda sent: (names.append(sent.name), self.send(sent)), read)
        succeeded = statuses.pop(200)
        self.assertGreater(len(succeeded), 2 * sum(map(len, statuses.values())), statuses)

    def test_cut_off(self) -> None:
        """The clients leave before the responses."""
        self.assert_freed(self.send, lambda: None)

    @marks.sweep
    def test_cut_off_later(self) -> None:
        """Known clients leave while the cluster works on their requests."""
        self.assert_freed(
            lambda sent: (self.send(sent), self.advance(0.002), self.leave(self.clients.pop())), lambda: None
        )

    def test_cancelled(self) -> None:
        """The clients stop waiting for locks and events, over gRPC with a reset of the stream."""

        def cancel() -> None:
            self.pause(1)
            for client in self.clients:
                client.send(frame(RST_STREAM, 0, 1, (8).to_bytes(4)))  # malformed in the other protocols

        self.assert_freed(self.send, cancel)

    def test_unread(self) -> None:
        """The clients do not read their responses."""
        self.assert_freed(lambda sent: self.send(sent, room_bytes=1), lambda: self.pause(2))

    @marks.sweep
    def test_incomplete(self) -> None:
        """The end of each request never arrives."""

        def send(sent: Sent) -> None:
            end = len(sent.data) // 2 if sent.protocol == "http" else len(sent.data)
            self.send(sent._replace(data=sent.data[: end - 1]))

        self.assert_freed(send, lambda: self.advance(70), at_once=True)

    @marks.sweep
    def test_unauthenticated(self) -> None:
        """The token is wrong."""
        self.requests.token = self.requests.token[:-4] + "AAAA"
        self.assert_freed(self.send, lambda: self.advance(2), at_once=True)

    @marks.sweep
    def test_forbidden(self) -> None:
        """The user has no rights."""
        self.operate("PUT", "/v1/auth/users/ops", {"roles": []})
        self.assert_freed(self.send, lambda: self.advance(2), at_once=True)

    @marks.sweep
    def test_revoked(self) -> None:
        """The user loses its rights during streams and waits."""

        def revoke() -> None:
            self.pause(1)
            self.operate("PUT", "/v1/auth/users/ops", {"roles": []})
            self.pause(1)

        self.assert_freed(self.send, revoke)

    @marks.sweep
    def test_too_many_connections(self) -> None:
        """The ports are full."""
        object.__setattr__(self.node.api.limits, "max_connections", 1)  # as a reload does
        self.assert_freed(self.send, lambda: self.advance(5), at_once=True)

    @marks.sweep
    def test_no_leader(self) -> None:
        """The node has lost the other members."""
        self.expect(200, "GET /v1/kv/k", f"Authorization: Bearer {self.requests.token}")
        self.isolate()
        self.assert_freed(self.send, lambda: self.advance(20), at_once=True)


class StoreTests(SynchronousTestCase):
    def test_replaced(self) -> None:
        """A store has no reference cycle, so its accounts, leases and locks are freed with it."""
        forget_garbage()
        store = Store()
        freeze()
        del store
        self.assertEqual(frozen_cycles(), [])
