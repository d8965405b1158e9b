"""How the blocking client waits, with native threads and with the green threads of gevent or eventlet.

These libraries replace functions of the standard library at any time, also after a client was used. So each function is
looked up when it is needed, and never imported by name.
"""

import _thread
import math
import select
import sys
import threading
import time
from _queue import Empty, SimpleQueue  # gevent replaces queue.SimpleQueue
from collections import deque
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final, Protocol

from raftkv.client.sending.runtime import monotonic_clock

READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)

_FIRST_CHECK_SECONDS: Final = 0.0002  # between two checks for what cannot wake a green thread
_LAST_CHECK_SECONDS: Final = 0.01
_MAX_SLEEP_SECONDS: Final = 1.0
_SIGNAL_CHECK_SECONDS: Final = 0.1
_MAX_WAIT_FOR_CALLERS_SECONDS: Final = 0.005


def is_green(function: object) -> bool:
    """Return whether a function of the standard library was replaced by one for green threads."""
    return str(getattr(function, "__module__", "")).startswith(("gevent", "eventlet"))


def _green_library() -> ModuleType | None:
    """Return gevent or eventlet if it has patched any part of the process."""
    modules = sys.modules  # a module lacks its names while another thread imports it
    if "gevent.monkey" in modules and getattr(modules["gevent.monkey"], "is_anything_patched", bool)():
        return modules["gevent"]
    if "eventlet.patcher" in modules and getattr(modules["eventlet.patcher"], "already_patched", None):
        return modules["eventlet"]
    return None


def sleep(seconds: float) -> None:
    """Sleep without blocking other green threads, also if :func:`time.sleep` is not patched."""
    (_green_library() or time).sleep(seconds)


def sleep_natively(seconds: float) -> None:
    """Sleep without letting other green threads run, also if :func:`time.sleep` is patched."""
    _held_native_lock().acquire(timeout=seconds)


def _held_native_lock() -> _thread.LockType:
    """Make a lock for a short wait, which is a native one also under gevent and eventlet."""
    allocate = _thread.allocate_lock
    if is_green(allocate):
        if allocate.__module__.startswith("gevent"):
            allocate = sys.modules["gevent.monkey"].get_original("_thread", "allocate_lock")
        else:
            allocate = sys.modules["eventlet.patcher"].original("_thread").allocate_lock
    lock = allocate()
    lock.acquire()
    return lock


class Mailbox(Protocol):
    """A queue that one caller waits for, and the worker fills."""

    def put(self, item: Any, /) -> None:
        """Add an item."""
        ...

    def get(self, *, timeout: float | None = None) -> Any:
        """Wait for an item.

        :raises queue.Empty: the time is over.
        """
        ...

    def empty(self) -> bool:
        """Return whether there is no item."""
        ...


def make_mailbox(is_worker_here: Callable[[], bool]) -> Mailbox:
    """Make a queue whose reader blocks no other green thread.

    :param is_worker_here: returns whether the worker is a green thread in the current native thread.
    """
    if _green_library() is not None:
        return _GreenMailbox(is_worker_here)
    return SimpleQueue()


def next_item(mailbox: Mailbox) -> Any:
    """Wait for an item. In the main thread, signal handlers run meanwhile.

    A signal does not end the wait if it arrives just before the thread sleeps, or in another thread, or on Windows.
    Python then runs its handler only after the wait. So the main thread waits for a short time, again and again.
    """
    seconds: float | None = _SIGNAL_CHECK_SECONDS
    while True:
        try:
            return mailbox.get(timeout=seconds)
        except Empty:
            pass  # a call here could run the handler, whose exception would have this one as its context
        if threading.get_ident() != threading.main_thread().ident:
            seconds = None


def wake_callers(callers: list[Mailbox], *, may_block: bool) -> None:
    """End the wait of callers with the item ``None``. Any other item is a function for the caller to call.

    :param may_block: whether to wait while several callers wake each other in turn. Their next calls then begin in one
        turn of the worker, and few threads compete for the interpreter's lock.
    """
    if may_block and len(callers) > 1 and set(map(type, callers)) == {SimpleQueue}:
        last_has_run = _held_native_lock()
        callers[0].put(partial(_wake_next, callers.copy(), 0, last_has_run))
        # It times out if a caller was interrupted, or other threads hold the interpreter's lock.
        if last_has_run.acquire(timeout=_MAX_WAIT_FOR_CALLERS_SECONDS):
            return
    for caller in callers:
        caller.put(None)


def _wake_next(callers: list[Mailbox], index: int, last_has_run: _thread.LockType) -> None:
    """End the wait of the caller that runs this, and wake the next one."""
    callers[index].put(None)
    if index + 1 < len(callers):
        callers[index + 1].put(partial(_wake_next, callers, index + 1, last_has_run))
    else:
        last_has_run.release()


class _GreenMailbox:
    """A green lock wakes only green threads of the same native thread. For items from another one, the reader polls."""

    def __init__(self, is_worker_here: Callable[[], bool]) -> None:
        if (gevent := sys.modules.get("gevent")) is not None and not is_worker_here():
            # Before the worker gets the job: two native threads that make their first hubs at once deadlock on imports.
            gevent.get_hub()
        self._is_worker_here = is_worker_here
        self._items: deque[object] = deque()
        self._reader = _thread.get_native_id()
        self._signal = _thread.allocate_lock()
        self._signal.acquire()

    def put(self, item: object, /) -> None:
        self._items.append(item)
        if self._reader == _thread.get_native_id() and self._signal.locked():
            self._signal.release()

    def get(self, *, timeout: float | None = None) -> object:
        now = monotonic_clock()
        until = math.inf if timeout is None else now() + timeout
        pause = _FIRST_CHECK_SECONDS
        while not self._items:
            if (left := until - now()) <= 0:
                raise Empty
            if self._is_worker_here():
                self._signal.acquire(timeout=min(left, _MAX_SLEEP_SECONDS))
            else:
                sleep(pause)
                pause = min(2 * pause, _LAST_CHECK_SECONDS)
        return self._items.popleft()

    def empty(self) -> bool:
        return not self._items


class Poll(Protocol):
    """The methods of :func:`select.poll`. :mod:`selectors` would add two system calls to each request."""

    def register(self, descriptor: int, event: int, /) -> None:
        """Wait for :data:`READABLE` or :data:`WRITABLE` of a socket."""
        ...

    def unregister(self, descriptor: int, /) -> None:
        """Revert :meth:`register`."""
        ...

    def poll(self, milliseconds: int, /) -> list[tuple[int, int]]:
        """Wait for events; return each with its descriptor."""
        ...


def make_poll() -> Poll:
    """Make an object that waits for sockets."""
    poll: Poll = _SelectPoll()
    if sys.platform != "win32" and hasattr(select, "poll"):
        poll = select.poll()  # unlike select(), it works with any number of open files
    return _YieldingPoll(poll) if is_green(_thread.start_new_thread) and not is_green(select.select) else poll


class _YieldingPoll:
    """For a green worker if :mod:`select` is not patched: a wait for sockets would block all green threads."""

    def __init__(self, blocking: Poll) -> None:
        self.register, self.unregister, self._poll = blocking.register, blocking.unregister, blocking.poll

    def poll(self, milliseconds: int, /) -> list[tuple[int, int]]:
        sleep(min(milliseconds / 1000, _LAST_CHECK_SECONDS))
        return self._poll(0)


class _SelectPoll:
    """For Windows and eventlet, which have no :func:`select.poll`."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, descriptor: int, event: int, /) -> None:
        self._events[descriptor] = event

    def unregister(self, descriptor: int, /) -> None:
        del self._events[descriptor]

    def poll(self, milliseconds: int, /) -> list[tuple[int, int]]:
        readers = [descriptor for descriptor, event in self._events.items() if event == READABLE]
        writers = [descriptor for descriptor, event in self._events.items() if event == WRITABLE]
        seconds = milliseconds / 1000
        try:
            # Windows reports a failed connection attempt in the third list.
            found = select.select(readers, writers, writers if sys.platform == "win32" else [], seconds)
        except OSError:  # another thread closed a socket just as its job began to wait
            return list(self._events.items())
        # eventlet can also return a descriptor of the previous call.
        return [(each, self._events[each]) for each in {*found[0], *found[1], *found[2]} if each in self._events]
