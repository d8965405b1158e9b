"""Seeded logs whose commands visit many keys. Earlier releases can run this module, to compare their results."""

import hashlib
import random
from collections.abc import Iterator

from raftkv.kvstore import Store
from raftkv.kvstore import commands as c
from raftkv.kvstore.namespaces import Namespace, stored_command

KEYS = 700
TEAM = Namespace("team", 1)


def key_of(number: int) -> bytes:
    return b"k%04d" % number


def draw_range(rng: random.Random) -> tuple[bytes, bytes]:
    start = rng.randrange(KEYS // 2)
    return key_of(start), rng.choice((b"", key_of(start + 3), key_of(start + 40), key_of(start + 300)))


def draw_operation(rng: random.Random, store: Store) -> c.Operation:
    key, revision = key_of(rng.randrange(KEYS)), rng.choice((0, store.revision, max(store.revision - 4, 0)))
    order = {"sort_by": rng.randrange(-1, 5), "min_mod_revision": rng.choice((0, store.revision // 2))}
    return rng.choice(
        (
            c.put(key, b"t"),
            c.put(key, b"t", lease=rng.randrange(store.last_number + 2)),
            c.delete(key),
            c.get(key, revision),
            c.delete_range(*draw_range(rng)),
            c.delete_range(*draw_range(rng), c.PREVIOUS),
            c.range_of(*draw_range(rng), rng.choice((1, 8, 400)), rng.randrange(5), revision),
            c.sorted_range(*draw_range(rng), rng.choice((0, 1, 30)), rng.randrange(4), revision, **order),
        )
    )


def draw_commands(rng: random.Random, store: Store) -> list[c.Command]:
    lease = rng.choice([0, *[each.lease for each in store.leases(limit=3)]])
    first = rng.randrange(KEYS // 2)
    keys = [key_of(number) for number in range(first, first + rng.choice((100, 350)), rng.choice((1, 1, 3)))]
    kind = rng.randrange(12)
    if kind < 3:
        rng.shuffle(keys)
        return [c.transaction([], [c.put(key, b"%d" % rng.randrange(20), lease=lease * (kind > 0)) for key in keys])]
    if kind < 7:
        start, end = draw_range(rng)
        compares = [c.compare(c.TARGET_VERSION, c.LESS, start, rng.choice((2, 99)), end=end)][: rng.randrange(2)]
        success, failure = ([draw_operation(rng, store) for _ in range(3)] for _ in range(2))
        nested = c.transaction(compares, [draw_operation(rng, store)])
        return [c.transaction(compares, [*success, nested], failure, rng.randrange(2))]
    return rng.choice(
        (
            [c.delete_range(*draw_range(rng), rng.randrange(2))],
            [c.put(key, b"own", ttl_ms=2000) for key in keys[:12]],
            [c.grant(1000), c.lock(b"l", ttl_ms=800, wait_ms=5000, key=b"holder", value=b"h")],
            [c.unlock(b"l"), c.expire(5)],
            [c.revoke(lease or 1)],
            [c.compact(max(store.revision - rng.randrange(-1, 12), 1))],
        )
    )


def payloads(seed: int, store: Store) -> Iterator[bytes]:
    """Yield entries, which the caller applies to the store. Odd seeds use a namespace with a quota."""
    rng = random.Random(seed)
    yield c.pack_batch(0, 0, [c.set_feature_level(1 + seed % 2)])
    if seed % 2:
        yield c.pack_batch(0, 0, [(c.SET_NAMESPACE, TEAM.name, (("max_keys", 450), ("max_bytes", 2900)), False)])
    for number in range(30):
        batch = [command for _ in range(3) for command in draw_commands(rng, store)]
        batch = [
            c.in_session(b"c", 50 * number + place, each) if rng.random() < 0.4 and each[0] != c.EXPIRE else each
            for place, each in enumerate(batch)
        ]
        if seed % 2:
            authors = [((0, "", "a", 1, True), len(batch) - 1), ((0, "", "b", 1, True), 1)]
            yield c.pack_batch(100 * number, number, [stored_command(TEAM, 0, each) for each in batch], authors)
        else:
            yield c.pack_batch(100 * number, number, [c.set_alarm(1, 1, active=number % 2 == 0), *batch])
    if seed % 2:
        yield c.pack_batch(0, 0, [(c.SET_NAMESPACE, TEAM.name, None, True), *[(c.FREE_NAMESPACE, 300)] * 5])


def fingerprint(seeds: int) -> str:
    """Return a hash of all results and digests of some logs, and of some of their snapshots."""
    found = hashlib.sha256()
    for seed in range(seeds):
        store = Store()
        for index, payload in enumerate(payloads(seed, store), 1):
            found.update(repr((store.apply(index, payload), store.digest())).encode())
            found.update(b"" if index % 3 else b"".join(store.capture()))
    return found.hexdigest()[:16]
