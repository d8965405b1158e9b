"""Lets children of ``multiprocessing`` get the present environment variables of raftkv.

By default, they get those that the fork server had at its start. Python has no public way to replace that server, so
this uses private attributes, which ``test_fork_server`` pins. Setting another start method would miss a named context,
and break a program that sets one itself.
"""

import os
import sys
from contextlib import suppress
from copy import copy
from functools import cache
from multiprocessing.process import BaseProcess
from typing import Any, Final
from weakref import WeakKeyDictionary, finalize

# A server that ends with its last child does not report that child's exit code, so each child keeps it running.
_SERVERS: Final[WeakKeyDictionary[object, object]] = WeakKeyDictionary()
_RETIRED: Final[set[int]] = set()  # process IDs whose status has not been collected


@cache
def pass_on_variables() -> None:
    """From now on, retire the server before a child starts if the variables have changed since the last child.

    No earlier moment would do, since a test can change them at any time.
    """
    start, last = BaseProcess.start, None

    def start_with_variables(process: BaseProcess) -> None:
        nonlocal last
        names = [name for name in os.environ if name.startswith(("RAFTKV_", "PYTEST_RAFTKV_"))]
        # raftkv_env lists the cluster of the run once more. Only during a test may the addresses be those of a mock.
        words = {name: [*dict.fromkeys(os.environ.get(name, "").split())] for name in names}
        if (present := (words, "PYTEST_CURRENT_TEST" in os.environ)) != last:
            retire_fork_server()
            last = present
        start(process)

    BaseProcess.start = start_with_variables  # type: ignore[method-assign,assignment]  # multiprocessing has no hook


def retire_fork_server() -> None:
    """Make the next child start a new fork server. The old one ends after its last child, so older pools still work."""
    module: Any = sys.modules.get("multiprocessing.forkserver")
    if module is None:
        return
    old = module._forkserver
    with old._lock:
        if old._forkserver_pid is None:
            return
        # A pool's thread may be starting a worker, for which the old object must stay whole until that call returns.
        module._forkserver = new = copy(old)
        new._forkserver_pid = None
        for name in module.__all__:
            setattr(module, name, getattr(new, name))
        for child in module.process._children.copy():  # active_children() would race with a pool's thread
            _SERVERS.setdefault(child, old)
        finalize(old, _release, old._forkserver_pid, old._forkserver_alive_fd)


def _release(pid: int, alive_fd: int) -> None:
    """Let a server end, and reap those that have ended."""
    os.close(alive_fd)
    _RETIRED.add(pid)
    for each in _RETIRED.copy():
        with suppress(ChildProcessError):  # the program has reaped it
            if not os.waitpid(each, os.WNOHANG)[0]:
                continue
        _RETIRED.discard(each)
