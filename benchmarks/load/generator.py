"""Runs a load generator in a process of its own.

The processes are forks of one that has imported the generators, since the imports take longer than a short round.
"""

import gc
import importlib
import multiprocessing
import signal
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any, Final

from raftkv.cli.bench.load import Load

LIMIT_SECONDS: Final = 60.0  #: after which a generator hangs, beside the time that its load needs

_PROCESSES: Final = multiprocessing.get_context("forkserver")
_PROCESSES.set_forkserver_preload([f"benchmarks.load.{name}" for name in ("closed", "mix", "fanout", "threads")])


class Generator:
    """A running generator. It ends if it hangs, so that the other workloads are still measured."""

    def __init__(self, load: Load) -> None:
        self._messages, sender = _PROCESSES.Pipe(duplex=False)
        self._process = _PROCESSES.Process(target=_run, args=(load, sender), daemon=True)
        with sender:
            self._process.start()
        self._result: dict[str, Any] | None = None

    def wait_until_begun(self) -> None:
        """Wait for the end of the warm-up, or of the generator; :meth:`result` reports a failure."""
        with suppress(EOFError):
            self._result = self._messages.recv()

    @property
    def is_running(self) -> bool:
        """Whether it is still measuring; valid after :meth:`wait_until_begun`."""
        return not (self._messages.closed or self._messages.poll())

    def result(self) -> dict[str, Any]:
        """Wait for the generator, and return its figures.

        :raises RuntimeError: it has failed; the reason is on standard error.
        """
        with self._messages, suppress(EOFError):
            while self._result is None:
                self._result = self._messages.recv()
        self._process.join()
        if self._result is None:
            raise RuntimeError(f"the generator of load has failed with status {self._process.exitcode}")
        return self._result


def _run(load: Load, messages: Connection) -> None:
    """Send ``None`` after the warm-up, and the figures at the end."""
    signal.alarm(round(LIMIT_SECONDS + load.warmup_seconds + 2 * load.seconds + load.requests / 1000))
    module = importlib.import_module(f"benchmarks.load.{load.generator}")
    gc.freeze()
    if load.generator != "visitors":  # a closed client has two descriptors until it is collected
        gc.disable()  # no cycles are created, and a collection here would look like a slow server
    messages.send(module.run(load, lambda: messages.send(None)))
