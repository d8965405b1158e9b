"""Leases, locks and elections, in every flavour of the client."""

import time
from collections.abc import Callable
from typing import Any

from raftkv import errors
from raftkv.client import Fence, Leader, LockInfo
from raftkv.client.recipes import lock_program
from raftkv.kvstore import commands
from tests import marks
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours

SHORT = 1.0  # a time to live of which a test may wait for the end, and that a busy machine does not miss


class LeaseTests(FlavouredTestCase):
    """Leases."""

    def test_calls(self) -> None:
        """A lease is granted, shown, kept alive and revoked."""
        client = self.client
        lease = self.run_call(lambda: client.grant_lease(10))
        self.assertEqual(lease.ttl, 10)
        self.run_call(lambda: client.set("a", "1", lease=lease.id))
        self.cluster.advance(4)
        info = self.run_call(lambda: client.lease_info(lease.id))
        self.assertEqual((info.ttl, info.count, info.keys), (10, 1, ("a",)))
        self.assertApproximates(info.remaining, 6, 1.5)  # a real node advances cluster time in steps
        self.assertEqual(self.run_call(lambda: client.keep_alive(lease.id)), lease)
        self.assertGreater(self.run_call(lambda: client.lease_info(lease.id)).remaining, 8)
        self.assertEqual(self.run_call(lambda: client.revoke_lease(lease.id)).deleted, 1)
        for call in (client.keep_alive, client.revoke_lease, client.lease_info):
            self.fails(errors.LeaseNotFound, lambda call=call: call(lease.id))

    def test_ended_before_the_response(self) -> None:
        """A lease or lock that has ended before its grant was answered is requested again."""

        def refuse(request: Any) -> None:
            del self.cluster.before[request.line]
            raise errors.LeaseNotFound(1) if "leases" in request.line else errors.LockHeld(b"x", 0)

        self.cluster.before.update({"POST /v1/leases": refuse, "POST /v1/locks/x": refuse})
        for block in (self.client.lease(10), self.client.lock("x", wait=0)):
            self.leave(self.enter(block))
        self.assertEqual(self.cluster.before, {})

    def test_list(self) -> None:
        """All leases are listed, over as many pages as it takes."""
        made = [self.run_call(lambda: self.client.grant_lease(9)).id for _ in range(5)]
        self.assertEqual([lease.id for lease in self.all_of(self.client.leases(page_size=2))], made)
        self.assertEqual([lease.id for lease in self.all_of(self.client.leases())], made)

    def test_block(self) -> None:
        """A lease lives as long as a block, and its keys with it; it stands wherever a lease can."""
        lease = self.enter(self.client.lease(10))
        self.run_call(lambda: self.client.set("a", "1", lease=lease))
        self.assertEqual((lease.ttl, lease.lost), (10, False))
        self.assertTrue(5 < lease.remaining <= 10)
        self.leave(lease)
        self.assertIsNone(self.run_call(lambda: self.client.get("a")))
        self.assertFalse(lease.lost)

    @marks.long
    def test_kept_alive(self) -> None:
        """A lease is kept alive although responses are lost."""
        lease = self.enter(self.client.lease(3))
        for trouble in ("lose request", "lose answer", "no leader"):
            self.cluster.plan(trouble, f"POST /v1/leases/{lease.id}/keepalive")

        def signs() -> int:
            return sum(seen.line.endswith("/keepalive") for seen in self.cluster.seen)

        self.cluster.wait_for(lambda: signs() > 4)
        self.assertFalse(lease.lost)
        self.leave(lease)
        self.assertFalse(self.run_call(lambda: lease.when_lost(0.0)))

    def test_lost(self) -> None:
        """B37: the holder learns that a lease has ended, also at the end of the block."""
        lease = self.enter(self.client.lease(SHORT))
        waiting = self.driver.start(lease.when_lost)
        self.cluster.advance(SHORT)
        self.assertTrue(waiting.result(10))
        self.assertTrue(lease.lost)
        self.assertEqual(lease.remaining, 0)
        self.fails(errors.LeaseNotFound, lambda: self.client.set("k", "v", lease=lease))
        found = self.fails(errors.LeaseNotFound, self.leaving(lease))
        self.assertEqual(found.lease, lease.id)

    def test_error_of_the_body(self) -> None:
        """An error of the body has priority over that of the lease."""
        lease = self.enter(self.client.lease(10))
        self.run_call(lambda: self.client.revoke_lease(lease))
        self.assertFalse(self.leave(lease, ValueError))

    @marks.long
    def test_end_without_contact(self) -> None:
        """A block that ends while no node answers says so, but not in place of an error of its body."""
        client = self.make(timeout=1.0)
        blocks = [client.lease(10), client.lock("l"), client.lease(10), client.lock("m")]
        for block in blocks:
            self.enter(block)
        self.cluster.close()
        for block in blocks[:2]:
            self.assertFalse(self.leave(block, ValueError))
        for block in blocks[2:]:
            self.fails(errors.RequestTimeout, self.leaving(block))

    @marks.long.only_in("Asyncio", "Deferred")
    def test_no_contact(self) -> None:
        """B62: without contact a lease counts as lost once its time is over since the last sign of life was sent."""
        lease = self.enter(self.client.lease(SHORT))
        self.cluster.close()
        self.assertTrue(self.run_call(lease.when_lost))

    def test_before_start(self) -> None:
        """A lease that was not granted yet says so."""
        lease = self.client.lease(10)
        with self.assertRaises(errors.Conflict):
            lease.id  # noqa: B018
        self.enter(lease)
        self.fails(errors.Conflict, lease.start)
        self.leave(lease)

    def test_client_closed(self) -> None:
        """B66: closing the client ends its leases, and when_lost() returns."""
        client = self.make()
        lease = self.enter(client.lease(10))
        waiting = self.driver.start(lease.when_lost)
        self.run_call(client.close)
        self.assertTrue(waiting.result(10))


class RegistrationTests(FlavouredTestCase):
    """Keys that exist as long as a program is there."""

    def value(self) -> Any:
        found = self.cluster.store.get(b"worker/7")
        return None if found is None else found[0]

    def test_block(self) -> None:
        """A key lives as long as a block, and the same object can be used again."""
        registration = self.client.register("worker/7", "here", ttl=30)
        for _ in range(2):
            self.enter(registration)
            self.assertEqual(self.value(), b"here")
            self.fails(errors.Conflict, self.entering(registration))
            self.leave(registration)
            self.assertIsNone(self.value())
        self.assertEqual(self.cluster.store.lease_count, 0)

    def test_start_and_stop(self) -> None:
        """The key exists from ``start`` to ``stop``. A ``stop`` without a start sends nothing."""
        registration = self.client.register("worker/7", "here", ttl=30)
        for _ in range(2):
            self.cluster.seen.clear()
            self.run_call(registration.stop)
            self.assertEqual(self.cluster.seen, [])
            self.assertIs(self.run_call(registration.start), registration)
            self.assertEqual(self.value(), b"here")
            self.fails(errors.Conflict, registration.start)
            self.run_call(registration.stop)
            self.assertIsNone(self.value())

    def test_stop_during_start(self) -> None:
        """A ``stop`` while the start is pending leaves neither the key nor its lease."""
        registration = self.make(attempt_timeout=0.2).register("worker/7", "here", ttl=30)
        self.cluster.plan("hang", "POST /v1/leases")
        starting = self.driver.start(registration.start)
        self.cluster.wait_for(lambda: bool(self.cluster.seen))
        self.run_call(registration.stop)
        starting.result(GUARD_SECONDS)
        self.assertIsNone(self.value())
        self.assertEqual(self.cluster.store.lease_count, 0)

    def test_set_again(self) -> None:
        """If the lease has ended, the key is set again."""
        self.cluster.plan("no leader", "PUT /v1/kv/worker")
        registration = self.enter(self.client.register("worker/7", "here", ttl=SHORT))
        for _ in range(2):
            self.cluster.advance(SHORT)
            self.assertIsNone(self.value())
            self.cluster.wait_for(lambda: self.cluster.store.get(b"worker/7") is not None)
        self.leave(registration)
        self.assertIsNone(self.value())

    @marks.long
    def test_newer_registration(self) -> None:
        """A newer registration of the same key stays, whatever happens to the older one; the older one returns once
        the key is free."""
        old = self.enter(self.client.register("worker/7", "old", ttl=SHORT))
        newer = self.make()
        new = self.enter(newer.register("worker/7", "new", ttl=30))
        self.cluster.advance(SHORT)  # ends the lease of the old one
        self.cluster.seen.clear()
        self.cluster.wait_for(lambda: any(seen.line == "PUT /v1/kv/worker%2F7" for seen in self.cluster.seen))
        self.assertEqual(self.value(), b"new")
        self.leave(new)
        self.cluster.wait_for(lambda: self.cluster.store.get(b"worker/7") is not None)
        self.assertEqual(self.value(), b"old")
        new = self.enter(newer.register("worker/7", "new", ttl=30))
        self.leave(old)
        self.assertEqual(self.value(), b"new")
        self.leave(new)

    def test_deleted(self) -> None:
        """A key that was deleted while its lease exists is set again."""
        registration = self.enter(self.client.register("worker/7", "here", ttl=SHORT))
        self.run_call(lambda: self.make().delete("worker/7"))
        self.cluster.wait_for(lambda: self.cluster.store.get(b"worker/7") is not None)
        self.assertEqual(self.cluster.store.lease_count, 1)
        self.leave(registration)
        self.assertIsNone(self.value())

    @marks.long
    def test_lease_ends_before_the_key_is_set_again(self) -> None:
        """If the lease ends between the check of the key and the write, the key is set with a new lease."""
        registration = self.enter(self.client.register("worker/7", "here", ttl=SHORT))

        def expire_first(_: object) -> None:
            self.cluster.before.clear()
            self.cluster.advance(SHORT)

        self.cluster.before["PUT /v1/kv/worker%2F7"] = expire_first
        self.run_call(lambda: self.make().delete("worker/7"))
        self.cluster.wait_for(lambda: self.cluster.store.get(b"worker/7") is not None)
        self.leave(registration)

    @marks.long
    def test_never_deleted_meanwhile(self) -> None:
        """A registration whose responses are lost is not revoked: the key stays once it is there."""
        registration = self.enter(self.client.register("worker/7", "here", ttl=SHORT, timeout=SHORT))
        for _ in range(100):
            self.cluster.plan("lose answer", "PUT /v1/kv/worker")
        self.cluster.advance(SHORT)
        self.cluster.wait_for(lambda: self.cluster.store.get(b"worker/7") is not None)
        revision = self.cluster.store.revision
        time.sleep(2.5)
        self.assertEqual(self.cluster.store.revision, revision)
        self.leave(registration)

    def test_refused(self) -> None:
        """If a key cannot be set, its lease is revoked; an invalid key is refused at once."""
        self.cluster.before["PUT /v1/kv/worker%2F7"] = lambda _: self.refuse()
        registration = self.client.register("worker/7", "here", ttl=30)
        for _ in range(2):
            self.fails(errors.TooLarge, self.entering(registration))
        self.assertEqual(self.cluster.store.lease_count, 0)
        with self.assertRaises(errors.BadRequest):
            self.client.register("worker/7", "here", ttl=0)

    def refuse(self) -> Any:
        raise errors.TooLarge("value: too large")


class LockTests(FlavouredTestCase):
    """Locks."""

    def test_block(self) -> None:
        """A lock is held as long as a block, with a token that fences writes."""
        lock = self.enter(self.client.lock("jobs/1"))
        self.assertEqual(lock.fence, Fence(name="jobs/1", token=lock.token))
        self.run_call(lambda: self.client.set("k", "v", lock=lock))
        info = self.run_call(lambda: self.client.lock_info("jobs/1"))
        self.assertEqual((info.token, info.lease, info.waiting, info.is_held), (lock.token, lock.lease, 0, True))
        self.leave(lock)
        free = LockInfo(name="jobs/1", token=None, lease=None, remaining=None, waiting=0)
        self.assertEqual(self.run_call(lambda: self.client.lock_info("jobs/1")), free)
        self.fails(errors.LockNotHeld, lambda: self.client.set("k", "v", lock=lock))

    def test_held_by_another(self) -> None:
        """A lock that is held is not to be had at once, nor within too short a time."""
        first = self.enter(self.client.lock("l"))
        for wait in (0, 0.05):
            other = self.client.lock("l", wait=wait)
            waiting = self.driver.start(other.acquire)
            while not waiting.done():
                # The time may be earlier here than for the client, which then repeats the request for the rest of the
                # time.
                self.cluster.wait_for(lambda waiting=waiting: waiting.done() or self.cluster.store.ticket_count == 2)
                self.cluster.advance(wait)
            error = waiting.exception(10)
            assert isinstance(error, errors.LockHeld)
            self.assertEqual((error.name, error.token), (b"l", first.token))
        self.leave(first)

    def test_first_come_first_served(self) -> None:
        """A lock is granted in the order of the requests, each time with a larger token."""
        holder = self.enter(self.client.lock("l"))
        locks = [self.client.lock("l", wait=None) for _ in range(3)]
        waiting = []
        for number, lock in enumerate(locks):
            waiting.append(self.driver.start(lock.acquire))
            self.cluster.wait_for(lambda number=number: self.cluster.store.ticket_count == number + 2)
        tokens = [holder.token]
        for lock, asked in zip(locks, waiting, strict=True):
            self.run_call(holder.release)
            self.assertIs(asked.result(10), lock)
            holder = lock
            tokens.append(lock.token)
        self.assertEqual(tokens, sorted(set(tokens)))
        self.run_call(holder.release)

    def test_trouble_while_waiting(self) -> None:
        """Whatever breaks while a lock is waited for, it is asked for again, and had in the end."""
        for trouble in ("lose request", "lose answer", "no leader"):
            holder = self.enter(self.client.lock("l"))
            lock = self.client.lock("l", wait=None)
            self.cluster.plan(trouble, "POST /v1/locks/l")
            waiting = self.driver.start(lock.acquire)
            self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
            self.run_call(holder.release)
            waiting.result(10)
            self.assertTrue(self.run_call(lock.release))
            numbers = {seen.number for seen in self.cluster.seen if seen.line == "POST /v1/locks/l"}
            self.cluster.seen.clear()
            self.assertEqual(len(numbers), 2, "one for each lock, and the same for a repeat")

    def test_waiting_holds_up_nothing(self) -> None:
        """A client that waits for locks continues with other calls, also if it has only one connection."""
        client = self.make(max_connections=1)
        holder = self.enter(self.client.lock("l"))
        waiting = []
        for number in range(3):
            waiting.append(self.driver.start(client.lock("l", wait=None).acquire))
            self.cluster.wait_for(lambda number=number: self.cluster.store.ticket_count == number + 2)
        self.run_call(lambda: client.set("k", "v"))
        own, others = (
            {seen.number[0] for seen in self.cluster.seen if seen.line == "PUT /v1/kv/k"},
            {seen.number[0] for seen in self.cluster.seen if seen.line == "POST /v1/locks/l"},
        )
        self.assertEqual(own & others, set(), "a row of numbers of their own")
        for asked in waiting:
            self.run_call(holder.release)
            holder = asked.result(10)
        self.run_call(holder.release)

    @marks.long.only_in("Asyncio", "Deferred")
    def test_given_up(self) -> None:
        """A request that is cancelled while it waits leaves the queue."""
        if self.driver_class.__name__ == "BlockingDriver":
            self.skipTest("a blocked thread cannot be cancelled")
        holder = self.enter(self.client.lock("l"))
        waiting = self.driver.start(self.client.lock("l").acquire)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
        waiting.cancel()
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 1)
        self.leave(holder)

    def test_taken_away(self) -> None:
        """B62: a keepalive reveals that an operator has released a lock; fenced writes fail even before that."""
        lock = self.enter(self.client.lock("l", ttl=SHORT))
        waiting = self.driver.start(lock.when_lost)
        self.assertTrue(self.run_call(lambda: self.client.unlock("l")).released)
        self.fails(errors.LockNotHeld, lambda: self.client.set("k", "v", lock=lock))
        self.assertTrue(waiting.result(10))
        self.assertTrue(lock.lost)
        self.fails(errors.LockNotHeld, self.leaving(lock))
        self.assertFalse(self.run_call(lambda: self.client.unlock("l")).released)

    @marks.long.only_in("Deferred")
    def test_had_after_a_wait(self) -> None:
        """B62: a lock that was waited for is believed in only from a sign of life on, for it may be old already."""
        holder = self.enter(self.client.lock("l", ttl=60))
        lock = self.client.lock("l", ttl=SHORT, wait=None)
        waiting = self.driver.start(lock.acquire)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
        time.sleep(SHORT)
        self.cluster.seen.clear()
        self.run_call(holder.release)
        waiting.result(10)
        lines = [seen.line for seen in self.cluster.seen]
        self.assertIn(f"POST /v1/leases/{lock.lease}/keepalive", lines)
        self.assertFalse(lock.lost)
        self.run_call(lock.release)

    def test_with_a_lease(self) -> None:
        """A lock may hang on a lease that is there already, whose end is the lock's."""
        lease = self.enter(self.client.lease(SHORT))
        lock = self.enter(self.client.lock("l", lease=lease))
        self.assertEqual(lock.lease, lease.id)
        self.assertFalse(lock.lost)
        self.leave(lock)
        self.assertFalse(lease.lost)
        again = self.enter(self.client.lock("l", lease=lease))
        self.cluster.advance(SHORT)
        self.assertTrue(self.run_call(again.when_lost))
        self.run_call(lease.revoke)
        self.enter(lease)
        self.assertEqual((lease.lost, again.lost), (False, True), "the lease is another one")

    def test_list(self) -> None:
        """All held locks are listed."""
        names = ["a", "b/c", "d"]
        locks = [self.enter(self.client.lock(name)) for name in names]
        self.assertEqual([found.name for found in self.all_of(self.client.locks(page_size=2))], names)
        for lock in locks:
            self.leave(lock)

    def test_asked_twice(self) -> None:
        """One object is one holder, also while it waits."""
        lock = self.enter(self.client.lock("l"))
        self.fails(errors.Conflict, lock.acquire)
        other = self.client.lock("l")
        waiting = self.driver.start(other.acquire)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
        self.fails(errors.Conflict, other.acquire)
        self.leave(lock)
        waiting.result(10)
        self.leave(other)
        self.assertFalse(self.run_call(lock.release))

    def test_used_again(self) -> None:
        """A lock, a candidacy and a lease can be taken again after their end, also after a failure."""
        lock = self.client.lock("l", wait=0)
        candidacy = self.client.election("e").campaign("me", wait=0)
        for held in (lock, candidacy):
            tokens = []
            for _ in range(3):
                self.enter(held)
                tokens.append(held.token)
                self.leave(held)
            self.assertEqual(tokens, sorted(set(tokens)))
        other = self.enter(self.client.lock("l"))
        self.fails(errors.LockHeld, lock.acquire)
        self.leave(other)
        self.enter(lock)
        self.run_call(lambda: self.client.unlock("l"))
        self.assertFalse(self.run_call(lock.release))
        self.enter(lock)
        self.assertFalse(lock.lost)
        self.leave(lock)
        lease = self.client.lease(10)
        ids = set()
        for _ in range(2):
            self.enter(lease)
            ids.add(lease.id)
            self.leave(lease)
        self.assertEqual(len(ids), 2)


class ElectionTests(FlavouredTestCase):
    """Elections."""

    def test_campaign(self) -> None:
        """The elected candidate is reported, may proclaim, and is followed by the next one."""
        election = self.client.election("shard/1")
        first = self.enter(election.campaign("alice"))
        second = election.campaign(b"\xff")
        waiting = self.driver.start(second.campaign)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
        info = self.run_call(election.info)
        self.assertEqual(info.leader, Leader(value=b"alice", token=first.token, lease=first.lease))
        self.assertEqual(info.candidates, 1)
        self.run_call(lambda: first.proclaim("bob"))
        self.assertEqual(self.run_call(election.info).leader.text, "bob")
        self.run_call(lambda: self.client.set("k", "v", lock=first))
        self.assertTrue(self.run_call(first.resign))
        waiting.result(10)
        self.assertGreater(second.token, first.token)
        self.fails(errors.LockNotHeld, lambda: first.proclaim("carol"))
        self.leave(second)
        self.assertIsNone(self.run_call(election.info).leader)

    def test_observe(self) -> None:
        """An observer gets every leader and every value, although streams break."""
        election = self.client.election("e")
        leaders = election.observe()
        self.assertIsNone(self.next_of(leaders))
        leader = self.enter(election.campaign("a"))
        self.assertEqual(self.next_of(leaders), Leader(value=b"a", token=leader.token, lease=leader.lease))
        self.cluster.break_streams()
        self.run_call(lambda: leader.proclaim("b"))
        self.assertEqual(self.next_of(leaders).value, b"b")
        self.leave(leader)
        self.assertIsNone(self.next_of(leaders))
        self.run_call(leaders.close)
        self.fails(StopAsyncIteration, self.step(leaders))

    def test_observe_imported_leader(self) -> None:
        """The imported key of a former leader is not reported as a leader."""
        election = self.client.election("e")
        leader = self.enter(election.campaign("a"))
        lines = self.all_of(self.client.export_lines())
        self.leave(leader)
        self.run_call(lambda: self.client.import_lines(lines, without_expiry=True))
        self.assertIsNone(self.next_of(election.observe()))

    def test_observe_import_over_leader(self) -> None:
        """A leader is still reported after an import has overwritten its key, and so is its successor."""
        election = self.client.election("e")
        leader = self.enter(election.campaign("a"))
        lines = self.all_of(self.client.export_lines())
        self.run_call(lambda: self.client.import_lines(lines, without_expiry=True))
        leaders = election.observe()
        self.assertEqual(self.next_of(leaders), Leader(value=b"a", token=leader.token, lease=0))
        self.leave(leader)
        successor = self.enter(election.campaign("b"))
        self.assertEqual(self.next_of(leaders).value, b"b")
        self.leave(successor)
        self.assertIsNone(self.next_of(leaders))

    def test_observe_past_a_compaction(self) -> None:
        """An observer who comes too late for some leaders hears of the present one."""
        election = self.client.election("e")
        leaders = election.observe()
        self.assertIsNone(self.next_of(leaders))
        for name in ("a", "b"):
            leader = self.enter(election.campaign(name))
            if name == "a":
                self.leave(leader)
        revision = self.run_call(lambda: self.client.set("k", "v")).revision
        self.run_call(lambda: self.client.compact(revision))
        self.assertEqual(self.next_of(leaders), Leader(value=b"b", token=leader.token, lease=leader.lease))
        self.leave(leader)

    def test_lead(self) -> None:
        """Work is done while elected, and its result is the result."""
        election = self.client.election("e")

        def work(leadership: Any) -> Any:
            return self.client.set("done", "by the leader", lock=leadership)

        written = self.run_call(lambda: election.lead(work, "me"))
        self.assertEqual(self.run_call(lambda: self.client.get_record("done")).mod_revision, written.revision)
        self.assertIsNone(self.run_call(election.info).leader)

    def test_lead_again(self) -> None:
        """Work whose leadership is lost starts again after the next election."""
        election = self.client.election("e")
        tokens: list[int] = []

        def work(leadership: Any) -> Any:
            tokens.append(leadership.token)
            return leadership.when_lost() if len(tokens) == 1 else self.client.get("k")

        leading = self.driver.start(lambda: election.lead(work, "me", ttl=SHORT))
        self.cluster.wait_for(lambda: self.cluster.store.lease_count == 1)
        self.run_call(lambda: self.client.unlock("elections/e"))
        self.assertIsNone(leading.result(10))
        self.assertEqual(len(tokens), 2)
        self.assertGreater(tokens[1], tokens[0])

    def assert_leads_again(self, first_run: Callable[[Any], Any], **options: Any) -> None:
        """Check that a second run follows this one, with a larger token. No keepalive is due meanwhile."""
        tokens: list[int] = []

        def work(leadership: Any) -> Any:
            tokens.append(leadership.token)
            return first_run(leadership) if len(tokens) == 1 else "second"

        self.assertEqual(self.run_call(lambda: self.client.election("e").lead(work, "me", ttl=90, **options)), "second")
        self.assertGreater(tokens[1], tokens[0])

    def test_lead_after_a_refusal(self) -> None:
        """Work starts again if its own write reveals a release by an operator, or a revoked lease."""

        def released(leadership: Any) -> Any:
            self.cluster.apply(commands.unlock(b"elections/e"))
            return self.client.update("k", lambda _: "v", lock=leadership)

        def revoked(leadership: Any) -> Any:
            self.cluster.apply(commands.revoke(leadership.lease))
            return self.client.set("k", "v", lease=leadership.lease)

        self.assert_leads_again(released)
        self.assert_leads_again(revoked)
        self.assertIsNone(self.run_call(lambda: self.client.get("k")))

    def test_lead_after_a_handled_refusal(self) -> None:
        """Work starts again if it returns after the loss, or if the refusal comes from a group of tasks."""

        def in_tasks(_: Any) -> None:
            self.cluster.apply(commands.unlock(b"elections/e"))
            raise ExceptionGroup("tasks", [errors.LockNotHeld(b"elections/e", 0)])

        self.assert_leads_again(lambda _: self.cluster.apply(commands.unlock(b"elections/e")))
        self.assert_leads_again(in_tasks)

    def test_lead_after_an_outage(self) -> None:
        """Work starts again after an outage that outlasts its call, the resignation and a request to be elected."""
        self.patch(lock_program, "MAX_WAIT_SECONDS", 0.05)
        campaigns: set[str] = set()

        def unavailable(request: Any) -> None:
            if request.method == "POST":
                campaigns.add(request.headers["x-request-seq"])
            if len(campaigns) < 2:
                raise errors.NoLeader
            self.cluster.before.clear()
            self.cluster.advance(100)

        def work(leadership: Any) -> Any:
            lines = ("PUT /v1/kv/k", "POST /v1/elections/e", "DELETE /v1/elections/e")
            self.cluster.before.update(dict.fromkeys(lines, unavailable))
            return self.client.set("k", "v", lock=leadership, timeout=0.1)

        self.assert_leads_again(work, timeout=0.3)
        self.assertEqual(len(campaigns), 2)

    def test_errors_that_are_no_loss(self) -> None:
        """A call's error ends work that still leads, and another error ends it even after a loss."""
        lead, other = self.client.election("e").lead, Fence(name="other", token=1)
        self.fails(errors.LockNotHeld, lambda: lead(lambda _: self.client.set("k", "v", lock=other), "me"))

        def work(_: Any) -> None:
            self.cluster.apply(commands.unlock(b"elections/e"))
            raise ExceptionGroup("tasks", [errors.LockNotHeld(b"elections/e", 0), ZeroDivisionError()])

        self.fails(ExceptionGroup, lambda: lead(work, "me"))

    def test_work_that_resigns(self) -> None:
        """Work that resigns has not lost the leadership."""
        self.assertIs(self.run_call(lambda: self.client.election("e").lead(lambda own: own.resign(), "me")), True)

    def test_error_of_the_work(self) -> None:
        """An error of the work ends it, and the leadership with it."""
        election = self.client.election("e")

        def work(_: Any) -> Any:
            raise ZeroDivisionError

        self.fails(ZeroDivisionError, lambda: election.lead(work, "me"))
        self.assertIsNone(self.run_call(election.info).leader)


in_all_flavours(globals(), LeaseTests, RegistrationTests, LockTests, ElectionTests)
