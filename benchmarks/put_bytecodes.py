"""Counts the bytecodes and calls of a put on real nodes, by function. Unlike times, counts hardly depend on load.

``python -m benchmarks.put_bytecodes [--nodes N] [--batch N] [--rounds N] [--functions N]``. Each round sends a batch of
puts to the leader's RPC port, and waits for the responses. The clocks of the nodes stand still meanwhile: counting is
slow, and ticks and heartbeats would get too large a share.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import defaultdict
from itertools import count
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

import msgpack

from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import wait_until

_WARM_UP_ROUNDS: Final = 300  # until the followers know that their disks are fast
_KEYS: Final = 200
_VALUE_BYTES: Final = 256
#: Runs before the command of a node, which follows as the arguments ``-c`` and its code.
_IN_NODE: Final = (
    "import sys; from benchmarks.put_bytecodes import NodeCounter; NodeCounter(sys.argv[1]); "
    "code = sys.argv[3]; del sys.argv[1:4]; exec(code)"
)


class NodeCounter:
    """Counts in the process of a node. Three signals stop its clock, start the count, and write the result.

    :param folder: gets a file for each of these steps.
    """

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder)
        self._step = 0
        self._counts: dict[CodeType, list[int]] = defaultdict(lambda: [0, 0])  # bytecodes, calls
        self._stopped_at = 0.0
        monotonic = time.monotonic
        time.monotonic = lambda: self._stopped_at or monotonic()
        threading.settrace(self._called)
        signal.signal(signal.SIGUSR2, self._next_step)

    def _next_step(self, number: int, frame: FrameType | None) -> None:
        self._step += 1
        counts = [
            (f"{Path(code.co_filename).stem}: {code.co_qualname}", *each) for code, each in list(self._counts.items())
        ]
        self._counts.clear()
        self._stopped_at = time.monotonic()
        # A follower does not learn of a commit in a message of its own, as with puts that follow each other quickly.
        sys.modules["raftkv.server.driver"].ANNOUNCEMENT_SECONDS = 60  # type: ignore[attr-defined]  # of a module
        written = self._folder / str(os.getpid())
        written.write_text(json.dumps(counts))
        written.rename(written.with_suffix(f".{self._step}"))
        sys.settrace(self._called if self._step == 2 else None)

    def _called(self, frame: FrameType, event: str, argument: object) -> Any:
        if frame.f_code.co_filename == __file__ or self._step != 2:
            return None
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        counts = self._counts[frame.f_code]
        counts[1] += 1

        def executed(frame: FrameType, event: str, argument: object) -> Any:
            counts[0] += event == "opcode"
            return executed

        return executed


def count_on_nodes(cluster: RaftKVCluster, folder: Path, *, batch: int, rounds: int) -> list[list[Any]]:
    """Return for each node its functions, each with its bytecodes and calls."""
    # Imported here, since a node must replace its clock before it imports raftkv.
    from raftkv.kvstore.commands import put
    from raftkv.protocols.framing import pack_lines
    from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
    from raftkv.protocols.rpc_port.rpc_messages import ERROR, WRITE

    host, port = cluster.native_address(cluster.leader()).split(":")
    unpacker, numbers = msgpack.Unpacker(), count()

    def exchange(messages: list[Any]) -> None:
        connection.sendall(pack_lines(messages))
        missing = len(messages)
        while missing:
            unpacker.feed(data := connection.recv(2**20))
            responses = [each for each in unpacker if each != ord("\n")]
            if not data or any(each[0] == ERROR for each in responses):
                raise RuntimeError(f"a put failed: {responses}")
            missing -= len(responses)

    def puts(size: int) -> list[Any]:
        ids = [next(numbers) for _ in range(size)]
        return [(WRITE, n, (put(b"key/%05d" % (n % _KEYS), os.urandom(_VALUE_BYTES)),), 0) for n in ids]

    def take_step(step: int) -> list[list[Any]]:
        paths = [folder / f"{server.pid}.{step}" for server in cluster.servers]
        for server in cluster.servers:
            os.kill(server.pid, signal.SIGUSR2)
        wait_until("the counters", lambda: all(path.exists() for path in paths), cluster.servers)
        return [json.loads(path.read_text()) for path in paths]

    with socket.create_connection((host, int(port)), timeout=60) as connection:
        exchange([encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT))])
        exchange(puts(1))
        take_step(1)
        for _ in range(_WARM_UP_ROUNDS):
            exchange(puts(1))
        exchange(puts(batch))  # followers apply a batch when the next one arrives
        take_step(2)
        for _ in range(rounds):
            exchange(puts(batch))
        return take_step(3)


def main() -> None:
    """Start the nodes, and print the counts for one put."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--batch", type=int, default=1, help="puts that are sent at once")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--functions", type=int, default=15, help="number of functions to list for each node")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cluster = RaftKVCluster(Path(folder), options.nodes, python=(sys.executable, "-c", _IN_NODE, folder))
        try:
            for server in cluster.servers:
                server.start()
            cluster.wait_until_ready()
            leader = cluster.leader()
            nodes = count_on_nodes(cluster, Path(folder), batch=options.batch, rounds=options.rounds)
        finally:
            for server in cluster.servers:
                server.kill()

    def show(name: str, functions: list[Any]) -> None:
        bytecodes, calls = (sum(each[at] for each in functions) / options.rounds / options.batch for at in (1, 2))
        print(f"{bytecodes:9.1f} {calls:7.2f}  {name}")

    print("bytecodes   calls")
    for number, functions in enumerate(nodes):
        show("leader" if number == leader else "follower", functions)
        for function in sorted(functions, key=lambda each: -each[1])[: options.functions]:
            show(f"    {function[0]}", [function])
    show("all nodes", [function for functions in nodes for function in functions])


if __name__ == "__main__":
    main()
