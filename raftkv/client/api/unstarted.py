"""Warns if the object that a verb such as ``campaign`` has returned is discarded before it was started.

Such a call looks like an action, but has sent nothing. Listings such as ``range`` are not concerned: like generators,
they have no effect that a program could rely on.
"""

import sys
import warnings
import weakref
from collections.abc import Callable
from typing import Final

from raftkv.client.host.process import on_fork

_IN_BLOCK: Final = "use it in a 'with' block"
_ADVICE: Final = {
    "cache": f"{_IN_BLOCK}, or call its start()",
    "campaign": f"{_IN_BLOCK}, or call its campaign()",
    "every": f"{_IN_BLOCK}, or call its start()",
    "export_lines": "iterate over it",
    "lease": f"{_IN_BLOCK}, or call its start()",
    "lock": f"{_IN_BLOCK}, or call its acquire()",
    "observe": "iterate over it",
    "register": f"{_IN_BLOCK}, or call its start()",
    "register_service": f"{_IN_BLOCK}, or call its start()",
    "run": f"{_IN_BLOCK}, or call its start()",
    "semaphore": f"{_IN_BLOCK}, or call its acquire()",
    "settings": f"{_IN_BLOCK}, or call its start()",
    "share": f"{_IN_BLOCK}, or call its start()",
    "watch": "iterate over it",
}

_forks = 0


def warn_unless_started(made: object, verb: str) -> Callable[[], object] | None:
    """Warn when an object is garbage collected; return a function that cancels the warning, if there will be one.

    There is none after a fork, since the other process may have started its copy. Nor is there one at exit: a module
    can have a lock that not every run needs.

    :param verb: the name of the method that returns the object.
    """
    if verb not in _ADVICE or sys.is_finalizing():
        return None
    finalizer = weakref.finalize(made, _warn, verb, _forks)
    finalizer.atexit = False
    return finalizer.detach


def _warn(verb: str, forks: int) -> None:
    if forks == _forks:
        message = f"{verb}() had no effect, because its result was never started; {_ADVICE[verb]}"
        warnings.warn(message, RuntimeWarning, stacklevel=3)  # the line that has discarded it


def _count_fork() -> None:
    global _forks
    _forks += 1


on_fork(before=_count_fork)
