"""Keeps the deleted records of the log within the memory of the voters that have a storage engine.

A delete moves each key from the disk into the history. Once it is in the log, every node must apply it, and again at
each start. So the leader bounds the sum before the log, for the clients' deletes and its own alike. See
``docs/decisions/full-memory.md``.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from twisted.logger import Logger

from raftkv.errors import LimitReached, Overloaded, RaftKVError
from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.commands import DELETE, DELETE_RANGE, NO_LEASE, PUT, REVOKE, TXN, expire_sessions, innermost
from raftkv.kvstore.deleted_records import DeletedRecords
from raftkv.kvstore.leases import FEW_KEYS
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState
from raftkv.server.memory.delete_costs import BULK_BYTES, DeleteCost, delete_cost, key_bytes, lease_key_bytes
from raftkv.server.memory.delete_room import DeleteRoom, DeleteRooms
from raftkv.server.requests.write_batches import PendingWrite
from raftkv.server.requests.write_costs import is_repeat
from raftkv.transport.memory_account import MEMORY_SETTING, SHORTAGE

#: Only writes the time to the log. A write that ends with this very object ends leases, and waits for no memory.
TIME_MARK: Final = expire_sessions(0)

_DELETING_CODES: Final = frozenset((DELETE, DELETE_RANGE, REVOKE, TXN))


@dataclass(slots=True)
class _Admitted:
    """Writes that may not be applied yet.

    :ivar last_index: of the log after they were proposed.
    :ivar attached: number of further keys, by lease.
    """

    last_index: int = 0
    size_bytes: int = 0
    attached: Counter[int] = field(default_factory=Counter)


class DeleteMemory:
    """Admits deletes and keys of leases, and says how far the history has to give way; a participant of the driver.

    :param may_compact: false if the history has no limit, so that clients have to compact it.
    :param seconds: the monotonic clock.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        deleted: DeletedRecords,
        rooms: DeleteRooms,
        may_compact: bool,
        seconds: Callable[[], float],
    ) -> None:
        self.rooms = rooms
        self.may_compact = may_compact
        self._warnings = RateLimitedLog(Logger(), seconds)
        # A repeated refusal must not hide what cannot be undone.
        self._compaction_warnings = RateLimitedLog(Logger(), seconds)
        self._early_compactions = self._early_revision = 0
        self._node = node
        self._store = store
        self._deleted = deleted
        self._admitted = _Admitted()  # since the last call of proposed()
        self._unapplied: deque[_Admitted] = deque()
        self._inherited_index = 0  # the end of the log when this node became leader
        self._wanted_bytes = deque([0, 0], maxlen=2)  # by the largest delete that waits, in the last tick and this one

    def soft_state_changed(self, state: SoftState) -> None:
        """Note that the log may have deletes of a former leader, which are not counted until they are applied."""
        self._unapplied.clear()
        self._inherited_index = self._node.last_index if state.role is Role.LEADER else 0

    def tick(self) -> None:
        """Update the rooms. A delete that still waits asks again in each tick."""
        self.rooms.tick()
        self._wanted_bytes.append(0)

    # -- the history ---------------------------------------------------------------------------------------------

    def needed_compaction(self) -> int:
        """Return the oldest revision that the voters have room for; it may be the next one. 0 if all fit."""
        if (room := self.rooms.least) is None:
            return 0
        wanted_bytes = max(self._wanted_bytes)
        kept_bytes = min(room.kept_bytes, room.most_bytes - wanted_bytes)
        if self._deleted.size_bytes <= kept_bytes:
            return 0
        spared = 0
        if not (wanted_bytes or self._node.short_of_memory):
            spared, spared_bytes = self._spared(room)
            kept_bytes = max(kept_bytes, room.lasting_bytes, spared_bytes + room.slack_bytes)
            if self._deleted.size_bytes <= kept_bytes:
                return 0
        needed = self._deleted.first_within(max(kept_bytes - room.slack_bytes // 2, 0))  # not again for each key
        return needed - 1 if needed == spared else needed  # undoing a delete reads the revision before it

    def _spared(self, room: DeleteRoom) -> tuple[int, int]:
        """Return the revision and the memory of the last large delete, which may exceed ``kept_bytes``; or zeros."""
        revision, size_bytes = self._deleted.last_beyond(room.slack_bytes // 2)
        is_spared = revision > self._store().compact_revision and size_bytes <= _largest(room)
        return (revision, size_bytes) if is_spared else (0, 0)

    def due_compaction(self) -> int:
        """Return the same if the leader may compact by itself. A history without limits gives way only in danger.

        Admitted deletes stay below that mark, but small leases end without an admission.
        """
        room = self.rooms.least
        if room is None or not (self.may_compact or self._deleted.size_bytes > room.most_bytes + room.slack_bytes):
            return 0
        return self.needed_compaction()

    def note_compaction(self, revision: int) -> None:
        """Count and log that the history gives way, unless a failed proposal is repeated."""
        if (room := self.rooms.least) is not None and revision != self._early_revision:
            self._early_revision = revision
            self._early_compactions += 1
            self._compaction_warnings.limit_reached(
                MEMORY_SETTING,
                f"deleted keys would fill the memory of {room.node_id} (limits.maxMemoryBytes), so the revisions below "
                f"{revision} are compacted early{self._if_down(room)}",
            )

    def _if_down(self, room: DeleteRoom) -> str:
        advice = f"; {room.node_id} is down, and its last measurement counts until you start it or remove it"
        return advice if self.rooms.is_down(room.node_id) else ""

    # -- deletes -------------------------------------------------------------------------------------------------

    def is_bulk(self, cost: DeleteCost) -> bool:
        """Return whether a delete or the end of a lease has to wait for the commits of all voters."""
        room, own = self.rooms.least, self.rooms.own
        if room is None or cost.keys <= FEW_KEYS:
            return False
        if own is not None and own.unfreed_bytes:
            # A slow follower only lags. But if small deletes outran the leader's commit, it would refuse all puts.
            almost_full_bytes = (own.kept_bytes + own.slack_bytes + own.most_bytes) // 2
            if self._deleted.size_bytes + own.unfreed_bytes > almost_full_bytes:
                return True
        return cost.size_bytes > min(BULK_BYTES, room.slack_bytes // 2)

    def admits_cleanup(self, size_bytes: int, *, is_urgent: bool = False) -> bool:
        """Return whether the leader may propose a bulk delete of its own now; if so, it counts as proposed.

        It cannot be refused. If it is larger than the room, it waits only for as much as a compaction can free.

        :param is_urgent: whether it may use all the room, and not only that for bulk deletes.
        """
        if (room := self.rooms.least) is None:
            return True
        size_bytes = min(size_bytes, _largest(room))
        if (is_urgent or self._may_begin_bulk(room, size_bytes)) and self._takes(room, size_bytes):
            return True
        if not self.may_compact:
            reason = f"large leases and removed namespaces wait: {_uncompacted(room)}{self._if_down(room)}"
            self._warnings.limit_reached(MEMORY_SETTING, reason)
        return False

    def _may_begin_bulk(self, room: DeleteRoom, size_bytes: int) -> bool:
        _, spared_bytes = self._spared(room)  # the slack beside it takes only a delete that fits as a whole
        left_bytes = max(room.kept_bytes, spared_bytes - size_bytes) + room.slack_bytes - self._held_bytes()
        if left_bytes < 0 and size_bytes <= _largest(room):
            self._wanted_bytes[-1] = max(self._wanted_bytes[-1], 1)  # asks for a compaction, and reserves no room
        return self._store().applied_index >= self._inherited_index and room.unfreed_bytes <= left_bytes

    def _takes(self, room: DeleteRoom, size_bytes: int, *, is_bulk: bool = True) -> bool:
        """Count a delete if it fits. Otherwise ask for a compaction. A slow commit must not delay small deletes."""
        taken_bytes = self._held_bytes()
        if is_bulk:
            wanted_bytes = max(self._wanted_bytes)  # a series of smaller deletes must not keep this room from it
            taken_bytes += room.unfreed_bytes + (wanted_bytes if wanted_bytes > size_bytes else 0)
        if taken_bytes + size_bytes <= room.most_bytes:
            self._admitted.size_bytes += size_bytes
            return True
        if size_bytes <= _largest(room):
            self._wanted_bytes[-1] = max(self._wanted_bytes[-1], size_bytes)
        return False

    def _held_bytes(self) -> int:
        return self._deleted.size_bytes + sum([each.size_bytes for each in self._pending()])

    def _pending(self) -> Iterable[_Admitted]:
        unapplied, applied_index = self._unapplied, self._store().applied_index
        while unapplied and unapplied[0].last_index <= applied_index:
            unapplied.popleft()
        return (*unapplied, self._admitted)

    def proposed(self) -> None:
        """Note that all admitted writes are in the log, or have failed."""
        if self._admitted.size_bytes or self._admitted.attached:
            self._admitted.last_index = self._node.last_index
            self._unapplied.append(self._admitted)
            self._admitted = _Admitted()

    def refusal(self, write: PendingWrite) -> RaftKVError | None:
        """Count an authorized write, or return its error. That is a plain :exc:`Overloaded` if it will fit soon."""
        room = self.rooms.least
        if room is None or not any(map(_may_need_room, write.proposed)) or write.commands[-1] is TIME_MARK:
            return None
        store = self._store()
        commands = [innermost(each) for each in write.proposed if not is_repeat(store, each)]
        try:
            costs = [delete_cost(store, [command]) for command in commands]
        except BaseUnreadable as error:
            return error
        further = {each for each in _attached(commands) if each[1] not in store.lease_table.unordered_keys(each[0])}
        attached = Counter(lease for lease, _ in further)
        for lease, count in attached.items():
            longest = max((key for number, key in further if number == lease), key=len)
            if too_many := self._lease_refusal(room, lease, count, longest):
                return too_many
        if any(cost.keys for cost in costs) and (refusal := self._delete_refusal(room, commands, costs)):
            return refusal
        self._admitted.attached.update(attached)
        return None

    def _delete_refusal(self, room: DeleteRoom, commands: list[Command], costs: list[DeleteCost]) -> Overloaded | None:
        keys, size_bytes = map(sum, zip(*costs, strict=True))
        is_bulk = any(map(self.is_bulk, costs))
        if [command[0] for command in commands] == [REVOKE] and size_bytes <= room.lease_bytes:
            size_bytes = min(size_bytes, _largest(room))  # like its expiry
        is_paced = is_bulk and self.may_compact
        if (not is_paced or self._may_begin_bulk(room, size_bytes)) and self._takes(room, size_bytes, is_bulk=is_bulk):
            return None
        if size_bytes > _largest(room):
            return LimitReached(
                f"with a storage engine, deleting {keys} keys at once exceeds {SHORTAGE} on {room.node_id}; delete at "
                f"most {keys * _largest(room) // size_bytes} at a time, as 'raftkv delete --prefix --in-parts' does"
                f"{self._if_down(room)}"
            )
        if not self.may_compact:
            return LimitReached(_uncompacted(room) + self._if_down(room))
        # The sender of several commands repeats each one alone, so that the others need not wait.
        return (LimitReached if len(commands) > 1 else Overloaded)(
            f"with a storage engine, recent deletes exceed {SHORTAGE} on {room.node_id}; try again{self._if_down(room)}"
        )

    # -- leases --------------------------------------------------------------------------------------------------

    def _lease_refusal(self, room: DeleteRoom, lease: int, count: int, key: bytes) -> LimitReached | None:
        keys = self._store().lease_table.key_count(lease) + sum([each.attached[lease] for each in self._pending()])
        if keys + count <= (limit := _lease_limit(room, key_bytes(key))):
            return None
        return LimitReached(
            f"with a storage engine, lease {lease} can have at most {limit} keys, since its end would exceed "
            f"limits.maxMemoryBytes on {room.node_id}; use several leases{self._if_down(room)}"
        )

    def largest_lease(self) -> tuple[int, int]:
        """Return the keys of the largest lease, and their limit; both are 0 if there is no limit."""
        if (room := self.rooms.least) is None:
            return 0, 0
        store = self._store()
        lease = store.lease_table.largest()
        return store.lease_table.key_count(lease), _lease_limit(room, lease_key_bytes(store, lease))

    def counters(self) -> dict[str, float]:
        """Return the figures for the metrics."""
        keys, limit = self.largest_lease()
        return {"largest_lease_keys": keys, "lease_keys_limit": limit, "early_compactions": self._early_compactions}


def _largest(room: DeleteRoom) -> int:
    """Return the size of the largest delete for which a compaction is sure to make room."""
    return room.most_bytes - room.slack_bytes


def _uncompacted(room: DeleteRoom) -> str:
    return (
        f"with a storage engine, the deleted keys in the history exceed {SHORTAGE} on {room.node_id}, and the history "
        "has no limit; run 'raftkv compact'"
    )


def _lease_limit(room: DeleteRoom, bytes_per_key: int) -> int:
    return max(room.lease_bytes // bytes_per_key, FEW_KEYS)


def _may_need_room(command: Command) -> bool:
    command = innermost(command)
    return command[0] in _DELETING_CODES or (command[0] == PUT and len(command) > 5)


def _attached(operations: Iterable[Command]) -> Iterator[tuple[int, bytes]]:
    """Yield each lease and key that operations attach to each other, in both branches of a transaction."""
    for operation in operations:
        if operation[0] == TXN:
            _, _, _, success, failure, *_ = operation
            yield from _attached((*success, *failure))
        elif operation[0] == PUT and len(operation) > 5:
            _, _, key, _, _, lease, *_ = operation
            if lease > NO_LEASE:
                yield lease, key
