"""Checks whether a single store that executes one operation at a time could have produced a history.

The search is that of Wing and Gong (1993), with Lowe's memoisation of visited configurations (2017). It runs for each
key alone, since linearizability is local (Herlihy and Wing 1990). :mod:`tests.simulator.key_model` defines what an
operation does. :func:`check_revisions` checks across keys, without a search, that all revisions come from one counter
that follows real time. Operations on several keys are checked by their position in the log, in
:mod:`tests.simulator.consistency_checks`.

Stale reads need not be linearizable and are left out, except for the revisions that they return.

An operation of unknown outcome may take effect at any time after its invocation, or never. Failed reads, and writes
that were certainly not applied, are ignored; if such a write is visible nevertheless, no order explains who read it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from tests.simulator.history import ClientOperation, OperationHistory, OperationOutcome
from tests.simulator.key_model import EMPTY, KeyState, revision_taken, step

DEFAULT_BUDGET: Final = 300_000  #: largest number of configurations in the search for one key

_NEVER: Final = 1 << 62
_FREE: Final = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of a check.

    :ivar linearizable: whether there is an order for every key.
    :ivar gave_up: whether the search reached its limit, which counts as a failure.
    :ivar key: the key without an order; ``None`` if there is none.
    :ivar reason: the failure with the operations of that key; empty if there is none.
    :ivar steps: number of visited configurations.
    """

    linearizable: bool
    gave_up: bool = False
    key: bytes | None = None
    reason: str = ""
    steps: int = 0


def check_history(history: OperationHistory, *, budget: int = DEFAULT_BUDGET) -> Verdict:
    """Check every key of a history, then the revisions across keys.

    :param budget: largest number of configurations for each key.
    """
    steps = 0
    for operations in history.by_key().values():
        verdict = check_key(operations, budget=budget)
        steps += verdict.steps
        if not verdict.linearizable:
            return verdict
    problem = check_revisions(history)
    return Verdict(linearizable=not problem, reason=problem, steps=steps)


def check_key(operations: Sequence[ClientOperation], *, budget: int = DEFAULT_BUDGET) -> Verdict:
    """Check the operations of one key, given in order of invocation."""
    kept = [operation for operation in operations if _is_relevant(operation)]
    search = _Search(kept, budget)
    linearizable = search.run()
    if linearizable:
        return Verdict(linearizable=True, steps=search.steps)
    key = operations[0].key
    found = "the search gave up" if search.gave_up else "no order explains the operations"
    story = "\n".join(f"  {operation}" for operation in kept)
    reason = f"{found} on key {key!r}; stuck before {search.deepest}:\n{story}"
    return Verdict(linearizable=False, gave_up=search.gave_up, key=key, reason=reason, steps=search.steps)


def check_revisions(operations: Iterable[ClientOperation]) -> str:
    """Check across keys that each revision has one write, and that revisions grow in real time.

    :return: the first contradiction; empty if there is none.
    """
    answered = [each for each in operations if each.outcome is OperationOutcome.OK and each.is_plain]
    return _one_write_for_each_revision(answered) or _revisions_follow_real_time(answered)


def _one_write_for_each_revision(answered: list[ClientOperation]) -> str:
    """Find a revision that belongs to two different writes."""
    claims: dict[int, tuple[bytes, bytes | None]] = {}
    writers: dict[int, ClientOperation] = {}
    for operation in answered:
        revision, value = 0, None
        if operation.kind == "get" and operation.record is not None:
            value, _, revision, _, _ = operation.record
        elif operation.kind != "get" and (revision := revision_taken(operation)):
            value = operation.value if operation.kind == "put" else None
            if revision in writers:
                return f"two writes were given revision {revision}: {writers[revision]} and {operation}"
            writers[revision] = operation
        if revision and claims.setdefault(revision, (operation.key, value)) != (operation.key, value):
            return f"revision {revision} is {claims[revision]} elsewhere, but {operation}"
    return ""


def _revisions_follow_real_time(answered: list[ClientOperation]) -> str:
    """Find a write whose revision is smaller than one that had been seen before it was invoked."""
    # Walk through the events in order, with the largest revision that a client has seen so far.
    events: list[tuple[int, bool, ClientOperation]] = []
    for operation in answered:
        if operation.kind != "get" and revision_taken(operation):
            events.append((operation.invoked, False, operation))
        if operation.returned is not None:
            events.append((operation.returned, True, operation))
    events.sort(key=lambda event: event[0])
    newest, seen_by = 0, None
    seen_before: dict[int, tuple[int, ClientOperation | None]] = {}
    for _, is_return, operation in events:
        if not is_return:
            seen_before[operation.number] = (newest, seen_by)
            continue
        if (taken := revision_taken(operation)) and operation.number in seen_before:
            known, witness = seen_before[operation.number]
            if taken <= known:
                return f"revision {taken} was created after {known} had been seen: {operation}, {witness}"
        if (revision := _revision_seen(operation)) > newest:
            newest, seen_by = revision, operation
    return ""


def _revision_seen(operation: ClientOperation) -> int:
    """Return a revision that the store had reached when an operation returned."""
    if operation.kind == "get":
        return int(operation.record[2]) if operation.record is not None else 0
    return int(operation.result[1]) if operation.result is not None else 0


def _is_relevant(operation: ClientOperation) -> bool:
    if operation.consistency == "stale":
        return False  # it may return any past value
    if operation.outcome is OperationOutcome.OK:
        return True
    return operation.outcome is OperationOutcome.UNKNOWN and operation.kind != "get"


class _Search:
    """A depth-first search for an order of the operations of one key.

    Answered operations are in a doubly linked list of invocations and returns (Lowe's). Those of unknown outcome are
    optional. They are tried last, since the search would otherwise be exponential in their number.

    :ivar deepest: the first operation without a place in the longest order, for the report.
    """

    _HEAD: Final = 0

    def __init__(self, operations: Sequence[ClientOperation], budget: int) -> None:
        self._operations = operations
        self._budget = budget
        self._hints = _observed_revisions(operations)
        answered = [number for number, each in enumerate(operations) if each.outcome is OperationOutcome.OK]
        self._required = len(answered)
        self._optional = self._likeliest_first(operations)
        # Writes with known revisions can only come in this order.
        known = sorted((revision, number) for number in answered if (revision := revision_taken(operations[number])))
        self._rank = {number: rank for rank, (_, number) in enumerate(known)}
        self._ranked_done = 0
        events = [(operations[number].invoked, number, True) for number in answered]
        events += [(_return_position(operations[number]), number, False) for number in answered]
        events.sort()
        # Node 0 is the head; node i is events[i - 1].
        self._events = events
        self._next: list[int] = [*range(1, len(events) + 1), 0]
        self._previous: list[int] = [0, *range(len(events))]
        self._return_of = {number: place for place, (_, number, call) in enumerate(events, start=1) if not call}
        self.steps = 0
        self.gave_up = False
        self.deepest: ClientOperation | None = None

    def run(self) -> bool:
        """Return whether there is an order; sets :attr:`gave_up` if the search reaches its limit."""
        state, done, left = EMPTY, 0, self._required
        seen: set[tuple[int, KeyState]] = set()
        # The choices so far: previous state, previous set, node in the list (0 for an optional operation), and how many
        # optional operations were tried.
        trail: list[tuple[KeyState, int, int, int]] = []
        node, tried = self._next[self._HEAD], 0
        fewest_left = left + 1
        while left:
            choice = self._choose(state, done, node, tried, seen)
            if choice is None:
                if left < fewest_left:
                    fewest_left, self.deepest = left, self._blocking()
                if self.steps > self._budget:
                    self.gave_up = True
                    return False
                tried = _FREE
                while tried == _FREE:  # a free operation has no alternative
                    if not trail:
                        return False
                    state, done, chosen, tried = trail.pop()
                    if chosen:
                        self._put_back(chosen)
                        self._ranked_done -= self._events[chosen - 1][1] in self._rank
                        left += 1
                node = self._next[chosen] if chosen else self._first_return()
                continue
            after, bit, chosen, tried_now = choice
            trail.append((state, done, chosen, tried_now))
            state, done = after, done | bit
            if chosen:
                self._take_out(chosen)
                self._ranked_done += self._events[chosen - 1][1] in self._rank
                left -= 1
            node, tried = self._next[self._HEAD], 0
        return True

    def _choose(
        self, state: KeyState, done: int, node: int, tried: int, seen: set[tuple[int, KeyState]]
    ) -> tuple[KeyState, int, int, int] | None:
        """Find the next possible operation: from ``node`` on in the list, then among the optional ones."""
        events, operations = self._events, self._operations
        if not tried and node == self._next[self._HEAD] and (free := self._free(state)):
            bit = 1 << events[free - 1][1]
            if self._is_new(done | bit, state, seen):
                return state, bit, free, _FREE
            return None
        while events[node - 1][2]:
            number = events[node - 1][1]
            in_turn = self._rank.get(number, self._ranked_done) == self._ranked_done
            after = step(state, operations[number]) if in_turn else None
            if after is not None and self._is_new(done | 1 << number, after, seen):
                return after, 1 << number, node, 0
            node = self._next[node]
        horizon = events[node - 1][0]
        for position in range(tried, len(self._optional)):
            number = self._optional[position]
            operation = operations[number]
            if done >> number & 1 or operation.invoked > horizon:
                continue
            hint = self._hints.get(operation.value, 0) if operation.kind == "put" else 0
            after = step(state, operation, hint)
            if after is not None and self._is_new(done | 1 << number, after, seen):
                return after, 1 << number, 0, position + 1
        return None

    def _free(self, state: KeyState) -> int:
        """Return the node of an operation that is possible here and changes nothing; 0 for none.

        It can be placed at once: in any valid order, it could be moved to this place.
        """
        node = self._next[self._HEAD]
        while self._events[node - 1][2]:
            if step(state, self._operations[self._events[node - 1][1]]) == state:
                return node
            node = self._next[node]
        return 0

    def _is_new(self, done: int, state: KeyState, seen: set[tuple[int, KeyState]]) -> bool:
        self.steps += 1
        configuration = (done, state)
        if configuration in seen:
            return False
        seen.add(configuration)
        return True

    def _first_return(self) -> int:
        node = self._next[self._HEAD]
        while self._events[node - 1][2]:
            node = self._next[node]
        return node

    def _blocking(self) -> ClientOperation:
        return self._operations[self._events[self._first_return() - 1][1]]

    def _take_out(self, node: int) -> None:
        for each in (node, self._return_of[self._events[node - 1][1]]):
            self._next[self._previous[each]] = self._next[each]
            self._previous[self._next[each]] = self._previous[each]

    def _put_back(self, node: int) -> None:
        for each in (self._return_of[self._events[node - 1][1]], node):
            self._next[self._previous[each]] = each
            self._previous[self._next[each]] = each

    def _likeliest_first(self, operations: Sequence[ClientOperation]) -> list[int]:
        """Order the writes of unknown outcome: those with a value that was read come first."""
        optional = [number for number, each in enumerate(operations) if each.outcome is OperationOutcome.UNKNOWN]
        return sorted(optional, key=lambda number: operations[number].value not in self._hints)


def _return_position(operation: ClientOperation) -> int:
    """Return the position of the return; none if the result is only known from the log."""
    return _NEVER if operation.returned is None else operation.returned


def _observed_revisions(operations: Sequence[ClientOperation]) -> dict[bytes, int]:
    """Return the revisions that readers saw, for each value that only one put has written."""
    writers: dict[bytes, int] = {}
    for operation in operations:
        if operation.kind == "put":
            writers[operation.value] = writers.get(operation.value, 0) + 1
    return {
        operation.record[0]: operation.record[2]
        for operation in operations
        if operation.kind == "get" and operation.record is not None and writers.get(operation.record[0]) == 1
    }
