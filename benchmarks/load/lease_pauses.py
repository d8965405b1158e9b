"""The longest pause of any node beside almost as many leases as the default limit allows.

A pause is the CPU time of a node's reactor between two of its answers, so it may be that of a few turns.
"""

import select
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Any, Final

from benchmarks.peers.cluster import Cluster
from raftkv.kvstore.commands import OK, Command, grant, keepalive, revoke
from raftkv.protocols.framing import MIB, FrameLimits, make_unpacker, pack
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.rpc_messages import MAX_ITEMS, RESULT, WRITE

LEASES: Final = 99_000
_TTL_MS: Final = 40_000
_TOGETHER: Final = 250  # commands of a request
_PROBE_SECONDS: Final = 0.005


class LeaseClient(ExitStack):
    """Writes to the leader, and measures the pauses of all nodes.

    :ivar longest_seconds: the longest pause so far.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__()
        self.longest_seconds = 0.0
        self._servers = cluster.servers
        self._probes = [self._connect(cluster.http_address(each)) for each in range(len(self._servers))]
        self._busy_seconds = [each.main_thread_seconds() for each in self._servers]
        self._rpc = self._connect(cluster.native_address(cluster.leader()))
        self._rpc.sendall(pack(encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT))) + b"\n")
        self._unpacker = make_unpacker(FrameLimits(max_message_bytes=MIB, max_array_length=MAX_ITEMS))
        self._receive()

    def _connect(self, address: str) -> socket.socket:
        host, port = address.split(":")
        return self.enter_context(socket.create_connection((host, int(port)), timeout=60))

    def _receive(self) -> Any:
        while (message := next((each for each in self._unpacker if isinstance(each, tuple)), None)) is None:
            while not select.select([self._rpc], [], [], _PROBE_SECONDS)[0]:
                self._probe()
            if not (data := self._rpc.recv(MIB)):
                raise ConnectionError("the leader has closed the connection")
            self._unpacker.feed(data)
        return message

    def _probe(self) -> None:
        for number, (server, probe) in enumerate(zip(self._servers, self._probes, strict=True)):
            probe.sendall(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
            if not probe.recv(4096).startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"{server.name} is not live")
            busy_seconds = server.main_thread_seconds()
            self.longest_seconds = max(self.longest_seconds, busy_seconds - self._busy_seconds[number])
            self._busy_seconds[number] = busy_seconds

    def write(self, commands: Iterable[Command]) -> None:
        """Send commands, and check their results."""
        commands = list(commands)
        for first in range(0, len(commands), _TOGETHER):
            self._rpc.sendall(pack((WRITE, 1, commands[first : first + _TOGETHER], 0)) + b"\n")
            response = self._receive()
            if response[0] != RESULT or any(result[0] != OK for result in response[2]):
                raise RuntimeError(f"unexpected response: {response!r:.200}")
            self._probe()

    def wait(self, until: float) -> None:
        """Only measure, until a time of the monotonic clock."""
        while time.monotonic() < until:
            self._probe()
            time.sleep(_PROBE_SECONDS)


def with_dead_client(cluster: Cluster) -> float:
    """Renew all leases but the one that ends first; return the longest pause until all first deadlines have passed."""
    with LeaseClient(cluster) as client:
        began = time.monotonic()
        client.write(grant(_TTL_MS, number) for number in range(1, LEASES + 1))
        granted = time.monotonic()
        client.wait(max(granted + 4, began + _TTL_MS / 4000))
        client.write(keepalive(number) for number in range(2, LEASES + 1))
        client.longest_seconds = 0.0
        client.wait(granted + _TTL_MS / 1000 + 2)
        client.write([grant(_TTL_MS, 1), keepalive(2)])  # the first has ended, the second has not
        return client.longest_seconds


def with_replaced_leases(cluster: Cluster) -> float:
    """Replace each lease by a new one, except the one that ends first; return the longest pause meanwhile."""
    with LeaseClient(cluster) as client:
        client.write(grant(100 * _TTL_MS, number) for number in range(1, LEASES + 1))
        client.longest_seconds = 0.0
        numbers = range(2, LEASES + 1000)
        client.write(each for number in numbers for each in (revoke(number), grant(100 * _TTL_MS, LEASES + number - 1)))
        client.wait(time.monotonic() + 2)
        return client.longest_seconds
