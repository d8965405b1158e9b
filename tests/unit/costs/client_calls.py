"""What a get, a set and a free lock cost each flavour of the client, with Twisted, treq and its other packages.

Everything runs in one thread, and the clients' clocks stand still. Whenever a client would wait, the simulated leader
responds. So the counts depend neither on the machine nor on its load.
"""

import asyncio
import dataclasses
import selectors
import socket
from contextlib import ExitStack, suppress
from queue import SimpleQueue
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from twisted.internet.testing import MemoryReactorClock

from raftkv.client import KVClient, NativeClient, aio, sync
from raftkv.client.sync import worker
from raftkv.common.dialing import response_parser
from raftkv.kvstore import commands
from tests.support.executed_lines import uncounted
from tests.support.steady_cluster import SteadyClusterTestCase
from tests.unit.client.fakes import Wire
from tests.unit.costs.ordinary_requests import steady_cost
from tests.unit.ports.connections import connect

_HTTP_ADDRESS, _RPC_ADDRESS = "127.0.0.1:8080", "127.0.0.1:8081"  # never dialled
_URL = f"http://{_HTTP_ADDRESS}"
_MAX_TURNS = 100  # of one call; with a stopped clock, no time-out would end it


def measure():
    """Return, by flavour and call, the ``TOTALS`` and the instructions of each function."""
    flavours = {"blocking": _Blocking, "asyncio": _Asyncio, "twisted": _Twisted, "native": _Native}
    return {f"{name} {call}": cost for name, case in flavours.items() for call, cost in case().measure().items()}


def _stopped_clock():
    return 0.0


class _ClientCalls(SteadyClusterTestCase):
    """A client whose connections lead to the leader."""

    __test__ = False

    def measure(self):
        self.setUp()
        self.write(commands.put(b"k", b"v"))
        response_parser._cached_head.cache_clear()
        with ExitStack() as self.stack:
            client = self.make_client()
            calls = {
                "get": lambda: self.assertEqual(self.finish(client.get("k")), "v"),
                "set": lambda: self.finish(client.set("k", "v")),
                "lock": lambda: self.assertTrue(self.finish(self.finish(client.lock("job").acquire()).release())),
            }
            if isinstance(client, NativeClient):
                del calls["lock"]  # it has no locks
            costs = {name: steady_cost(self, call, with_packages=True) for name, call in calls.items()}
            self.finish(client.close())
        self.tearDown()
        return costs

    def _compose(self, config, environment):
        # A client would look up the name of a simulated node, in a thread.
        config = dataclasses.replace(config, http_advertised_addr=_HTTP_ADDRESS, rpc_advertised_addr=_RPC_ADDRESS)
        return super()._compose(config, environment)

    def make_server(self):
        return self.leader.site.buildProtocol(None)

    def accept(self):
        """Open a connection at the leader; return a function that returns the response to a request."""
        with uncounted():
            server = self.make_server()
            transport = connect(server)

        @uncounted()
        def respond(request):
            transport.clear()
            server.dataReceived(request)
            self.wait(transport.value)
            return transport.value()

        return respond

    def replace(self, name, value):
        self.stack.enter_context(patch(f"raftkv.client.{name}", value))

    def serve_sockets(self, dial):
        """Let a function of the client return connected sockets; return a function that responds to their requests."""
        connections = {}

        async def connected(*_):
            near, far = map(self.stack.enter_context, socket.socketpair())
            near.setblocking(False)
            far.setblocking(False)
            connections[far] = self.accept()
            return near

        def serve():
            for far, respond in connections.items():
                with suppress(BlockingIOError):  # there is no request
                    if request := far.recv(65536):
                        far.sendall(respond(request))

        self.replace(dial, connected)
        return serve


class _Blocking(_ClientCalls):
    """The caller's wait runs the turns of the worker."""

    def make_client(self):
        serve = self.serve_sockets("sync.runtime.BlockingRuntime._race")
        loop = worker.Worker()
        loop.now = _stopped_clock
        self.stack.enter_context(loop._running)  # so that no thread starts
        loop._take_over()
        loop._thread, poll = 0, loop._poll

        def served_poll(milliseconds):
            serve()
            events = poll.poll(0)
            self.assertTrue(events or not milliseconds, "the client waits for a time")
            return events

        class Mailbox(SimpleQueue):
            def get(self, timeout=None):
                while self.empty() or loop._ready:
                    loop._turn()
                return super().get()

        loop._poll = SimpleNamespace(register=poll.register, unregister=poll.unregister, poll=served_poll)
        self.replace("sync.waiting.SimpleQueue", Mailbox)
        self.replace("sync.waiting.sys", SimpleNamespace(modules={}, platform="linux"))  # a test may import gevent
        self.replace("sync.runtime.Worker", lambda: loop)
        return sync.KVClient(_URL, entropy=Random(0).randbytes)

    def finish(self, result):
        return result


class _Asyncio(_ClientCalls):
    def make_client(self):
        serve, selector = self.serve_sockets("aio.runtime.race"), selectors.DefaultSelector()
        select = selector.select

        def served_select(seconds):
            serve()
            events = select(0)
            self.assertTrue(events or seconds == 0, "the client waits for a time")
            return events

        selector.select = served_select
        loop = asyncio.SelectorEventLoop(selector)
        loop.time = _stopped_clock
        self.stack.callback(loop.close)
        self.finish = loop.run_until_complete
        self.replace("aio.runtime.monotonic_clock", lambda: _stopped_clock)
        return aio.KVClient(_URL, entropy=Random(0).randbytes)


class _Twisted(_ClientCalls):
    def setUp(self):
        super().setUp()
        self.reactor = MemoryReactorClock()
        self._wires = {}

    def make_client(self):
        return KVClient(_URL, reactor=self.reactor, entropy=Random(0).randbytes)

    def finish(self, call):
        ended = []
        with uncounted():
            call.addBoth(lambda result: ended.append(None) or result)
        for _ in range(_MAX_TURNS):
            self.reactor.advance(0)
            if ended:
                break
            if self.reactor.tcpClients:
                wire = Wire(self.reactor)
                self._wires[wire] = self.accept()
                wire.protocol = self.reactor.tcpClients.pop()[2].buildProtocol(None)
                wire.protocol.makeConnection(wire)
            for wire, respond in self._wires.items():
                if request := wire.value():
                    wire.clear()
                    wire.protocol.dataReceived(respond(request))
        with uncounted():
            return self.successResultOf(call)


class _Native(_Twisted):
    def make_server(self):
        return self.leader.ports.rpc.build_connection()

    def make_client(self):
        return NativeClient(_RPC_ADDRESS, reactor=self.reactor, entropy=Random(0).randbytes)
