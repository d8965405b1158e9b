"""The global reactor, for the clients for Twisted. It is imported on first use, so that a process can fork before."""

import atexit
import sys
from typing import Any
from warnings import warn

from raftkv.client.host.process import on_fork

_is_copy_of_running = False
_is_expected = False


def own_reactor(given: Any) -> Any:
    """Return the reactor to use.

    :param given: the user's; ``None``: the global reactor.
    :raises RuntimeError: this process was forked while the global reactor ran.
    """
    if given is not None:
        return given
    if _is_copy_of_running:
        raise RuntimeError(
            "this process was forked while the reactor ran, and cannot use the copy of it; use raftkv.client.sync "
            "here, or start the process with the method 'spawn'"
        )
    from twisted.internet import reactor

    return reactor


def expect_running(reactor: Any) -> None:
    """Warn at the exit if the global reactor does not run from now on: the program's calls would never be sent."""
    global _is_expected
    if not _is_expected and reactor is _global_reactor() and not reactor.running:
        _is_expected = True
        atexit.register(_warn)
        reactor.callLater(0, atexit.unregister, _warn)


def _warn() -> None:
    message = (
        "the calls of raftkv's client for Twisted were never sent, because the reactor did not run; use "
        "raftkv.client.sync.KVClient in a script, or raftkv.client.aio.KVClient with asyncio"
    )
    warn(message, RuntimeWarning, stacklevel=1)


def without_global(given: Any) -> Any:
    """Return the user's reactor, or ``None`` for the global one, which cannot be pickled."""
    return None if given is _global_reactor() else given


def _global_reactor() -> Any:
    return sys.modules.get("twisted.internet.reactor")


def _enter_child() -> None:
    global _is_copy_of_running
    _is_copy_of_running = getattr(_global_reactor(), "running", False)


on_fork(after_in_child=_enter_child)
