"""etcd's API on each node of a simulated cluster, with the checks of the simulator."""

import json
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any

from raftkv.config import Limits
from raftkv.etcd.etcd_api import EtcdApi
from raftkv.etcd.etcd_calls import CallContext, RequestStream
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.server.replica import Replica
from raftkv.transport.connection_facts import ConnectionFacts
from tests.support.fake_node import ports_of
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.server.trio import NAMES, TrioTestCase

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


class ClientStream:
    """A client's side of a stream.

    :ivar ends: the error that ended it, or ``None``; empty while it is open.
    """

    requests: RequestStream

    def __init__(self, method: str) -> None:
        self._method = BY_NAME[method]
        self.responses: list[Any] = []
        self.ends: list[EtcdError | None] = []
        self.has_room = True

    def send(self, response: dict[str, Any]) -> bool:
        assert not self.ends
        self.responses.append(self._method.response.create(**response))
        return self.has_room

    def send_framed(self, pieces: list[bytearray]) -> bool:
        assert not self.ends
        self.responses += [self._method.response.from_json(json.loads(line)["result"]) for line in pieces]
        return self.has_room

    def end(self, error: EtcdError | None) -> None:
        assert not self.ends
        self.ends.append(error)

    def request(self, **fields: Any) -> None:
        """Send a message to the node."""
        self.requests.receive(self._method.request.create(**fields))

    @property
    def events(self) -> list[Any]:
        """The events of all responses."""
        return [event for response in self.responses for event in response.events]


class EtcdTestCase(TrioTestCase):
    """Three nodes.

    :ivar node: receives the calls; at first a follower.
    :ivar context: of the calls.
    """

    settings = replace(TrioTestCase.settings, history_max_revisions=10_000, disk_delay_seconds=0.002)
    limits = Limits()
    context = CallContext(peer=ConnectionFacts(host="127.0.0.1"))

    def setUp(self) -> None:
        super().setUp()
        # This check takes equal commands for one that was applied twice. These tests repeat values on purpose.
        self.patch(self.cluster.applied_writes, "note", lambda entry, results: None)
        self._apis: dict[Replica, EtcdApi] = {}
        self.random = Random(self.seed)
        self.node = next(name for name in NAMES if name != self.cluster.leader())

    @property
    def api(self) -> EtcdApi:
        """The API of the present process of :attr:`node`."""
        replica, life = self.replica(self.node), self.cluster.nodes[self.node].life
        assert life is not None
        if replica not in self._apis:
            self._apis[replica] = ports_of(
                replica,
                life.clock,
                wall_seconds=lambda: 1.7e9 + self.cluster.clock.seconds(),
                random=self.random,
                limits=self.limits,
                tls_mode="",
            ).api.etcd
        return self._apis[replica]

    def wait(self, condition: Callable[[], Any]) -> None:
        """Let time pass until a condition holds."""
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=30), "waited in vain")

    def begin(self, method: str, /, **fields: Any) -> list[Any]:
        """Begin a call, which ``self.cancel`` cancels; the list gets its outcome."""
        outcomes: list[Any] = []
        request = BY_NAME[method].request.create(**fields)
        self.cancel = self.api.call(BY_NAME[method].path, request, self.context, outcomes.append)
        return outcomes

    def call(self, method: str, /, **fields: Any) -> Any:
        """Return the response of a call as a message, or raise its error."""
        outcomes = self.begin(method, **fields)
        self.wait(lambda: outcomes)
        if isinstance(outcomes[0], EtcdError):
            raise outcomes[0]
        return BY_NAME[method].response.create(**outcomes[0])

    def assert_fails(self, code: int, text: str, method: str, /, **fields: Any) -> None:
        """Check the code of a failing call, and the end of its text."""
        error = self.assertRaises(EtcdError, lambda: self.call(method, **fields))
        self.assertEqual((error.code, error.message[-len(text) :]), (code, text), error.message)

    def open(self, method: str, /, *requests: dict[str, Any]) -> ClientStream:
        """Open a stream, send requests, and let the node answer."""
        stream = ClientStream(method)
        stream.requests = self.api.open(BY_NAME[method].path, self.context, stream)
        for each in requests:
            stream.request(**each)
        self.run_for(0.2)
        return stream

    def native(self, *commands: Any) -> Any:
        """Write as raftkv's own API does, and return the last result when all nodes have it."""
        answers = [self.write(self.node, command) for command in commands]
        self.wait(lambda: answers[-1])
        self.run_for(0.2)
        return answers[-1][0][0]

    def keys(self) -> list[bytes]:
        """Return all keys."""
        return [each.key for each in self.call("Range", **ALL_KEYS).kvs]


#: Makes a valid request of each method, in the JSON of the gateway. The key is ``k``.
ANY_REQUEST = {"key": "aw==", "name": "aw==", "ID": 7, "leader": {"key": "aw=="}, "create_request": {"key": "aw=="}}
