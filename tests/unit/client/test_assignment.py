"""How workers divide partitions, as a model without a cluster."""

from collections import Counter
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.recipes.assignment import MAX_PARTITIONS, Offer, checked_partitions, read_offer, share_of
from raftkv.errors import BadRequest


def settle(random: Random, offers: dict[int, Offer], holders: dict[str, int]) -> list[tuple[str, int]]:
    """Let workers act in random order, each on a copy that lags behind; return the releases, with their workers."""
    history, seen, releases = [dict(holders)], dict.fromkeys(offers, 0), []
    for _ in range(5000):
        idle = 0
        for worker in random.sample(list(offers), len(offers)):
            seen[worker] = random.randrange(seen[worker], len(history))
            own = {name: worker for name, holder in holders.items() if holder == worker}
            copy = {name: holder for name, holder in history[seen[worker]].items() if holder != worker} | own
            plan = share_of(worker, offers, copy)
            changes = sorted(own.keys() ^ set(plan))
            idle += not changes and seen[worker] == len(history) - 1
            for name in random.sample(changes, min(len(changes), random.randrange(5))):
                if name in own:
                    releases.append((name, holders.pop(name)))
                elif name not in holders:
                    holders[name] = worker
                if holders != history[-1]:
                    history.append(dict(holders))
        if idle == len(offers):
            return releases
    raise AssertionError("the partitions keep moving")


class AssignmentTests(SynchronousTestCase):
    def test_joins_and_stops(self) -> None:
        """Shares differ by at most one, and a join or a stop moves only that worker's share."""
        for seed in range(40):
            random, offers, holders = Random(seed), {}, {}
            count = random.choice((1, 2, 7, 20, 64))
            for joiner in range(1, 9):
                if len(offers) > 1 and random.random() < 0.4:
                    del offers[gone := random.choice(list(offers))]
                    holders = {name: holder for name, holder in holders.items() if holder != gone}
                    self.assertEqual(settle(random, offers, holders), [], seed)
                else:
                    offers[joiner] = Offer(count)
                    moved = settle(random, offers, holders)
                    self.assertEqual([name for name, _ in moved if holders[name] != joiner], [], seed)
                    self.assertEqual(len(moved), len(dict(moved)), seed)
                sizes = [Counter(holders.values())[each] for each in offers]
                self.assertEqual(sum(sizes), count, seed)
                self.assertLessEqual(max(sizes) - min(sizes), 1, seed)

    def test_ties(self) -> None:
        """The oldest workers keep the larger shares. So a partition that is released after a failure returns."""
        random, offers, holders = Random(0), {}, {}
        for joiner in (1, 2, 3):
            offers[joiner] = Offer(10)
            settle(random, offers, holders)
        self.assertEqual(Counter(holders.values()), {1: 4, 2: 3, 3: 3})
        for name, worker in holders.items():
            others = {each: holder for each, holder in holders.items() if each != name}
            self.assertIn(name, share_of(worker, offers, others))

    def test_disagreement(self) -> None:
        """Each partition ends at a worker that offers it, whatever the others offer, and whichever of them rest."""
        names = [str(each) for each in range(12)]
        for seed in range(100):
            random, offers, holders = Random(seed), {}, {}
            for worker in range(1, 6):
                own = random.choice((3, 12, tuple(sorted(random.sample(names, random.randint(1, 12))))))
                offers[worker] = Offer(own, resting=random.random() < 0.2)
                settle(random, offers, holders)
                offered = {
                    each: names[:own] if isinstance(own := offer.partitions, int) else own
                    for each, offer in offers.items()
                }
                self.assertEqual(set(holders), set().union(*offered.values()), seed)
                self.assertEqual([name for name, holder in holders.items() if name not in offered[holder]], [], seed)

    def test_resting(self) -> None:
        """A resting worker keeps its partitions, and takes only those that no other worker offers."""
        offers = {1: Offer(6, resting=True), 2: Offer(5)}
        self.assertEqual(sorted(share_of(1, offers, {"0": 1})), ["0", "5"])

    def test_other_holder(self) -> None:
        """A holder without an offer keeps its partitions, and the workers divide the rest."""
        offers, holders = {1: Offer(4), 2: Offer(4)}, {"0": 9, "1": 9}
        self.assertEqual([share_of(each, offers, holders) for each in offers], [["2"], ["3"]])

    def test_foreign_values(self) -> None:
        """A value that is no offer counts as an empty one. A further field is skipped."""
        for value in (b"", b"host", b"\xff", b'{"partitions": 99999999999}', b'{"partitions": [1]}', b"[" * 100_000):
            self.assertEqual(read_offer(value), Offer(0))
        self.assertEqual(read_offer(b'{"partitions": ["a"], "weight": 2}'), Offer(("a",)))

    def test_valid_arguments(self) -> None:
        """Equal sets of names make equal offers, and the limit itself is allowed."""
        for names in (["b", "a"], {"a", "b"}, {"b": 1, "a": 2}):
            self.assertEqual(checked_partitions(names), ("a", "b"))
        self.assertEqual(checked_partitions(MAX_PARTITIONS), MAX_PARTITIONS)

    def test_invalid_arguments(self) -> None:
        """Each refusal names its cause."""
        for partitions, kind, text in (
            (0, BadRequest, "found 0, expected from 1 to"),
            ([], BadRequest, "found 0"),
            (MAX_PARTITIONS + 1, BadRequest, f"to {MAX_PARTITIONS:,}"),
            (range(10**12), BadRequest, f"to {MAX_PARTITIONS:,}"),
            (["a", "b", "a"], BadRequest, "'a' is repeated"),
            (["a", ""], BadRequest, "found '', expected a name"),
            (["é" * 101], BadRequest, "200 bytes"),
            (["\ud800"], BadRequest, "surrogate"),
            (["workers/1"], BadRequest, "the workers' own"),
            (range(3), TypeError, "or the number of partitions"),
            ("abc", TypeError, "not str"),
            (True, TypeError, "not bool"),
            (4.0, TypeError, "not float"),
        ):
            self.assertIn(text, str(self.assertRaises(kind, checked_partitions, partitions)))
