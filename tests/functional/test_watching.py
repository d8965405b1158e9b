"""Watches on a cluster: events are complete and in order, also when the leader is killed or a node ends."""

import contextlib
import http.client
import itertools
import json
import signal
import threading
import time
from collections.abc import Sequence
from typing import Any

from tests.functional.load import Load
from tests.functional.processes import STEADY, FunctionalTestCase, Node


class Watching(threading.Thread):
    """A client that watches a prefix over any number of streams or polls, and records the events.

    :ivar events: in the order in which they came, each once its revision was complete.
    :ivar last_id: behind which it goes on.
    :ivar streams: how many it has begun.
    :ivar clean_ends: how many of them ended as a whole answer does.
    """

    def __init__(self, nodes: Sequence[Node], prefix: str, *, first: int = 1) -> None:
        super().__init__(daemon=True)
        self._nodes = itertools.cycle(nodes)
        self._prefix = prefix
        self._first = first
        self._stopping = False
        self._connection: http.client.HTTPConnection | None = None
        self.events: list[dict[str, Any]] = []
        self.ids: list[int] = []
        self.last_id: int | None = None
        self.streams = 0
        self.clean_ends = 0
        self.start()

    def run(self) -> None:
        """Watch, and continue at the next node after an error."""
        while not self._stopping:
            node = next(self._nodes)
            with contextlib.suppress(OSError, http.client.HTTPException, ValueError, AttributeError):
                self._connection = http.client.HTTPConnection("127.0.0.1", node.http_port, timeout=3)
                self._follow(self._connection)
            time.sleep(0.05)

    def _follow(self, connection: http.client.HTTPConnection) -> None:
        headers = {} if self.last_id is None else {"Last-Event-ID": str(self.last_id)}
        connection.request(
            "GET", f"/v1/watch?prefix={self._prefix}&from_revision={self._first}&progress=0.5", headers=headers
        )
        answer = connection.getresponse()
        if answer.status != 200:
            return
        self.streams += 1
        part: list[dict[str, Any]] = []
        event: dict[str, str] = {}
        while line := answer.readline():
            name, _, value = line.decode().rstrip("\n").partition(": ")
            if name:
                event[name] = value
                continue
            if event["event"] in ("put", "delete"):
                part.append(json.loads(event["data"]))
            if "id" in event:
                self.events += part
                self.last_id = int(event["id"])
                self.ids.append(self.last_id)
                part = []
            event = {}
        self.clean_ends += 1

    def stop(self) -> None:
        """Stop watching."""
        self._stopping = True
        connection = self._connection
        if connection is not None and connection.sock is not None:
            connection.sock.close()


class Polling(Watching):
    """The same with long polls, each to another node."""

    def _follow(self, connection: http.client.HTTPConnection) -> None:
        first = self._first if self.last_id is None else self.last_id + 1
        connection.request("GET", f"/v1/watch?prefix={self._prefix}&from_revision={first}&poll=1")
        answer = connection.getresponse()
        document = json.loads(answer.read())
        if answer.status == 200:
            self.streams += 1
            self.events += document["events"]
            self.last_id = document["revision"]
            self.ids.append(document["revision"])


class WatchTests(FunctionalTestCase):
    """A cluster with several watching clients."""

    async def test_leader_is_killed_under_load(self) -> None:
        """Watches on a follower, on a leader that dies, and by polls all report each acknowledged write once, in
        order."""
        nodes = self.make_cluster(electionTimeout=1.0, heartbeatInterval=0.1)
        leader = self.leader(nodes)
        follower, other = (node for node in nodes if node is not leader)
        watchers = [
            Watching([follower, other, leader], "load/"),
            Watching([leader, other, follower], "load/"),
            Polling([leader, follower, other], "load/"),
        ]
        self.wait_until(lambda: watchers[1].streams, "a stream through the leader")
        load = Load(nodes, writers=4)
        await load.wait_for_writes()
        leader.kill()
        await load.wait_for_writes()
        leader.start()
        self.wait_ready(leader)
        await load.wait_for_writes()
        await load.stop()
        last = max(node.status()["revision"] for node in nodes)
        for watcher in watchers:
            self.wait_until(lambda watcher=watcher: (watcher.last_id or 0) >= last, "a watcher to be told everything")
            watcher.stop()
        told = [[(event["kv"]["mod_revision"], event["kv"]["key"]) for event in each.events] for each in watchers]
        for sequence, watcher in zip(told, watchers, strict=True):
            revisions = [revision for revision, _ in sequence]
            self.assertEqual(revisions, sorted(set(revisions)), "each revision has one write, and comes once")
            self.assertEqual(watcher.ids, sorted(watcher.ids))
            values = {event["kv"]["key"]: event["kv"]["value"] for event in watcher.events}
            self.assertEqual(len(values), len(sequence), "every key is written once, and told once")
            lost = [key for key, value in load.acknowledged.items() if values.get(key) != value]
            self.assertEqual(lost, [])
            self.assertEqual({event["prev_kv"] for event in watcher.events}, {None})
        self.assertEqual(told[0], told[1])
        self.assertEqual(told[0], told[2])
        self.assertGreater(watchers[1].streams, 1, "the stream through the leader broke")

    async def test_node_stops(self) -> None:
        """A stopping node ends its streams with complete responses; clients resume elsewhere without a gap."""
        first, second, third = self.make_cluster()
        watcher = Watching([first, second, third], "k")
        for number in range(10):
            second.set(f"k{number}", "v")
        self.wait_until(lambda: len(watcher.events) == 10, "the first events")
        self.assertEqual(first.stop(), 0)
        self.assertNotIn("still busy", first.log())
        self.wait_until(lambda: watcher.streams > 1, "another stream")
        self.assertEqual(watcher.clean_ends, 1)
        for number in range(10, 20):
            second.set(f"k{number}", "v")
        self.wait_until(lambda: len(watcher.events) == 20, "the rest of the events")
        self.assertEqual([event["kv"]["key"] for event in watcher.events], [f"k{number}" for number in range(20)])
        watcher.stop()

    async def test_paused_node(self) -> None:
        """A paused node sends nothing; its watcher moves to another node, and back, without a gap."""
        nodes = self.make_cluster(**STEADY)
        leader = self.leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        watcher = Watching([follower, leader], "k")
        leader.set("k1", "v")
        self.wait_until(lambda: len(watcher.events) == 1, "the first event")
        follower.signal(signal.SIGSTOP)
        leader.set("k2", "v")
        self.wait_until(lambda: len(watcher.events) == 2, "the second event, from another node")
        follower.signal(signal.SIGCONT)
        leader.set("k3", "v")
        self.wait_until(lambda: len(watcher.events) == 3, "the third event")
        self.assertEqual([event["kv"]["key"] for event in watcher.events], ["k1", "k2", "k3"])
        watcher.stop()
