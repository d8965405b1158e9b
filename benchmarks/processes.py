"""Starts, observes and stops a server of any kind as a child process; CPU time and memory come from ``/proc``."""

import os
import re
import signal
import socket
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_IDLE_SECONDS = 0.03
_IDLE_SHARE = 0.15  # of a core; heartbeats take less
_recent_ports: deque[int] = deque(maxlen=256)  # their servers may still be starting


def free_ports(count: int) -> list[int]:
    """Return ports that are currently unused, and were not returned recently."""
    ports: list[int] = []
    while len(ports) < count:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        if port not in _recent_ports:
            _recent_ports.append(port)
            ports.append(port)
    return ports


def version_of(program: str) -> str:
    """Return the number that a program prints for ``--version``."""
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"\d+(\.\d+)+", output)
    return found[0] if found else "unknown"


class Server:
    """One server process.

    :param name: for messages.
    :param command: the program and its arguments.
    :param log: file for its output.
    """

    def __init__(
        self, name: str, command: Sequence[str], log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        self.name = name
        self._command = list(command)
        self._log = log
        self._environment = {**os.environ, **(environment or {})}
        # An installed package has bytecode. Without this, a checkout would be compiled at each start.
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it, or restart it."""
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=self._environment,
                start_new_session=True,  # so that Ctrl-C only signals the benchmark, which then stops the servers
            )

    @property
    def pid(self) -> int:
        """Its process id; it must have been started."""
        if self._process is None:
            raise RuntimeError(f"{self.name} has not been started")
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether it has been started and has not ended."""
        return self._process is not None and self._process.poll() is None

    def stop(self, limit_seconds: float = 20.0) -> None:
        """Send SIGTERM and wait; kill it after the time limit."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(limit_seconds)
        except subprocess.TimeoutExpired:
            self.kill()

    def kill(self) -> None:
        """Send SIGKILL, and wait."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def freeze(self) -> None:
        """Send SIGSTOP: it answers nothing, but its connections stay open."""
        os.kill(self.pid, signal.SIGSTOP)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Freeze it until the end of the context."""
        self.freeze()
        try:
            yield
        finally:
            os.kill(self.pid, signal.SIGCONT)

    def cpu_seconds(self) -> float:
        """Return the CPU time of all its threads and its ended children; 0 if it is not running."""
        try:
            stat = Path(f"/proc/{self.pid}/stat").read_text()
            own = time.clock_gettime(~self.pid << 3 | 2)  # the id from clock_getcpuclockid(3); /proc has steps of 10 ms
        except OSError, RuntimeError:
            return 0.0
        return own + sum(map(int, stat.rpartition(")")[2].split()[13:15])) / _TICKS_PER_SECOND

    def main_thread_seconds(self) -> float:
        """Return the CPU time of its first thread."""
        return int(Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]) / 1e9

    def memory_bytes(self, *, with_files: bool = True) -> int:
        """Return its resident memory, by default with that of mapped files; 0 if it is not running."""
        try:
            status = Path(f"/proc/{self.pid}/status").read_text()
        except OSError, RuntimeError:
            return 0
        for line in status.splitlines():
            if line.startswith("VmRSS:" if with_files else "RssAnon:"):
                return int(line.split()[1]) * 1024
        return 0

    def last_output(self) -> str:
        """Return the end of its output."""
        try:
            return self._log.read_text(errors="replace")[-400:].strip()
        except OSError:
            return ""


def wait_until(what: str, holds: Callable[[], bool], servers: Sequence[Server], limit_seconds: float = 60.0) -> float:
    """Wait until a condition holds; return how many seconds that took.

    :raises RuntimeError: the time limit was exceeded, or a server has ended.
    """
    began = time.monotonic()
    while not holds():
        for server in servers:
            if not server.is_running:
                raise RuntimeError(f"{server.name} has ended: {server.last_output()}")
        if time.monotonic() - began > limit_seconds:
            raise RuntimeError(f"{what}: not within {limit_seconds:g} s")
        # Each poll slows a starting server, so poll less often as time passes; the result is at most 2 % or 10 ms late.
        time.sleep(min(max(0.01, (time.monotonic() - began) / 50), 0.1))
    return time.monotonic() - began


def settle(servers: Sequence[Server], limit_seconds: float = 3.0) -> None:
    """Wait, at most for the limit, until servers have finished what a load has left to do, such as a snapshot."""
    give_up = time.monotonic() + limit_seconds
    while servers and time.monotonic() < give_up:
        before = [server.cpu_seconds() for server in servers]
        time.sleep(_IDLE_SECONDS)
        used = max(server.cpu_seconds() - old for server, old in zip(servers, before, strict=True))
        if used < _IDLE_SHARE * _IDLE_SECONDS:
            return


def http_get(
    url: str | urllib.request.Request,
    data: bytes | None = None,
    timeout_seconds: float = 1.0,
    tls: ssl.SSLContext | None = None,
) -> bytes | None:
    """Return the body of a response with status 200, else ``None``; with ``data`` it is a POST."""
    try:
        with urllib.request.urlopen(url, data, timeout=timeout_seconds, context=tls) as answer:
            body: bytes = answer.read()
    except urllib.error.URLError, OSError:
        return None
    return body
