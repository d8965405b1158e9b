"""Copies of a process share no write. Clients that draw the same ID and make the same writes stand for the copies."""

import time
from itertools import count

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import NativeClient
from raftkv.client.routing import session
from raftkv.errors import OutcomeUnknown, PreconditionFailed
from raftkv.kvstore import commands
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import A, NativeTestCase

IMAGE = b"image"
SHARED_ID = IMAGE.hex().encode()


def entropy_of(skip: int):
    """Return the entropy of a copy: the shared ID, and later ones of its own."""
    draws = count()

    def entropy(size: int) -> bytes:
        if size == 4:
            return skip.to_bytes(4, "big")
        return b"%d %d" % (skip, drawn) if (drawn := next(draws)) else IMAGE

    return entropy


def overtaking_write():
    """Return a write of a copy that is far ahead."""
    return commands.in_session(SHARED_ID, 10**9, commands.put(b"other", b""))


class HttpTests(FlavouredTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.paused = 0.0
        self.patch(session, "wall_seconds", self.seconds)
        if hasattr(self.driver, "reactor"):
            self.driver.reactor.seconds = self.seconds

    def seconds(self) -> float:
        return time.monotonic() + self.paused

    def copies(self, *skips: int):
        clients = [self.make(entropy=entropy_of(skip)) for skip in skips]
        for client in clients:
            self.run_call(lambda client=client: client.set("before", ""))
        self.paused += 1
        return clients

    def test_one_winner(self) -> None:
        """Only one copy creates a key, whether the others skip more numbers or fewer."""
        first, higher, lower = self.copies(20_000, 30_000, 10_000)
        self.run_call(lambda: first.set("k", "v", if_absent=True))
        self.fails(PreconditionFailed, lambda: higher.set("k", "v", if_absent=True))
        self.fails(PreconditionFailed, lambda: lower.set("k", "v", if_absent=True))

    def test_overtaken(self) -> None:
        """A copy that was overtaken keeps one new ID, and each write is applied once."""
        first, second = self.copies(10_000, 20_000)
        results = [self.run_call(lambda each=each: each.increment("n")).value for each in (first, second) * 3]
        self.assertEqual(results, [1, 2, 3, 4, 5, 6])
        self.assertEqual(len({seen.number[0] for seen in self.cluster.seen}), 2)

    def test_closed_session(self) -> None:
        """A client that continues a closed one's session skips too, and keeps the ID."""
        self.run_call(lambda: self.client.set("k", "v"))
        self.run_call(self.client.close)
        self.paused += 1
        client = self.make()
        self.run_call(lambda: client.set("k", "v"))
        (first_id, _), (second_id, number) = (seen.number for seen in self.cluster.seen)
        self.assertEqual(first_id, second_id)
        self.assertGreater(int(number), 2)

    def test_in_doubt(self) -> None:
        """A write that is overtaken after its response was lost is not applied again."""
        (client,) = self.copies(10_000)
        attempts = count()
        self.cluster.before["POST /v1/increment"] = lambda _: next(attempts) and self.cluster.apply(overtaking_write())
        self.cluster.plan("lose answer")
        self.fails(OutcomeUnknown, lambda: client.increment("n"))
        self.assertEqual(self.run_call(lambda: client.increment("n")).value, 2)


class NativeTests(NativeTestCase):
    def copies(self, *skips: int):
        options = {"reactor": self.clock, "connect": self.network.endpoint}
        clients = [NativeClient(A, entropy=entropy_of(skip), **options) for skip in skips]
        self.clients += clients
        for client in clients:
            self.run_call(client.set("before", ""))
        self.clock.advance(1)
        return clients

    def test_one_winner(self) -> None:
        """Only one copy creates a key, whether the others skip more numbers or fewer."""
        first, higher, lower = self.copies(20_000, 30_000, 10_000)
        self.run_call(first.set("k", "v", if_absent=True))
        self.error_of(higher.set("k", "v", if_absent=True), PreconditionFailed)
        self.error_of(lower.set("k", "v", if_absent=True), PreconditionFailed)

    def test_concurrent_writes(self) -> None:
        """The writes of one turn move to one new ID."""
        first, second = self.copies(20_000, 10_000)
        self.run_call(first.increment("n"))
        calls = [second.increment("n") for _ in range(3)]
        self.assertEqual([self.run_call(call).value for call in calls], [2, 3, 4])
        self.assertEqual(len(self.node.store.sessions), 2)

    def test_partly_too_old(self) -> None:
        """Of a request at the edge of the window, only the commands below it are sent again."""
        first, second = self.copies(11_026, 10_000)
        self.run_call(first.set("k", "v"))
        revision = self.node.store.revision
        self.run_call(second.put_many(dict.fromkeys("abcdef", "")))
        self.assertEqual(self.node.store.revision, revision + 6)
        self.assertEqual(len(self.node.store.sessions), 2)

    def test_in_doubt(self) -> None:
        """A write that is overtaken after its response was lost is not applied again."""
        (client,) = self.copies(10_000)

        def overtake() -> None:
            self.node.write([overtaking_write()], lambda _: None)
            self.node.refusals.append(OutcomeUnknown())

        self.node.after_write = overtake
        call = client.increment("n")
        self.clock.pump([0.01] * 50)
        self.failureResultOf(call, OutcomeUnknown)
        self.assertEqual(self.run_call(client.increment("n")).value, 2)


class SkipTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.now = 100.0
        self.patch(session, "wall_seconds", lambda: self.now)
        self.session = session.ClientSession(entropy=entropy_of(5000))

    def test_pauses(self) -> None:
        """Only a pause of a second skips, also if the clock of a copy is behind."""
        numbers = []
        for pause in (0, 0.75, 0.75, 1, -1):
            self.now += pause
            numbers.append(self.session.take())
            self.session.give_back(numbers[-1])
        self.assertEqual(numbers, [1, 2, 3, 5004, 10005])

    def test_pending_write(self) -> None:
        """A pending write keeps its place in the window."""
        self.session.take()
        self.now += 5
        self.assertEqual(self.session.take(), 2)


in_all_flavours(globals(), HttpTests)
