"""Chooses the fence of a write: the lock that it names, or else that of the blocks and the job that surround it.

A context variable lists the surrounding :class:`Scope` objects, so tasks inherit them. Threads do only if they
inherit the context, as on free-threaded Python.

- A scope fences only the writes of the client and the process that hold its lock.
- The release of a block ends the scope for the tasks that have inherited it. A loss does not.
- The scope of a job or a command ends only after the cluster has confirmed that it has succeeded with the lock held.
- A request has room for one fence. The other scopes are checked by what the client knows of their leases.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial
from typing import Any, Final, Protocol

from raftkv.client.fences.lock_marker import CommandFence
from raftkv.client.model import FenceLike
from raftkv.client.results import FenceLost
from raftkv.client.validation import CheckedFence, checked_fence

SCOPES: Final[ContextVar[tuple[Scope, ...]]] = ContextVar("raftkv_scopes", default=())  #: the outermost first
_COMMAND: Final = "the variable RAFTKV_LOCK of 'raftkv lock' or 'raftkv elect', which you can unset"


class KeptLease(Protocol):
    """What a scope reads of a :class:`~raftkv.client.recipes.lease_program.LeaseKeeper`."""

    is_reported: bool

    @property
    def is_lost(self) -> bool: ...
    @property
    def remaining_seconds(self) -> float: ...


class _State(Enum):
    FREE = auto()  # not acquired yet, or released: writes are not fenced
    HELD = auto()
    ENDING = auto()  # the job has succeeded, and the response to its release is pending: writes are still fenced
    ENDED = auto()  # the cluster has confirmed that success: writes are not fenced
    LOST = auto()  # writes fail


class Scope:
    """The ``with`` block of a lock, or the job of a leader.

    :param runner: of the client whose writes it fences.
    :param origin: names it in errors.
    :param is_shared: whether it is a slot of a semaphore, which excludes fewer writers than a lock.
    :param is_job: whether writes fail after the release too: a task of a former leader must not write.
    :ivar term: for one run of a periodic job: the scope that has its lock.
    :ivar is_closed: whether the block has ended, or will not begin.
    """

    term: Scope | None = None
    _pid = 0  # of the holder

    def __init__(self, runner: object, origin: str, *, is_shared: bool = False, is_job: bool = False) -> None:
        self.runner = runner
        self.origin = origin
        self.is_shared = is_shared
        self.is_closed = False
        self.fence = b"", 0
        self._is_job = is_job
        self._state = _State.FREE
        self._lease: KeptLease | None = None

    @property
    def is_fencing(self) -> bool:
        """Whether it affects writes. The child of a fork would never see its end."""
        return self._state not in (_State.FREE, _State.ENDED) and self._pid == os.getpid()

    def enter(self) -> None:
        """Let it surround the current context, and the tasks that this starts."""
        keep_scopes_from(sys.modules.get("twisted.internet.reactor"))
        SCOPES.set((*[each for each in SCOPES.get() if each.is_fencing or not each.is_closed], self))

    def exit(self) -> bool:
        """Revert :meth:`enter`; return whether this context had the scope. Blocks can end in any order."""
        before = SCOPES.get()
        SCOPES.set(tuple(each for each in before if each is not self))
        return self in before

    def for_run(self, origin: str) -> Scope:
        """Return a scope with the same lock, which can end earlier."""
        run = Scope(self.runner, origin, is_job=True)
        run.term, run._pid, run._state = self, self._pid, _State.HELD
        return run

    def acquired(self, name: str, token: int, lease: KeptLease | None) -> None:
        """Begin to fence.

        :param lease: ``None`` if this client does not keep it alive.
        """
        self.fence, self._lease = (name.encode(), token), lease
        self._pid = os.getpid()
        self._state = _State.HELD

    def releasing(self) -> bool:
        """Note that the release is about to be sent; return ``False`` if it is not the first.

        A block cannot wait for the response: a fenced write would be refused if the release overtook it.
        """
        if self._state is not _State.HELD:
            return self._state is _State.ENDING
        is_in_doubt = self._lease is not None and self._lease.remaining_seconds == 0
        self.released(was_held=not is_in_doubt)
        return True

    def released(self, *, was_held: bool) -> None:
        """Note the response to the first release."""
        if was_held and self._state is _State.ENDING:
            self.end()
        else:
            self._state = _State.FREE if was_held and not self._is_job else _State.LOST

    @contextmanager
    def ending(self) -> Iterator[None]:
        """Surround the release after a job's success. If the cluster confirms the release, the scope ends."""
        if self._state is _State.HELD:
            self._state = _State.ENDING
        try:
            yield
        finally:
            if self._state is _State.ENDING:
                self._state = _State.LOST

    def end(self) -> None:
        """Note that the cluster has confirmed the job's success."""
        self._state, self.is_closed = _State.ENDED, True

    def has_ended_well(self) -> bool | None:
        """Return whether a refused write may be sent without this fence; ``None``: not known yet."""
        return None if self._state is _State.ENDING else self._state is _State.ENDED

    def abandon(self) -> None:
        """End a block whose lock was not acquired, or that has disappeared without its release."""
        self.is_closed = True
        if not self._is_job:
            self._state = _State.FREE

    def is_lost(self, *, is_sent: bool) -> bool:
        """Return whether a write has to fail.

        :param is_sent: whether the cluster checks this fence. A lease that is overdue may then have survived an outage.
        """
        lease = self._lease
        if self._state is _State.LOST:
            return True
        if lease is None:
            return False
        return lease.is_reported if is_sent else lease.is_lost


class ClientScope(Scope):
    """The lock of a whole client, in any process. It counts as the outermost one."""

    def __init__(self, lock: FenceLike) -> None:
        self._command = lock if isinstance(lock, CommandFence) else None
        super().__init__(None, "the client's keyword 'lock'" if self._command is None else _COMMAND)
        self.fence = checked_fence(lock) or self.fence
        self._state = _State.HELD

    @property
    def is_fencing(self) -> bool:
        return self._state is _State.HELD

    def has_ended_well(self) -> bool | None:
        if (command := self._command) is not None:
            if (has := command.has_ended_well()) is None:
                return None
            if has:
                self.end()
            self._command = None  # so a later removal of the file changes nothing
        return super().has_ended_well()


class InheritedFence(tuple[bytes, int]):
    """The fence of a write that names no lock.

    :ivar choose_again: returns the write's fence after the end of ``scope``.
    """

    scope: Scope
    choose_again: Callable[[], CheckedFence]


def chosen_fence(lock: FenceLike | None, scopes: tuple[Scope, ...], runner: object, own: Scope | None) -> CheckedFence:
    """Return the fence of a write.

    :param lock: the write's keyword.
    :param own: the lock of the whole client.
    :raises FenceLost: the write names no lock, and a surrounding one is lost.
    """
    if lock is not None:
        if not isinstance(lock, CommandFence):
            return checked_fence(lock)
        own = ClientScope(lock)  # as for "raftkv set"
    if not scopes and own is None:
        return None
    fencing = [each for each in (own, *scopes) if each and (each is own or each.runner is runner) and each.is_fencing]
    if not fencing:
        return None
    sent = ([each for each in fencing if not each.is_shared] or fencing)[-1]
    for each in fencing:
        if (held := each.term or each).is_lost(is_sent=each is sent):
            raise FenceLost(held.fence[0], 0).inherited_from(each.origin)
    fence = InheritedFence((sent.term or sent).fence)
    fence.scope, fence.choose_again = sent, partial(chosen_fence, None, scopes, runner, own)
    return fence


def call_within[T](scopes: tuple[Scope, ...], function: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a function with other surroundings."""
    before = SCOPES.set(scopes)
    try:
        return function(*args, **kwargs)
    finally:
        SCOPES.reset(before)


def keep_scopes_from(reactor: Any) -> None:
    """Prevent the reactor for asyncio from passing a fence on to unrelated code.

    It runs all timers in the context of the last caller that has added or reset the earliest one, and a socket's events
    in the context in which the socket was added. After a job had slept once, all timers of the process would have its
    fence. There is no hook for this (Twisted's issue 9824); ``docs/decisions/clients.md`` has the alternatives.
    """
    module = sys.modules.get("twisted.internet.asyncioreactor")
    if module is not None and isinstance(reactor, module.AsyncioSelectorReactor):
        for name in ("runUntilCurrent", "addReader", "addWriter"):
            method = getattr(reactor, name)
            if getattr(method, "func", None) is not call_within:
                setattr(reactor, name, partial(call_within, (), method))
