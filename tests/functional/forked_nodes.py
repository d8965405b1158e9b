"""Starts nodes as forks of a process that has imported them, which saves over half of a functional test's CPU time.

Forks share the hash seed of their parent, so each node of a test has a parent of its own. This module is also the
program of these parents.
"""

import atexit
import contextlib
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

_parents: dict[int, socket.socket] = {}


def _inheritance() -> object:
    """Return what a new process inherits from this thread, as far as tests change it."""
    if sys.platform != "linux":
        return None
    namespaces = [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt")]
    return dict(os.environ), namespaces, resource.getrlimit(resource.RLIMIT_NOFILE), os.sched_getaffinity(0)


_FIRST_INHERITANCE = _inheritance()


def can_fork() -> bool:
    """Return whether a fork would run in the same surroundings as a new process, and is wanted."""
    return sys.platform == "linux" and "RAFTKV_REAL_STARTS" not in os.environ and _inheritance() == _FIRST_INHERITANCE


class ForkedTwistd:
    """A run of twistd, with the methods of :class:`subprocess.Popen` that tests use for nodes.

    :param parent: the number of its parent, which starts at its first use, with ``variables``.
    """

    def __init__(
        self, arguments: Sequence[str], *, parent: int, folder: Path, output: Path, variables: Mapping[str, str]
    ) -> None:
        if parent not in _parents:
            _parents[parent] = _start_parent(variables)
        self.args = ["twistd", *arguments]
        self.returncode: int | None = None
        self._pid: int | None = None
        self._pid_lock, self._status_lock = threading.Lock(), threading.Lock()  # only one thread may read each line
        reading, writing = os.pipe()
        self._reports = os.fdopen(reading, "rb", buffering=0)  # a line with the pid, and one with the exit status
        with output.open("ab") as log:
            request = json.dumps([str(folder.resolve()), self.args]).encode()
            socket.send_fds(_parents[parent], [request], [log.fileno(), writing])
        os.close(writing)

    @property
    def pid(self) -> int:
        """Read at its first use, so that the parents of a cluster import side by side."""
        with self._pid_lock:
            if self._pid is None:
                line = self._reports.readline()
                assert line, "the parent of the nodes has ended; RAFTKV_REAL_STARTS=1 shows the error in a node's log"
                self._pid = int(line)
        return self._pid

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        pid = self.pid
        if self._status_lock.acquire(timeout=-1 if timeout is None else timeout):
            try:
                self._read_status(timeout)
            finally:
                self._status_lock.release()
        if self.returncode is None:
            raise subprocess.TimeoutExpired(f"twistd with pid {pid}", timeout)
        return self.returncode

    def _read_status(self, timeout: float | None) -> None:
        if self.returncode is None:
            ended = select.poll()
            ended.register(self._reports)
            if ended.poll(timeout and timeout * 1000):
                with self._reports:
                    self.returncode = int(self._reports.readline())

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)


def _start_parent(variables: Mapping[str, str]) -> socket.socket:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-P", __file__, str(theirs.fileno())],
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()],
        )
    atexit.register(process.wait)  # so that the CPU time of the nodes counts as that of the tests
    atexit.register(ours.shutdown, socket.SHUT_RDWR)
    return ours


def _import_node() -> None:
    list(import_module("twisted.scripts.twistd").ServerOptions().subCommands)
    tap = import_module("raftkv.tap")
    tap.exclude_unused_libraries()
    with tap.quick_imports():
        import_module("raftkv.daemon.composition")
    # The imports have installed a reactor. If the nodes kept it, they would share one epoll descriptor.
    del sys.modules["twisted.internet.reactor"], sys.modules["twisted.internet"].reactor


def _fork_for_each(requests: socket.socket) -> tuple[bytes, list[int]]:
    """Return each request and its descriptors in a new child. The parent exits with the tests."""
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, 65536, 2)
        with contextlib.suppress(ChildProcessError):  # there is no child
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        if not request:
            os._exit(0)
        if not os.fork():
            return request, descriptors
        for each in descriptors:
            os.close(each)


def _main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, the tests still wait for the status of their nodes
    _import_node()
    with socket.socket(fileno=int(sys.argv[1])) as requests:
        request, (log, reports) = _fork_for_each(requests)
    if node := os.fork():  # only its parent can wait for a process
        os.write(reports, b"%d\n" % node)
        os.write(reports, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(node, 0)[1]))
        os._exit(0)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    os.close(reports)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    folder, sys.argv = json.loads(request)
    os.chdir(folder)
    import_module("twisted.scripts.twistd").run()


if __name__ == "__main__":
    _main()
