"""Strategies of Hypothesis that draw commands."""

from hypothesis import strategies as st

from raftkv.kvstore.commands import (
    ABSENT,
    ANY,
    EXISTS,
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
    put,
    range_of,
    revoke,
    transaction,
    unlock,
)

ALL_KEYS = (b"a", b"a/1", b"a/1/x", b"a/2", b"b", b"b/1", b"\xff")
KEYS = st.sampled_from(ALL_KEYS)
VALUES = st.sampled_from([b"", b"1", b"-7", b"9223372036854775807", b"x"])
EDGES = st.sampled_from([b"", b"a", b"a/", b"a/1", b"a0", b"b", b"\xff"])
RANGES = st.tuples(EDGES, EDGES)
NUMBERS = st.integers(1, 12)  # leases, tickets, revisions: some that are there, and some that are not
NAMES = st.sampled_from([b"l", b"m"])
TIMES = st.integers(1, 40)
EXPECTED = st.sampled_from([ANY, ANY, EXISTS, ABSENT]) | st.integers(1, 20)
PUTS = (
    st.builds(put, KEYS, VALUES, EXPECTED)
    | st.builds(put, KEYS, VALUES)
    | st.builds(lambda k, v, lease: put(k, v, lease=lease), KEYS, VALUES, st.just(-1) | NUMBERS)
    | st.builds(lambda k, v, ttl_ms: put(k, v, ttl_ms=ttl_ms), KEYS, VALUES, TIMES)
)
COMPARES = st.one_of(
    st.builds(compare, st.just(0), st.integers(0, 3), KEYS, VALUES | st.none()),
    st.builds(compare, st.integers(1, 4), st.integers(0, 3), KEYS, st.integers(0, 9)),
    st.builds(
        lambda target, operator, edges, operand: compare(target, operator, edges[0], operand, end=edges[1]),
        *(st.integers(1, 4), st.integers(0, 3), RANGES, st.integers(0, 9)),
    ),
)
READS = st.builds(get, KEYS, st.just(0) | st.integers(0, 25)) | st.builds(
    lambda edges, limit, flags, revision: range_of(edges[0], edges[1], limit, flags, revision),
    *(RANGES, st.integers(1, 4), st.integers(0, 7), st.just(0) | st.integers(0, 25)),
)
WRITES_IN_TXN = st.one_of(
    st.builds(put, KEYS, VALUES),
    st.builds(lambda k, v, lease: put(k, v, lease=lease), KEYS, VALUES, st.just(-1) | NUMBERS),
    st.builds(delete, KEYS),
    st.builds(lambda edges: delete_range(*edges), RANGES),
)
OPERATIONS = st.recursive(
    READS | WRITES_IN_TXN,
    lambda inner: st.builds(
        transaction, st.lists(COMPARES, max_size=1), st.lists(inner, max_size=2), st.lists(inner, max_size=2)
    ),
    max_leaves=4,
)
TRANSACTIONS = st.builds(
    transaction, st.lists(COMPARES, max_size=2), st.lists(OPERATIONS, max_size=4), st.lists(OPERATIONS, max_size=4)
)
LOCKS = st.one_of(
    st.builds(lambda n, t, w: lock(n, ttl_ms=t, wait_ms=w), NAMES, TIMES, st.just(0) | TIMES),
    st.builds(lambda n, le, w: lock(n, lease=le, wait_ms=w), NAMES, NUMBERS, st.just(0) | TIMES),
    st.builds(lambda n, t, w, k: lock(n, ttl_ms=t, wait_ms=w, key=k, value=b"me"), NAMES, TIMES, TIMES, KEYS),
    st.builds(lambda n, le, w, k: lock(n, lease=le, wait_ms=w, key=k), NAMES, NUMBERS, TIMES, KEYS),
    st.builds(lambda n, t, k: unlock(n, token=t, ticket=k), NAMES, st.integers(0, 25), st.just(0) | NUMBERS),
    st.builds(unlock, NAMES),
)
TENURES = st.builds(grant, TIMES) | st.builds(keepalive, NUMBERS) | st.builds(revoke, NUMBERS) | LOCKS
PLAIN = st.one_of(
    PUTS,
    st.builds(delete, KEYS, EXPECTED),
    st.builds(lambda edges: delete_range(*edges), RANGES),
    st.builds(increment, KEYS, st.sampled_from([1, -1, 2**62])),
    st.builds(compact, st.integers(1, 30)),
    TENURES,
    TENURES,
    TRANSACTIONS,
    TRANSACTIONS,
)
FENCED = st.builds(fenced, NAMES, st.integers(0, 25), PUTS | TRANSACTIONS)
