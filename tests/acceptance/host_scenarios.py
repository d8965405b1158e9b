"""Scenarios for :mod:`benchmarks.hosts` that count outcomes, and measure no time."""

import os
import random
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.hosts.host_clusters import Figures, RaftKVHosts, Response
from benchmarks.hosts.node_scenarios import Load

#: A ``sitecustomize`` for nodes: their syncs are slow while the file ``slow`` exists.
SLOW_SYNC = """
import os, time
real = os.fdatasync
def fdatasync(descriptor):
    if os.path.exists("slow"):
        open("slowed", "w").close()
        time.sleep(4)
    real(descriptor)
os.fdatasync = fdatasync
"""
_FAULT_SECONDS = 12  # four times as long as a node tolerates a silent connection


def _checked_load(cluster: RaftKVHosts, names: list[str]) -> Load:
    """Return a load that writes through each node, and expects to read the write on another one."""

    def write_and_read(writer: str, reader: str) -> Response:
        value = random.randbytes(10_000).hex()
        read = cluster.put(writer, writer, value.encode()) and cluster.request(reader, "GET", f"/v1/kv/{writer}")
        return Response(0, "a stale read") if read and read.body["value"] != value else read

    return Load(*(partial(write_and_read, name, names[at - 1]) for at, name in enumerate(names)), pause_seconds=0.1)


def _disturbances(cluster: RaftKVHosts, names: list[str], fault: Callable[[], object]) -> Figures:
    """Count what happens under load on some nodes, from the start of a fault until all nodes serve again."""
    cluster.wait("all connections", lambda: all(map(cluster.put, cluster.names)))
    time.sleep(2)  # followers also dial each other
    term, dials = cluster.term(), cluster.network.dials(cluster.names)
    with _checked_load(cluster, names) as load:
        fault()
    cluster.wait("all nodes", lambda: all(map(cluster.put, cluster.names)))
    dials = cluster.network.dials(cluster.names) - dials
    return {"elections": cluster.term() - term, "failures": load.failures, "dials": dials}


def _pause(cluster: RaftKVHosts, name: str, *pauses: float) -> None:
    for seconds in pauses:
        cluster.servers[name].freeze()
        time.sleep(seconds)
        os.kill(cluster.servers[name].pid, signal.SIGCONT)
        time.sleep(0.05)


def paused_follower(cluster: RaftKVHosts) -> Figures:
    """A follower does not run, and the buffers of its connections fill."""
    *others, follower = cluster.roles()
    return _disturbances(cluster, others, lambda: _pause(cluster, follower, _FAULT_SECONDS))


def busy_follower(cluster: RaftKVHosts) -> Figures:
    """A follower runs only for moments."""
    *others, follower = cluster.roles()
    return _disturbances(cluster, others, lambda: _pause(cluster, follower, 0.5, 1.5, 3.5, 0.5, 2.5, 3.5))


def slow_disk(cluster: RaftKVHosts) -> Figures:
    """Each sync takes seconds on the nodes that have ``SLOW_SYNC`` as their source."""

    def fault() -> None:
        Path("slow").touch()
        cluster.wait("a slow sync", Path("slowed").exists)
        time.sleep(_FAULT_SECONDS)
        Path("slow").unlink()

    return _disturbances(cluster, [name for name in cluster.names if name not in cluster.setup.sources], fault)


def long_distance(cluster: RaftKVHosts) -> Figures:
    """The round trip is 300 ms."""
    cluster.network.delay(cluster.names, cluster.names, 0.3)
    return _disturbances(cluster, cluster.names, lambda: time.sleep(_FAULT_SECONDS))


def stalled_leader(cluster: RaftKVHosts) -> Figures:
    """The leader does not run, while its kernel still acknowledges packets. Later it returns."""
    leader, follower, *_ = cluster.roles()
    cluster.servers[leader].freeze()
    cluster.wait("a write without the leader", lambda: cluster.put(follower))
    os.kill(cluster.servers[leader].pid, signal.SIGCONT)
    cluster.wait("the former leader", lambda: cluster.put(leader))
    return {"still leads": cluster.roles()[0] == leader}


def sites(cluster: RaftKVHosts) -> Figures:
    """n1 and n2 are near each other, and n3 is a distant tie-breaker. Priorities change, and n1 fails and returns."""

    def prefer(**priorities: int) -> None:
        for name, priority in priorities.items():
            cluster.configure(name, leaderPriority=priority)
            cluster.request(name, "POST", "/v1/reload").checked()

    def await_leader(name: str) -> None:
        cluster.wait(f"{name} to lead", lambda: cluster.leader_of("n3") == name and cluster.put("n3"))

    cluster.network.delay(["n1"], ["n2"], 0.01)
    cluster.network.delay(["n1", "n2"], ["n3"], 0.1)
    with _checked_load(cluster, cluster.names) as moving:
        prefer(n2=80, n3=0)
        await_leader("n2")
        prefer(n1=100)
        await_leader("n1")
    cluster.network.silence("n1")
    await_leader("n2")
    term, _ = cluster.view("n2")
    with _checked_load(cluster, ["n2", "n3"]) as returning:
        cluster.network.heal()
        await_leader("n1")
    return {"failures": moving.failures + returning.failures, "needless elections": cluster.term() - term - 1}
