"""Lets the ``update`` calls of one client take turns for each key, so that they do not make each other start again.

The turns only save attempts. An update is atomic because of the condition of its write, so it may always run out of
turn, and does so if it could be waiting for itself.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import isawaitable
from typing import Final

from raftkv.client.process import Process, this_process
from raftkv.client.runtime import Flag, Runtime

Value = str | bytes
Change = Callable[[str | None], Value | Awaitable[Value]]  #: the function of an update

#: True within the function of an update. An update that waited there could block the one that it waits for.
IS_NESTED: Final = ContextVar("raftkv_is_nested", default=False)


def call_marked(function: Change, text: str | None) -> Value | Awaitable[Value]:
    """Call the function of an update with :data:`IS_NESTED` set."""

    async def await_marked(result: Awaitable[Value]) -> Value:
        IS_NESTED.set(True)  # the runtime gives this coroutine a context of its own
        return await result

    before = IS_NESTED.set(True)
    try:
        result = function(text)
    finally:
        IS_NESTED.reset(before)
    return await_marked(result) if isawaitable(result) else result


class UpdateQueue:
    """The pending updates of one key.

    :ivar turns: a flag for each, in order of arrival. That of the first one is set.
    """

    def __init__(self) -> None:
        self.turns: OrderedDict[Flag, None] = OrderedDict()
        self._is_advancing = False

    async def wait(self, turn: Flag, runtime: Runtime, deadline: float) -> bool:
        """Wait until an update should run; return ``False`` if the deadline comes first."""
        first = next(iter(self.turns))
        # If the queue does not move, a function hangs, or waits for this update in a way that IS_NESTED does not show.
        if await runtime.wait(turn, (deadline - runtime.now()) / 2) or first in self.turns:
            return True
        return await runtime.wait(turn, deadline - runtime.now())

    def advance(self) -> None:
        """Give the turn to the first update."""
        # On Twisted, an update can end within set(). A loop keeps a long queue from exhausting the stack.
        if not self._is_advancing:
            self._is_advancing = True
            while self.turns and not (first := next(iter(self.turns))).is_set:
                first.set()
            self._is_advancing = False


class UpdateQueues:
    """The queues of one client. They are empty in the child of a fork, and in a pickled copy."""

    def __init__(self) -> None:
        self._queues: dict[tuple[Process, bytes], UpdateQueue] = {}

    def __reduce__(self) -> tuple[type[UpdateQueues], tuple[()]]:
        return UpdateQueues, ()

    @contextmanager
    def joined(self, key: bytes) -> Iterator[tuple[UpdateQueue, Flag]]:
        """Keep a place in the queue of a key during a block; return the queue and the turn."""
        name, turn = (this_process(), key), Flag()
        queue = self._queues.setdefault(name, UpdateQueue())
        queue.turns[turn] = None
        if len(queue.turns) == 1:
            turn.set()
        try:
            yield queue, turn
        finally:
            del queue.turns[turn]
            if not queue.turns:
                del self._queues[name]
            queue.advance()

    def close(self) -> None:
        """Wake all updates, so that they notice that the client is closed."""
        for turn in [turn for queue in self._queues.values() for turn in queue.turns]:
            turn.set()
