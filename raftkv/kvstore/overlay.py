"""The records of a store with a storage engine: recent changes in memory, over a base that never changes.

Commands change only the top layer. A commit freezes that layer and writes it to the engine, which returns the next
base. The records are the same before and after, so the state does not depend on the time of commits.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, filterfalse, islice
from typing import Final, Protocol

from raftkv.errors import Fenced
from raftkv.kvstore.command_table import SIMPLE_WRITE_CODES
from raftkv.kvstore.commands import SESSION, unpack_batch
from raftkv.kvstore.digest import Record
from raftkv.kvstore.ordered_keys import OrderedKeys

_CHANGE_BYTES: Final = 300  # memory of a change, without the bytes of its key and value
_FIRST_RUN_KEYS: Final = 12  # many ranges end early, so the runs begin short
_LONGEST_RUN_KEYS: Final = 512
_MAX_GAPS: Final = 16
_LAYER_KEYS: Final = 340_000  # deletes of ranges do not make a layer larger: its dictionaries would grow at 349,526
_SWEEP_KEYS: Final = 2048  # deleted keys between two checks whether their range has become sparse


class BaseUnreadable(Fenced):
    """The engine failed to read. If a command raises this, it is partly applied, and the store must be replaced."""

    def __str__(self) -> str:
        return "this node cannot read its storage engine; ask another node"


class RecordBase(Protocol):
    """The records at one index of the log. Reads may raise :exc:`BaseUnreadable`; an ``end`` of ``None`` is no end.

    :ivar revision: of the store at that index.
    :ivar edges: keys in order, up to which :meth:`count` reads nothing; the first one is ``b""``.
    :ivar large_bytes: :meth:`value` has the values of this length or more.
    :ivar read_bytes: how much it has read so far.
    :ivar has_large_values: whether reading one record may take much longer than usual.
    """

    revision: int
    edges: Sequence[bytes]
    large_bytes: int
    read_bytes: int
    has_large_values: bool

    def get(self, key: bytes) -> Record | None:
        """Return the record of a key, or ``None``."""

    def value(self, key: bytes, mod_revision: int) -> bytes:
        """Return a large value of a record that was current at that index, or in the history."""

    def run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        """Return the first keys of a range in order, at most ``limit``, and whether more may follow."""

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""

    def __len__(self) -> int: ...


class EmptyBase:
    """The base before the first commit."""

    revision = large_bytes = read_bytes = 0
    edges: Sequence[bytes] = (b"",)
    has_large_values = False

    def get(self, key: bytes) -> Record | None:
        return None

    def value(self, key: bytes, mod_revision: int) -> bytes:
        raise BaseUnreadable()  # only a discarded store has values on disk and no base

    def run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        return [], False

    def count(self, start: bytes, end: bytes | None) -> int:
        return 0

    def __len__(self) -> int:
        return 0


class OverlayLayer(dict[bytes, Record | None]):
    """Changed records by key, with ``None`` for a deleted key.

    :ivar signs: 1 for each key that the lower layers lack, and -1 for each of their keys that is deleted.
    :ivar ordered: these keys in order, by their sign.
    :ivar growth: the sum of the signs.
    :ivar size_bytes: approximate memory.
    """

    __slots__ = ("growth", "ordered", "signs", "size_bytes")

    def __init__(self) -> None:
        self.signs: dict[bytes, int] = {}
        self.ordered = {1: OrderedKeys(), -1: OrderedKeys()}
        self.growth = self.size_bytes = 0

    def count_key(self, key: bytes, sign: int) -> None:
        """Note that a missing key was created (1), or an existing one was deleted (-1)."""
        self.growth += sign
        if self.signs.pop(key, 0):
            self.ordered[-sign].remove(key)
        else:
            self.signs[key] = sign
            self.ordered[sign].add(key)

    def count_deleted(self, keys: list[bytes]) -> None:
        """Do the same for several deleted keys, which are in order."""
        signs = self.signs
        lower = list(filterfalse(signs.__contains__, keys))
        if len(lower) < len(keys):
            self.ordered[1].remove_sorted([key for key in keys if signs.pop(key, 0)])
        signs.update(dict.fromkeys(lower, -1))
        self.ordered[-1].add_sorted(lower)
        self.growth -= len(keys)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` changes of a layer that is not used any more; return whether more are left."""
        self.growth = self.size_bytes = 0  # the node may still count a store that it is freeing
        for mapping in (self, self.signs):
            for _ in range(min(limit, len(mapping))):
                mapping.popitem()
        left = [keys.discard(limit) for keys in self.ordered.values()]
        return bool(self or self.signs) or any(left)


class SparseRanges:
    """Ranges whose keys were mostly deleted, with their present keys. Reading the base there would take long.

    :ivar edges: start and end of each range, in order.
    """

    def __init__(self) -> None:
        self.edges: list[bytes] = []
        self.keys = OrderedKeys()

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self.edges, key) % 2 == 1

    def add_range(self, start: bytes, end: bytes, keys: list[bytes]) -> None:
        """Add a range with all its keys; it may overlap others."""
        self.keys.add_sorted([key for key in keys if key not in self])
        low, high = bisect_left(self.edges, start), bisect_right(self.edges, end)
        self.edges[low:high] = [edge for edge, place in ((start, low), (end, high)) if place % 2 == 0]

    def first_part(self, start: bytes, end: bytes | None, *, reverse: bool) -> tuple[bytes, bytes | None]:
        """Return the first part of a range that is completely inside or outside."""
        edges = self.edges
        low, high = bisect_right(edges, start), len(edges) if end is None else bisect_left(edges, end)
        if low >= high:
            return start, end
        return (edges[high - 1], end) if reverse else (start, edges[low])


class Overlay:
    """The records by key and in order: it replaces both the dictionary and the ``OrderedKeys`` of the records.

    :ivar layers: the newest first; only that one changes.
    """

    __slots__ = ("_frozen", "_gaps", "_sparse", "_sweep", "_top", "base", "layers")

    def __init__(self) -> None:
        self.base: RecordBase = EmptyBase()
        self._top = OverlayLayer()
        self.layers = [self._top]
        # Start and end of some ranges without keys. A queue, or the removal of a namespace, reads and deletes the first
        # keys of a range repeatedly, and would pass all deleted keys of the base each time.
        self._gaps: dict[bytes, bytes] = {}
        self._sparse = SparseRanges()
        self._sweep = (b"", b"", 0)  # the range of the last keys that were deleted in order, and their number
        self._frozen = 0  # how many of the lowest layers belong to the current commit

    @property
    def size_bytes(self) -> int:
        """Approximate memory of the changes that the base lacks."""
        return sum([layer.size_bytes for layer in self.layers])

    # -- by key --------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self.base) + sum([layer.growth for layer in self.layers])

    def get(self, key: bytes) -> Record | None:
        """Return the record of a key, or ``None``."""
        for layer in self.layers:
            if key in layer:
                return layer[key]
        return self.base.get(key)

    def __setitem__(self, key: bytes, record: Record) -> None:
        top = self._top
        old = top.get(key)
        top[key] = record
        top.size_bytes += len(record[0]) - len(old[0]) if old else len(record[0]) + len(key) + _CHANGE_BYTES

    def __delitem__(self, key: bytes) -> None:
        top = self._top
        old = top.get(key)
        top[key] = None
        top.size_bytes += -len(old[0]) if old else len(key) + _CHANGE_BYTES

    def pop(self, key: bytes, default: None) -> Record | None:
        """Delete a key, and return its record."""
        record = self.get(key)
        if record is not None:
            del self[key]
        return record

    def undo(self, key: bytes) -> None:
        """Give a key its record in the base again, after changes that no commit has captured."""
        for layer in self.layers[: len(self.layers) - self._frozen]:
            if key in layer:
                record = layer.pop(key)
                layer.size_bytes -= len(key) + _CHANGE_BYTES + (len(record[0]) if record else 0)

    def base_keys(self, payload: bytes) -> list[bytes]:
        """Return the keys that the simple commands of an entry will read from the base."""
        try:
            commands = [each[4] if each[0] == SESSION else each for each in unpack_batch(payload)[1]]
            keys = [each[2] for each in commands if each[0] in SIMPLE_WRITE_CODES and type(each[2]) is bytes]
        except ValueError, TypeError, LookupError:
            return []  # a malformed entry is reported when it is applied
        for layer in self.layers:
            keys = list(filterfalse(layer.__contains__, keys))
        return keys

    # -- in order ------------------------------------------------------------------------------------------------

    def add(self, key: bytes) -> None:
        """Add an absent key to the order."""
        self._top.count_key(key, 1)
        if self._sparse.edges and key in self._sparse:
            self._sparse.keys.add(key)
        for start, end in self._gaps.items():
            if start <= key < end:
                self._gaps[start] = key

    def remove(self, key: bytes) -> None:
        """Remove a present key from the order."""
        self._top.count_key(key, -1)
        if self._sparse.edges and key in self._sparse:
            self._sparse.keys.remove(key)

    def remove_sorted(self, keys: list[bytes]) -> None:
        """Remove deleted keys from the order; they are sorted."""
        self._top.count_deleted(keys)
        sparse, end = self._sparse, keys[-1] + b"\x00"
        if sparse.keys.count(keys[0], end):
            sparse.keys.remove_sorted([key for key in keys if key in sparse])
        if len(self._top) >= _LAYER_KEYS:
            self._begin_layer()
        start, _, deleted = self._sweep if self._sweep[1] <= keys[0] else (keys[0], end, 0)
        self._sweep = (start, end, deleted + len(keys))
        if deleted + len(keys) >= _SWEEP_KEYS:
            self._sweep = (end, end, 0)
            if (left := self.count(start, end)) <= _SWEEP_KEYS // 2:
                sparse.add_range(start, end, list(islice(chain.from_iterable(self.runs(start, end)), left)))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""
        changes = (sign * keys.count(start, end) for layer in self.layers for sign, keys in layer.ordered.items())
        return self.base.count(start, end) + sum(changes)

    def runs(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[list[bytes]]:
        """Yield the keys of a range in order, as lists. Writes and commits may happen between two lists."""
        limit, first, is_leading = _FIRST_RUN_KEYS, start, not reverse
        start = self._gaps.get(start, start)
        while end is None or start < end:
            low, high = self._sparse.first_part(start, end, reverse=reverse) if self._sparse.edges else (start, end)
            keys, edge = self._run(low, high, limit, reverse=reverse)
            if is_leading and start > first:
                self._gaps[first] = keys[0] if keys else start
                if len(self._gaps) > _MAX_GAPS:
                    del self._gaps[next(iter(self._gaps))]
            if keys:
                is_leading = False
                yield keys
            if edge is not None:
                start, end = (start, edge) if reverse else (edge + b"\x00", end)
                if not keys and self.base.has_large_values:
                    start, end = self._without_deleted(start, end, reverse=reverse)
            elif low != start:
                end = low
            elif high is not None and high != end:
                start = high
            else:
                return
            limit = min(8 * limit, _LONGEST_RUN_KEYS)

    def _without_deleted(self, start: bytes, end: bytes | None, *, reverse: bool) -> tuple[bytes, bytes | None]:
        """Shorten a range by its first blocks without present keys, since the base would read their values."""
        edges, rank = self.base.edges, partial(self.count, b"")
        if not reverse:
            return max(start, edges[bisect_right(edges, rank(start), key=rank) - 1]), end
        place = bisect_left(edges, rank(end), key=rank)
        return start, edges[place] if place < len(edges) and (end is None or edges[place] < end) else end

    def _run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bytes | None]:
        """Return the first keys of a range, and the key up to which they are complete; ``None`` if they are all."""
        if self._sparse.edges and start in self._sparse:
            keys = next((self._sparse.keys.runs_back if reverse else self._sparse.keys.runs)(start, end), [])[:limit]
            return keys, keys[-1] if keys else None
        keys, has_more = self.base.run(start, end, limit, reverse=reverse)
        edges = keys[-1:] if has_more else []
        for layer in reversed(self.layers):
            if layer.signs:
                runs = layer.ordered[1].runs_back if reverse else layer.ordered[1].runs
                added = list(islice(chain.from_iterable(runs(start, end)), limit))
                edges += added[limit - 1 :]
                keys = [key for key in keys if key not in layer.signs] + added
        keys.sort(reverse=reverse)
        if not edges:
            return keys, None
        edge = max(edges) if reverse else min(edges)
        return list(filter(edge.__le__ if reverse else edge.__ge__, keys)), edge

    def runs_back(self, start: bytes, end: bytes | None) -> Iterator[list[bytes]]:
        """Yield the same keys from the last one to the first."""
        return self.runs(start, end, reverse=True)

    # -- commits -------------------------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Assign all layers to the next commit, and begin a new top layer."""
        self._frozen = len(self.layers)
        self._begin_layer()

    def frozen_layers(self) -> list[OverlayLayer]:
        """Return the layers of the current commit, the oldest first."""
        return self.layers[::-1][: self._frozen]

    def _begin_layer(self) -> None:
        self._top = OverlayLayer()
        self.layers.insert(0, self._top)

    def merge_frozen(self, limit: int) -> bool:
        """Move up to ``limit`` changes from the newest frozen layer to the next one; return whether any could be.

        Each failed commit leaves a layer, which would slow down all reads.
        """
        if self._frozen < 2:
            return False
        lower, upper = self.frozen_layers()[-2:]
        if upper and len(lower) + len(upper) > _LAYER_KEYS:
            return False
        moved = [upper.popitem() for _ in range(min(limit, len(upper)))]
        lower.update(moved)
        for key in [key for key, _ in moved] or [*islice(reversed(upper.signs), limit)]:  # undo() leaves signs
            if sign := upper.signs.get(key):
                upper.count_key(key, -sign)
                lower.count_key(key, sign)
        if not upper and not upper.signs:
            lower.size_bytes += self.layers.pop(-self._frozen).size_bytes
            self._frozen -= 1
        return True

    def renew(self, base: RecordBase) -> list[OverlayLayer | OrderedKeys]:
        """Replace the base and the frozen layers by a base with both; return what has to be discarded."""
        unused: list[OverlayLayer | OrderedKeys] = [*self.frozen_layers()]
        del self.layers[-self._frozen :]
        base.read_bytes += self.base.read_bytes
        self.base, self._frozen = base, 0
        if self._sparse.edges and not any(layer.ordered[-1].count(b"", None) >= _SWEEP_KEYS for layer in self.layers):
            unused.append(self._sparse.keys)
            self._sparse = SparseRanges()
        return unused
