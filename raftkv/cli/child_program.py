"""Runs a user's program for ``raftkv lock``, ``elect`` and ``service run``, so that it does not outlive its lease."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv.cli.failures import Failure

POLL_SECONDS = 0.05
_NOT_FOUND, _NOT_EXECUTABLE = 127, 126  # exit statuses, as in shells
# Kills the program if its standard input ends without a second line, which means that this process was killed.
_GUARD = 'read target && { read done || kill -s KILL -- "$target"; }'


def check_program(program: Sequence[str]) -> None:
    """Fail if a program is given that does not exist, before any time is spent waiting to run it."""
    if program and not shutil.which(program[0]) and not os.path.exists(program[0]):
        advice = "; for a line of shell code, use: sh -c '…'" if " " in program[0] else ""
        raise Failure(f"command not found: {program[0]}{advice}", "command_failed", exit_code=_NOT_FOUND)


@contextmanager
def starting(program: Sequence[str]) -> Iterator[None]:
    """Report in one line that a program cannot be started."""
    try:
        yield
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
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, *more)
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


def run_while(
    may_run: Callable[[], bool], program: Sequence[str], variables: Mapping[str, str], *, grace_seconds: float
) -> int | None:
    """Run a program, and pass signals on to it.

    :param may_run: once it is false, the program and its children get SIGTERM, and after ``grace_seconds`` SIGKILL.
    :return: its exit status; ``None`` if it had to be stopped.
    """
    # In a process group of its own, a program could not read from the terminal.
    has_group = not _has_terminal()
    with (
        caught_signals(signal.SIGUSR1, signal.SIGUSR2) as signals,
        subprocess.Popen(
            ["/bin/sh", "-c", _GUARD],
            stdin=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        ) as guard,
    ):
        assert guard.stdin is not None
        to_guard = guard.stdin.fileno()
        with starting(program):
            child = subprocess.Popen(
                program,
                env={**os.environ, **variables},
                process_group=0 if has_group else None,
                # The child reports itself, since this process may be killed as soon as the program runs.
                preexec_fn=lambda: os.write(to_guard, b"%d\n" % (-os.getpid() if has_group else os.getpid())),
            )

        def targets() -> list[int]:
            return [-child.pid] if has_group else _with_descendants(child.pid)

        while (code := child.poll()) is None and may_run():
            while signals:
                number = signals.pop(0)
                if has_group or number not in (signal.SIGINT, signal.SIGQUIT):  # the terminal sends these to both
                    _send(number, targets())
            time.sleep(POLL_SECONDS)
        if code is None:
            _stop(child, targets, grace_seconds)
        guard.communicate(b"\n")
    return None if code is None else exit_status(code)


def _stop(child: subprocess.Popen[bytes], targets: Callable[[], list[int]], grace_seconds: float) -> None:
    deadline = time.monotonic() + grace_seconds
    left = _send(signal.SIGTERM, targets())
    while left and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        child.poll()
        left = _send(0, left)
    _send(signal.SIGKILL, left + targets() if child.poll() is None else left)
    child.wait()


def _send(number: int, targets: Sequence[int]) -> list[int]:
    """Send a signal to processes or groups; return those that received it."""
    reached = []
    for target in targets:
        with suppress(ProcessLookupError, PermissionError):  # it has ended, or runs as another user
            os.kill(target, number)
            reached.append(target)
    return reached


def _with_descendants(pid: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # it has ended
            parent = Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()[1]
            children.setdefault(int(parent), []).append(int(name))
    found = [pid]
    for each in found:
        found += children.pop(each, ())
    return found


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True
