"""Scenarios in which the Python clients lose their node or their connections. All flavours run at the same time."""

import asyncio
import itertools
import math
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import cache, partial
from typing import Any, Final

from twisted.internet.threads import blockingCallFromThread

import raftkv.client
import raftkv.client.aio
import raftkv.client.sync
from benchmarks.hosts.host_clusters import CLIENT, RPC_PORT, Figures, RaftKVHosts, in_thread
from raftkv.client.host.reactors import own_reactor
from raftkv.errors import RaftKVError

_FLAVOURS: Final = {
    "blocking": raftkv.client.sync.KVClient,
    "asyncio": raftkv.client.aio.KVClient,
    "Twisted": raftkv.client.KVClient,
}
_NATIVE: Final = "native"  # it has no locks
_OUTLIVED_SECONDS: Final = 12  # longer than a lock lives without keepalives


@cache
def _caller(flavour: str) -> Callable[[Callable[[], Any]], Any]:
    """Start the event loop of a flavour; return a function that makes a call there, and waits for its result."""
    if flavour == "blocking":
        return lambda call: call()
    if flavour == "asyncio":

        async def awaited(call: Callable[[], Any]) -> Any:
            return await call()

        loop = asyncio.new_event_loop()
        in_thread(loop.run_forever)
        return lambda call: asyncio.run_coroutine_threadsafe(awaited(call), loop).result()
    reactor = own_reactor(None)
    in_thread(reactor.run, installSignalHandlers=False)
    return partial(blockingCallFromThread, reactor)


class _Client:
    """A client of any flavour, with default time-outs. Its calls run in threads.

    The result of a call is the time at which it has succeeded; infinite if it has failed.

    :param names: its nodes. A client with one node uses no other, as behind a load balancer.
    """

    def __init__(self, cluster: RaftKVHosts, flavour: str, names: Sequence[str]) -> None:
        self.flavour = flavour
        self.lock: Any = None
        self._caller = _caller("Twisted" if flavour == _NATIVE else flavour)
        addresses = [f"{name}:{RPC_PORT}" if flavour == _NATIVE else cluster.url(name) for name in names]
        make: Any = _FLAVOURS.get(flavour, raftkv.client.NativeClient)
        self._client = make(addresses, ca=cluster.authority, follow_leader=len(names) > 1)

    def set(self) -> Future[float]:
        return in_thread(self._call, lambda: self._client.set("key", "value"))

    def acquire(self, name: str) -> Future[float]:
        """Acquire a lock; campaign if the name is that of an election's lock."""
        election = name.partition("elections/")[2]
        self.lock = self._client.election(election).campaign("value") if election else self._client.lock(name)
        return in_thread(self._call, self.lock.campaign if election else self.lock.acquire)

    def holds_lock(self) -> bool:
        """Return whether both the client and the cluster regard the lock as held."""
        return not self.lock.lost and self._call(lambda: self._client.set("key", "value", lock=self.lock)) < math.inf

    def _call(self, call: Callable[[], Any]) -> float:
        try:
            self._caller(call)
        except RaftKVError as error:
            print(time.strftime("%X"), self.flavour, repr(error), file=sys.stderr)
            return math.inf
        return time.monotonic()


class _Waiter:
    """A client that waits for a lock. A rival waits after it, and would keep the lock if the client lost its place.

    :param node: a node without faults, for the holder and the rival.
    """

    def __init__(self, cluster: RaftKVHosts, client: _Client, name: str, node: str) -> None:
        self._cluster = cluster
        self._send = lambda method, query="", body=None: cluster.request(node, method, f"/v1/locks/{name}{query}", body)
        self._token = self._send("POST", body={"ttl": 600}).checked()["token"]
        self._acquired = client.acquire(name)
        cluster.wait("the waiter", lambda: self._send("GET").checked()["waiting"] == 1)
        in_thread(self._send, "POST", body={"ttl": 600, "wait": 600})
        cluster.wait("its rival", lambda: self._send("GET").checked()["waiting"] == 2)

    def release(self) -> float:
        """Release the lock, and return the seconds until the client has it."""
        self._cluster.wait("the release", lambda: self._send("DELETE", f"?token={self._token}").status in (200, 412))
        return _seconds(self._cluster, time.monotonic(), self._acquired)


def _seconds(cluster: RaftKVHosts, began: float, call: Future[float]) -> float:
    try:
        return max(0, call.result(began + cluster.setup.patience_seconds - time.monotonic()) - began)
    except TimeoutError:
        return math.inf


def silent_node(cluster: RaftKVHosts) -> Figures:
    """Locks and elections when the host of the clients' node, the leader, goes silent."""
    return _lost_node(cluster, cluster.network.silence)


def cut_off_node(cluster: RaftKVHosts) -> Figures:
    """Locks and elections when the clients' node, the leader, is cut off from the other nodes."""
    return _lost_node(cluster, lambda name: cluster.network.cut([name], cluster.names))


def _lost_node(cluster: RaftKVHosts, fault: Callable[[str], None]) -> Figures:
    """The free locks are requested right after the fault, and the others are released after the election."""
    leader, *followers = names = cluster.roles()

    def connected(flavour: str) -> _Client:
        client = _Client(cluster, flavour, names)
        client.set().result()
        return client

    kinds = [(flavour, prefix + flavour) for flavour, prefix in itertools.product(_FLAVOURS, ("", "elections/"))]
    callers = {f"{name}-free": connected(flavour) for flavour, name in kinds}
    early, late = (
        [_Waiter(cluster, connected(flavour), f"{name}-{group}", followers[-1]) for flavour, name in kinds]
        for group in ("early", "late")
    )
    native, holders = connected(_NATIVE), [connected(flavour) for flavour in _FLAVOURS]
    for holder in holders:
        holder.acquire(holder.flavour).result()

    fault(leader)
    began, put = time.monotonic(), native.set()
    free = [client.acquire(name) for name, client in callers.items()]
    cluster.wait("a new leader", lambda: cluster.leader_of(followers[-1]) in followers)
    released = [in_thread(waiter.release) for waiter in early]
    figures = {
        "free lock, s": max(_seconds(cluster, began, call) for call in free),
        "released lock, s": max(release.result() for release in released),
        "put of the native client, s": _seconds(cluster, began, put),
    }
    time.sleep(max(0, began + _OUTLIVED_SECONDS - time.monotonic()))
    figures["lost locks"] = sum(not holder.holds_lock() for holder in holders)
    # The node returns, and finds the requests of clients that have moved.
    cluster.network.heal()
    cluster.wait("the node's return", lambda: cluster.put(leader))
    released = [in_thread(waiter.release) for waiter in late]
    return {**figures, "lost places": sum(release.result() == math.inf for release in released)}


def silent_pool(cluster: RaftKVHosts) -> Figures:
    """Clients have one address, and all their connections go silent."""
    leader, follower, *_ = cluster.roles()
    idle, busy, waiting = ([_Client(cluster, flavour, [follower]) for flavour in _FLAVOURS] for _ in range(3))
    holders, native = [*idle, *busy], _Client(cluster, _NATIVE, [follower])
    waiters = [_Waiter(cluster, client, client.flavour, leader) for client in waiting]
    for number, client in enumerate(holders):
        client.acquire(f"held{number}").result()
    for client in (*holders, native, *waiting):
        for call in [client.set() for _ in range(1 if client in waiting else 20)]:
            call.result()

    def write(client: _Client) -> list[float]:
        seconds = []
        while time.monotonic() < end:
            seconds.append(_seconds(cluster, time.monotonic(), client.set()))
            time.sleep(0.2)
        return seconds

    cluster.network.forget([CLIENT], [follower])
    end = time.monotonic() + _OUTLIVED_SECONDS
    writers = [in_thread(write, client) for client in (*busy, native, *waiting)]
    released = [in_thread(waiter.release) for waiter in waiters]
    seconds = [each for writer in writers for each in writer.result()]
    return {
        "lost locks": sum(not holder.holds_lock() for holder in holders),
        "failures": seconds.count(math.inf),
        "slowest call, s": max(seconds),
        "released lock, s": max(release.result() for release in released),
    }
