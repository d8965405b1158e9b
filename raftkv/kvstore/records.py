"""The current records of the keys, and the effects of puts and deletes on them.

Each command that changes records uses one revision, which is added to the history. Records are plain tuples of
immutable values, which the garbage collector stops tracking after its first pass, so that millions of them do not cause
pauses.

While a snapshot is taken, the old record is kept whenever a write replaces one that the snapshot has not read yet.
There is at most one for each key. Without a snapshot this costs one comparison.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from operator import itemgetter

from raftkv.checksums import extend
from raftkv.kvstore import digest
from raftkv.kvstore.commands import (
    ABSENT,
    ANY,
    EXISTS,
    KEEP_LEASE,
    NO_LEASE,
    OK,
    PRECONDITION_FAILED,
    Command,
    Result,
)
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import History, Previous, Slot, Tombstones
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.namespaces import NamespaceUsage
from raftkv.kvstore.ordered_keys import OrderedKeys

_TOKEN_OFFSET = digest.TOKEN_OFFSET
_MODIFIED = digest.MODIFIED
_VERSION = digest.VERSION
_CREATED_NOW = digest.CREATED + digest.MODIFIED  # of a new record, whose two revisions are equal


class _ByKey(dict[bytes, Record]):
    """The records by key, in a dictionary that the garbage collector can be made to ignore (``gc.freeze``).

    A full collection stops tracking a plain dictionary with such values, and the next write makes the collector track
    it again as a young object. Then each of the following collections would visit all records. A subclass of ``dict``
    is always tracked, so it stays frozen.
    """

    __slots__ = ()


class Records:
    """The current records, by key and in order, and the history of all revisions.

    :ivar revision: the revision of the last change; 0 before the first one.
    :ivar weight: the sum of the records in the digest.
    :ivar history: the changes of each revision.
    :ivar tombstones: the deleted keys.
    :ivar open_slots: the changes of the current transaction, by key.
    """

    __slots__ = (
        *("_by_key", "_captured_revision", "_frontier", "_keys", "_leases", "_preserved", "_usage"),
        *("tombstones", "history", "open_slots", "revision", "weight"),
    )

    def __init__(self, leases: Leases) -> None:
        """Start without records.

        :param leases: informed about the keys of each lease.
        """
        self.revision = 0
        self.weight = 0
        self.history = History()
        self.open_slots: dict[bytes, Slot] = {}
        self._leases = leases
        self._usage: NamespaceUsage | None = None
        self._by_key = _ByKey()
        self._keys = OrderedKeys()
        self.tombstones = Tombstones()
        # The current snapshot: its revision (-1 without one), the last key that it has read, and the records from that
        # key on that were replaced since then.
        self._captured_revision = -1
        self._frontier = b""
        self._preserved: dict[bytes, Record] = {}

    # -- reading -------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self._by_key)

    def get(self, key: bytes) -> Record | None:
        """Return the record of a key, or ``None``."""
        return self._by_key.get(key)

    def get_at(self, key: bytes, revision: int) -> Record | None:
        """Return the record of a key at an earlier revision that was not compacted, or ``None``."""
        found: Previous = self._by_key.get(key) or self.tombstones.revisions.get(key)
        while found is not None:
            if isinstance(found, int):
                record, changed = None, found
            else:
                record, changed = found, found[2]
            if changed <= revision:
                return record
            found = self.open_slots[key][2] if changed > self.revision else self.history.previous(changed, key)
        return None

    def keys(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[bytes]:
        """Yield the keys of a range in order. The range must not change meanwhile."""
        runs = self._keys.runs_back if reverse else self._keys.runs
        return chain.from_iterable(runs(start, end))

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range."""
        return self._keys.count(start, end)

    def count_usage(self) -> NamespaceUsage:
        """Return the usage of the namespaces. Writes update it only after the first call, which visits all records.

        The first call must precede the first key outside ``default``.
        """
        if self._usage is None:
            size_bytes = sum(map(len, self._by_key)) + sum(map(len, map(itemgetter(0), self._by_key.values())))
            self._usage = NamespaceUsage(len(self._by_key), size_bytes)
        return self._usage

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
            weight = extend(0, value) + _CREATED_NOW * revision + _VERSION
            self.weight += (extend(0, key) + _TOKEN_OFFSET) * weight
            record = self._by_key[key] = (value, revision, revision, 1, 0)
            self._keys.add(key)
            self.history.note((key, record, self.tombstones.remove(key) if self.tombstones.revisions else None))
        else:
            old_value, create_revision, mod_revision, version, lease = old
            grown = extend(0, value) - extend(0, old_value) + _MODIFIED * (revision - mod_revision) + _VERSION
            if lease:
                grown -= digest.LEASE * lease
            self.weight += (extend(0, key) + _TOKEN_OFFSET) * grown
            if mod_revision <= self._captured_revision and key >= self._frontier:
                self._preserved[key] = old
            record = self._by_key[key] = (value, create_revision, revision, version + 1, 0)
            self.history.note((key, record, old))
            if lease:
                self._leases.detach(lease, key)
                self._leases.remove_without_key()
        if self._usage is not None:
            self._usage.change(key, old, record)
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
        """Set a key at the next revision. :meth:`commit` or :meth:`revert` must follow.

        :param lease: an existing one, or ``KEEP_LEASE``.
        :raises TypeError: key or value is not bytes. Nothing has changed then.
        """
        revision = self.revision + 1
        old = self._by_key.get(key)
        if old is None:
            record = (value, revision, revision, 1, 0 if lease == KEEP_LEASE else lease)
            weight = digest.weight(record)
        else:
            record = (value, old[1], revision, old[3] + 1, old[4] if lease == KEEP_LEASE else lease)
            weight = digest.weight(record) - digest.weight(old)
        self.weight += digest.token(key) * weight
        before: Previous = old
        if old is None:
            before = self.tombstones.remove(key)
            self._keys.add(key)
        else:
            self._preserve(key, old)
            if old[4]:
                self._leases.detach(old[4], key)
        self._by_key[key] = record
        if record[4]:
            self._leases.attach(record[4], key)
        if self._usage is not None:
            self._usage.change(key, old, record)
        return (key, record, before)

    def remove(self, key: bytes) -> Slot | None:
        """Delete a key at the next revision. :meth:`commit` or :meth:`revert` must follow.

        :return: ``None`` if there is no such key. Nothing has changed then.
        :raises TypeError: the key is not bytes. Nothing has changed then.
        """
        token = digest.token(key)  # first, since it raises TypeError for an invalid key
        old = self._by_key.pop(key, None)
        if old is None:
            return None
        if self._usage is not None:
            self._usage.change(key, old, None)
        self._preserve(key, old)
        self._keys.remove(key)
        self.tombstones.add(key, self.revision + 1)
        self.weight -= token * digest.weight(old)
        if old[4]:
            self._leases.detach(old[4], key)
        return (key, None, old)

    def commit(self, slots: list[Slot]) -> int:
        """Complete the next revision with the changes that :meth:`change` and :meth:`remove` have returned, and return
        it.

        :param slots: at most one for each key. The list must not be used afterwards.
        """
        self.history.note_all(slots)
        self.revision += 1
        self._leases.remove_without_key()
        return self.revision

    def revert(self, slots: Sequence[Slot]) -> None:
        """Undo uncommitted changes of :meth:`change` and :meth:`remove`."""
        for key, record, before in reversed(slots):
            token = digest.token(key)
            old = before if type(before) is tuple else None
            if self._usage is not None:
                self._usage.change(key, record, old)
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
                self._by_key[key] = old
                if old[4]:
                    self._leases.attach(old[4], key)
            else:
                del self._by_key[key]
            if record is None:
                self.tombstones.remove(key)
            elif type(before) is int:
                self.tombstones.add(key, before)
        self._leases.remove_without_key()

    def _preserve(self, key: bytes, old: Record) -> None:
        if old[2] <= self._captured_revision and key >= self._frontier:
            self._preserved[key] = old

    # -- freeing memory ------------------------------------------------------------------------------------------

    def tidy(self, limit: int) -> bool:
        """Free the memory of about ``limit`` compacted revisions; return whether more are left."""
        return self.history.tidy(limit, self.tombstones.forget)

    # -- snapshots -----------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[tuple[bytes, Record]]:
        """Yield all current records by key, even if writes follow before they are read. Only one capture is allowed at
        a time.

        :meth:`end_capture` must follow, even if not all records were read.
        """
        self._captured_revision = self.revision
        self._frontier = b""
        return self._draw(self._keys.share())

    def _draw(self, blocks: Iterator[list[bytes]]) -> Iterator[tuple[bytes, Record]]:
        live = self._by_key
        for key in chain.from_iterable(blocks):
            self._frontier = key
            # The record is either unchanged, or was kept when it was replaced or deleted.
            record = self._preserved.pop(key, None)
            yield key, live[key] if record is None else record

    def end_capture(self) -> None:
        """Stop keeping old records for a snapshot."""
        self._captured_revision = -1
        self._preserved = {}
        self._keys.unshare()
        self.history.end_capture()

    def extend(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        """Add records of a snapshot, whose keys are greater than all existing ones.

        :raises ValueError: the keys are not in order, or the numbers of keys and records differ.
        :raises TypeError: a value has the wrong type.
        """
        weight = 0
        for key, record in zip(keys, records, strict=True):
            if self._usage is not None:
                self._usage.change(key, None, record)
            weight += digest.token(key) * digest.weight(record)
            if record[4]:
                self._leases.attach(record[4], key)
        self._append(keys, records)
        self.weight += weight

    def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        self._keys.extend(keys)
        self._by_key.update(zip(keys, records, strict=True))

    def take_past(self, history: History, tombstones: dict[bytes, int]) -> None:
        """Use the history of a snapshot.

        :param tombstones: the deleted keys, with the revisions that deleted them.
        """
        self.history = history
        self.tombstones.restore(tombstones)

    def begin_anew(self, revision: int) -> None:
        """Continue at a later revision without changes, and discard the history."""
        self.revision = revision
        self.history = History.beginning_at(revision)
        self.tombstones = Tombstones()

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` records of a state that is no longer used; return whether more are left."""
        by_key = self._by_key
        for _ in range(min(limit, len(by_key))):
            by_key.popitem()
        left = [self._keys.discard(limit), self.tombstones.discard(limit), self.history.discard(limit)]
        return bool(by_key) or any(left)
