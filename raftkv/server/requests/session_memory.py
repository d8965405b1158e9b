"""Keeps the answers of sessions within a part of the memory limit, by refusing writes before the log.

That needs no feature level. From level 7 on, :class:`~raftkv.server.state.leader_tasks.AnswerCleanup` keeps large
answers far below the bound. ``docs/decisions/full-memory.md`` has the reasons.
"""

from __future__ import annotations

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
from raftkv.kvstore.feature_levels import BOUNDS_LEVEL
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.work_steps import complete
from raftkv.server.requests.shared_limits import stored_commands
from raftkv.server.requests.write_batches import Done, PendingWrite

_SHARE: Final = 1 / 4  # of the memory limit, for all sessions; with the parts of the namespaces, twice as much
_FULL_SHARE: Final = 1 / 64  # by which they may grow while the cluster is full
_LARGE_SHARE: Final = 3 / 4  # of either, after which only writes with small answers are accepted
_STEADY_ANSWERS: Final = SESSION_WINDOW * 15 // 16  # such a session hardly grows; refusals leave gaps in its window

_Target = tuple[int, bytes | int]  # a key, lease or ticket, after the code of the command that removes it


class SessionMemory:
    """Decides for a leader which writes in sessions still fit.

    :param store: returns the current state.
    :param limit_bytes: returns the memory limit of this node; 0 if it refuses no writes for lack of memory.
    :param is_full: returns whether the cluster refuses writes for lack of memory.
    """

    def __init__(
        self, *, store: Callable[[], Store], limit_bytes: Callable[[], int] = int, is_full: Callable[[], bool] = bool
    ) -> None:
        self._store = store
        self._limit_bytes = limit_bytes
        self._is_full = is_full
        self._bound_bytes = self._growth_bytes = self._near_bytes = inf
        self._full_at_bytes = inf  # the lowest size of the sessions since the cluster became full
        self._reserved: Counter[str] = Counter()  # for the large answers of pending writes, by namespace
        self._reserved_bytes = 0
        self._removers: dict[_Target, Command] = {}  # the writes that have passed the bound since the last tick

    def tick(self) -> None:
        """Follow the memory limit and the state of the cluster."""
        limit_bytes = self._limit_bytes() or inf
        self._bound_bytes, self._growth_bytes = _SHARE * limit_bytes, _FULL_SHARE * limit_bytes
        self._full_at_bytes = min(self._full_at_bytes, self._store().sessions.size_bytes) if self._is_full() else inf
        self._near_bytes = _LARGE_SHARE * self._bound_bytes
        self._removers.clear()

    @property
    def is_near(self) -> bool:
        """Whether :meth:`refusal` is needed in a cluster with room. Checked once a turn, since it is rarely true."""
        return self._store().sessions.size_bytes + self._reserved_bytes >= self._near_bytes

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
                    return _error(store)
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
        answer_bytes = _most_answer_bytes(innermost(inner))
        is_large = answer_bytes > SMALL_ANSWER_BYTES
        if self._has_room(store, namespace, own_bytes=answer_bytes if is_large else 0):
            return True
        session = store.sessions.get(client_id)
        if session is not None and session.is_repeat(sequence):
            return True  # it adds nothing
        if session is not None and not is_large and len(session.answers) >= _STEADY_ANSWERS:
            return True
        if ROWS[inner[0]].cluster_right is not None:
            return True
        if not self._is_full() and self._has_outgrown_deletes(store, namespace):
            return False
        # The applied state does not show that a pending write removes the same thing.
        target = _removed_by(store, inner)
        return target is not None and removers.setdefault(target, command) == command

    def _has_outgrown_deletes(self, store: Store, namespace: Namespace) -> bool:
        """Return whether deletes have taken a namespace far beyond the bound: its keys may be written again."""
        if store.accounts.namespace_count == 1:
            return store.sessions.size_bytes >= 2 * self._bound_bytes + self._growth_bytes
        return store.sessions.bytes_in(namespace.number) >= self._bound_bytes + self._growth_bytes

    def _has_room(self, store: Store, namespace: Namespace, *, own_bytes: int) -> bool:
        """Return whether the sessions of a namespace may grow. Each namespace can use an equal part of the bound, even
        if another one has used all of it.

        :param own_bytes: reserved for the command in question; 0 if its answer is small.
        """
        sessions, share = store.sessions, _LARGE_SHARE if own_bytes else 1
        total_bytes, held_bytes = sessions.size_bytes, sessions.bytes_in(namespace.number)
        if own_bytes:
            total_bytes += self._reserved_bytes - own_bytes
            held_bytes += self._reserved[namespace.name] - own_bytes
        if total_bytes >= self._full_at_bytes + share * self._growth_bytes:
            return False
        if total_bytes < share * self._bound_bytes:
            return True
        if (namespaces := store.accounts.namespace_count) > 1:
            return held_bytes < share * self._bound_bytes / namespaces
        # No parts are kept for others, so small answers can use that room. They then do not count against large ones.
        large_bytes = sessions.large_bytes + self._reserved_bytes - own_bytes if own_bytes else 0
        return total_bytes < 2 * self._bound_bytes and large_bytes < share * self._bound_bytes


def _error(store: Store) -> LimitReached:
    may_forget = store.feature_level < BOUNDS_LEVEL and store.sessions.large_bytes > store.sessions.size_bytes / 4
    advice = f"; with 'raftkv feature-level {BOUNDS_LEVEL}', fewer are kept" if may_forget else ""
    return LimitReached(
        "the answers that are kept for repeated writes have used their part of the memory (limits.maxMemoryBytes) "
        f"until their sessions expire (limits.sessionTTL){advice}"
    )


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
