"""The orders of leases and locks, which are kept beside their tables."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.leases import GRANTED, Leases
from raftkv.kvstore.locks import Locks, Ticket


class OrderTests(SynchronousTestCase):
    def test_leases(self):
        """The lists follow grants, ends and changes of owners, while they grow and become empty again."""
        rng, leases, alive = Random(1), Leases(), []
        for step in range(12_000):
            if not alive or rng.random() < (0.9 if step < 4000 else 0.2):
                alive.append(number := rng.choice((step + 1, rng.getrandbits(63))))
                leases.add(number, (1, 1, GRANTED))
                leases.owners.set(number, rng.choice((None, None, (number, 1, 0), (number, 1, 2))))
            else:
                leases.drop(alive.pop(rng.choice((0, -1))))
            if step == 6000:
                leases.forget_owners()
            if step % 500 == 499:
                after, own = rng.choice([0, *alive]), sorted(each for each in alive if leases.owner(each) == (1, 0))
                self.assertEqual([*leases.numbers_after(after, None, None)], [n for n in sorted(alive) if n > after])
                self.assertEqual(([*leases.numbers_after(0, 0, (1, 1))], leases.count_owned(0, (1,))), (own, len(own)))

    def test_locks(self):
        """A name is listed once, until its last ticket has ended."""
        locks = Locks()
        for number, name in enumerate((b"b", b"a", b"b", b"c"), 1):
            locks.add(number, Ticket(name, 0, 0, 1, 0, b"", b""))
        for number, names in ((4, [b"a", b"b"]), (1, [b"a", b"b"]), (3, [b"a"])):
            locks.remove(number)
            self.assertEqual([*locks.names()], names)
