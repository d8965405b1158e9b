"""Runs a function in a forked child, which has none of the test's threads and event loops."""

import os
import pickle
import traceback
from collections.abc import Callable
from typing import Any


class Child:
    """A forked child of the test's process."""

    def __init__(self, work: Callable[[], Any]) -> None:
        """Fork, and call ``work`` in the child."""
        self._reading, writing = os.pipe()
        self.pid = os.fork()
        if self.pid:
            os.close(writing)
            return
        try:
            try:
                outcome: tuple[Any, str] = work(), ""
            except BaseException:
                outcome = None, traceback.format_exc()
            with open(writing, "wb") as pipe:
                pickle.dump(outcome, pipe)
        finally:
            os._exit(0)  # nothing of the test runs on in the child

    def result(self) -> Any:
        """Wait for the result, which must be one that can be pickled."""
        with open(self._reading, "rb") as pipe:
            content = pipe.read()
        os.waitpid(self.pid, 0)
        result, error = pickle.loads(content)
        if error:
            raise AssertionError(f"in the child:\n{error}")
        return result
