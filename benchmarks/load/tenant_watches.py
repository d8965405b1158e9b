"""How long the watches of one tenant wait while another gets millions of events, within the manual's quotas.

The noisy tenant has the namespace ``default`` and uses gRPC; the other one uses HTTP.
"""

import json
import select
import socket
import time
import urllib.request
from contextlib import ExitStack, closing
from typing import Any, Final

from benchmarks.load.channel import Channel, exchange
from benchmarks.load.grpc import PATHS
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.etcd.etcd_messages import METHODS

_KEYS: Final = 20_000
_WATCHES: Final = 500
_LARGE_KEYS: Final = 256  # the watches of such a revision read it from the history
_QUOTAS: Final = (f"--max-keys={_KEYS}", f"--max-watches={_WATCHES}", "--write-bytes-per-second=512KiB")
_PATIENCE_SECONDS: Final = 600


class Tenants(ExitStack):
    """Both tenants, on the first node of a cluster."""

    def __init__(self, cluster: RaftKVCluster) -> None:
        super().__init__()
        self._server = cluster.servers[0]
        self._address = cluster.http_address(0)
        self._channel = self.enter_context(closing(Channel(self._address, None)))
        self._responses = 0
        cluster.administer("namespace", "add", "green")
        self._first = self._fill("/ns/green", _LARGE_KEYS)
        self._fill("", _KEYS)
        for name in ("default", "green"):
            cluster.administer("namespace", "set", name, *_QUOTAS)

    def _ask(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self._address}{path}", data, method=method)
        request.add_header("Content-Type", "application/json")
        with urllib.request.urlopen(request, timeout=_PATIENCE_SECONDS) as response:
            return json.load(response)

    def _fill(self, namespace: str, count: int) -> int:
        puts = [{"op": "put", "key": f"k/{number:05}", "value": "v" * 20} for number in range(count)]
        for first in range(0, count, 125):
            response = self._ask("POST", f"{namespace}/v1/txn", {"success": puts[first : first + 125]})
        return int(response["revision"])

    def _open_noisy_watches(self, first_revision: int) -> None:
        def received(message: bytes) -> None:
            self._responses += 1

        def ended(error: str) -> None:
            raise RuntimeError(f"the watches have ended: {error}")

        watch = {"key": b"k/", "range_end": b"k0", "start_revision": first_revision}
        stream = self._channel.open(PATHS["watch"], received, ended)
        for _ in range(_WATCHES):
            self._channel.send(stream, METHODS[PATHS["watch"].decode()].request.encode({"create_request": watch}))
        while self._responses < _WATCHES:
            exchange([self._channel], 1)

    def _watch(self, query: str) -> socket.socket:
        host, port = self._address.split(":")
        stream = self.enter_context(socket.create_connection((host, int(port))))
        stream.sendall(f"GET /ns/green/v1/watch?{query} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        return stream

    def delays(self, *, replays: bool) -> list[float]:
        """Return the node's CPU time until the events of a resumed watch, of a new one, and of a large revision.

        :param replays: whether the noisy watches read the puts of their keys, instead of getting their deletion.
        """
        large = self._watch("prefix=k/")
        large.recv(4096)
        self._open_noisy_watches(self._first if replays else 0)
        if not replays:
            self._ask("DELETE", "/v1/kv?prefix=k/")
        began_seconds = self._server.cpu_seconds()
        new = self._watch("key=a")
        new.recv(4096)
        self._ask("PUT", "/ns/green/v1/kv/a", "")
        self._ask("DELETE", "/ns/green/v1/kv?prefix=k/")
        resumed = self._watch(f"key=a&from_revision={self._first}")
        wanted = {resumed: (b"event: put", 1), new: (b"event: put", 1), large: (b"event: delete", _LARGE_KEYS)}
        received = dict.fromkeys(wanted, b"")
        delays: dict[socket.socket, float] = {}
        give_up = time.monotonic() + _PATIENCE_SECONDS
        while waiting := [each for each in wanted if each not in delays]:
            if time.monotonic() > give_up:
                raise RuntimeError("an event has not arrived")
            exchange([self._channel], 0.005)
            for stream in select.select(waiting, [], [], 0)[0]:
                received[stream] += stream.recv(1024 * 1024)
                if received[stream].count(wanted[stream][0]) == wanted[stream][1]:
                    delays[stream] = self._server.cpu_seconds() - began_seconds
        return [delays[each] for each in wanted]
