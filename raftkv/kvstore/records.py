"""The current records of the keys, and the effects of puts and deletes on them.

Each command that changes records uses one revision, which is added to the history. Records are plain tuples of
immutable values, which the garbage collector stops tracking after its first pass, so that millions of them do not cause
pauses.

A transaction, a range delete or the end of a lease changes the records in steps, in an *open* revision. Until that is
committed or reverted, :meth:`Records.get_at` returns the records of the last complete revision.

While a snapshot is taken, the old record is kept whenever a write replaces one that the snapshot has not read yet.
There is at most one for each key. Without a snapshot this costs one comparison.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, compress, repeat
from operator import itemgetter
from typing import Any, cast

from crc32c import crc32c

from raftkv.common.key_text import NAMESPACE_MARK
from raftkv.kvstore import digest
from raftkv.kvstore.commands import (
    ABSENT,
    ANY,
    EXISTS,
    KEEP_LEASE,
    MAX_BIN_BYTES,
    NO_LEASE,
    OK,
    PRECONDITION_FAILED,
    Command,
    Result,
)
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import History, PastStates, Tombstones
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.namespaces import NamespaceUsage
from raftkv.kvstore.ordered_keys import OrderedKeys
from raftkv.kvstore.record_tables import FIRST_TABLE_KEYS, RecordTable, ShardedRecordTable
from raftkv.kvstore.revision_slots import (
    RECORD_BYTES,
    LargeRevision,
    Previous,
    Slot,
    growth_of,
    slots_in,
    sorted_blocks,
    stored_revision,
)
from raftkv.kvstore.version_index import INDEXED_VERSIONS
from raftkv.kvstore.work_steps import BYTES_AS_KEY, ShardedDict, Steps, WorkBudget, shrink

_TOKEN_OFFSET = digest.TOKEN_OFFSET
_MODIFIED = digest.MODIFIED
_VERSION = digest.VERSION
_CREATED_NOW = digest.CREATED + digest.MODIFIED  # of a new record, whose two revisions are equal
_BULK_KEYS = 3  # fewer are deleted faster one by one
_SHRINKING_KEYS = 64  # deleting fewer takes less time than shrinking a table
_FEW_TOMBSTONES = 50_000  # their tables are shrunk within a few milliseconds


class Records:
    """The current records, by key and in order, and the history of all revisions.

    :ivar revision: the revision of the last change; 0 before the first one.
    :ivar weight: the sum of the records in the digest.
    :ivar history: the changes of each revision.
    :ivar tombstones: the deleted keys.
    :ivar open_slots: the latest changes of the open revision; callers append those of :meth:`change` and
        :meth:`remove`.
    :ivar large_bytes: the history may leave values of this length or more on disk; without an engine, there are none.
    """

    __slots__ = (
        *("_by_key", "_captured_revision", "_frontier", "_keys", "_leases", "_moved", "_preserved", "usage"),
        *("_open_blocks", "_open_growth", "tombstones", "history", "large_bytes", "open_slots", "revision", "weight"),
    )
    are_in_memory = True  #: whether no value has to be read from an engine

    def __init__(self, leases: Leases) -> None:
        """Start without records.

        :param leases: informed about the keys of each lease.
        """
        self.revision = 0
        self.weight = 0
        self.history = History()
        self.large_bytes = MAX_BIN_BYTES
        self.open_slots: list[Slot] = []
        self._open_blocks = LargeRevision()  # the earlier changes of the open revision, if there are many
        self._open_growth = (0, 0)  # keys and bytes that these blocks add
        self._leases = leases
        self.usage = NamespaceUsage()
        self._by_key: RecordTable | ShardedRecordTable = RecordTable()
        self._keys = OrderedKeys()
        self.tombstones = Tombstones()
        # The current snapshot: its revision (-1 without one), the last key that it has read, and the records from that
        # key on that were replaced since then.
        self._captured_revision = -1
        self._frontier = b""
        self._preserved: ShardedDict[Record] = ShardedDict()
        self._moved: dict[bytes, int] = {}  # see move_to_lease()

    # -- reading -------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._by_key)

    def get(self, key: bytes) -> Record | None:
        """Return the record of a key, or ``None``."""
        return self._by_key.get(key)

    def get_at(self, key: bytes, revision: int) -> Record | None:
        """Return the record of a key at an earlier revision that was not compacted, or ``None``."""
        record = self.find_at(key, revision)
        return record and self.with_value(key, record)

    def with_value(self, key: bytes, record: Record) -> Record:
        """Return a record of the history with its value, which may be on disk."""
        return record

    def _for_history(self, old: Record) -> Record:
        """Return what the history keeps of a current record with a large value, which is being replaced."""
        return old

    @property
    def read_work(self) -> int:
        """The bytes that were read from the disk so far, as a number of keys that take as long."""
        return 0

    @property
    def reads_much(self) -> bool:
        """Whether reading one record may take much longer than usual."""
        return False

    def find_at(self, key: bytes, revision: int, past: PastStates | None = None) -> Record | None:
        """Return the same as :meth:`get_at`, except that the value may be on disk.

        :param past: of this revision, if many keys are read.
        """
        found: Previous = self._by_key.get(key) or self.tombstones.revisions.get(key)
        steps = 0
        while found is not None:
            if isinstance(found, int):
                record, changed = None, found
            else:
                record, changed = found, found[2]
            if changed <= revision:
                return record
            if changed > self.revision:
                found = self._open_slot(key)[2]
            else:
                steps += 1
                if steps % INDEXED_VERSIONS == 2:  # most keys need only one step, and then no index
                    changed = self.history.nearer_change(key, revision, changed)
                    if past is not None:
                        past.read_on(changed)
                found = self.history.previous(changed, key)
        return None

    def keys(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[bytes]:
        """Yield the keys of a range in order. The range must not change meanwhile."""
        return chain.from_iterable(self.runs(start, end, reverse=reverse))

    def runs(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[list[bytes]]:
        """Yield the same keys as lists. The range may change between two lists."""
        return self._keys.runs_back(start, end) if reverse else self._keys.runs(start, end)

    def portions(self, keys: list[bytes]) -> Iterator[tuple[list[bytes], list[Record]]]:
        """Yield existing keys with their records, in portions that are read quickly and fit into memory."""
        yield keys, cast("list[Record]", list(map(self._by_key.get, keys)))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""
        return self._keys.count(start, end)

    def memory_bytes(self) -> int:
        """Return the approximate memory of the current records."""
        return sum(RECORD_BYTES * keys + size_bytes for _, keys, size_bytes in self.usage.rows())

    # -- commands ------------------------------------------------------------------------------------------------

    def put(self, command: Command) -> Result:
        """Execute a ``PUT`` without options. This is :meth:`change` and :meth:`commit` written out, since most commands
        are such.

        :raises ValueError: the command is malformed; likewise :exc:`TypeError`. Nothing has changed then.
        """
        _, namespace, key, value = command
        if namespace != 0:
            raise ValueError(f"unknown namespace {namespace!r}")
        revision = self.revision + 1
        old = self._by_key.get(key)
        # The following adds digest.token(key) * (weight of the new record - weight of the old one).
        if old is None:
            weight = crc32c(value) + _CREATED_NOW * revision + _VERSION
            self.weight += (crc32c(key) + _TOKEN_OFFSET) * weight
            record = self._by_key[key] = (value, revision, revision, 1, 0)
            self._keys.add(key)
            self.history.note((key, record, self.tombstones.remove(key) if self.tombstones.size else None))
        else:
            old_value, create_revision, mod_revision, version, lease = old
            grown = crc32c(value) - crc32c(old_value) + _MODIFIED * (revision - mod_revision) + _VERSION
            if lease:
                grown -= digest.LEASE * lease
            self.weight += (crc32c(key) + _TOKEN_OFFSET) * grown
            if mod_revision <= self._captured_revision and key >= self._frontier:
                self._preserved[key] = old
            record = self._by_key[key] = (value, create_revision, revision, version + 1, 0)
            self.history.note((key, record, old if len(old_value) < self.large_bytes else self._for_history(old)))
            if lease:
                self._leases.detach(lease, key)
                self._leases.remove_without_key()
        if old is not None and key < NAMESPACE_MARK:
            self.usage.default[1] += len(value) - len(old_value)
        else:
            self.usage.change(key, old, record)
        self.revision = revision
        return (OK, revision)

    def put_if(self, command: Command) -> Result:
        """Execute a ``PUT`` with a condition.

        :raises ValueError: the command is malformed; likewise :exc:`TypeError`. Nothing has changed then.
        """
        *plain, expect = command
        found = self.mod_revision_against(plain[2], expect)
        return self.put(tuple(plain)) if found is None else (PRECONDITION_FAILED, found)

    def delete(self, command: Command) -> Result:
        """Execute a ``DELETE``.

        :raises ValueError: the command is malformed; likewise :exc:`TypeError`. Nothing has changed then.
        """
        if len(command) == 3:
            _, namespace, key = command
        else:
            _, namespace, key, expect = command
            found = self.mod_revision_against(key, expect)
            if found is not None:
                return (PRECONDITION_FAILED, found)
        if namespace != 0:
            raise ValueError(f"unknown namespace {namespace!r}")
        slot = self.remove(key)
        if slot is None:
            return (OK, self.revision, False)
        return (OK, self.commit([slot]), True)

    def mod_revision_against(self, key: bytes, expect: int) -> int | None:
        """Return the mod revision that violates a condition (0 for a missing key), or ``None`` if the condition holds.

        :raises ValueError: the condition is unknown; :exc:`TypeError` for an invalid key.
        """
        if type(key) is not bytes:
            raise TypeError(f"a key is bytes, not {key!r}")
        if type(expect) is not int or expect < EXISTS:
            raise ValueError(f"unknown condition {expect!r}")
        record = self._by_key.get(key)
        mod_revision = ABSENT if record is None else record[2]
        if expect in (mod_revision, ANY) or (expect == EXISTS and record is not None):
            return None
        return mod_revision

    def value_for(self, key: bytes, value: bytes | None, expect: int) -> bytes:
        """Return the value that a put sets: the present one for ``None``.

        :param expect: the condition of the put, which holds.
        :raises ValueError: there need not be a present value; :exc:`TypeError` for an invalid one.
        """
        if value is None:
            record = self._by_key.get(key)
            if record is None or expect != EXISTS:
                raise ValueError(f"a put of {key!r} without a value needs the condition that the key exists")
            return record[0]
        if type(value) is not bytes:
            raise TypeError(f"a value is bytes, not {value!r}")
        return value

    # -- changes of any kind -------------------------------------------------------------------------------------

    def change(self, key: bytes, value: bytes, lease: int = NO_LEASE) -> Slot:
        """Set a key at the next revision. The slot must be committed, or added to the open revision.

        :param lease: an existing one, or ``KEEP_LEASE``.
        :raises TypeError: key or value is not bytes. Nothing has changed then.
        """
        revision = self.revision + 1
        old = self._by_key.get(key)
        before: Previous = old
        # The sums of the digest are written out as in put().
        if old is None:
            record = (value, revision, revision, 1, 0 if lease == KEEP_LEASE else lease)
            weight = crc32c(value) + _CREATED_NOW * revision + _VERSION + digest.LEASE * record[4]
            self.weight += (crc32c(key) + _TOKEN_OFFSET) * weight
            before = self.tombstones.remove(key)
            self._keys.add(key)
        else:
            record = (value, old[1], revision, old[3] + 1, old[4] if lease == KEEP_LEASE else lease)
            weight = crc32c(value) - crc32c(old[0]) + _MODIFIED * (revision - old[2]) + _VERSION
            if record[4] != old[4]:
                weight += digest.LEASE * (record[4] - old[4])
            self.weight += (crc32c(key) + _TOKEN_OFFSET) * weight
            if self._captured_revision >= 0:
                self._preserve(key, old)
            if old[4]:
                self._leases.detach(old[4], key)
            if len(old[0]) >= self.large_bytes:
                before = self._for_history(old)
        self._by_key[key] = record
        if record[4]:
            self._leases.attach(record[4], key)
            self._leases.changing.add(record[4])
        self.usage.change(key, old, record)
        return (key, record, before)

    def remove(self, key: bytes) -> Slot | None:
        """Delete a key at the next revision. The slot must be committed, or added to the open revision.

        :return: ``None`` if there is no such key. Nothing has changed then.
        :raises TypeError: the key is not bytes. Nothing has changed then.
        """
        token = digest.token(key)  # first, since it raises TypeError for an invalid key
        old = self._by_key.pop(key, None)
        if old is None:
            return None
        self.usage.change(key, old, None)
        self._preserve(key, old)
        self._keys.remove(key)
        self.tombstones.add(key, self.revision + 1)
        self.weight -= token * digest.weight(old)
        if old[4]:
            self._leases.detach(old[4], key)
        return (key, None, old if len(old[0]) < self.large_bytes else self._for_history(old))

    def commit(self, slots: list[Slot]) -> int:
        """Complete the next revision with the changes that :meth:`change` and :meth:`remove` have returned, and return
        it.

        :param slots: at most one for each key.
        """
        self.history.note(stored_revision(slots))
        self.revision += 1
        if self._leases.changing:
            self._leases.remove_without_key()
        return self.revision

    # -- the open revision ---------------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether there are changes after :attr:`revision`."""
        return bool(self.open_slots or self._open_blocks.blocks)

    def blocks_after(self, revision: int) -> Iterator[Sequence[Any]]:
        """Yield the changes after a revision in flat blocks, including those that the open revision has now."""
        latest = tuple(chain.from_iterable(self.open_slots))
        return chain(self.history.blocks_after(revision), [*self._open_blocks.blocks, latest])

    def open_growth(self) -> tuple[int, int]:
        """Return how many keys the open revision adds, and how many bytes of stored keys and values."""
        keys, size_bytes = growth_of(self.open_slots)
        return keys + self._open_growth[0], size_bytes + self._open_growth[1]

    def _open_slot(self, key: bytes) -> Slot:
        return self._open_blocks.find(key) or self.open_slots[[*map(itemgetter(0), self.open_slots)].index(key)]

    def remove_runs(
        self,
        runs: Iterable[list[bytes]],
        budget: WorkBudget,
        check: Callable[[list[bytes], list[Record]], None] | None = None,
    ) -> Steps[int]:
        """Delete existing keys in the open revision; return their number.

        :param runs: the keys in order.
        :param check: called with each portion of keys and records before they are deleted.
        """
        count, size = 0, budget.portion_keys
        for run in runs:
            for start in range(0, len(run), size):
                for keys, olds in self.portions(run[start : start + size]):
                    if check is not None:
                        check(keys, olds)
                    size_bytes = sum(map(len, map(itemgetter(0), olds)))
                    self._remove_portion(keys, olds, size_bytes)
                    if len(self.open_slots) >= max(size, 2):
                        self._seal_open_slots()
                    count += len(keys)
                    yield from budget.spend(len(keys) + size_bytes // BYTES_AS_KEY)
        return count

    def _remove_portion(self, keys: list[bytes], olds: list[Record], size_bytes: int) -> None:
        """Do the same as :meth:`remove` for each key, in about half the time."""
        if len(keys) < _BULK_KEYS:
            self.open_slots += filter(None, map(self.remove, keys))
            return
        by_key, usage, is_captured = self._by_key, self.usage, self._captured_revision >= 0
        for key, old in zip(keys, olds, strict=True):
            del by_key[key]
            usage.change(key, old, None)
            if is_captured:
                self._preserve(key, old)
            if lease := old[4]:
                self._leases.detach(lease, key)
        if type(by_key) is ShardedRecordTable and len(keys) >= _SHRINKING_KEYS:
            by_key.shrink_one()  # for the tombstones: a delete must work when the memory is full
        self._keys.remove_sorted(keys)
        self.tombstones.add_sorted(keys, self.revision + 1)
        self.weight -= digest.records_sum(keys, olds)
        if size_bytes >= (large_bytes := self.large_bytes):
            olds = [old if len(old[0]) < large_bytes else self._for_history(old) for old in olds]
        self.open_slots += zip(keys, repeat(None), olds)

    def _seal_open_slots(self) -> None:
        self._open_growth = self.open_growth()
        self._open_blocks.extend(sorted_blocks(self.open_slots))
        self.open_slots.clear()

    def commit_open(self, budget: WorkBudget) -> Steps[None]:
        """Complete the open revision, if it has changes."""
        if self._leases.changing:
            yield from self._leases.remove_many_without_key(budget)
        if self._open_blocks.blocks:
            self._seal_open_slots()
            self.history.note((self._open_blocks, None, None))
            self._open_blocks, self._open_growth = LargeRevision(), (0, 0)
            self.revision += 1
        elif self.open_slots:
            self.commit(self.open_slots)
            self.open_slots.clear()

    def revert_open(self, budget: WorkBudget) -> Steps[None]:
        """Undo the changes of the open revision."""
        slots = self.open_slots
        while slots or self._open_blocks.blocks:
            if not slots:
                slots += slots_in(self._open_blocks.pop())
                keys, size_bytes = growth_of(slots)
                self._open_growth = (self._open_growth[0] - keys, self._open_growth[1] - size_bytes)
            slot = slots.pop()
            self._revert(*slot)
            yield from budget.spend(1 + abs(growth_of([slot])[1]) // BYTES_AS_KEY)
        yield from self._leases.remove_many_without_key(budget)

    def _revert(self, key: bytes, record: Record | None, before: Previous) -> None:
        token = digest.token(key)
        old = self.with_value(key, before) if type(before) is tuple else None
        self.usage.change(key, record, old)
        if record is not None:
            self.weight -= token * digest.weight(record)
            if record[4]:
                self._leases.detach(record[4], key)
        if record is None and old is not None:
            self._keys.add(key)
        elif record is not None and old is None:
            self._keys.remove(key)
        if old is not None:
            self.weight += token * digest.weight(old)
            self._put_back(key, old)
            if old[4]:
                self._leases.attach(old[4], key)
        else:
            del self._by_key[key]
        if record is None:
            self.tombstones.remove(key)
        elif type(before) is int and self.history.keeps(before):  # else it may have been tidied
            self.tombstones.add(key, before)

    def _put_back(self, key: bytes, old: Record) -> None:
        self._by_key[key] = old

    def _preserve(self, key: bytes, old: Record) -> None:
        if old[2] <= self._captured_revision and key >= self._frontier:
            self._preserved[key] = old

    # -- memory --------------------------------------------------------------------------------------------------

    def make_room(self, first_table_keys: int = 0) -> None:
        """Prepare for more keys, so that adding them causes no pause; called between entries."""
        if type(self._by_key) is RecordTable and len(self._by_key) >= (first_table_keys or FIRST_TABLE_KEYS):
            self._by_key = ShardedRecordTable(self._by_key)

    def scale_down(self, *, first_table_keys: int, block_keys: int) -> None:
        """Use these sizes in place of ``FIRST_TABLE_KEYS`` and ``BLOCK_KEYS``, unless an engine has the records."""
        self.make_room(first_table_keys)
        if type(self._keys) is OrderedKeys:
            self._keys.block_keys = block_keys

    def tidy(self, limit: int) -> bool:
        """Free the memory of about ``limit`` compacted revisions; return whether more are left."""
        before = self.tombstones.size
        is_more_left = self.history.tidy(limit, self.tombstones.forget)
        if self.tombstones.size < _FEW_TOMBSTONES <= before:
            for shard in self.tombstones.revisions.shards:
                shrink(shard)
        return is_more_left

    # -- snapshots -----------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[tuple[bytes, Record]]:
        """Yield all current records by key, even if writes follow before they are read. Only one capture is allowed at
        a time.

        :meth:`end_capture` must follow, even if not all records were read.
        """
        self._captured_revision = self.revision
        self._frontier = b""
        return self._draw(self._keys.share())

    def capture_history(self) -> Iterator[tuple[int, Slot | None]]:
        """Return :meth:`History.capture`, with the previous values."""
        return self.history.capture()

    def _draw(self, blocks: Iterator[list[bytes]]) -> Iterator[tuple[bytes, Record]]:
        live, revision = self._by_key, self._captured_revision  # if it is sharded meanwhile, its keys stay in it
        for key in chain.from_iterable(blocks):
            self._frontier = key
            # The record is either unchanged, or was kept when it was replaced or deleted.
            record = live.get(key)
            if record is None or record[2] > revision:
                record = self._preserved.pop(key) or live[key]
            yield key, record

    def end_capture(self) -> None:
        """Stop keeping old records for a snapshot."""
        self._captured_revision = -1
        self._preserved = ShardedDict()
        self._keys.unshare()
        self.history.end_capture()

    def extend(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        """Add records of a snapshot, whose keys are greater than all existing ones.

        :raises ValueError: the keys are not in order, or the numbers of keys and records differ.
        :raises TypeError: a value has the wrong type.
        """
        if len(keys) != len(records):
            raise ValueError(f"{len(keys)} keys have {len(records)} records")
        weight = digest.records_sum(keys, records)
        self.usage.add_all(keys, records)
        if any(map(itemgetter(4), records)):
            for key, record in compress(zip(keys, records, strict=True), map(itemgetter(4), records)):
                self._leases.attach(record[4], key)
        self._append(keys, records)
        self.weight += weight
        self.make_room()

    def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        self._keys.extend(keys)
        self._by_key.update(zip(keys, records, strict=True))

    def begin_anew(self, revision: int) -> None:
        """Continue at a later revision without changes, and discard the history."""
        self.revision = revision
        self.history = History.beginning_at(revision)
        self.tombstones = Tombstones()

    def move_to_lease(self, key: bytes, lease: int) -> None:
        """Move a key from its lease to another one without a revision; only directly after :meth:`begin_anew`.

        Only :meth:`with_moves` yields the new record. Storing it would keep all leased values of an engine in memory.
        """
        old = self._by_key.get(key)
        assert old is not None  # for mypy: it has a lease
        self._moved[key] = lease
        self.weight += digest.token(key) * (digest.weight((*old[:4], lease)) - digest.weight(old))
        self._leases.detach(old[4], key)
        self._leases.attach(lease, key)
        if key in self._leases.foreign_keys:
            self._leases.foreign_keys[key] = lease

    def with_moves(self, captured: Iterator[tuple[bytes, Record]]) -> Iterator[tuple[bytes, Record]]:
        """Return the records of :meth:`capture` with their leases from :meth:`move_to_lease`."""
        if not (moved := self._moved):
            return captured
        return ((key, (*record[:4], moved[key]) if key in moved else record) for key, record in captured)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` records of a state that is no longer used; return whether more are left."""
        by_key = self._by_key
        for _ in range(min(limit, len(by_key))):
            by_key.popitem()
        if not by_key:
            self._by_key = RecordTable()  # an emptied one keeps its size
        return any([bool(by_key), self._keys.discard(limit), self._discard_past(limit)])

    def _discard_past(self, limit: int) -> bool:
        self.open_slots.clear()
        self._open_growth = (0, 0)
        if self._open_blocks.blocks:
            self.history.note((self._open_blocks, None, None))
            self._open_blocks = LargeRevision()
        return any([self.tombstones.discard(limit), self.history.discard(limit)])
