"""The longest turn of a simulated node while all its connections do the same at once.

Work is counted in calls of functions. The scheduler takes them as its clock, and has short turns, so that a few hundred
connections are a crowd.
"""

import sys
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

from benchmarks.load.crowd import GrpcClient, HttpClient, RpcClient
from raftkv.etcd import call_batches
from raftkv.server.state import state_machine
from raftkv.transport import scheduler
from raftkv.transport.scheduler import Lane
from tests.support.served_cluster import REMOTE, ServedClusterTestCase
from tests.unit.daemon.workers.memory_worker import ClientSocket

CLIENTS = {"grpc": GrpcClient, "http": HttpClient, "rpc": RpcClient}
#: The actions of each sweep, in their order.
BURSTS = {
    "grpc": ("write", "read", "grant", "renew", "watch", "idle", "close"),
    "grpc, cut off": ("watch", "lose_leader"),
    "grpc, stopped": ("watch", "stop"),
    "http": ("write", "read", "watch", "idle", "close"),
    "http, stopped": ("watch", "stop"),
    "rpc": ("write", "read", "idle", "close"),
}
_CALLS_IN_TURN = 2000
_SHORT_TURNS = (
    (scheduler, "UNTIMED_STEPS", 4),
    (scheduler, "TURN_STEPS", 16),
    (scheduler, "TURN_SECONDS", _CALLS_IN_TURN / 1e9),
    (call_batches, "MAX_CALLS", 8),
    (state_machine, "_SLICE_COMMANDS", 16),
)


class ConnectedCrowd(ServedClusterTestCase):
    """Connections to a leader. Its followers pause during a burst, so that one commit or round releases all of it."""

    __test__ = False  # pytest would create one with the name of a test
    is_closed = False

    def __init__(self, protocol, count):
        super().__init__()
        self.setUp()
        node = self.node = self.leader
        node.api.access_log = False
        self.expect(200, "PUT /v1/kv/k", body=b"v")
        self.calls, self.scheduler, self.sockets = 0, node.api.scheduler, {}
        for client in map(CLIENTS[protocol], range(count)):
            socket = self.sockets[client] = ClientSocket(peer=REMOTE)
            socket.protocol = node.ports.rpc.build_connection() if protocol == "rpc" else node.site.buildProtocol(None)
            socket.protocol.makeConnection(socket)
            socket.send(client.greeting())
        self.advance(2)

    def _arrive(self, events):
        for event in events:
            self.scheduler.add(event, Lane.REQUESTS)

    def _send(self, action):
        followers = [each.clock for each in self.nodes.values() if each is not self.leader]
        for clock in followers:
            clock.pause()
            self.cluster.clock.callLater(0.01, clock.resume)
        self._arrive([partial(socket.send, client.request(action)) for client, socket in self.sockets.items()])

    def _check_responses(self):
        for client, socket in self.sockets.items():
            client.input, client.unanswered = socket.value(), 1
            socket.clear()
            client.take_responses()
            self.assertEqual((client.unanswered, client.error), (0, ""))

    def _count_call(self, frame, event, argument):
        self.calls += event == "call"

    def turns(self, action):
        """Return the calls in each turn that follows an action."""
        clock, marks = self.cluster.clock, []
        with ExitStack() as stack:
            for limit in _SHORT_TURNS:
                stack.enter_context(patch.object(*limit))
            stack.enter_context(patch.object(self.scheduler, "_seconds", lambda: self.calls / 1e9))
            seconds = {"idle": 2.5, "lose_leader": 7, "stop": 0.5}.get(action, 0.1)
            if action == "close":
                self._arrive([socket.hang_up for socket in self.sockets.values()])
            elif action == "lose_leader":
                self.isolate()
            elif action == "stop":
                self.node.clock.callLater(0, self.node.site.drain)
            elif action != "idle":
                self._send(action)
            stack.callback(sys.setprofile, sys.getprofile())
            sys.setprofile(self._count_call)
            clock.run_while(lambda: not marks.append(self.calls), limit_seconds=seconds)
        if action in ("lose_leader", "stop"):
            self.assertEqual(len(self.node.replica._parts.watches), 0)
        elif action not in ("idle", "close"):
            self._check_responses()
        return [after - before for before, after in zip(marks, [*marks[1:], self.calls], strict=True)]


def longest_turns(name, count):
    """Return the calls in the longest turn of each action of a sweep."""
    crowd = ConnectedCrowd(name.partition(",")[0], count)
    return {action: max(crowd.turns(action)) for action in BURSTS[name]}


def growing_turns(name, count):
    """Return the actions whose longest turn more than doubles with ten times the connections, unless it stays short."""
    few, many = longest_turns(name, count), longest_turns(name, 10 * count)
    return {each: (few[each], many[each]) for each in few if many[each] > 2 * max(few[each], _CALLS_IN_TURN)}
