"""Chooses the fence of a write: the lock that it names, or else that of the blocks and the job that surround it.

A context variable lists the surrounding :class:`Scope` objects, so tasks inherit them and threads do not.

- A scope fences only the writes of the client that holds its lock.
- The release of a block ends the scope for the tasks that have inherited it. A loss does not, nor does a job's end.
- A request has room for one fence. The other scopes are checked by what the client knows of their leases.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from enum import Enum, auto
from typing import Final, Protocol, TypeVar

from raftkv.client.model import FenceLike
from raftkv.client.results import FenceLost
from raftkv.client.validation import CheckedFence, checked_fence

T = TypeVar("T")

SCOPES: Final[ContextVar[tuple[Scope, ...]]] = ContextVar("raftkv_scopes", default=())  #: the outermost first


class KeptLease(Protocol):
    """What a scope reads of a :class:`~raftkv.client.programs.lease_program.LeaseKeeper`."""

    is_reported: bool

    @property
    def is_lost(self) -> bool: ...
    @property
    def is_of_parent(self) -> bool: ...
    @property
    def remaining_seconds(self) -> float: ...


class _State(Enum):
    FREE = auto()  # not acquired yet, or released: writes are not fenced
    HELD = auto()
    LOST = auto()  # writes fail


class Scope:
    """The ``with`` block of a lock, or the job of a leader.

    :param runner: of the client whose writes it fences.
    :param is_shared: whether it is a slot of a semaphore, which excludes fewer writers than a lock.
    :param is_job: whether writes fail after the release too: a task of a former leader must not write.
    :ivar is_closed: whether the block has ended, or will not begin.
    """

    def __init__(self, runner: object, *, is_shared: bool = False, is_job: bool = False) -> None:
        self.runner = runner
        self.is_shared = is_shared
        self.is_closed = False
        self.fence = b"", 0
        self._is_job = is_job
        self._state = _State.FREE
        self._lease: KeptLease | None = None

    @property
    def is_fencing(self) -> bool:
        """Whether it affects writes."""
        return self._state is not _State.FREE

    def enter(self) -> None:
        """Let it surround the current context, and the tasks that this starts."""
        SCOPES.set((*[each for each in SCOPES.get() if each.is_fencing or not each.is_closed], self))

    def exit(self) -> None:
        """Revert :meth:`enter`. Blocks can end in any order, as those of generators do."""
        SCOPES.set(tuple(each for each in SCOPES.get() if each is not self))

    def acquired(self, name: str, token: int, lease: KeptLease | None) -> None:
        """Begin to fence.

        :param lease: ``None`` if this client does not keep it alive.
        """
        self.fence, self._lease = (name.encode(), token), lease
        self._state = _State.HELD

    def releasing(self) -> bool:
        """Note that the release is about to be sent; return ``False`` if it is not the first.

        This cannot wait for the response: a fenced write would be refused if the release overtook it.
        """
        if self._state is not _State.HELD:
            return False
        is_in_doubt = self._lease is not None and self._lease.remaining_seconds == 0
        self.released(was_held=not is_in_doubt)
        return True

    def released(self, *, was_held: bool) -> None:
        """Note the response to the first release."""
        self._state = _State.FREE if was_held and not self._is_job else _State.LOST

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
        if lease is None or lease.is_of_parent:  # the child of a fork does not see the keepalives
            return False
        return lease.is_reported if is_sent else lease.is_lost


def chosen_fence(lock: FenceLike | None, scopes: tuple[Scope, ...], runner: object, own: CheckedFence) -> CheckedFence:
    """Return the fence of a write.

    :param lock: the write's keyword.
    :param own: the fence of the whole client, which counts as the outermost lock.
    :raises FenceLost: the write names no lock, and a surrounding one is lost.
    """
    if lock is not None:
        return checked_fence(lock)
    if not scopes:
        return own
    fencing = [each for each in scopes if each.runner is runner and each.is_fencing]
    candidates = [each for each in fencing if not each.is_shared] or ([] if own else fencing)
    sent = candidates[-1] if candidates else None
    for each in fencing:
        if each.is_lost(is_sent=each is sent):
            raise FenceLost(each.fence[0], 0)
    return own if sent is None else sent.fence


def call_within(scopes: tuple[Scope, ...], function: Callable[..., T], /, *args: object, **kwargs: object) -> T:
    """Call a function with other surroundings."""
    before = SCOPES.set(scopes)
    try:
        return function(*args, **kwargs)
    finally:
        SCOPES.reset(before)
