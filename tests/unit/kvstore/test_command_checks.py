"""Checks of commands before they are proposed: all valid commands pass, and malformed ones fail."""

from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest, RaftKVError, TooLarge
from raftkv.kvstore import Store, command_checks
from raftkv.kvstore.command_checks import CommandChecker, CommandLimits, size_of, writes_of
from raftkv.kvstore.commands import (
    Command,
    compact,
    compare,
    delete,
    delete_range,
    fenced,
    get,
    grant,
    increment,
    keepalive,
    lock,
    pack_batch,
    put,
    range_of,
    revoke,
    transaction,
    unlock,
)
from tests import marks
from tests.support.property_tests import seeded
from tests.unit.kvstore.command_strategies import FENCED, PLAIN

SETTINGS = seeded(300)
LIMITS = CommandLimits(
    max_key_bytes=8,
    max_value_bytes=20,
    max_transaction_operations=4,
    max_transaction_bytes=50,
    min_lease_ttl_seconds=0.001,
    max_lease_ttl_seconds=5,
    max_lock_wait_seconds=60,
)
ODD = st.one_of(st.none(), st.booleans(), st.floats(), st.text(), st.just(()), st.just(-9), st.just(2**70), st.just({}))


class CheckingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.checker = CommandChecker(LIMITS)

    def refuse(self, command: Any, word: str, error: type[RaftKVError] = BadRequest) -> None:
        self.assertIn(word, str(self.assertRaises(error, self.checker.check, command)))

    def test_sizes(self) -> None:
        """A valid command passes, and the size of its keys and values is returned."""
        for command, size in (
            (put(b"key", b"value"), 8),
            (put(b"key", b"", lease=3), 3),
            (put(b"key", b"", ttl_ms=1), 3),
            (delete(b"key", 4), 3),
            (delete_range(b"", b""), 0),
            (increment(b"key", -(2**63)), 3),
            (compact(1), 0),
            (grant(5000), 0),
            (keepalive(1), 0),
            (revoke(1), 0),
            (lock(b"name", ttl_ms=1, wait_ms=60_000, key=b"k", value=b"v"), 6),
            (unlock(b"name"), 4),
            (fenced(b"name", 1, put(b"k", b"v")), 6),
            (transaction([compare(0, 0, b"k", b"v")], [put(b"k", b"v")], [get(b"k"), range_of(b"a", b"b", 1)]), 7),
        ):
            self.assertEqual((self.checker.check(command), size_of(command)), (size, size), command)

    def test_fields_are_named(self) -> None:
        """The message for a malformed command names the field."""
        for command, word in (
            (None, "malformed"),
            ((1,), "malformed"),
            ((1, 1, b"k", b"v"), "namespace"),
            ((1, 0, b"k", b"v", -1, 0, 1, 1), "malformed"),
            (put(b"", b""), "key"),
            (put(b"\xff", b""), "0xFF"),
            ((1, 0, b"k", b"v", -1, -2), "lease"),
            ((1, 0, b"k", b"v", -1, 1, 1), "lease"),
            (put(b"k", b"", ttl_ms=5001), "ttl"),
            (grant(0), "ttl"),
            (keepalive(0), "lease"),
            (compact(0), "revision"),
            (increment(b"k", 2**63), "by"),
            (lock(b"", ttl_ms=1), "name"),
            (lock(b"l"), "ttl"),
            (lock(b"l", ttl_ms=1, lease=1), "ttl"),
            (lock(b"l", ttl_ms=1, wait_ms=60_001), "wait"),
            (lock(b"l", ttl_ms=1, key=b"k", value=b"v")[:7], "value"),
            (unlock(b"l", token=-1), "token"),
            (fenced(b"l", 0, put(b"k", b"")), "token"),
            (fenced(b"l", 1, fenced(b"l", 1, put(b"k", b""))), "one lock"),
            ((8, 0, 1, (), ()), "compare"),
            (transaction([], [put(b"k", b"", 3)]), "condition"),
            (transaction([], [put(b"k", b"", ttl_ms=1)]), "condition"),
            (transaction([], [grant(1)]), "op"),
            (transaction([], [delete(b"k", 3)]), "op"),
            (transaction([], [get(b"k", -1)]), "revision"),
            (transaction([], [range_of(b"", b"", 0)]), "limit"),
            (transaction([], [range_of(b"", b"", 1001)]), "limit"),
            (transaction([], [range_of(b"", b"", 1, 16)]), "flags"),
            (transaction([(5, 0, b"k", None, 0)], []), "target"),
            (transaction([(1, 4, b"k", None, 0)], []), "op"),
            (transaction([(1, 0, b"k", None, b"x")], []), "value"),
            (transaction([(0, 0, b"k", None, 0)], []), "value"),
            (transaction([compare(1, 0, b"k", 0)] * 5, []), "limits.maxTransactionOperations"),
            (transaction([], [get(b"k")] * 2, [transaction([], [get(b"k")] * 2)]), "limits.maxTransactionOperations"),
        ):
            self.refuse(command, word)
        self.refuse(put(b"k" * 9, b""), "9 bytes", TooLarge)
        self.refuse(put(b"k", b"v" * 21), "21 bytes", TooLarge)
        self.refuse(transaction([], [put(b"%d" % n, b"v" * 20) for n in range(3)]), "63 bytes", TooLarge)

    def test_default_operations(self) -> None:
        """By default, there can be 1,024 operations and as many compares, but only 128 of each with a range."""
        self.patch(self.checker, "limits", CommandLimits())
        key, span = compare(1, 0, b"k", 0), compare(1, 0, b"k", 0, end=b"l")
        ranges = [range_of(b"a", b"b", 1)] * 127
        self.checker.check(transaction([key] * 896 + [span] * 128, [get(b"k")] * 896 + ranges, ranges[:1]))
        self.refuse(transaction([key] * 1025, []), "at most 1024")
        self.refuse(transaction([], [get(b"k")] * 1024, [get(b"k")]), "at most 1024")
        self.refuse(transaction([span] * 128, [transaction([span], [])]), "at most 128 with a range")
        self.refuse(transaction([], ranges, [ranges[0], delete_range(b"a", b"b")]), "at most 128 with a range")

    def test_given_operations(self) -> None:
        """A given limit also holds for ranges, even if it equals the default."""
        self.patch(self.checker, "limits", CommandLimits(max_transaction_operations=1024))
        self.checker.check(transaction([compare(1, 0, b"k", 0, end=b"l")] * 1024, [range_of(b"a", b"b", 1)] * 1024))
        self.refuse(transaction([], [get(b"k")] * 1025), "at most 1024")

    def test_depth(self) -> None:
        """The depth of nested transactions is limited."""
        self.patch(self.checker, "limits", CommandLimits())
        command = transaction([], [])
        for _ in range(7):
            command = transaction([], [command])
        self.checker.check(command)
        self.refuse(transaction([], [command]), "nested transactions")

    @marks.long
    @SETTINGS
    @given(PLAIN | FENCED)
    def test_what_is_let_in_can_be_applied(self, command: Command) -> None:
        """Every command that passes can be applied, or fails with a result, and never stops a node."""
        try:
            self.checker.check(command)
        except BadRequest, TooLarge:
            return
        Store().apply(1, pack_batch(0, 0, [command]))

    @marks.long
    @SETTINGS
    @given(PLAIN | FENCED, st.lists(st.integers(0, 6), max_size=4), ODD)
    def test_what_is_twisted_is_let_in_only_if_it_can_be_applied(
        self, command: Command, path: list[int], odd: Any
    ) -> None:
        """A command with any changed element is refused, unless the state machine can apply it."""
        twisted = replaced(command, path, odd)
        try:
            self.checker.check(twisted)
        except BadRequest, TooLarge:
            return
        Store().apply(1, pack_batch(0, 0, [twisted]))

    def test_what_is_cut_is_let_in_only_if_it_can_be_applied(self) -> None:
        """A truncated command is refused, unless the state machine can apply it."""
        let_in = 0
        operations = [(1, 0, b"a", b"v", -1, 1), get(b"b", 1), delete(b"c"), range_of(b"a", b"b", 1, 1, 1)]
        for command in (
            put(b"k", b"v", 0, ttl_ms=1000),
            put(b"k", b"v", 0, lease=1),
            delete(b"k", 1),
            (7, 0, b"a", b"b"),
            increment(b"k", 1),
            transaction([compare(0, 0, b"k", b"v", end=b"l")], operations, [transaction([], [delete(b"d")])]),
            compact(1),
            grant(1000),
            keepalive(1),
            revoke(1),
            lock(b"l", ttl_ms=1000, wait_ms=1, key=b"k", value=b"v"),
            unlock(b"l", token=1, ticket=1),
            fenced(b"l", 1, put(b"k", b"v", 0, ttl_ms=1000)),
        ):
            for cut in cuts(command):
                try:
                    self.checker.check(cut)
                except BadRequest:
                    continue
                let_in += 1
                Store().apply(1, pack_batch(0, 0, [cut]))
        self.assertGreater(let_in, 20)


def cuts(thing: Any) -> list[Any]:
    """Return what is left of a nested tuple that ends early, it or a tuple in it; itself comes last."""
    inner = [
        (*thing[:at], cut, *thing[at + 1 :])
        for at, part in enumerate(thing)
        if type(part) is tuple
        for cut in cuts(part)
    ]
    return inner + [thing[:length] for length in range(len(thing) + 1)]


def replaced(thing: Any, path: list[int], odd: Any) -> Any:
    """Return a nested tuple with the element at a path replaced, as far down as there is one."""
    if not path or type(thing) is not tuple or not thing:
        return odd
    at = path[0] % len(thing)
    return (*thing[:at], replaced(thing[at], path[1:], odd), *thing[at + 1 :])


NAMES = st.sampled_from([b"a", b"b", b"c", b"d"])
RANGES = st.tuples(st.sampled_from([b"", b"a", b"b", b"c"]), st.sampled_from([b"", b"b", b"c", b"d"]))
WRITES = st.builds(put, NAMES, st.just(b"")) | st.builds(delete, NAMES) | st.builds(lambda r: delete_range(*r), RANGES)
NESTED = st.recursive(
    WRITES | st.builds(get, NAMES),
    lambda inner: st.builds(
        lambda s, f: transaction([], s, f), st.lists(inner, max_size=3), st.lists(inner, max_size=3)
    ),
    max_leaves=6,
)


class OverlapTests(SynchronousTestCase):
    @marks.long
    @SETTINGS
    @given(st.builds(lambda operations: transaction([], operations), st.lists(NESTED, max_size=4)))
    def test_against_the_keys_themselves(self, command: Command) -> None:
        """A transaction is refused exactly if two operations of one list write the same key."""
        try:
            writes_of(command)
        except BadRequest:
            self.assertTrue(twice(command))
        else:
            self.assertFalse(twice(command))

    def test_branches(self) -> None:
        """Both lists of a transaction may write the same key; operations beside the transaction may not."""
        inner = transaction([], [put(b"a", b"")], [put(b"a", b"")])
        writes_of(transaction([], [inner, put(b"b", b"")]))
        for other in (put(b"a", b""), delete(b"a"), delete_range(b"", b"b"), inner):
            self.assertRaises(BadRequest, writes_of, transaction([], [inner, other]))
        self.assertRaises(BadRequest, command_checks.CommandChecker(LIMITS).check, transaction([], [delete(b"a")] * 2))


UNIVERSE = [b"", b"a", b"a0", b"b", b"c", b"c\x00", b"d", b"e"]


def written(operation: Command) -> set[bytes]:
    """Return the keys, of a small universe, that an operation may write."""
    match operation:
        case (1 | 2, 0, key, *_):
            return {key}
        case (7, 0, start, end):
            return {key for key in UNIVERSE if key >= start and (not end or key < end)}
        case (8, 0, _, success, failure):
            return set().union(*map(written, (*success, *failure)))
    return set()


def twice(operation: Command) -> bool:
    """Return whether a branch of an operation writes a key twice."""
    if operation[0] != 8:
        return False
    for operations in operation[3:5]:
        keys = [key for each in operations for key in written(each)]
        if len(keys) != len(set(keys)) or any(map(twice, operations)):
            return True
    return False
