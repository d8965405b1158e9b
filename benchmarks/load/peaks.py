"""Measures a cluster at its limits: events after a burst of writes, gets beside a large range, and twice its capacity.

These run in the benchmark's own process, since they observe and slow down the servers.
"""

import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import cycle
from typing import Any, Final

from benchmarks.load.channel import Channel, exchange
from benchmarks.load.grpc import PATHS, field
from benchmarks.load.mix import ALL_KEYS, Mix
from benchmarks.processes import Server
from raftkv.cli.bench.load import Load

_PROCESSES: Final = multiprocessing.get_context("forkserver")
_PATIENCE_SECONDS: Final = 60.0
_DEADLINE_SECONDS: Final = 2.0
_RUNNING_SECONDS: Final = 0.004


def burst(load: Load, leader: Server, servers: Sequence[Server]) -> dict[str, float]:
    """Keep swaps outstanding, and count the events that have arrived with the last response."""
    with closing(Mix(replace(load, answer_seconds=_PATIENCE_SECONDS))) as mix:
        mix.watch()
        mix.saturate(load.outstanding, load.seconds, [mix.swap])
        mix.wait_until(lambda: not mix.outstanding)
        undelivered = mix.missing_events / (len(mix.delays["swap"]) * len(servers))
        return mix.take_figures() | {"delivered_percent": 100 * (1 - undelivered)}


def large_range(load: Load, leader: Server, servers: Sequence[Server]) -> dict[str, float]:
    """Get single keys from the leader, one after the other, while another process reads all keys in one range."""
    with closing(Mix(replace(load, connections=1))) as mix, _process(_read_all, load) as reader:
        most_cpu_seconds = 0.0
        while reader.is_alive():
            before = leader.main_thread_seconds()
            mix.get(time.monotonic())
            mix.finish()
            most_cpu_seconds = max(most_cpu_seconds, leader.main_thread_seconds() - before)
            time.sleep(0.001)
        if reader.exitcode:
            raise RuntimeError("the large range has failed")
        slowest = {"slowest_get_ms": 1000 * max(mix.delays["get"]), "slowest_get_cpu_ms": 1000 * most_cpu_seconds}
        return mix.take_figures() | slowest


def _read_all(load: Load) -> None:
    results: list[tuple[bytes, str]] = []
    with closing(Channel(load.addresses[0], load.ca_file)) as channel:
        request = field(1, ALL_KEYS["key"]) + field(2, ALL_KEYS["range_end"])
        channel.call(PATHS["range"], request, lambda *result: results.append(result), _PATIENCE_SECONDS)
        while not results:
            exchange([channel], 1.0)
    response, error = results[0]
    if error or len(response) < 0.9 * load.keys * load.value_bytes:
        raise RuntimeError(f"the range has returned {len(response)} bytes: {error}")


def overload(load: Load, leader: Server, servers: Sequence[Server]) -> dict[str, float]:
    """Find the capacity for swaps and gets, and offer four fifths of it, and then twice as much, with deadlines.

    The first third of the overload is not measured, since empty queues hide it. A failed comparison is an answer.
    """
    pids, third = [each.pid for each in servers], load.seconds / 3
    with closing(Mix(replace(load, answer_seconds=_PATIENCE_SECONDS))) as mix, _slowed(pids):
        began = time.monotonic()
        mix.saturate(load.outstanding, third, [mix.swap, mix.get])
        mix.finish()
        capacity = _answers(mix) / (time.monotonic() - began)
        if not capacity:
            raise RuntimeError(f"the slowed servers have answered no request: {dict(mix.errors)}")
    with closing(Mix(replace(load, answer_seconds=_DEADLINE_SECONDS))) as mix, _slowed(pids):
        requests = [mix.swap, mix.get]
        mix.offer(0.8 * capacity, third, requests)
        needless_refusals = _refusals(mix)
        mix.offer(2 * capacity, third, requests)
        mix.take_figures()
        began = time.monotonic()
        mix.offer(2 * capacity, 2 * third, requests)
        seconds = max(time.monotonic() - began, 2 * third)
        figures = {
            "in_time_percent": 100 * _answers(mix) / seconds / capacity,
            "offered_percent": 200 * 2 * third / seconds,
            "capacity_per_second": capacity,
            "refused": _refusals(mix),
            "late": mix.errors["cancelled"],
            "errors": needless_refusals + mix.errors["stale value"],
        }
        return mix.take_figures() | figures


def _answers(mix: Mix) -> int:
    return sum(map(len, mix.delays.values())) + mix.errors["conflict"]


def _refusals(mix: Mix) -> int:
    return sum(count for error, count in mix.errors.items() if "too many requests" in error)


@contextmanager
def _slowed(pids: Sequence[int]) -> Iterator[None]:
    """Let processes run one at a time, in turns, so that one generator can offer twice their capacity."""
    try:
        with _process(_stop_and_continue, pids):
            yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _stop_and_continue(pids: Sequence[int]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the benchmark ends this process
    for pid in cycle(pids):
        os.kill(pid, signal.SIGCONT)
        time.sleep(_RUNNING_SECONDS)
        os.kill(pid, signal.SIGSTOP)


@contextmanager
def _process(function: Callable[[Any], None], argument: object) -> Iterator[multiprocessing.process.BaseProcess]:
    process = _PROCESSES.Process(target=function, args=(argument,), daemon=True)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()
