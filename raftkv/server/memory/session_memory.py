"""Refuses writes in sessions before the log, if memory is short and their answers take too much of it.

:class:`~raftkv.server.state.leader_tasks.AnswerCleanup` keeps large answers far below the bound.
``docs/decisions/full-memory.md`` has the reasons.
"""

from collections import ChainMap, Counter
from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from raftkv.errors import LimitReached, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import (
    ANY,
    DELETE,
    DELETE_RANGE,
    FENCED,
    KEEPALIVE,
    MAX_KEPT_ANSWER_BYTES,
    PUT,
    REVOKE,
    SESSION,
    SESSION_WINDOW,
    SMALL_ANSWER_BYTES,
    TXN,
    UNLOCK,
    innermost,
)
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.work_steps import complete
from raftkv.raft.node import RaftNode
from raftkv.server.limit_alarms import Usage
from raftkv.server.requests.shared_limits import stored_commands
from raftkv.server.requests.write_batches import Done, PendingWrite

_SHARE: Final = 1 / 5  # of the memory limit: the bound for all sessions, while memory is short
_ALONE_SHARE: Final = 1 / 2  # for small answers, if no parts have to be kept for other namespaces
_GROWTH_SHARE: Final = 1 / 64  # by which they may grow in a full cluster, and by deletes beyond the bound
_STEADY_ANSWERS: Final = SESSION_WINDOW * 15 // 16  # such a session hardly grows; refusals leave gaps in its window

_Target = tuple[int, bytes | int]  # a key, lease or ticket, after the code of the command that removes it


class SessionMemory:
    """Decides for a leader which writes in sessions still fit.

    :param store: returns the current state.
    :param limit_bytes: returns the memory limit of this node; 0 if it refuses no writes for lack of memory.
    :param bytes_until_alarm: returns how much more this node can use before its first alarm; 0 while that is raised.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        limit_bytes: Callable[[], int],
        bytes_until_alarm: Callable[[], int],
    ) -> None:
        self._node = node
        self._store = store
        self._limit_bytes = limit_bytes
        self._bytes_until_alarm = bytes_until_alarm
        self._bound_bytes = self._small_bound_bytes = self._growth_bytes = inf
        # The lowest size of the sessions since the bound has applied, and since the cluster became full.
        self._bounded_at_bytes = self._full_at_bytes = inf
        self._reserved: Counter[str] = Counter()  # for the large answers of pending writes, by namespace
        self._reserved_bytes = 0
        self._removers: dict[_Target, Command] = {}  # the writes that have passed the bound since the last tick

    def tick(self) -> None:
        """Follow the memory limit and the state of the cluster."""
        limit_bytes, size_bytes = self._limit_bytes() or inf, self._store().sessions.size_bytes
        self._bound_bytes, self._growth_bytes = _SHARE * limit_bytes, _GROWTH_SHARE * limit_bytes
        self._small_bound_bytes = (_ALONE_SHARE if _is_alone(self._store()) else _SHARE) * limit_bytes
        self._bounded_at_bytes = min(self._bounded_at_bytes, size_bytes) if self.is_bounded else inf
        self._full_at_bytes = min(self._full_at_bytes, size_bytes) if self._is_full else inf
        self._removers.clear()

    def usages(self) -> list[Usage]:
        """Return the size of the sessions, and that at which the bound would apply."""
        size_bytes = self._store().sessions.size_bytes
        limit_bytes = max(self._bound_bytes, size_bytes + self._left_bytes())
        return [Usage("session_memory", "bytes for sessions", size_bytes, limit_bytes, "limits.maxMemoryBytes")]

    @property
    def is_bounded(self) -> bool:
        """Whether the sessions exceed the bound and memory is short, counting the answers of pending writes.

        Only then is :meth:`refusal` needed in a cluster with room. Checked once a turn, since it is rarely true.
        """
        size_bytes = self._store().sessions.size_bytes + self._reserved_bytes
        return size_bytes >= self._bound_bytes and self._reserved_bytes >= self._left_bytes()

    def _left_bytes(self) -> int:
        """Return how much more can be used before memory is short. Followers report only a full memory."""
        return 0 if self._node.short_of_memory else self._bytes_until_alarm()

    @property
    def _is_full(self) -> bool:
        return self._node.cluster_lacks_room and bool(self._node.short_of_memory)

    def reserve(self, commands: Sequence[Command], namespace: str, done: Done) -> Done:
        """Count the large answers of a write in advance, since a burst is accepted before any of it is applied.

        :return: replaces ``done``, and ends the reservation.
        """
        sizes = [_most_answer_bytes(innermost(command)) for command in commands if command[0] == SESSION]
        if not (size_bytes := sum([size for size in sizes if size > SMALL_ANSWER_BYTES])):
            return done
        self._reserve(namespace, size_bytes)

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            self._reserve(namespace, -size_bytes)
            done(outcome)

        return answered

    def _reserve(self, namespace: str, size_bytes: int) -> None:
        self._reserved_bytes += size_bytes
        self._reserved[namespace] += size_bytes
        if not self._reserved[namespace]:
            del self._reserved[namespace]

    def refusal(self, write: PendingWrite) -> LimitReached | BaseUnreadable | None:
        """Return the error for an authorized write whose answers do not fit.

        Such a keepalive loses its session instead: repeating it is harmless, and a refusal would end its lease.
        """
        store, removers, keepalives = self._store(), ChainMap[_Target, Command]({}, self._removers), []
        try:
            for namespace, command in stored_commands(store, write):
                if command[0] != SESSION or self._admits(store, namespace, command, removers):
                    continue
                if innermost(command)[0] != KEEPALIVE:
                    return self._error()
                keepalives.append(command)
        except BaseUnreadable as error:
            return error
        if keepalives:
            write.proposed = [each[4] if each in keepalives else each for each in write.proposed]
        self._removers.update(removers.maps[0])
        return None

    def _admits(
        self, store: Store, namespace: Namespace, command: Command, removers: ChainMap[_Target, Command]
    ) -> bool:
        _, client_id, sequence, _, inner = command
        is_large = _most_answer_bytes(innermost(inner)) > SMALL_ANSWER_BYTES
        if self._has_room(store, namespace, is_large=is_large):
            return True
        session = store.sessions.get(client_id)
        if session is not None and session.is_repeat(sequence):
            return True  # it adds nothing
        if session is not None and not is_large and len(session.answers) >= _STEADY_ANSWERS:
            return True
        if ROWS[inner[0]].cluster_right is not None:
            return True
        if not self._is_full and self._has_outgrown_deletes(store, namespace):
            return False
        # The applied state does not show that a pending write removes the same thing.
        target = _removed_by(store, inner)
        return target is not None and removers.setdefault(target, command) == command

    def _has_outgrown_deletes(self, store: Store, namespace: Namespace) -> bool:
        """Return whether deletes have taken a namespace beyond the bound: its keys may be written again."""
        has_grown = store.sessions.size_bytes >= self._bounded_at_bytes + self._growth_bytes
        return has_grown and _held_bytes(store, namespace) >= self._small_bound_bytes + self._growth_bytes

    def _has_room(self, store: Store, namespace: Namespace, *, is_large: bool) -> bool:
        """Return whether the sessions of a namespace may keep another answer.

        Each namespace can use an equal part of the bound, even if another one has used all of it. Large answers do not
        count against small ones, so that transactions stop no locks and no plain puts.
        """
        sessions = store.sessions
        total_bytes, held_bytes = sessions.size_bytes, _held_bytes(store, namespace)
        if is_large:
            total_bytes += self._reserved_bytes
            held_bytes += self._reserved[namespace.name]
        if total_bytes >= self._full_at_bytes + self._growth_bytes:
            return False
        if not self.is_bounded or (not is_large and total_bytes - sessions.large_bytes < self._small_bound_bytes):
            return True
        if _is_alone(store) and total_bytes < self._small_bound_bytes:
            return sessions.large_bytes + self._reserved_bytes < self._bound_bytes
        return held_bytes < self._bound_bytes / store.accounts.namespace_count

    def _error(self) -> LimitReached:
        return LimitReached(
            "memory is short (limits.maxMemoryBytes), and the answers that are kept for repeated writes have used "
            "their part of it until their sessions expire (limits.sessionTTL)"
        )


def _is_alone(store: Store) -> bool:
    return store.accounts.namespace_count == 1


def _held_bytes(store: Store, namespace: Namespace) -> int:
    # Without accounts, a client can choose an id that looks like one of another namespace.
    return store.sessions.size_bytes if _is_alone(store) else store.sessions.bytes_in(namespace.number)


def _most_answer_bytes(operation: Command) -> int:
    """Return about the largest size with which the result of a command or operation is kept."""
    code = operation[0]
    if code == TXN:
        return min(20 + max(sum(map(_most_answer_bytes, branch)) for branch in operation[3:5]), MAX_KEPT_ANSWER_BYTES)
    row = ROWS[code]
    if row.holds(row.returns_records, operation):
        return MAX_KEPT_ANSWER_BYTES
    return 3 if code in (PUT, DELETE) else 20


def _removed_by(store: Store, command: Command) -> _Target | None:
    """Return a key, lease or ticket that a command would now remove, if it returns no records.

    That frees more than its answer takes. A delete without an effect frees nothing, and can be sent without end.
    """
    code = command[0]
    if code == TXN:
        _, _, compares, success, failure, *flags = command
        if any(end is not None for _, _, _, end, _ in compares):
            return None  # comparing a range could take seconds
        _, _, holds, _ = complete(store.read_transaction((TXN, 0, compares, (), (), *flags)))
        branch = success if holds else failure
        is_small = sum(map(_most_answer_bytes, branch)) < MAX_KEPT_ANSWER_BYTES
        return next(filter(None, (_removed_by(store, operation) for operation in branch)), None) if is_small else None
    if code == DELETE:
        _, _, key, expect = (*command, ANY)[:4]
        is_removed = store.get(key) is not None and store.records.mod_revision_against(key, expect) is None
        return (DELETE, key) if is_removed else None
    if code == DELETE_RANGE:
        _, _, start, end, *returns_records = command
        return None if any(returns_records) else next(((DELETE, k) for k, _ in store.page(start, end, 1).items), None)
    if code == REVOKE:
        return None if store.lease(command[2]) is None else (REVOKE, command[2])
    if code not in (UNLOCK, FENCED):
        return None
    _, _, name, token, last = command
    if (lock := store.lock(name)) is None or token not in (0, lock.token):
        return None
    if code == FENCED:
        return _removed_by(store, last) if token == lock.token else None
    is_removed = not last or ((ticket := store.ticket(last)) is not None and ticket.name == name)
    return (UNLOCK, last or name) if is_removed else None
