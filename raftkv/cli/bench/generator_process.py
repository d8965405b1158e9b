"""Runs a load generator in its own process, so that it does nothing else, and reports its measurements.

The parent writes JSON lines to the generator's standard input: the addresses to use, and those to fall back to. When
this pipe closes, also because the parent has died, the generator ends. It writes JSON lines to its standard output. A
report with a ``count`` is followed by as many latencies in seconds, as doubles in native byte order. The parent
computes percentiles and histograms from them.
"""

import io
import json
import os
import subprocess
import sys
import threading
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final, Protocol

from raftkv.cli.bench.load import TOKEN_VARIABLE, Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.common.own_processes import own_environment

#: Seconds between two reports: short enough that each report takes some ten microseconds and not a millisecond.
REPORT_SECONDS: Final = 0.1

_STDIN: Final = 0
_ITEM_BYTES: Final = array("d").itemsize


# -- within the generator ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Redirect:
    """An order to send new requests to other addresses; it has fields of :class:`~raftkv.cli.bench.load.Load`."""

    addresses: tuple[str, ...]
    others: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Stop:
    """An order to send no more requests and to end."""


type Order = Redirect | Stop


class LoadMonitor(Protocol):
    """Receives the measurements of a load, and may redirect or end it.

    :ivar descriptor: a file descriptor that is readable when there are orders; ``None``: there are never any.
    """

    @property
    def descriptor(self) -> int | None: ...

    def begun(self) -> None:
        """Called when the warm-up is over and its measurements have been discarded."""

    def report(self, measured: Measurements) -> None:
        """Called regularly. A monitor that keeps the latencies and errors must clear them in ``measured``.

        :param measured: ``seconds`` counts from the start; latencies and errors are those since the last report.
        """

    def orders(self) -> Sequence[Order]:
        """Return the pending orders; called when the descriptor is readable."""


class LocalMonitor:
    """A monitor in the same process. It leaves all measurements to the generator, which returns them at the end.

    :param begun: called when the warm-up is over.
    """

    descriptor: int | None = None

    def __init__(self, begun: Callable[[], None]) -> None:
        self._begun = begun

    def begun(self) -> None:
        """Call the function."""
        self._begun()

    def report(self, measured: Measurements) -> None:
        """Do nothing."""

    def orders(self) -> Sequence[Order]:
        """Return nothing."""
        return ()


class PipeMonitor:
    """Connects the generator with the parent through standard input and output."""

    descriptor: int | None = _STDIN

    def __init__(self) -> None:
        self._unread = b""

    def begun(self) -> None:
        """Send the event."""
        _write(_line({"kind": "begun"}))

    def report(self, measured: Measurements) -> None:
        """Send the measurements, and clear them."""
        _write(
            _line(
                {
                    "kind": "report",
                    "seconds": measured.seconds,
                    "unsent": measured.unsent,
                    "errors": measured.errors,
                    "count": len(measured.latencies),
                }
            )
            + array("d", measured.latencies).tobytes()
        )
        measured.latencies.clear()
        measured.errors.clear()

    def failed(self, reason: str) -> None:
        """Send the reason why the generator ends early."""
        _write(_line({"kind": "failed", "reason": reason}))

    def orders(self) -> Sequence[Order]:
        """Read the orders."""
        data = os.read(_STDIN, 65536)
        if not data:
            return [Stop()]
        *lines, self._unread = (self._unread + data).split(b"\n")
        return [Redirect(*map(tuple, json.loads(line))) for line in lines]


def _line(value: dict[str, object]) -> bytes:
    return json.dumps(value).encode() + b"\n"


def _write(data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(1, view) :]


# -- within the parent ---------------------------------------------------------------------------------------------


class GeneratorFailed(Exception):
    """The generator has ended early; the message gives the reason."""


@dataclass(frozen=True, slots=True)
class Begun:
    """The warm-up is over."""


@dataclass(frozen=True, slots=True)
class Reported:
    """The measurements since the last report; ``seconds`` and ``unsent`` count from the start."""

    measured: Measurements


@dataclass(frozen=True, slots=True)
class _Ended:
    reason: str  # why it ended early, if the generator has sent it


type GeneratorEvent = Begun | Reported


class GeneratorProcess:
    """A generator as a child process.

    :param load: the generator fails if it cannot connect to the first addresses; later it reconnects.
    """

    def __init__(self, load: Load) -> None:
        self._process: subprocess.Popen[bytes] = subprocess.Popen(
            [sys.executable, "-P", "-m", "raftkv.cli.bench", load.to_json()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # Ctrl-C signals the whole foreground group. In its own session, the generator is only stopped by us.
            start_new_session=True,
            env={**_environment(), TOKEN_VARIABLE: load.token or ""},
        )
        pipe: Any = self._process.stdin
        # Unbuffered, so that closing it never has to write.
        self._stdin: io.FileIO = pipe.detach()
        # Reentrant, because a signal handler may call stop while the same thread holds the lock.
        self._lock = threading.RLock()
        self._events: SimpleQueue[GeneratorEvent | _Ended] = SimpleQueue()
        self._reader = threading.Thread(target=self._read, name="generator-events", daemon=True)
        self._reader.start()

    def events(self) -> Iterator[GeneratorEvent]:
        """Yield events until the generator ends.

        :raises GeneratorFailed: it has ended early.
        """
        while not isinstance(event := self._events.get(), _Ended):
            yield event
        status = self._process.wait()
        if status:
            raise GeneratorFailed(event.reason or f"the load generator ended with status {status}")

    def _read(self) -> None:
        """Read in a thread: the generator would block on a full pipe, for instance after Ctrl-S in a terminal."""
        stdout: Any = self._process.stdout
        reason = ""
        for line in stdout:
            if not line.endswith(b"\n"):
                break  # the generator was killed while it wrote
            message = json.loads(line)
            if message["kind"] == "begun":
                self._events.put(Begun())
            elif message["kind"] == "report":
                data = stdout.read(message["count"] * _ITEM_BYTES)
                if len(data) == message["count"] * _ITEM_BYTES:  # otherwise it was killed, too
                    measured = Measurements(
                        latencies=array("d", data).tolist(),
                        errors=Counter(message["errors"]),
                        seconds=message["seconds"],
                        unsent=message["unsent"],
                    )
                    self._events.put(Reported(measured))
            else:
                reason = message["reason"]
        self._events.put(_Ended(reason))

    def redirect(self, addresses: Sequence[str], others: Sequence[str]) -> None:
        """Have it send new requests to other addresses."""
        line = json.dumps([list(addresses), list(others)]).encode() + b"\n"
        with self._lock, suppress(BrokenPipeError):  # it has ended; events() reports that
            if not self._stdin.closed:
                self._stdin.write(line)

    def stop(self) -> None:
        """Have it end after it has reported its measurements."""
        with self._lock:
            self._stdin.close()

    def kill(self) -> None:
        """End it at once, if it is running."""
        self._process.kill()

    def close(self) -> None:
        """End it at once, and release its pipes and thread."""
        self.kill()
        self.stop()
        self._process.wait()
        self._reader.join()
        stdout: Any = self._process.stdout
        stdout.close()


def _environment() -> dict[str, str]:
    """Return our environment, with a path on which the child imports this copy of the package."""
    root = str(Path(__file__).resolve().parents[3])
    known = own_environment().get("PYTHONPATH")
    return {**own_environment(), "PYTHONPATH": f"{root}{os.pathsep}{known}" if known else root}
