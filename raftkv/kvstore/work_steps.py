"""Tools for work on so many keys that it must be spread over several turns of the reactor.

Such work is a generator that yields when its :class:`WorkBudget` is spent. Its result never depends on the budget.
"""

from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from sys import getsizeof
from typing import Final

type Steps[_T] = Generator[None, None, _T]  #: yields between two steps, and returns the result

STEP_KEYS: Final = 1024  #: keys that are read or deleted in one step: a few milliseconds
PORTION_KEYS: Final = 256  #: keys that are handled together, between two checks of the budget
BYTES_AS_KEY: Final = 4096  #: reading so many bytes, or computing their checksum, takes about as long as a key
SHARDS: Final = 64  #: of a :class:`ShardedDict`
_DICT_ITEM_BYTES: Final = 70  # more than a dictionary needs for an item if none was removed
_SMALL_DICT_BYTES: Final = 4096


class WorkBudget:
    """The work that is left in the current step, in keys.

    :ivar left: may be negative.
    """

    __slots__ = ("_earlier_keys", "_read_work", "left", "step_keys")

    def __init__(self, step_keys: int = STEP_KEYS) -> None:
        self.left = self.step_keys = step_keys
        self._read_work: int | None = None
        self._earlier_keys = 0

    @property
    def spent_keys(self) -> int:
        """The work of all steps so far."""
        return self._earlier_keys + self.step_keys - self.left

    @property
    def portion_keys(self) -> int:
        """How many keys to handle together."""
        return min(self.step_keys, PORTION_KEYS)

    def begin_step(self, step_keys: int) -> None:
        """Begin a step with a full budget."""
        self._earlier_keys += self.step_keys - self.left
        self.left = self.step_keys = step_keys
        self._read_work = None

    def note_unsplit(self, keys: int) -> None:
        """Count work that ends no step, for :attr:`spent_keys`."""
        self._earlier_keys += keys

    def note_reads(self, read_work: int) -> None:
        """Count the reads from the disk since the last call in this step.

        :param read_work: of the records.
        """
        self.left -= 0 if self._read_work is None else read_work - self._read_work
        self._read_work = read_work

    def spend_reads(self, read_work: int) -> Steps[None]:
        """Do the same as :meth:`note_reads`, and end the step if it was enough."""
        self.note_reads(read_work)
        return self.spend(0)

    def spend(self, keys: int) -> Steps[None]:
        """Count work, and end the step if it was enough."""
        self.left -= keys
        if self.left <= 0:
            yield
            self.begin_step(self.step_keys)


class Pauses[T]:
    """Runs steps in a ``for`` loop, whose body runs between two of them.

    :ivar result: that of the steps, after the loop.
    """

    def __init__(self, steps: Generator[object, None, T]) -> None:
        self._steps = steps

    def __iter__(self) -> Iterator[object]:
        self.result: T = yield from self._steps


def complete[T](steps: Steps[T]) -> T:
    """Run all steps at once, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            result: T = finished.value
            return result


def shrink[T](table: dict[bytes, T]) -> None:
    """Free the space of removed items, if there are many. By itself, a dictionary only does that when it grows."""
    if getsizeof(table) > _SMALL_DICT_BYTES + _DICT_ITEM_BYTES * len(table):
        items = dict(table)
        table.clear()
        table.update(items)


class ShardedDict[T]:
    """A dictionary in parts that grow one at a time. A single one takes 35 ms or more to grow at 700,000 keys.

    The order of its keys differs between processes.

    :ivar shards: a key is in that with the index ``hash(key) % SHARDS``.
    """

    __slots__ = ("shards",)

    def __init__(self) -> None:
        self.shards: list[dict[bytes, T]] = [{} for _ in range(SHARDS)]

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self.shards)

    def __setitem__(self, key: bytes, value: T) -> None:
        self.shards[hash(key) % SHARDS][key] = value

    def get(self, key: bytes) -> T | None:
        """Return the value of a key, or ``None``."""
        return self.shards[hash(key) % SHARDS].get(key)

    def pop(self, key: bytes) -> T | None:
        """Remove a key, and return its value, or ``None``."""
        return self.shards[hash(key) % SHARDS].pop(key, None)

    def set_all(self, keys: Iterable[bytes], value: T) -> None:
        """Set several keys to one value."""
        shards = self.shards
        for key in keys:
            shards[hash(key) % SHARDS][key] = value

    def discard(self, limit: int) -> bool:
        """Remove up to ``limit`` keys; return whether more are left."""
        for shard in self.shards:
            while shard and limit > 0:
                shard.popitem()
                limit -= 1
        return any(self.shards)
