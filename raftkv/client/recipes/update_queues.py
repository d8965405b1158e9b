"""Lets the updates of one client take turns for each key, so that they do not make each other start again.

The turns only save attempts. An update is atomic because of the condition of its write, so it may always run out of
turn, and does so if it could be waiting for itself.
"""

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import isawaitable
from typing import Any, Final

from raftkv.client.host.process import Process, this_process
from raftkv.client.sending.runtime import Flag, Runtime

#: True within the function of an update. An update that waited there could block the one that it waits for.
IS_NESTED: Final = ContextVar("raftkv_is_nested", default=False)


def call_marked(function: Callable[[Any], object], argument: object) -> object:
    """Call the function of an update with :data:`IS_NESTED` set."""

    async def await_marked(result: Awaitable[object]) -> object:
        IS_NESTED.set(True)  # the runtime gives this coroutine a context of its own
        return await result

    before = IS_NESTED.set(True)
    try:
        result = function(argument)
    finally:
        IS_NESTED.reset(before)
    return await_marked(result) if isawaitable(result) else result


class UpdateQueue:
    """The pending updates of one key.

    :ivar turns: a flag for each, in order of arrival. That of the first one is set.
    """

    def __init__(self) -> None:
        self.turns: OrderedDict[Flag, None] = OrderedDict()

    async def wait(self, turn: Flag, runtime: Runtime, deadline: float) -> bool:
        """Wait until an update should run; return ``False`` if the deadline comes first."""
        first = next(iter(self.turns))
        # If the queue does not move, a function hangs, or waits for this update in a way that IS_NESTED does not show.
        if await runtime.wait(turn, (deadline - runtime.now()) / 2) or first in self.turns:
            return True
        return await runtime.wait(turn, deadline - runtime.now())


class UpdateQueues:
    """The queues of one client. They are empty in the child of a fork, and in a pickled copy."""

    def __init__(self) -> None:
        self._queues: dict[tuple[Process, bytes], UpdateQueue] = {}
        self._due: deque[Flag] = deque()  # turns to give; the first is being given

    def __reduce__(self) -> tuple[type[UpdateQueues], tuple[()]]:
        return UpdateQueues, ()

    @contextmanager
    def joined(self, keys: Iterable[bytes]) -> Iterator[list[tuple[UpdateQueue, Flag]]]:
        """Keep a place in the queue of each key during a block; return the queues and the turns.

        It joins all of them at once, so two updates have the same order in each, and cannot wait for each other.
        """
        process, places = this_process(), {}
        for key in keys:
            queue, turn = self._queues.setdefault((process, key), UpdateQueue()), Flag()
            places[process, key] = queue, turn
            queue.turns[turn] = None
            if len(queue.turns) == 1:
                turn.set()
        try:
            yield list(places.values())
        finally:
            is_giving = bool(self._due)
            for name, (queue, turn) in places.items():
                del queue.turns[turn]
                if queue.turns:
                    self._due.append(next(iter(queue.turns)))
                else:
                    del self._queues[name]
            # On Twisted, an update can end within set(). A loop keeps a long queue from exhausting the stack.
            while self._due and not is_giving:
                self._due[0].set()
                self._due.popleft()

    def close(self) -> None:
        """Wake all updates, so that they notice that the client is closed."""
        for turn in [turn for queue in self._queues.values() for turn in queue.turns]:
            turn.set()
