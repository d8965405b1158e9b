"""Results of keepalives that are known before their entries are applied."""

import random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, account_commands, commands
from raftkv.kvstore.callers import NODE_AUTHOR
from raftkv.kvstore.commands import OK, grant, keepalive, lock, pack_batch, put, unlock
from raftkv.kvstore.lease_forecast import LeaseForecast
from tests import marks


def draw_command(rng: random.Random) -> Any:
    number, name, ttl_ms = rng.randint(1, 6), rng.choice((b"x", b"y")), rng.choice((50, 400))
    others = (
        *(grant(ttl_ms), grant(ttl_ms, number), commands.revoke(number), commands.expire(9)),
        *(lock(name, ttl_ms=ttl_ms, wait_ms=500), lock(name, lease=number, wait_ms=500)),
        *(unlock(name), unlock(name, ticket=number), unlock(name, token=rng.randint(1, 9))),
        *(put(name, b"", ttl_ms=ttl_ms), put(name, b"", lease=number), commands.delete_range(b"", b"")),
        commands.in_session(b"c", rng.randrange(9), commands.revoke(number)),
    )
    return keepalive(number) if rng.random() < 0.5 else rng.choice(others)


class ForecastTests(SynchronousTestCase):
    @marks.long
    def test_random_logs(self) -> None:
        """Each forecast result is the one that the entry gets, also from the middle of a long entry."""
        certain = paused = 0
        for seed in range(600):
            rng, store, now_ms = random.Random(seed), Store(), 0
            first = [lock(b"x", ttl_ms=400), grant(400), *[put(b"%d" % n, b"") for n in range(3)]]
            store.apply(1, pack_batch(0, 0, [*first, *[draw_command(rng) for _ in range(4)]]))
            payloads = []
            for _ in range(6):
                now_ms += rng.choice((0, 20, 200, -20))
                payloads.append(pack_batch(now_ms, 0, [draw_command(rng) for _ in range(rng.randint(1, 6))]))
            forecast = LeaseForecast(store)
            results = store.begin(2, payloads[0], 1)
            if results is not None:
                forecast, payloads = LeaseForecast(store), payloads[1:]
            foreseen = [forecast.read(payload) for payload in payloads]
            paused += store.is_applying
            for payload, expected in zip(payloads, foreseen, strict=True):
                results = None if store.is_applying else store.apply(store.applied_index + 1, payload)
                while results is None:
                    results = store.resume()
                self.assertEqual({place: results[place] for place in expected}, expected, seed)
                certain += len(expected)
        self.assertGreater(certain, 500)
        self.assertGreater(paused, 30)

    def test_lease_that_the_long_entry_creates(self) -> None:
        """A keepalive gets no result from a lease that a later command of its entry has created."""
        store = Store()
        store.apply(1, pack_batch(0, 0, [put(b"%d" % n, b"") for n in range(9)]))
        payload = pack_batch(0, 0, [keepalive(1), grant(400), commands.delete_range(b"", b"")])
        self.assertIsNone(store.begin(2, payload, 1))
        self.assertEqual(LeaseForecast(store).read(payload), {})

    def test_owners(self) -> None:
        """Only the keepalive of a lease's owner is certain, and a change of the accounts is noticed."""
        store, owner, other = Store(), (7, "", "", 0, False), (8, "", "", 0, False)
        store.apply(1, pack_batch(0, 0, [commands.set_feature_level(2), grant(400)], [(NODE_AUTHOR, 1), (owner, 1)]))
        forecast = LeaseForecast(store)
        self.assertEqual(forecast.read(pack_batch(0, 0, [keepalive(1)] * 2, [(other, 1), (owner, 1)])), {1: (OK, 400)})
        self.assertFalse(forecast.changes_accounts)
        forecast.read(pack_batch(0, 0, [account_commands.set_namespace("a")]))
        self.assertTrue(forecast.changes_accounts)
