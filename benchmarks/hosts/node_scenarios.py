"""Scenarios with a slow or faulty network between the nodes. Clients reach each node without delay."""

import itertools
import math
import random
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, Self

from benchmarks.hosts.host_clusters import (
    CLIENT,
    HTTP_PORT,
    SPARE,
    Figures,
    HostCluster,
    RaftKVHosts,
    Response,
    in_thread,
)

_DISTANT_SECONDS: Final = 0.1  # the round trip between distant nodes
_SNAPSHOT_MEGABYTES: Final = 150
_SENDER: Final = "import socket, sys; socket.create_connection((sys.argv[1], 9000)).sendall(bytes(int(sys.argv[2])))"


class Load:
    """Threads that each repeat one request during a ``with`` block.

    :param pause_seconds: the longest pause after a request. Pauses are random, so that threads do not run in step.
    :ivar seconds: of each request; infinite if it has failed.
    """

    def __init__(self, *requests: Callable[[], Response], pause_seconds: float = 0.05) -> None:
        self.seconds: list[float] = []
        self._pause_seconds = pause_seconds
        self._stop = threading.Event()
        self._requests = requests

    def __enter__(self) -> Self:
        self._threads = [in_thread(self._repeat, request) for request in self._requests]
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.result()

    @property
    def failures(self) -> int:
        """The number of failed requests."""
        return self.seconds.count(math.inf)

    @property
    def median(self) -> float:
        """The median time of a request."""
        return statistics.median(self.seconds)

    def _repeat(self, request: Callable[[], Response]) -> None:
        while True:
            began, response = time.monotonic(), request()
            self.seconds.append(time.monotonic() - began if response else math.inf)
            if not response:
                print(time.strftime("%X"), response, file=sys.stderr)
            if self._stop.wait(random.uniform(0, self._pause_seconds)):
                return


def lossy_link(cluster: HostCluster) -> Figures:
    """Values of 1 MB, with a round trip of 30 ms and 1 % loss."""
    cluster.network.delay(cluster.names, cluster.names, 0.03)
    cluster.network.lose(cluster.names, cluster.names, 1)
    return _large_values(cluster, 1_000_000)


def thin_link(cluster: HostCluster) -> Figures:
    """Values of 1.4 MB, at 10 Mbit/s."""
    cluster.network.limit(cluster.names, 10)
    return _large_values(cluster, 1_400_000)


def _large_values(cluster: HostCluster, size_bytes: int) -> Figures:
    leader, term = cluster.roles()[0], cluster.term()
    with Load(partial(cluster.put, leader, "large", random.randbytes(size_bytes))) as puts:
        time.sleep(20 * cluster.setup.scale)
    return {"elections": cluster.term() - term, "failures": puts.failures, "median put, s": puts.median}


def full_link(cluster: HostCluster) -> Figures:
    """Reads on a follower while 16 writers of 100 kB fill 20 Mbit/s."""
    cluster.network.limit(cluster.names, 20)
    (leader, *followers), term = cluster.roles(), cluster.term()
    with Load(*[partial(cluster.put, leader, "large", random.randbytes(100_000))] * 16) as puts:
        time.sleep(2)
        with Load(*(partial(cluster.read, name) for name in followers)) as reads:
            time.sleep(15 * cluster.setup.scale)
    return {
        "elections": cluster.term() - term,
        "failures": puts.failures + reads.failures,
        "median put, s": puts.median,
        "median read, s": reads.median,
        "slowest read, s": max(reads.seconds),
    }


def new_address(cluster: HostCluster) -> Figures:
    """A follower's host goes silent, and the node starts with another IP address."""
    follower = cluster.roles()[1]
    cluster.network.silence(follower)
    cluster.kill(follower)
    cluster.start_node(follower, SPARE)
    served = in_thread(cluster.seconds_until_served, follower)

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((follower, HTTP_PORT)) == 0

    start = cluster.wait("the node's port", listens)
    return {"start, s": start, "service after the start, s": served.result() - start}


def firewall(cluster: HostCluster) -> Figures:
    """A firewall forgets all connections between the nodes."""
    cluster.network.forget(cluster.names, cluster.names)
    return _recovery(cluster)


def silence(cluster: HostCluster) -> Figures:
    """The links between the nodes return after 30 s of silence."""
    cluster.network.cut(cluster.names, cluster.names)
    time.sleep(30)
    cluster.network.heal()
    return _recovery(cluster)


def _recovery(cluster: HostCluster) -> Figures:
    waits = [in_thread(cluster.seconds_until_served, name) for name in cluster.names]
    return {"service on all nodes, s": max(wait.result() for wait in waits)}


def forwarded_write(cluster: HostCluster) -> Figures:
    """Followers forward writes to a leader whose host has gone silent."""
    leader, *followers = cluster.roles()
    repeatable = []
    if isinstance(cluster, RaftKVHosts):
        lease = cluster.request(leader, "POST", "/v1/leases", {"ttl": 600}).checked()["lease"]
        for name in followers:
            session = {"X-Client-Id": name, "X-Request-Seq": "1"}
            repeatable.append(partial(cluster.request, name, "PUT", f"/v1/kv/{name}", b"value", session))
            repeatable.append(partial(cluster.request, name, "POST", f"/v1/leases/{lease}/keepalive"))

    def learns(name: str) -> float:
        cluster.wait("a new leader", lambda: cluster.leader_of(name) in followers)
        return time.monotonic()

    def send(request: partial[Response]) -> tuple[Response, float]:
        return request(), time.monotonic() - learned[request.args[0]].result()

    cluster.network.silence(leader)
    learned = {name: in_thread(learns, name) for name in followers}
    sent = [in_thread(send, request) for request in (*repeatable, *(partial(cluster.put, name) for name in followers))]
    responses, seconds = zip(*(each.result() for each in sent), strict=True)
    figures = {"response after the election, s": max(0, *seconds)}
    if repeatable:
        figures["failures with a session"] = sum(not response for response in responses[: len(repeatable)])
        errors = [response.body["error"] for response in responses[len(repeatable) :] if not response]
        figures["failures without a session"] = len(errors)
        figures["unknown without a session"] = sum(error["outcome"] == "unknown" for error in errors)
    return figures


def distant_reads(cluster: HostCluster) -> Figures:
    """Six linearizable readers on each node, with a round trip of 100 ms."""
    cluster.network.delay(cluster.names, cluster.names, _DISTANT_SECONDS)
    on_leader, *on_followers = (partial(cluster.read, name) for name in cluster.roles())
    with Load(*[on_leader] * 6) as leader, Load(*on_followers * 6) as followers:
        time.sleep(8 * cluster.setup.scale)
    return {
        "failures": leader.failures + followers.failures,
        "leader, round trips": leader.median / _DISTANT_SECONDS,
        "follower, round trips": followers.median / _DISTANT_SECONDS,
    }


def snapshot(cluster: HostCluster) -> Figures:
    """A follower receives a snapshot, with a round trip of 100 ms."""
    leader, follower, *_ = cluster.roles()
    megabytes = max(10, round(_SNAPSHOT_MEGABYTES * cluster.setup.scale))
    cluster.kill(follower)
    for number in range(megabytes * 4):
        cluster.put(leader, f"large{number}", random.randbytes(250_000)).checked()
    cluster.compact_log(leader)
    cluster.network.delay(cluster.names, cluster.names, _DISTANT_SECONDS)
    began = time.monotonic()
    cluster.start_node(follower)
    served = in_thread(cluster.wait, "a read", lambda: cluster.read(follower))
    time.sleep(0.1)  # until the process is on its host
    before = cluster.traffic(follower)[0]
    cluster.wait("the first megabyte", lambda: cluster.traffic(follower)[0] - before > 1e6)
    seconds = cluster.wait("the last megabyte", lambda: cluster.traffic(follower)[0] - before > (megabytes - 1) * 1e6)
    served.result()
    return {
        "transfer, MB/s": (megabytes - 2) / seconds,
        "from start to service, s": time.monotonic() - began,
        "capacity of the link, MB/s": _link_capacity(cluster, megabytes),
    }


def _link_capacity(cluster: HostCluster, megabytes: int) -> float:
    """Return the MB/s of eight plain TCP connections through a delay line. It shows whether the line is the limit."""

    def receive(connection: socket.socket) -> None:
        with connection:
            while connection.recv(1 << 20):
                pass

    cluster.network.delay([CLIENT], [SPARE], _DISTANT_SECONDS)
    address, size_bytes = cluster.network.addresses[CLIENT], megabytes * 250_000
    with socket.create_server((address, 9000)) as server:
        server.settimeout(120)
        for _ in range(8):
            in_thread(cluster.network.run, SPARE, sys.executable, "-S", "-c", _SENDER, address, str(size_bytes))
        connections = [server.accept()[0] for _ in range(8)]
    began = time.monotonic()
    for receiver in [in_thread(receive, connection) for connection in connections]:
        receiver.result()
    return 8 * size_bytes / 1e6 / (time.monotonic() - began)


def round_trips(cluster: RaftKVHosts) -> Figures:
    """Round trips between the nodes for one call at a time."""
    cluster.network.delay(cluster.names, cluster.names, _DISTANT_SECONDS)
    lease = cluster.request("n1", "POST", "/v1/leases", {"ttl": 600}).checked()["lease"]
    calls = {
        "stale read": ("GET", "/v1/kv/key?consistency=stale", None),
        "read": ("GET", "/v1/kv/key", None),
        "put": ("PUT", "/v1/kv/key", b"value"),
        "transaction": ("POST", "/v1/txn", {"success": [{"op": "put", "key": "key", "value": "value"}]}),
        "new lease": ("POST", "/v1/leases", {"ttl": 600}),
        "keepalive": ("POST", f"/v1/leases/{lease}/keepalive", None),
        "free lock": ("POST", "/v1/locks/{}", {"ttl": 600, "wait": 10}),
        "release": ("DELETE", "/v1/locks/{}?force=true", None),
    }
    figures = {}
    for call, (role, name) in itertools.product(calls, zip(("leader", "follower"), cluster.roles(), strict=False)):
        (method, path, body), seconds = calls[call], []
        for number in range(math.ceil(5 * cluster.setup.scale)):
            began = time.monotonic()
            cluster.request(name, method, path.format(f"{role}{number}"), body).checked()
            seconds.append(time.monotonic() - began)
        figures[f"{call}, {role}"] = statistics.median(seconds) / _DISTANT_SECONDS
    return figures


def bandwidth(cluster: HostCluster) -> Figures:
    """Bytes that a follower receives, with the headers of packets."""
    leader, follower, *_ = cluster.roles()
    cluster.network.lose(cluster.names, cluster.names, 0)  # so each packet has its own headers
    before, seconds = cluster.traffic(follower)[0], 5 * cluster.setup.scale
    time.sleep(seconds)
    figures = {"idle, per second": (cluster.traffic(follower)[0] - before) / seconds}
    for size_bytes in (100, 100_000):
        before = cluster.traffic(follower)[0]
        for _ in range(100):
            cluster.put(leader, "large", random.randbytes(size_bytes)).checked()
        cluster.read(follower).checked()
        figures[f"put of {size_bytes:,} bytes"] = (cluster.traffic(follower)[0] - before) / 100
    return figures
