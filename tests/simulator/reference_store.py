"""The reference store: a simple and slow implementation of the state machine.

It copies all records for every revision and searches them from end to end, so that it cannot have the same bugs as
:mod:`raftkv.kvstore`. Tests compare a store with it step by step, and the simulator applies the log of a whole cluster
to it (:mod:`tests.simulator.log_replay`).
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack

from raftkv.kvstore import commands
from raftkv.kvstore.commands import Command, Result

Row = tuple[bytes, int, int, int, int]  #: value, create revision, mod revision, version, lease
Rows = dict[bytes, Row]
Write = tuple[bytes, bytes | None, int]  #: key, value (``None`` deletes), lease (-1 keeps it)

# What a lease was created for.
BY_REQUEST = "request"
OF_KEY = "key"  #: a put with a time to live
OF_LOCK = "lock"

_NOTHING = (None, 0, 0, 0, 0)


class Refusal(Exception):
    """A transaction is refused; the result is the only argument."""


@dataclass(slots=True, kw_only=True)
class ReferenceTicket:
    """A place in the queue of a lock; the first one holds the lock.

    :ivar token: 0 while waiting.
    :ivar lease: 0 if it is created together with the token.
    :ivar ttl_ms: duration of a lease that is created.
    :ivar deadline_ms: end of the wait.
    :ivar key: set to ``value`` when the lock is acquired; ``b""`` for none.
    """

    number: int
    token: int = 0
    lease: int
    ttl_ms: int
    deadline_ms: int
    key: bytes
    value: bytes
    label: bytes


class ReferenceStore:
    """The state of the reference store.

    :ivar records: value and revisions of every key.
    :ivar past: by revision, all records; compacted revisions are kept.
    :ivar order: by revision, the changed keys in order.
    :ivar leases: by lease, its duration, its end in cluster time, and what it was created for.
    :ivar sessions: by client, the time of its last write and the kept results by sequence number.
    :ivar queues: by lock, its tickets.
    :ivar last_number: of leases and tickets.
    :ivar feature_level: in use.
    :ivar alarms: member and type of each alarm.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.compact_revision = 0
        self.cluster_time_ms = 0
        self.records: Rows = {}
        self.past: dict[int, Rows] = {0: {}}
        self.order: dict[int, list[bytes]] = {}
        self.leases: dict[int, tuple[int, int, str]] = {}
        self.sessions: dict[bytes, tuple[int, dict[int, tuple[bytes, Result]]]] = {}
        self.queues: dict[bytes, list[ReferenceTicket]] = {}
        self.last_number = 0
        self.feature_level = 0
        self.alarms: set[tuple[int, int]] = set()

    def apply(self, cluster_time_ms: int, batch: Sequence[Command]) -> list[Result]:
        """Apply the commands of one entry and return their results."""
        self.cluster_time_ms = max(self.cluster_time_ms, cluster_time_ms)
        return [self._command(command) for command in batch]

    def lease_keys(self, lease: int) -> list[bytes]:
        """Return the keys of a lease in order."""
        return [key for key, row in sorted(self.records.items()) if row[4] == lease]

    def used_leases(self) -> set[int]:
        """Return the leases that a key or a ticket uses."""
        tickets = (ticket.lease for queue in self.queues.values() for ticket in queue)
        return {*(row[4] for row in self.records.values()), *tickets}

    def next_deadline_ms(self) -> int | None:
        """Return the next time at which a lease or a wait ends."""
        waits = [ticket.deadline_ms for queue in self.queues.values() for ticket in queue if not ticket.token]
        return min([*waits, *(end for _, end, _ in self.leases.values())], default=None)

    # -- reads ---------------------------------------------------------------------------------------------------

    def range(self, start: bytes, end: bytes | None, revision: int | None = None) -> list[tuple[bytes, Row]]:
        """Return a range in order, at a revision."""
        return in_range(self.records if revision is None else self.past[revision], start, end)

    def changes(self, revision: int) -> list[tuple[bytes, Row | None, Row | None]]:
        """Return the changes of a revision: key, new record and old record."""
        before, after = self.past[revision - 1], self.past[revision]
        return [(key, after.get(key), before.get(key)) for key in self.order[revision]]

    def is_alive(self, lease: int) -> bool:
        """Return whether a lease exists and has not expired."""
        return lease in self.leases and self.leases[lease][1] > self.cluster_time_ms

    # -- writes --------------------------------------------------------------------------------------------------

    def commit(self, writes: Iterable[Write], always: bool = False) -> int:
        """Write keys in one revision, and return the number of changed keys; without a change, there is no revision.

        :param always: create a revision even without a change.
        """
        changed = []
        before = self.records
        after = before.copy()
        for key, value, lease in writes:
            old = before.get(key)
            if value is not None:
                _, created, _, version, had = old or (b"", self.revision + 1, 0, 0, 0)
                after[key] = (value, created, self.revision + 1, version + 1, had if lease == -1 else lease)
            elif old is None:
                continue
            else:
                del after[key]
            changed.append(key)
        if changed or always:
            self.revision += 1
            self.records = after
            self.past[self.revision] = after
            self.order[self.revision] = changed
            self.forget_unused_leases()
        return len(changed)

    def forget_unused_leases(self) -> None:
        """End the leases that were created for a key that is gone."""
        used = self.used_leases()
        self.leases = {n: lease for n, lease in self.leases.items() if lease[2] != OF_KEY or n in used}

    def delete(self, key: bytes, expect: int = commands.ANY) -> Result:
        """Apply a ``DELETE``."""
        if not self.holds(key, expect):
            return self.failed(key)
        deleted = self.commit([(key, None, 0)])
        return (commands.OK, self.revision, bool(deleted))

    def delete_range(self, start: bytes, end: bytes) -> Result:
        """Apply a ``DELETE_RANGE``."""
        deleted = self.commit([(key, None, 0) for key, _ in self.range(start, end)])
        return (commands.OK, self.revision, deleted)

    def holds(self, key: bytes, expect: int) -> bool:
        """Return whether a condition is met."""
        mod_revision = self.records[key][2] if key in self.records else 0
        if expect == commands.ANY:
            return True
        if expect == commands.EXISTS:
            return mod_revision > 0
        return mod_revision == expect

    def failed(self, key: bytes) -> Result:
        """Return the result of a write whose condition is not met."""
        return (commands.PRECONDITION_FAILED, self.records[key][2] if key in self.records else 0)

    def increment(self, key: bytes, by: int, ttl_ms: int = 0) -> Result:
        """Apply an ``INCREMENT``."""
        answer = self.transaction(commands.transaction([], [commands.increment(key, by, ttl_ms)]))
        if answer[0] != commands.OK:
            return answer
        _, revision, _, ((_, *found),) = answer
        return (commands.OK, revision, *found)

    def compact(self, revision: int) -> Result:
        """Apply a ``COMPACT``; no memory is freed."""
        if revision > self.revision:
            return (commands.FUTURE_REVISION, self.revision)
        if revision < self.compact_revision:
            return (commands.COMPACTED, self.compact_revision)
        self.compact_revision = revision
        return (commands.OK, revision)

    # -- transactions --------------------------------------------------------------------------------------------

    def transaction(self, command: Command) -> Result:
        """Apply a ``TXN``: all operations are staged first, and then written together."""
        staged = Staged(rules=_compare if len(command) == 5 else _compare_as_etcd)
        leases, last_number = dict(self.leases), self.last_number
        try:
            succeeded, results = self._branch(command, staged)
        except Refusal as refusal:
            self.leases, self.last_number = leases, last_number
            answer: Result = refusal.args[0]
            return answer
        self.commit(staged.writes.values())
        return (commands.OK, self.revision, succeeded, results)

    def _branch(self, command: Command, staged: Staged) -> tuple[bool, Result]:
        _, _, compares, success, failure, *_ = command
        rows = self.records if staged.has_etcd_rules else self._with(staged)
        succeeded = all(staged.rules(rows, *compare) for compare in compares)
        return succeeded, tuple(self._operation(op, staged) for op in (success if succeeded else failure))

    def _with(self, staged: Staged) -> Rows:
        """Return the records as they would be after the staged writes."""
        if not staged.writes:
            return self.records
        trial = ReferenceStore()
        trial.records, trial.revision = self.records, self.revision
        trial.commit(staged.writes.values())
        return trial.records

    def _operation(self, operation: Command, staged: Staged) -> Result:
        rows = self._with(staged)
        match operation:
            case (commands.PUT, 0, key, value, *rest):
                expect, lease = (*rest, commands.ANY, 0)[:2] if len(rest) != 1 else (rest[0], 0)
                if lease > 0 and not self.is_alive(lease):
                    raise Refusal((commands.LEASE_NOT_FOUND, lease))
                staged.refuse_twice(key)
                if expect == commands.EXISTS and key not in rows:
                    raise Refusal((commands.PRECONDITION_FAILED, 0))
                staged.writes[key] = (key, rows[key][0] if value is None else value, lease)
                return (commands.PUT,)
            case (commands.INCREMENT, 0, key, by, *rest):
                return self._increment(key, by, rest[0] if rest else 0, rows, staged)
            case (commands.DELETE, 0, key):
                if key in rows or (key in staged.writes and not staged.has_etcd_rules):
                    staged.delete(key)
                return (commands.DELETE, key in rows)
            case (commands.DELETE_RANGE, 0, start, end, *flags):
                found = in_range(rows, start, end)
                for key, row in found:
                    if flags:
                        staged.read(key, row)
                    staged.delete(key)
                return (commands.DELETE_RANGE, len(found), *([tuple(found)] if flags else []))
            case (commands.GET, 0, key, *revision):
                return (commands.GET, self._rows_at(rows, *revision).get(key))
            case (commands.RANGE, 0, start, end, limit, flags, *rest):
                found = in_range(self._rows_at(rows, *rest[:1]), start, end)
                if flags & commands.COMPLETE:
                    return _complete_range(found, limit, flags, staged, *rest[1:])
                return _range(found, limit, flags)
            case (commands.TXN, 0, _, _, _):
                return (commands.TXN, *self._branch(operation, staged))
        raise AssertionError(operation)

    def _increment(self, key: bytes, by: int, ttl_ms: int, rows: Rows, staged: Staged) -> Result:
        value = rows[key][0] if key in rows else b"0"
        if not all(48 <= c <= 57 for c in value.removeprefix(b"-")) or not value.removeprefix(b"-"):
            raise Refusal((commands.NOT_A_NUMBER,))
        total = int(value) + by
        if not -(2**63) <= total < 2**63:
            raise Refusal((commands.OUT_OF_RANGE,))
        staged.refuse_twice(key)
        lease = rows[key][4] if key in rows else 0
        if key not in rows and ttl_ms:
            lease = self._begin(ttl_ms, OF_KEY)
        staged.writes[key] = (key, str(total).encode(), lease)
        return (commands.INCREMENT, total, *([lease] if ttl_ms else []))

    def _rows_at(self, rows: Rows, revision: int = 0) -> Rows:
        if not revision:
            return rows
        if revision > self.revision:
            raise Refusal((commands.FUTURE_REVISION, self.revision))
        if revision < self.compact_revision:
            raise Refusal((commands.COMPACTED, self.compact_revision))
        return self.past[revision]

    # -- commands ------------------------------------------------------------------------------------------------

    def _command(self, command: Command) -> Result:
        match command:
            case (commands.EXPIRE_SESSIONS, before_ms):
                idle = [client for client, (last_ms, _) in self.sessions.items() if last_ms < before_ms]
                for client in idle:
                    del self.sessions[client]
                return (commands.OK, len(idle))
            case (commands.FORGET_ANSWERS, client, keep_bytes):
                return self._forget_answers(client, keep_bytes)
            case (commands.EXPIRE, limit):
                return self._expire(limit)
            case (commands.SET_FEATURE_LEVEL, level):
                return self._set_feature_level(level)
            case (commands.SET_ALARM, member, alarm, active):
                before = len(self.alarms)
                self.alarms = self.alarms | {(member, alarm)} if active else self.alarms - {(member, alarm)}
                return (commands.OK, len(self.alarms) != before)
            case (commands.SESSION, client, sequence, fingerprint, inner):
                return self._in_session(client, sequence, fingerprint, inner)
        return self._write(command)

    def _write(self, command: Command) -> Result:
        match command:
            case (commands.PUT, 0, key, value, *rest):
                return self._put(key, value, *rest)
            case (commands.DELETE, 0, key, *rest):
                return self.delete(key, *rest)
            case (commands.DELETE_RANGE, 0, start, end):
                return self.delete_range(start, end)
            case (commands.DELETE_RANGE, 0, _, _, _):
                answer = self.transaction(commands.transaction([], [command]))
                return (*answer[:2], *answer[3][0][1:]) if answer[0] == commands.OK else answer
            case (commands.INCREMENT, 0, key, by, *ttl_ms):
                return self.increment(key, by, *ttl_ms)
            case (commands.TXN, 0, _, _, _, *_):
                return self.transaction(command)
            case (commands.COMPACT, 0, revision):
                return self.compact(revision)
        return self._lease_or_lock(command)

    def _lease_or_lock(self, command: Command) -> Result:
        match command:
            case (commands.GRANT, 0, ttl_ms, *chosen):
                return self._grant(ttl_ms, *chosen)
            case (commands.KEEPALIVE, 0, lease):
                return self._keep_alive(lease)
            case (commands.REVOKE, 0, lease):
                if not self.is_alive(lease):
                    return (commands.LEASE_NOT_FOUND, lease)
                deleted = self._end(lease)
                return (commands.OK, self.revision, deleted)
            case (commands.LOCK, 0, name, lease, ttl_ms, wait_ms, key, value, label, _):
                return self._lock(name, lease, ttl_ms, wait_ms, key or b"", value, label)
            case (commands.LOCK, 0, name, lease, ttl_ms, wait_ms, *shown):
                return self._lock(name, lease, ttl_ms, wait_ms, *(shown or (b"", b"")))
            case (commands.UNLOCK, 0, name, token, number):
                return self._unlock(name, token, number)
            case (commands.FENCED, 0, name, token, inner):
                queue = self.queues.get(name)
                if not queue or not self.is_alive(queue[0].lease):
                    return (commands.LOCK_NOT_HELD, 0)
                if queue[0].token != token:
                    return (commands.LOCK_NOT_HELD, queue[0].token)
                return self._write(inner)
        raise AssertionError(command)

    def _put(
        self, key: bytes, value: bytes | None, expect: int = commands.ANY, lease: int = 0, ttl_ms: int = 0
    ) -> Result:
        if not self.holds(key, expect):
            return self.failed(key)
        if value is None:
            value = self.records[key][0]
        if ttl_ms:
            lease = self._begin(ttl_ms, BY_REQUEST)
            self.commit([(key, value, lease)])
            self.leases[lease] = (*self.leases[lease][:2], OF_KEY)
            return (commands.OK, self.revision, lease)
        if lease > 0 and not self.is_alive(lease):
            return (commands.LEASE_NOT_FOUND, lease)
        self.commit([(key, value, lease)])
        return (commands.OK, self.revision)

    # -- leases --------------------------------------------------------------------------------------------------

    def _grant(self, ttl_ms: int, lease: int = 0) -> Result:
        if not lease:
            return (commands.OK, self._begin(ttl_ms, BY_REQUEST))
        if self.is_alive(lease) or lease in (ticket.number for queue in self.queues.values() for ticket in queue):
            return (commands.LEASE_EXISTS, lease)
        if lease in self.leases:
            self._end(lease)
        self.leases[lease] = (ttl_ms, self.cluster_time_ms + ttl_ms, BY_REQUEST)
        return (commands.OK, lease)

    def _begin(self, ttl_ms: int, made_for: str) -> int:
        number = self._next_number()
        self.leases[number] = (ttl_ms, self.cluster_time_ms + ttl_ms, made_for)
        return number

    def _next_number(self) -> int:
        self.last_number = min({*range(self.last_number + 1, self.last_number + len(self.leases) + 2)} - {*self.leases})
        return self.last_number

    def _keep_alive(self, lease: int) -> Result:
        if not self.is_alive(lease):
            return (commands.LEASE_NOT_FOUND, lease)
        ttl_ms, _, made_for = self.leases[lease]
        self.leases[lease] = (ttl_ms, self.cluster_time_ms + ttl_ms, made_for)
        return (commands.OK, ttl_ms)

    def _end(self, lease: int) -> int:
        deleted = self.commit([(key, None, 0) for key in self.lease_keys(lease)])
        self.leases.pop(lease, None)
        held = [(t.number, name) for name, queue in self.queues.items() for t in queue if t.lease == lease]
        for number, name in sorted(held):
            self._leave(name, number)
        return deleted

    def _expire(self, limit: int) -> Result:
        ended = 0
        while ended < limit and (due := self._due()):
            due[0]()
            ended += 1
        return (commands.OK, ended, bool(self._due()))

    def _due(self) -> list[Callable[[], object]]:
        """Return functions that end expired waits and leases, in order."""
        now = self.cluster_time_ms
        waits = sorted(
            (ticket.deadline_ms, ticket.number, name)
            for name, queue in self.queues.items()
            for ticket in queue
            if not ticket.token and ticket.deadline_ms <= now
        )
        ends = sorted((end, number) for number, (_, end, _) in self.leases.items() if end <= now)
        return [
            *(lambda name=name, number=number: self._leave(name, number) for _, number, name in waits),
            *(lambda number=number: self._end(number) for _, number in ends),
        ]

    # -- locks ---------------------------------------------------------------------------------------------------

    def _lock(
        self, name: bytes, lease: int, ttl_ms: int, wait_ms: int, key: bytes, value: bytes, label: bytes = b""
    ) -> Result:
        if lease and not self.is_alive(lease):
            return (commands.LEASE_NOT_FOUND, lease)
        self._evict(name)
        queue = self.queues.setdefault(name, [])
        for ticket in queue:
            if lease and ticket.lease == lease:
                return (commands.OK, ticket.token, lease, ticket.number)
        if queue and not wait_ms:
            return (commands.LOCK_HELD, queue[0].token)
        deadline_ms = self.cluster_time_ms + wait_ms
        queue.append(
            ReferenceTicket(
                number=self._next_number(),
                lease=lease,
                ttl_ms=ttl_ms,
                deadline_ms=deadline_ms,
                key=key,
                value=value,
                label=label,
            )
        )
        if len(queue) > 1:
            return (commands.OK, 0, lease, self.last_number)
        self._take(name)
        return (commands.OK, queue[0].token, queue[0].lease, queue[0].number)

    def _unlock(self, name: bytes, token: int, number: int) -> Result:
        self._evict(name)
        queue = self.queues.get(name, [])
        holder = queue[0].token if queue else 0
        if token and token != holder:
            return (commands.LOCK_NOT_HELD, holder)
        if number and number not in [ticket.number for ticket in queue]:
            return (commands.LOCK_NOT_HELD, holder)
        if not queue:
            return (commands.OK, self.revision, False)
        self._leave(name, number or queue[0].number)
        return (commands.OK, self.revision, True)

    def _evict(self, name: bytes) -> None:
        while self.queues.get(name) and not self.is_alive(self.queues[name][0].lease):
            self._end(self.queues[name][0].lease)

    def _take(self, name: bytes) -> None:
        ticket = self.queues[name][0]
        if not ticket.lease:
            ticket.lease = ticket.number
            self.leases[ticket.number] = (ticket.ttl_ms, self.cluster_time_ms + ticket.ttl_ms, OF_LOCK)
        self.commit([(ticket.key, ticket.value, ticket.lease)] if ticket.key else [], always=True)
        ticket.token = self.revision

    def _leave(self, name: bytes, number: int) -> None:
        queue = self.queues.get(name, [])
        for ticket in [ticket for ticket in queue if ticket.number == number]:
            queue.remove(ticket)
            if ticket.token:
                self._free(name, ticket)
        self.forget_unused_leases()

    def _free(self, name: bytes, ticket: ReferenceTicket) -> None:
        if ticket.key in self.records and self.records[ticket.key][4] == ticket.lease:
            self.commit([(ticket.key, None, 0)])
        if ticket.lease == ticket.number and self.leases.get(ticket.number, (0, 0, ""))[2] == OF_LOCK:
            self._end(ticket.number)
        queue = self.queues[name]
        while queue and not queue[0].token:
            waiting = queue[0]
            if waiting.deadline_ms > self.cluster_time_ms and (not waiting.lease or self.is_alive(waiting.lease)):
                self._take(name)
            else:
                del queue[0]

    # -- the feature level -------------------------------------------------------------------------------------

    def _set_feature_level(self, level: int) -> Result:
        names = []
        if any(lease > self.last_number for lease in self.leases):
            names.append("leases with chosen ids")
        if self.alarms:
            names.append("alarms")
        if names and level == 0:
            return (commands.FEATURES_IN_USE, tuple(names))
        if level < 4 <= self.feature_level:
            readable = [rows for revision, rows in self.past.items() if revision >= self.compact_revision]
            names_seen = {key[5:] if key[:1] == b"\xff" else key for rows in (self.records, *readable) for key in rows}
            if any(key.decode("utf-8", "ignore").encode() != key for key in names_seen):
                return (commands.FEATURES_IN_USE, ("binary keys (delete them, then compact the history)",))
        if level < 4:
            for queue in self.queues.values():
                for ticket in queue:
                    ticket.label = b""
        self.feature_level = level
        return (commands.OK, level)

    # -- sessions ------------------------------------------------------------------------------------------------

    def _in_session(self, client: bytes, sequence: int, fingerprint: bytes, inner: Command) -> Result:
        _, answers = self.sessions.get(client, (0, {}))
        self.sessions[client] = (self.cluster_time_ms, answers)
        if answers and sequence <= max(answers) - commands.SESSION_WINDOW:
            return (commands.SEQUENCE_TOO_OLD,)
        if sequence not in answers:
            result = self._write(inner)
            answers[sequence] = (fingerprint, _kept(result))
            for old in [each for each in answers if each <= max(answers) - commands.SESSION_WINDOW]:
                del answers[old]
            return result
        known, answer = answers[sequence]
        return answer if known == fingerprint else (commands.SEQUENCE_REUSED,)

    def _forget_answers(self, client: bytes, keep_bytes: int) -> Result:
        _, answers = self.sessions.get(client, (0, {}))
        later_bytes = count = 0
        for sequence, (fingerprint, answer) in sorted(answers.items(), reverse=True):
            size_bytes = len(fingerprint + msgpack.packb(answer))
            if size_bytes > commands.SMALL_ANSWER_BYTES and (later_bytes := later_bytes + size_bytes) > keep_bytes:
                answers[sequence] = (fingerprint, (commands.ANSWER_NOT_KEPT, answer[1]))
                count += 1
        return (commands.OK, count)


def in_range(rows: Rows, start: bytes, end: bytes | None) -> list[tuple[bytes, Row]]:
    """Return the records of a range in order; an empty end stands for no end."""
    return [(key, rows[key]) for key in sorted(rows) if key >= start and (not end or key < end)]


def _range(found: list[tuple[bytes, Row]], limit: int, flags: int) -> Result:
    if flags & commands.COUNT_ONLY:
        return (commands.RANGE, (), len(found), None)
    if flags & commands.REVERSE:
        found.reverse()
    count, following, shown, size = len(found), None, found[:0], 0
    for key, row in found:
        if len(shown) == limit or size >= commands.MAX_RANGE_BYTES:
            following = shown[-1][0] if flags & commands.REVERSE else key
            break
        shown.append((key, row))
        size += len(key) + len(row[0])
    if flags & commands.KEYS_ONLY:
        shown = [(key, (b"", *row[1:])) for key, row in shown]
    return (commands.RANGE, tuple(shown), count, following)


def _compare(rows: Rows, target: int, operator: int, key: bytes, end: bytes | None, operand: Any) -> bool:
    found = [rows.get(key, _NOTHING)] if end is None else [row for _, row in in_range(rows, key, end)]
    compare: Callable[[Any], bool] = {
        commands.EQUAL: lambda field: bool(field == operand),
        commands.NOT_EQUAL: lambda field: bool(field != operand),
        commands.LESS: lambda field: field is not None and operand is not None and field < operand,
        commands.GREATER: lambda field: field is not None and operand is not None and field > operand,
    }[operator]
    return all(compare(row[target]) for row in found)


def _compare_as_etcd(rows: Rows, target: int, operator: int, key: bytes, end: bytes | None, operand: Any) -> bool:
    found = in_range(rows, key, key + b"\0" if end is None else end)
    if not found and target == commands.TARGET_VALUE:
        return False
    fields = [row[target] for _, row in found] or [0]
    signs = {2 if operand is None else (field > operand) - (field < operand) for field in fields}
    allowed = {commands.EQUAL: {0}, commands.NOT_EQUAL: {-1, 1, 2}, commands.LESS: {-1}, commands.GREATER: {1}}
    return signs <= allowed[operator]


def _complete_range(
    found: list[tuple[bytes, Row]], limit: int, flags: int, staged: Staged, sort_by: int = -1, *bounds: int
) -> Result:
    count = len(found)
    if flags & commands.COUNT_ONLY:
        return (commands.RANGE, (), count, None)
    low_mod, high_mod, low_create, high_create = bounds or (0, 0, 0, 0)
    found = [
        (key, row)
        for key, row in found
        if low_mod <= row[2] <= (high_mod or row[2]) and low_create <= row[1] <= (high_create or row[1])
    ]
    found.sort(key=lambda item: item[0] if sort_by == -1 else item[1][sort_by], reverse=bool(flags & commands.REVERSE))
    if flags & commands.KEYS_ONLY:
        found = [(key, (b"", *row[1:])) for key, row in found]
    shown = found[:limit] if limit else found
    for key, row in shown:
        staged.read(key, row)
    return (commands.RANGE, tuple(shown), count, len(shown) < len(found))


@dataclass(slots=True, kw_only=True)
class Staged:
    """The changes of a transaction that is being executed.

    :ivar rules: evaluates a compare.
    :ivar writes: by key.
    :ivar read_bytes: size of complete ranges and deleted records.
    """

    rules: Callable[..., bool]
    writes: dict[bytes, Write] = field(default_factory=dict)
    read_bytes: int = 0

    @property
    def has_etcd_rules(self) -> bool:
        return self.rules is _compare_as_etcd

    def refuse_twice(self, key: bytes) -> None:
        if key in self.writes:
            raise Refusal((commands.TRANSACTION_REFUSED,))

    def delete(self, key: bytes) -> None:
        self.refuse_twice(key)
        self.writes[key] = (key, None, 0)

    def read(self, key: bytes, row: Row) -> None:
        self.read_bytes += len(key) + len(row[0]) + commands.RECORD_BYTES
        if self.read_bytes > commands.MAX_READ_BYTES:
            raise Refusal((commands.ANSWER_TOO_LARGE,))


def _kept(result: Result) -> Result:
    """Return the result for a repeat of a write; large ones are not kept."""
    is_large = len(msgpack.packb(result)) > commands.MAX_KEPT_ANSWER_BYTES
    return (commands.ANSWER_NOT_KEPT, result[1]) if is_large else result
