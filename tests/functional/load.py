"""Clients that record which writes were acknowledged and which values were read, for later checks."""

import http.client
import json
import threading
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

from twisted.internet.defer import Deferred, gatherResults

from raftkv.client import Compare, KVClient, Put
from raftkv.errors import RaftKVError
from raftkv.web.http.http_server import FAREWELL_SECONDS
from tests.functional.processes import Node, sleep


class Load:
    """Concurrent writers over HTTP; each of them writes one new key after the other.

    :ivar acknowledged: values by key, of all successful writes.
    :ivar failed: number of writes that ended with an error.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        *,
        writers: int = 8,
        pause_seconds: float = 0.0,
        prefix: str = "load",
        **settings: Any,
    ) -> None:
        """
        :param pause_seconds: time between the writes of one writer.
        :param settings: more arguments of the clients.
        """
        # The nodes in another order for each half of the writers, so that some begin with a follower.
        urls = [node.url for node in nodes]
        self._clients = [KVClient(urls[shift:] + urls[:shift], timeout=20.0, **settings) for shift in range(len(urls))]
        self.prefix = prefix
        self._pause_seconds = pause_seconds
        self._stopping = False
        self.acknowledged: dict[str, str] = {}
        self.failed = 0
        self._times: list[float] = []
        self._done = [Deferred.fromCoroutine(self._write(number)) for number in range(writers)]

    async def _write(self, number: int) -> None:
        client = self._clients[number % len(self._clients)]
        count = 0
        while not self._stopping:
            key, value = f"{self.prefix}/{number}/{count}", f"value {count}"
            try:
                await client.set(key, value)
            except RaftKVError:
                self.failed += 1  # its outcome may be unknown: it is then neither expected nor forbidden
            else:
                self.acknowledged[key] = value
                self._times.append(time.monotonic())
            if self._pause_seconds:
                await sleep(self._pause_seconds)
            count += 1

    async def wait_for_writes(self, count: int = 100) -> None:
        """Wait until so many more writes are acknowledged."""
        goal, give_up = len(self.acknowledged) + count, time.monotonic() + 60
        while len(self.acknowledged) < goal:
            if time.monotonic() > give_up:
                raise AssertionError(f"waited 60 s for {count} writes; {self.failed} have failed")
            await sleep(0.02)

    def longest_pause_since(self, moment: float) -> float:
        """Return the longest time without an acknowledgement after a moment, in seconds."""
        times = [moment, *(at for at in self._times if at >= moment)]
        return max((later - earlier for earlier, later in pairwise(times)), default=float("inf"))

    def acknowledged_since(self, moment: float) -> int:
        """Return how many writes were acknowledged after a moment."""
        return sum(at >= moment for at in self._times)

    async def stop(self) -> None:
        """Let the writes under way come to their end."""
        self._stopping = True
        await gatherResults(self._done)
        for client in self._clients:
            await client.close()


class Register:
    """One key that one writer counts up, and readers that ask every node in turn and must never see it go back.

    With a single writer the order of the values is that of time, so that a linearizable read can be judged at once: it
    sees no less than what was acknowledged, or read by anybody, before it began, and no more than what was sent.

    :ivar wrong: what readers saw and must not have seen.
    :ivar reads: how many reads were answered.
    """

    def __init__(self, nodes: Callable[[], Sequence[Node]], *, readers: int = 2) -> None:
        """
        :param nodes: returns the nodes that are to be asked at the moment.
        """
        self._nodes = nodes
        self._clients: dict[str, KVClient] = {}
        self._stopping = False
        self._sent = self._known = 0
        self.wrong: list[str] = []
        self.reads = 0
        self._done = [Deferred.fromCoroutine(self._write())]
        self._done += [Deferred.fromCoroutine(self._read(number)) for number in range(readers)]

    def _client(self, turn: int) -> tuple[str, KVClient]:
        nodes = self._nodes()
        node = nodes[turn % len(nodes)]
        if node.url not in self._clients:
            self._clients[node.url] = KVClient(node.url, follow_leader=False, timeout=3.0)
        return node.name, self._clients[node.url]

    async def _write(self) -> None:
        while not self._stopping:
            value = self._sent + 1
            self._sent = value
            turn = value
            while True:
                try:
                    # The same value again where the outcome is unknown: the next one may only follow it.
                    # With the condition, an abandoned attempt that arrives late cannot bring an old value back.
                    await self._client(turn)[1].transaction(
                        compare=[Compare("register", "version", "=", value - 1)], success=[Put("register", str(value))]
                    )
                except RaftKVError:
                    turn += 1
                    if self._stopping:
                        return
                else:
                    self._known = max(self._known, value)
                    break

    async def _read(self, number: int) -> None:
        turn = number
        while not self._stopping:
            turn += 1
            at_least = self._known
            name, client = self._client(turn)
            try:
                found = int(await client.get("register") or 0)
            except RaftKVError:
                continue
            self.reads += 1
            if not at_least <= found <= self._sent:
                self.wrong.append(f"{name} read {found}; {at_least} was known before, {self._sent} is the newest")
            self._known = max(self._known, found)

    async def stop(self) -> None:
        """Let what is under way come to its end."""
        self._stopping = True
        await gatherResults(self._done)
        for client in self._clients.values():
            await client.close()


class PlainWriter(threading.Thread):
    """A client that knows one node and does not retry.

    :ivar times: time of each acknowledged write.
    :ivar failed: all other responses, and connections that ended without one.
    :ivar refused: attempts to connect that were refused, and requests that came too late for a stopping node.
    """

    def __init__(self, node: Node, number: int) -> None:
        super().__init__(daemon=True)
        self._node = node
        self._number = number
        self._stopping = False
        self.times: list[float] = []
        self.failed: list[str] = []
        self.refused = 0
        self.start()

    def run(self) -> None:
        """Write until :meth:`stop` is called."""
        connection: http.client.HTTPConnection | None = None
        count, began = 0, time.monotonic()
        while not self._stopping:
            count += 1
            previous, began, sent = began, time.monotonic(), None
            try:
                if connection is None:
                    connection = http.client.HTTPConnection("127.0.0.1", self._node.http_port, timeout=10)
                    connection.connect()
                body = json.dumps({"key": f"plain/{self._node.name}/{self._number}", "value": str(count)})
                connection.request("POST", "/set", body)
                sent = time.monotonic()
                answer = connection.getresponse()
                content = answer.read()
            except ConnectionRefusedError:
                self.refused += 1
                connection = None
                time.sleep(0.05)
                continue
            except (OSError, http.client.HTTPException) as error:
                # A stopping node closes idle connections, and a busy machine can delay this thread for that long.
                if isinstance(error, ConnectionError) and (sent or time.monotonic()) - previous > FAREWELL_SECONDS:
                    self.refused += 1
                else:
                    self.failed.append(f"{self._node.name}: {error!r}")
                connection = None
                continue
            if answer.status == 200:
                self.times.append(time.monotonic())
            else:
                self.failed.append(f"{self._node.name}: {answer.status} {content!r}")
            if answer.will_close:
                connection.close()
                connection = None

    def pause_since(self, moment: float) -> float:
        """Return the longest time without an acknowledgement after a moment, in seconds."""
        times = [moment, *(at for at in self.times if at >= moment)]
        return max((later - earlier for earlier, later in pairwise(times)), default=float("inf"))

    def stop(self) -> None:
        """Stop after the present write."""
        self._stopping = True
        self.join(15)
