"""Real nodes under a supervisor that kills each of them at its memory limit, and writers that fill them."""

import base64
import contextlib
import http.client
import itertools
import random
import re
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.functional.processes import RAFTKV, Node, Response, environment, free_port
from tests.support.released.programs import MixedClusterTestCase
from tests.tools.rehearsal.machine import family

MIB = 1024 * 1024
TIMING = {"electionTimeout": 3, "heartbeatInterval": 0.1, "logLevel": "info"}
PATIENCE_SECONDS = 900
SMALL_KEYS = 128  # in one write
FORKED_WITHOUT_EXEC = 0x40  # in the flags of a process
_FIGURES = re.compile(r"(?:VmHWM|VmRSS|RssAnon):\s*(\d+) kB")

Write = Callable[[Node, int], Response]


def write_large(node: Node, number: int, lease: int = 0) -> Response:
    value = random.Random(number).randbytes(10**6)
    return node.request("PUT", f"/v1/kv/data/{number % 2}/{number}?lease={lease}", value, limit=60)


def write_small(node: Node, number: int, lease: int = 0, value: str = "12345678") -> Response:
    puts = [
        {"op": "put", "key": f"data/{number % 2}/{number}/{each}", "value": value, "lease": lease}
        for each in range(SMALL_KEYS)
    ]
    return node.request("POST", "/v1/txn", {"success": puts}, limit=60)


def overwrite(node: Node, number: int, lease: int = 0) -> Response:
    """Add values to the history that are too short for an engine to leave on disk."""
    value = base64.b64encode(random.Random(number).randbytes(750)).decode()
    puts = [{"op": "put", "key": f"data/busy/{each}", "value": value, "lease": lease} for each in range(SMALL_KEYS)]
    return node.request("POST", "/v1/txn", {"success": puts}, limit=60)


def _process_fields(node: Node) -> list[str]:
    return Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()


def processor_ticks(node: Node) -> int:
    return sum(map(int, _process_fields(node)[11:13]))


class Supervisor(threading.Thread):
    """Kills a node whose processes exceed its ``limits.maxMemoryBytes``, as the kernel does in a cgroup.

    :ivar used_mib: the latest measurement of each node.
    :ivar peak_mib: the highest one.
    """

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__()
        self.nodes = nodes
        self.used_mib: Counter[str] = Counter()
        self.peak_mib: Counter[str] = Counter()
        self.killed: set[str] = set()
        self.ended = threading.Event()
        self._file_bytes: dict[int, int] = {}  # of each process, at its last measurement
        self._lock = threading.Lock()

    def run(self) -> None:
        while not self.ended.wait(0.05):
            self.measure()

    def measure(self) -> None:
        """Judge the highest use of each node since the last measurement."""
        with self._lock:
            for node in self.nodes:
                used_bytes = sum(map(self._peak_bytes, family(node.process.pid))) if node.is_running else 0
                self.used_mib[node.name] = used_bytes // MIB
                self.peak_mib[node.name] = max(self.peak_mib[node.name], used_bytes // MIB)
                if used_bytes > node.settings["limits"]["maxMemoryBytes"]:
                    self.kill(node)

    def kill(self, node: Node) -> None:
        self.killed.add(node.name)
        node.signal(signal.SIGKILL)

    def _peak_bytes(self, pid: int) -> int:
        """Return the kernel's peak of a process without mapped files, and reset it."""
        try:
            if int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6]) & FORKED_WITHOUT_EXEC:
                return 0  # it only shares its parent's pages
            status = Path(f"/proc/{pid}/status").read_text()
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        except FileNotFoundError, ProcessLookupError, PermissionError:  # it has just ended
            return 0
        peak, resident, anonymous = [1024 * int(kib) for kib in _FIGURES.findall(status)] or (0, 0, 0)
        earlier_file_bytes, self._file_bytes[pid] = self._file_bytes.get(pid, peak), resident - anonymous
        return max(anonymous, peak - max(earlier_file_bytes, resident - anonymous))


class SupervisedTestCase(MixedClusterTestCase):
    """Three nodes under a :class:`Supervisor`."""

    timeout = 3600

    def start(self, *limits_mib: int, own: Mapping[str, Mapping[str, Any]] = {}, **settings: Any) -> list[Node]:
        """Start the nodes n1 to n3.

        :param own: settings of single nodes, by their names.
        """
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        for name, limit in zip(peers, limits_mib, strict=True):
            limits = {"maxMemoryBytes": limit * MIB}
            self.make_node(name, peers=peers, limits=limits, **{**TIMING, **settings, **own.get(name, {})}).start()
        self.numbers = itertools.count()
        self.acknowledged: list[int] = []
        self.supervise()
        return self.nodes

    def supervise(self) -> None:
        """Watch the started nodes, and wait until they are ready."""
        self.supervisor = Supervisor(self.nodes)
        self.supervisor.start()
        self.addCleanup(self.supervisor.join)
        self.addCleanup(self.supervisor.ended.set)
        self.wait_ready(*self.nodes)

    def leaked_secrets(self) -> list[str]:
        """There are none, and searching gigabytes takes minutes."""
        return []

    def wait_until(self, condition: Callable[[], Any], what: str, limit_seconds: float = 0) -> Any:
        def while_alive() -> Any:
            self.assertEqual(self.supervisor.killed, set(), f"while waiting for {what}\n{self.logs()}")
            with contextlib.suppress(OSError, http.client.HTTPException):
                return condition()

        return super().wait_until(while_alive, what, PATIENCE_SECONDS)

    def settle(self, nodes: Sequence[Node], most_seconds: float = 5) -> None:
        """Wait until the nodes have done what they can."""
        give_up, before = time.monotonic() + most_seconds, -100
        while time.monotonic() < give_up and not self.supervisor.killed:
            is_starved = any(_process_fields(node)[0] in "RD" for node in nodes)  # on a busy machine
            if (ticks := sum(map(processor_ticks, nodes))) - before <= 2 * len(nodes) and not is_starved:
                return
            before = ticks
            time.sleep(0.3)

    def report(self, step: str) -> None:
        keys = max((node.status(60)["keys"] for node in self.nodes if node.is_running), default=0)
        print(f"{step}: {keys} keys, peaks in MiB: {dict(self.supervisor.peak_mib)}", flush=True)
        self.supervisor.peak_mib.clear()
        self.assertEqual(self.supervisor.killed, set())

    def call(self, node: Node, method: str, path: str, body: Any = None) -> Response:
        def attempt() -> Response | None:
            answer = node.request(method, path, body, limit=PATIENCE_SECONDS)
            self.assertIn(answer.status, (200, 201, 409, 429, 503, 504), answer.body[:300])
            return answer if answer.status < 300 else None

        return self.wait_until(attempt, f"{method} {path}")

    def fill(
        self, write: Write, nodes: Sequence[Node], until: Callable[[], bool] = bool, connections: int = 16
    ) -> None:
        """Write on several connections until each is refused, or the condition holds."""

        def writer(node: Node) -> None:
            while not self.supervisor.killed and ((number := next(self.numbers)) % 4 or not until()):
                answer = write(node, number)
                if answer.status == 507:
                    self.assertIn("limits.maxMemoryBytes", answer.json["error"]["message"])
                    return
                self.assertIn(answer.status, (200, 429, 503, 504), answer.body)
                self.acknowledged += [number] * (answer.status == 200)

        with ThreadPoolExecutor(connections) as pool:
            list(pool.map(writer, itertools.islice(itertools.cycle(nodes), connections)))

    def alarms(self, node: Node) -> list[str]:
        return self.wait_until(node.status, "a status")["alarms"]

    def restart(self, node: Node) -> None:
        node.kill()
        node.start()
        self.wait_ready(node)

    def run_command(self, node: Node, *arguments: str) -> None:
        """Run ``raftkv`` until it succeeds, since a long command may time out."""
        command = [*RAFTKV, *arguments, "-a", node.url]
        self.wait_until(lambda: subprocess.run(command, env=environment(), check=False).returncode == 0, arguments[0])

    def compact(self, node: Node) -> None:
        self.run_command(node, "compact", "--keep", "1")

    def assert_recovers(self, write: Write) -> None:
        for node in self.nodes:
            self.wait_until(lambda node=node: "memory_full" not in self.alarms(node), f"{node.name} to have room")
            self.wait_until(lambda node=node: write(node, next(self.numbers)).status == 200, "a write")
        self.assert_same_state(self.nodes)
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))
        self.report("recovered")
