"""Runs a user's program for ``raftkv lock``, ``elect`` and ``service run``, so that it does not outlive its lease."""

import math
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftkv.cli.failures import Failure, refuse_on_windows
from raftkv.common.own_processes import own_environment

POLL_SECONDS = 0.05
_QUIET_SECONDS = 1.0  # a longer wait for the children of a program is reported
_HEADER_BYTES = 80  # within which each format of binaries has a zero byte
_NOT_FOUND, _NOT_EXECUTABLE = 127, 126  # exit statuses, as in shells
# Kills the program if its standard input ends without a second line, which means that this process was killed.
# Its arguments are a command that kills the children of the program.
_GUARD = 'read target && { read done || { kill -s KILL -- "$target"; exec "$@" "$target"; }; }'
_PS_LINE = re.compile(rb"^ *(\d+) +(\d+) +(\d+) +(\S+) +((?:\S+ +){4}\d+)(.*)", re.MULTILINE)  # a time has five words


def check_program(program: Sequence[str]) -> None:
    """Fail if a program is given that does not exist, before any time is spent waiting to run it."""
    if program:
        refuse_on_windows("the argument COMMAND")
    if program and not shutil.which(program[0]) and not os.path.exists(program[0]):
        advice = "; for a line of shell code, use: sh -c '…'" if " " in program[0] else ""
        raise Failure(f"command not found: {program[0]}{advice}", "command_failed", exit_code=_NOT_FOUND)


def _with_interpreter(program: Sequence[str]) -> Sequence[str]:
    """Return the command for a program. As in shells and ``flock``, a text without ``#!`` is a script for ``sh``."""
    if path := shutil.which(program[0]):
        with suppress(OSError), open(path, "rb") as file:  # a binary need not be readable
            if not (start := file.read(_HEADER_BYTES)).startswith(b"#!") and b"\0" not in start:
                return ["/bin/sh", "--", path, *program[1:]]
    return program


@contextmanager
def starting(program: Sequence[str]) -> Iterator[Sequence[str]]:
    """Yield the command for a program, and report in one line if it cannot be started."""
    try:
        yield _with_interpreter(program)
    except OSError as error:
        raise Failure(
            f"cannot run {program[0]}: {error.strerror}", "command_failed", exit_code=_NOT_EXECUTABLE
        ) from None


def exit_status(return_code: int) -> int:
    """Return the status that a shell reports for a process."""
    return 128 - return_code if return_code < 0 else return_code


@contextmanager
def caught_signals(*more: int) -> Iterator[list[int]]:
    """Collect the signals that would end this process in a list. Ignored ones stay ignored, as nohup requires."""
    caught: list[int] = []
    numbers = [signal.SIGINT, signal.SIGTERM, *more]
    if sys.platform != "win32":
        numbers += [signal.SIGHUP, signal.SIGQUIT]
    before = {
        number: signal.signal(number, lambda number, _: caught.append(number))
        for number in numbers
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield caught
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def postponed_sigterm() -> Iterator[None]:
    """In the first process of a container, whose end kills all others, handle SIGTERM only after a block."""
    if os.getpid() != 1 or not callable(handler := signal.getsignal(signal.SIGTERM)):
        yield
        return
    caught: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: caught.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
    if caught:
        signal.raise_signal(signal.SIGTERM)


def run_while(
    may_run: Callable[[], bool],
    program: Sequence[str],
    variables: Mapping[str, str],
    *,
    grace_seconds: float,
    note: Callable[[str], None],
) -> int | None:
    """Run a program, and pass signals on to it.

    If a signal interrupts it, also wait for its children: a shell ends at once, while its command may still be writing.

    :param may_run: once it is false, the program and its children get SIGTERM, and after ``grace_seconds`` SIGKILL.
    :param note: prints a remark for the user.
    :return: its exit status; ``None`` if it had to be stopped.
    """
    # In a process group of its own, a program could not read from the terminal.
    has_group = not _has_terminal()
    marker, session = f"RAFTKV_RUN_{os.urandom(8).hex()}", os.getsid(0)
    with (
        caught_signals(signal.SIGUSR1, signal.SIGUSR2) as signals,
        subprocess.Popen(
            ["/bin/sh", "-c", _GUARD, "sh", sys.executable, "-P", "-m", __name__, marker, str(session)],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=own_environment(),
            bufsize=0,
            start_new_session=True,
        ) as guard,
    ):
        assert guard.stdin is not None
        to_guard = guard.stdin.fileno()
        with starting(program) as command:
            child = subprocess.Popen(
                command,
                env={**os.environ, **variables, marker: "1"},
                process_group=0 if has_group else None,
                # The child reports itself, since this process may be killed as soon as the program runs.
                preexec_fn=lambda: os.write(to_guard, b"%d\n" % (-os.getpid() if has_group else os.getpid())),
            )
        processes = _ProgramProcesses(child.pid, marker, session)
        received = set()
        while (code := child.poll()) is None and may_run():
            while signals:
                received.add(number := signals.pop(0))
                if has_group:
                    _send(number, [-child.pid])
                elif number not in (signal.SIGINT, signal.SIGQUIT):  # the terminal sends these to both
                    _send(number, processes.find())
            time.sleep(POLL_SECONDS)
        if code is None:
            processes.stop(grace_seconds)
            if child.poll() is None:  # /proc can be configured to hide processes
                _send(signal.SIGKILL, [-child.pid if has_group else child.pid])
            child.wait()
        elif received.union(signals) & {signal.SIGINT, signal.SIGTERM, -code}:
            signals.clear()
            if not processes.wait(may_run, _QUIET_SECONDS):
                with suppress(OSError):  # the terminal is gone after SIGHUP
                    note(f"Waiting for the child processes of {program[0]}; another signal stops them.")
                processes.wait(lambda: may_run() and not signals, math.inf)
                processes.stop(grace_seconds)
        guard.communicate(b"\n")
    return None if code is None else exit_status(code)


class _Process(NamedTuple):
    pid: int
    parent: int
    group: int
    session: int
    start: bytes  # its time, which distinguishes it from a later process with the same id
    environment: Callable[[], bytes]


class _ProgramProcesses:
    """The processes of a program: its process group, its orphans, and all their descendants.

    The group is not enough: there is none at a terminal, and commands such as ``timeout`` create their own.

    :param marker: an environment variable that only these processes have, by which orphans are found.
    :param session: orphans in other sessions are daemons, which are left alone.
    """

    def __init__(self, pid: int, marker: str, session: int) -> None:
        self._pid = pid
        self._marker = f"{marker}=".encode()
        self._session = session
        self._known: set[tuple[int, bytes]] = set()  # id and start of each process of the last search

    def find(self) -> list[int]:
        """Return the ids of those that are running."""
        found: list[_Process] = []
        others: dict[int, list[_Process]] = {}  # by parent
        for each in _running_processes():
            (found if self._includes(each) else others.setdefault(each.parent, [])).append(each)
        for each in found:
            found += others.pop(each.pid, ())
        self._known = {(each.pid, each.start) for each in found}
        return [each.pid for each in found]

    def wait(self, may_wait: Callable[[], bool], limit_seconds: float) -> bool:
        """Return whether all have ended in time."""
        deadline = time.monotonic() + limit_seconds
        while (left := self.find()) and may_wait() and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return not left

    def stop(self, grace_seconds: float) -> None:
        """Send SIGTERM, and after some time SIGKILL."""
        _send(signal.SIGTERM, self.find())
        self.wait(lambda: True, grace_seconds)
        self.kill()

    def kill(self) -> None:
        """Send SIGKILL, also to processes that are started meanwhile."""
        killed: set[int] = set()
        while reached := _send(signal.SIGKILL, [pid for pid in self.find() if pid not in killed]):
            killed.update(reached)

    def _includes(self, process: _Process) -> bool:
        if (process.pid, process.start) in self._known:
            return True
        if (process.pid, process.parent) == (self._pid, os.getpid()):
            return True
        if process.session != self._session:
            return False
        try:
            return process.group == self._pid or self._marker in process.environment()
        except OSError:  # it has ended, or runs as another user
            return False


def _send(number: int, targets: Sequence[int]) -> list[int]:
    """Send a signal to processes or groups; return those that received it."""
    reached = []
    for target in targets:
        with suppress(ProcessLookupError, PermissionError):  # it has ended, or runs as another user
            os.kill(target, number)
            reached.append(target)
    return reached


def _running_processes() -> Iterator[_Process]:
    try:
        names = os.listdir("/proc")
    except FileNotFoundError:
        yield from _processes_of_ps()
        return
    for name in filter(str.isdecimal, names):
        with suppress(OSError):  # it has ended
            fields = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()
            if fields and (fields[0] != b"Z" or int(fields[17]) > 1):  # a zombie may still have other threads
                parent, group, session = map(int, fields[1:4])
                yield _Process(int(name), parent, group, session, fields[19], Path(f"/proc/{name}/environ").read_bytes)


def _processes_of_ps() -> Iterator[_Process]:
    """Do the same without ``/proc``, as on macOS."""
    columns = [f"-o{name}=" for name in ("pid", "ppid", "pgid", "stat", "lstart", "command")]
    # "e" appends the environment to the command. In its own session, ps does not get the signals of the terminal.
    listed = subprocess.run(
        ["/bin/ps", "axeww", *columns], env={"LC_ALL": "C"}, capture_output=True, check=False, start_new_session=True
    )
    for pid, parent, group, state, start, command in _PS_LINE.findall(listed.stdout):
        with suppress(OSError):  # it has ended
            if not state.startswith(b"Z"):
                yield _Process(int(pid), int(parent), int(group), os.getsid(int(pid)), start, partial(bytes, command))


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


if __name__ == "__main__":  # run by _GUARD
    _ProgramProcesses(abs(int(sys.argv[3])), sys.argv[1], int(sys.argv[2])).kill()
