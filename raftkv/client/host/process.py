"""Detects forks, so that a client that was created before a fork opens new connections in the child process.

The child has copies of all objects of its parent, and shares its connections. It must not use them: parent and child
would send the same sequence numbers, and read each other's responses.
"""

import os
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any, Protocol
from weakref import ref


class HasFile(Protocol):
    """An object with a file descriptor, such as a socket."""

    def fileno(self) -> int:
        """Return the descriptor; negative if it is closed."""
        ...


class Process:
    """Stands for one process. After a fork, :func:`this_process` returns another object.

    :ivar lock: for steps that only one thread of the process may do.
    :ivar closed_sessions: the owner, the next sequence number, and the Unix times of the last use and the close, by ID.
    """

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.lock = threading.Lock()
        self.closed_sessions: dict[str, tuple[object, int, float, float]] = {}
        # By descriptor, so that it stays small. A WeakSet would run Python code whenever a connection is collected.
        self._connections: dict[int, ref[HasFile]] = {}

    def owns(self, connection: HasFile) -> None:
        """Replace this connection in each child."""
        self._connections[connection.fileno()] = ref(connection)

    def leave(self) -> None:
        """Replace the parent's connections, in the child.

        Closing them is not enough: objects still have the descriptors, which would soon belong to other files. Keeping
        them open would hide their end from the server, which frees a client's place when its connection ends.
        """
        with socket.socket() as unconnected:
            for weak in self._connections.values():
                connection = weak()
                if connection is not None and connection.fileno() >= 0:
                    os.dup2(unconnected.fileno(), connection.fileno(), inheritable=False)


_process = Process()


def this_process() -> Process:
    """Return the object that stands for this process."""
    if _process.pid != os.getpid():
        # A program written in C, such as uWSGI, has forked without running Python's hooks.
        with _process.lock:
            if _process.pid != os.getpid():
                _enter_child()
    return _process


def _enter_child() -> None:
    global _process
    parent, _process = _process, Process()
    parent.leave()


def on_fork(**hooks: Callable[[], object]) -> None:
    """Call :func:`os.register_at_fork`, if the system can fork."""
    if sys.platform != "win32" and hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


on_fork(after_in_child=_enter_child)


def refuse_if_uwsgi_will_fork() -> None:
    """Prevent a client's thread in a process that uWSGI will fork without Python's hooks.

    If that thread holds the interpreter's lock at the fork, the child hangs before any Python code could repair it.
    Working without a thread would leave the locks of this process unrenewed.

    :raises RuntimeError: this is such a process.
    """
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "opt") or uwsgi.worker_id():
        return
    will_fork = uwsgi.masterpid() == os.getpid() if uwsgi.masterpid() else uwsgi.numproc > 1
    hooks = uwsgi.opt.get("py-call-uwsgi-fork-hooks", b"0")  # True without a value, and a list if it is repeated
    last = hooks[-1] if isinstance(hooks, list) else hooks
    if will_fork and isinstance(last, bytes) and last.lower() in (b"0", b"false", b"n", b"no", b"off"):
        raise RuntimeError(
            "raftkv: a client is used before uWSGI forks, so workers would hang; "
            "set the option lazy-apps, and use clients only in workers"
        )
