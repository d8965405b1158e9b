"""On every port, a large request queues once, and a login costs nothing after its client has left."""

import json
import socket
import sys
from functools import partial

from twisted.internet.protocol import connectionDone

from benchmarks.load import crowd
from raftkv.access import passwords
from raftkv.protocols.rpc_port.rpc_messages import CALL
from raftkv.transport import scheduler
from raftkv.transport.scheduler import Place
from tests import marks
from tests.support.served_cluster import PASSWORD, REMOTE, ServedClusterTestCase, basic
from tests.unit.daemon.workers.memory_worker import ClientSocket, MemoryWorker
from tests.unit.ports.connections import GrpcClient, RpcClient
from tests.unit.web.api_test_case import request


class ReadableFile:
    """Has input in each poll of a reactor."""

    def __init__(self, case, read, place):
        self.doRead, self.place = read, place
        near, far = socket.socketpair()
        case.addCleanup(near.close)
        case.addCleanup(far.close)
        far.send(b"x")
        self.fileno = near.fileno


@marks.long
class LargeRequestTests(ServedClusterTestCase):
    """The node's reactor reads one client beside 100 that always have input."""

    size = 1
    is_closed = False
    skip = None if sys.platform == "linux" else "there is no epoll here"

    def passes(self, client, count, *, has_worker=False):
        """Return how often each of the others is read until some puts have arrived."""
        from raftkv.daemon.node_reactor import NodeReactor

        for name, value in (("TURN_STEPS", 4), ("UNTIMED_STEPS", 1), ("TURN_SECONDS", 3600)):
            self.patch(scheduler, name, value)
        node, transport, reactor, reads = self.node, ClientSocket(peer=REMOTE), NodeReactor(), []
        self.addCleanup(reactor._poller.close)
        reactor.seconds = self.cluster.clock.seconds
        node.api.access_log, transport.place = False, Place()
        if has_worker:
            MemoryWorker(node.site, node.clock).accept(transport)
        else:
            is_rpc = isinstance(client, crowd.RpcClient)
            transport.protocol = node.ports.rpc.build_connection() if is_rpc else node.site.buildProtocol(None)
            transport.protocol.makeConnection(transport)
        transport.send(client.greeting())
        self.advance(0.1)
        data = b"".join(client.request("large put") for _ in range(count))
        pieces = [data[start : start + 2**16] for start in range(0, len(data), 2**16)]

        def read():
            transport.send(pieces.pop(0) if pieces else b"")
            self.advance(0.01)

        for _ in range(100):
            reactor.addReader(ReadableFile(self, partial(reads.append, None), Place()))
        reactor.addReader(ReadableFile(self, read, transport.place))
        while pieces:
            reactor.iterate()
        self.advance(0.5)
        self.assertEqual(node.replica.state().get(client.key)[3], count)
        return len(reads) / 100

    def test_large_put(self):
        """The 16 reads of a megabyte do not each wait for all others."""
        for number, kind in enumerate((crowd.HttpClient, crowd.GrpcClient, crowd.RpcClient)):
            self.assertLess(self.passes(kind(number), 1), 2, kind)

    def test_worker(self):
        """The same holds for a socket in a worker."""
        for number, kind in enumerate((crowd.HttpClient, crowd.GrpcClient)):
            self.assertLess(self.passes(kind(number), 1, has_worker=True), 2, kind)

    def test_several_puts(self):
        """Each request has to queue, also if it begins in the last read of the previous one."""
        for number, kind in enumerate((crowd.HttpClient, crowd.GrpcClient, crowd.RpcClient)):
            self.assertGreater(self.passes(kind(number), 3), 3, kind)


class AbandonedLoginTests(ServedClusterTestCase):
    size = 1

    def setUp(self):
        super().setUp()
        self.hashed = []
        self.patch(passwords, "_matches", lambda _, password: self.hashed.append(password) or password == PASSWORD)

    def http(self, *arguments, **options):
        transport = MemoryWorker(self.node.site, self.node.clock).accept(ClientSocket(peer=REMOTE))
        transport.send(request(*arguments, **options))
        return transport.hang_up

    def log_in(self, user="root"):
        """Begin a login in each way, and return the functions that close the connections."""
        grpc, rpc = GrpcClient(self.node), RpcClient(self.node)
        grpc.call("/etcdserverpb.Auth/Authenticate", name=user, password=PASSWORD)
        rpc.send((CALL, 1, "login", {"user": user, "password": PASSWORD}))
        closers = [partial(each.connectionLost, connectionDone) for each in (grpc.connection, rpc._server)]
        closers.append(self.http("GET", "/v1/auth/self", basic(user)))
        for path, name in (("/v1/auth/login", "user"), ("/v3/auth/authenticate", "name")):
            closers.append(self.http("POST", path, body=json.dumps({name: user, "password": PASSWORD}).encode()))
        return closers

    def costs(self, log_in):
        """Let logins wait for another one, and close connections. Return the further hashes, and the new tokens."""
        tokens = self.node.replica.state().accounts.tokens
        before = len(tokens())
        self.begin("GET /v1/auth/self", basic("first"))
        self.advance(0.005)
        closers = log_in()
        self.advance(0.005)
        for close in closers:
            close()
        self.advance(5)
        return len(self.hashed) - 1, len(tokens()) - before

    def test_all_have_left(self):
        """The password is not hashed, and not remembered as wrong."""
        self.assertEqual(self.costs(self.log_in), (0, 0))
        self.expect(200, "GET /v1/auth/self", basic("root"))

    def test_one_stays(self):
        """The shared check is made for the remaining client, and only that one gets a token."""
        self.assertEqual(self.costs(lambda: self.log_in()[:-1]), (1, 1))

    def test_write(self):
        """A write whose sender does not wait for the response is applied, as it is with a token."""
        self.assertEqual(self.costs(lambda: [self.http("PUT", "/v1/kv/sent", basic("root"), body=b"v")]), (1, 0))
        self.expect(200, "GET /v1/kv/sent", basic("root"))

    def test_full_queue(self):
        """A whole queue of abandoned logins is skipped."""
        headers = [basic(f"user{number}") for number in range(passwords.MAX_QUEUED)]
        self.assertEqual(self.costs(lambda: [self.http("GET", "/v1/auth/self", each) for each in headers]), (0, 0))
        self.expect(200, "GET /v1/auth/self", basic("root"))
