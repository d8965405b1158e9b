"""Real clients on a simulated cluster: semaphores under faults, planted bugs, and outages of chosen lengths."""

from collections import Counter

from twisted.internet.defer import CancelledError, DeferredList
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import ClientClosed, Delete, SemaphoreFull
from raftkv.client.recipes import semaphore_waiters
from raftkv.client.recipes.lease_program import LeaseKeeper
from raftkv.client.recipes.semaphore_program import SemaphoreProgram
from raftkv.client.sending.leader_checks import LeaderChecks
from raftkv.errors import RequestTimeout
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.semaphore_simulation import SemaphoreSimulation, run_semaphore_seed


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """The limit and the order hold, every end of a wait occurs, calls move, and a seed repeats exactly."""
        moves, move = [], LeaderChecks._move
        self.patch(LeaderChecks, "_move", lambda *arguments: moves.append(move(*arguments)))
        outcomes = [run_semaphore_seed(seed) for seed in (0, 1, 2, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 4)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"keys_imported", "last_slots_held", "waits_cancelled", "waits_given_up"}, set(+counts))
        self.assertTrue(moves)

    def test_few_places(self) -> None:
        """The same rules hold if callers have to wait in their process."""
        self.patch(semaphore_waiters, "_MAX_JOINS", 1)
        self.assertEqual([run_semaphore_seed(seed).details for seed in (0, 1, 2)], [""] * 3)

    def test_one_too_many(self) -> None:
        """A client that does not count its own key is caught."""
        join = SemaphoreProgram._join

        async def miscount(*arguments):
            length, revision = await join(*arguments)
            return length - 1, revision

        self.patch(SemaphoreProgram, "_join", miscount)
        assert_caught(self, run_semaphore_seed, "^Violation: semaphore limit:")

    @marks.planted_bug
    def test_imported_keys_stay(self) -> None:
        """A client that takes every key for a holder is caught."""

        async def keep_all(*_):
            return set()

        self.patch(SemaphoreProgram, "_delete_abandoned", keep_all)
        assert_caught(self, run_semaphore_seed, "all waiters are served|a later caller gets all slots")

    def test_loss_is_not_reported(self) -> None:
        """A holder that relies on its slot for too long is caught."""
        self.patch(LeaseKeeper, "remaining_seconds", 2.0)
        assert_caught(self, run_semaphore_seed, "^Violation: slot lost:")


class OutageTests(SynchronousTestCase):
    """Nodes pause."""

    def setUp(self) -> None:
        self.simulation = SemaphoreSimulation(0)
        self.cluster, self.clock = self.simulation.cluster, self.simulation.cluster.clock
        self.cluster.start_all()
        self.clock.advance(2)

    def pause(self, seconds: float) -> None:
        for node in self.cluster.nodes.values():
            node.life.clock.pause()
            self.clock.callLater(seconds, node.life.clock.resume)
        self.clock.advance(seconds)

    def result(self, call):
        self.clock.run_while(lambda: not call.called, limit_seconds=120)
        return self.successResultOf(call)

    def test_lead(self) -> None:
        """Elected work completes, whichever of the outage, ``timeout`` and ``ttl`` is the longest."""
        for timeout, ttl, outage in (2, 10, 3), (2, 10, 4), (2, 10, 14), (10, 30, 14), (10, 2, 4), (10, 10, 400):
            client, end = self.simulation.machine(timeout=timeout).client, self.clock.seconds() + 2 + outage

            async def job(leadership, client=client, end=end):
                while self.clock.seconds() < end:
                    await client.increment("n", lock=leadership)
                    await deferLater(self.clock, 0.3)
                return "complete"

            leading = client.election("e").lead(job, "me", ttl=ttl)
            self.clock.advance(1)
            self.pause(outage)
            self.assertEqual(self.result(leading), "complete")

    def test_silent_leader(self) -> None:
        """Default clients continue soon after the election, wherever they call, and their writes are applied once."""
        clients = [self.simulation.machine().client for _ in range(6)]
        for client in clients:
            self.result(client.get("n"))
        self.cluster.pause(self.cluster.leader())
        began = self.clock.seconds()
        for call in [client.increment("n") for client in clients] + [clients[0].lock("x").acquire()]:
            self.result(call)
        self.assertLess(self.clock.seconds() - began, 3)
        self.assertEqual(self.result(clients[0].get("n")), "6")

    def test_dead_holder(self) -> None:
        """A holder that is cut off learns of its loss before the next waiter gets the slot."""
        machines = [self.simulation.machine() for _ in range(2)]
        first, second = (each.client.semaphore("s", 1, ttl=3) for each in machines)
        lost = self.result(first.acquire()).when_lost()
        machines[0].cut_until = self.clock.seconds() + 1000
        waiting = second.acquire()
        self.assertTrue(self.result(lost))
        self.assertNoResult(waiting)
        self.assertTrue(self.result(self.result(waiting).release()))

    def waiters(self, client, count, limit=1, **options):
        """Begin waits one after the other, with leases that need no keepalive."""
        calls = []
        for _ in range(count):
            calls.append(client.semaphore("s", limit, **{"ttl": 600, **options}).acquire())
            self.clock.advance(0.2)
        return calls

    def queue(self, client):
        records = self.result(client.page(prefix="s.")).records
        return [each.key for each in sorted(records, key=lambda each: each.create_revision)]

    def test_waiters_leave(self) -> None:
        """The next waiter of a client takes over from one that is cancelled, times out, or loses its place."""
        client = self.simulation.machine().client
        holder, cancelled = self.waiters(client, 2)
        late, later = self.waiters(client, 1, wait=3) + self.waiters(client, 1, wait=1)
        lost, last = self.waiters(client, 2)
        cancelled.cancel()
        self.clock.advance(1)
        self.failureResultOf(cancelled, CancelledError)
        self.failureResultOf(later, SemaphoreFull)
        self.assertNoResult(late)
        self.clock.advance(2)
        self.failureResultOf(late, SemaphoreFull)
        self.result(client.unlock(self.queue(client)[1]))
        self.clock.advance(1)
        self.result(self.result(holder).release())
        slot = self.result(last)
        self.assertNoResult(lost)
        self.result(slot.release())
        self.result(lost)

    def test_lost_behind_another(self) -> None:
        """A waiter that does not watch the queue joins it again when a keepalive reveals its loss."""
        client = self.simulation.machine().client
        self.waiters(client, 3, ttl=3)
        place = self.queue(client)[2]
        self.result(client.unlock(place))
        self.clock.advance(3)
        self.assertNotIn(place, self.queue(client))
        self.assertEqual(len(self.queue(client)), 3)

    def test_many_slots_at_once(self) -> None:
        """Hundreds of waiters whose slots become free in one revision all get them, without exhausting the stack."""
        client, served = self.simulation.machine(timeout=60).client, []
        calls = [client.semaphore("s", 200, ttl=600).acquire() for _ in range(400)]
        for call in calls:
            call.addCallback(lambda slot: served.append(slot.fence.name))
        self.clock.advance(10)
        queue = self.queue(client)
        self.result(client.transaction(success=[Delete(key) for key in queue[:200]]))
        self.clock.advance(1)
        self.assertEqual(len(served), 400)
        self.assertCountEqual(served[200:], queue[200:])

    def crowd(self, client, count, limit, name="s", **options):
        """Begin waits at the same moment."""
        return [client.semaphore(name, limit, ttl=600, **options).acquire() for _ in range(count)]

    def test_crowd(self) -> None:
        """A client has 32 waiters in the queue. The others follow in order, and do not block another semaphore."""
        client = self.simulation.machine().client
        calls = self.waiters(client, 40)
        self.assertEqual(len(self.queue(client)), 1 + 32)
        self.result(client.semaphore("other", 1, wait=0).acquire())
        for call in calls:
            self.result(self.result(call).release())
        self.assertEqual(self.queue(client), [])

    def test_crowd_without_a_wait(self) -> None:
        """Callers with ``wait=0`` get all slots, and only the others are refused."""
        client = self.simulation.machine().client
        for limit in (5, 60, 100):
            outcomes = self.result(
                DeferredList(self.crowd(client, 100, limit, f"s{limit}", wait=0), consumeErrors=True)
            )
            self.assertEqual(sum(is_held for is_held, _ in outcomes), limit)
            self.assertTrue(all(is_held or failure.check(SemaphoreFull) for is_held, failure in outcomes))

    def test_large_limit(self) -> None:
        """A client has as many waiters as slots, but joins the queue with only 32 at a time."""
        client, joins, join = self.simulation.machine().client, [0], SemaphoreProgram._join

        async def counted(*arguments):
            joins.append(joins[-1] + 1)
            result = await join(*arguments)
            joins.append(joins[-1] - 1)
            return result

        self.patch(SemaphoreProgram, "_join", counted)
        self.crowd(client, 150, 50)
        self.clock.advance(5)
        self.assertEqual(len(self.queue(client)), 50 + 50)
        self.assertLessEqual(max(joins), 32)

    def test_no_wait_after_a_cancelled_crowd(self) -> None:
        """Earlier callers that never take a slot are no reason for a refusal."""
        client = self.simulation.machine().client
        earlier = self.crowd(client, 32, 40)
        late = client.semaphore("s", 40, wait=0).acquire()
        for call in earlier:
            call.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
        self.assertTrue(self.result(self.result(late).release()))

    def test_ends_of_a_wait_in_the_process(self) -> None:
        """Such a wait ends with its time, a cancellation or its client, and admits no further caller."""
        client = self.simulation.machine().client
        _, *queued = self.waiters(client, 33)
        (late,), (cancelled, last) = self.crowd(client, 1, 1, wait=2), self.crowd(client, 2, 1)
        cancelled.cancel()
        self.clock.advance(1.5)
        self.failureResultOf(cancelled, CancelledError)
        self.assertNoResult(late)
        self.clock.advance(1)
        self.failureResultOf(late, SemaphoreFull)
        self.assertEqual(len(self.queue(client)), 33)
        self.result(client.close())
        self.clock.advance(5)
        for call in (*queued, last):
            self.failureResultOf(call, ClientClosed)

    def test_crowd_in_an_outage(self) -> None:
        """A caller in the process does not take an outage for a full semaphore."""
        machine = self.simulation.machine(timeout=2)
        machine.cut_until = self.clock.seconds() + 1000
        self.crowd(machine.client, 32, 1, wait=None)
        call = machine.client.semaphore("s", 1, wait=0).acquire()
        self.clock.advance(3)
        self.failureResultOf(call, RequestTimeout)

    def test_waiter(self) -> None:
        """A wait outlasts an outage that is longer than its lease and than the client's time limit."""
        first, second = (self.simulation.machine().client.semaphore("s", 1, wait=None) for _ in range(2))
        self.result(first.acquire())
        waiting = second.acquire()
        self.clock.advance(1)
        self.pause(100)
        self.result(first.release())
        self.assertTrue(self.result(self.result(waiting).release()))
