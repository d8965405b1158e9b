"""Semaphores, in every flavour of the client."""

import threading
from collections import Counter
from functools import partial
from typing import Any

from raftkv import errors
from raftkv.client import ClientClosed, SemaphoreFull
from raftkv.client.recipes.semaphore_program import SemaphoreProgram
from raftkv.kvstore.command_checks import MAX_RANGE_RECORDS
from tests import marks
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours


@marks.long.only_in("Deferred")
class SemaphoreTests(FlavouredTestCase):
    """The semaphore ``s``. Its leases are so long that no keepalive is due."""

    def hold(self, limit: int = 1, ttl: float = 600) -> Any:
        return self.enter(self.client.semaphore("s", limit, ttl=ttl))

    def requests(self) -> Counter[str]:
        return Counter("/".join(seen.line.split("/")[:3]) for seen in [*self.cluster.seen] if "/v1/" in seen.line)

    def wait(self, limit: int = 1, client: Any = None, ttl: float = 600) -> Any:
        """Begin a wait, and return its future once it is in the queue."""
        watches = self.requests()["GET /v1/watch"]
        waiting = self.driver.start((client or self.client).semaphore("s", limit, ttl=ttl).acquire)
        self.cluster.wait_for(lambda: self.requests()["GET /v1/watch"] > watches)
        return waiting

    def assert_queue(self, *slots: Any) -> None:
        names = sorted(slot.fence.name for slot in slots)
        self.assertEqual(self.all_of(self.client.keys(prefix="s.")), names)
        self.assertEqual([lock.name for lock in self.all_of(self.client.locks())], names)

    def wait_behind(self, limit: int = 1, client: Any = None) -> Any:
        """Likewise, for a client that has a waiter already."""
        joined, join = threading.Event(), SemaphoreProgram._join

        async def noted_join(*arguments: Any) -> Any:
            result = await join(*arguments)
            joined.set()  # such a waiter sends no further request that would show this
            return result

        patch = self.patch(SemaphoreProgram, "_join", noted_join)
        waiting = self.driver.start((client or self.client).semaphore("s", limit, ttl=600).acquire)
        self.assertTrue(joined.wait(GUARD_SECONDS))
        patch.restore()
        return waiting

    def test_order_and_cost(self) -> None:
        """Waiters are served in order, whichever holder leaves. Those of one client share their reads and watches."""
        other = self.make()
        first, current = (self.run_call(other.semaphore("s", 2, ttl=600).acquire) for _ in range(2))
        waiters = [self.wait(2), *(self.wait_behind(2) for _ in range(5))]
        while waiters:
            self.assertFalse(any(each.done() for each in waiters))
            self.assertTrue(self.run_call(current.release))
            current = waiters.pop(0).result(GUARD_SECONDS)
        self.run_call(first.release)
        self.run_call(current.release)
        # The first waiter has read the queue before the others joined it, so the second reads it again.
        expected = {"POST /v1/locks": 8, "POST /v1/txn": 8, "DELETE /v1/locks": 8, "GET /v1/watch": 2}
        self.assertEqual(self.requests(), {**expected, "GET /v1/kv": 2})
        self.assert_queue()

    def test_time_limit(self) -> None:
        """A wait that ends leaves nothing, and its object can be acquired later."""
        holder = self.hold()
        for wait in (0, 0.1):
            slot = self.client.semaphore("s", 1, wait=wait)
            self.assertEqual(str(self.fails(SemaphoreFull, slot.acquire)), "all slots of the semaphore 's' are held")
            self.assert_queue(holder)
        self.leave(holder)
        self.assert_queue(self.run_call(slot.acquire))

    def test_other_limit(self) -> None:
        """Another limit is refused until the semaphore is unused."""
        holder = self.hold(2)
        for limit in (1, 3):
            error = self.fails(errors.Conflict, self.client.semaphore("s", limit).acquire)
            self.assertIn("is in use with the limit 2", str(error))
        self.leave(holder)
        self.assert_queue(self.hold(3))

    def test_invalid(self) -> None:
        """Invalid arguments are refused at once."""
        for wrong in ({"limit": 0}, {"limit": True}, {"limit": 1.5}, {"name": ""}, {"wait": -1}, {"ttl": 0}):
            self.assertRaises(errors.BadRequest, self.client.semaphore, **{"name": "s", "limit": 1, **wrong})

    def test_closed(self) -> None:
        """Closing the client ends its waits, and gives up their places."""
        holder, other = self.hold(), self.make()
        waiters = [self.wait(client=other), self.wait_behind(client=other)]
        self.run_call(other.close)
        for waiting in waiters:
            self.assertRaises(ClientClosed, waiting.result, GUARD_SECONDS)
        self.assert_queue(holder)

    def test_expired(self) -> None:
        """The slot of a silent holder passes on, and its writes are refused."""
        holder, waiting = self.hold(ttl=200), self.wait()
        self.cluster.advance(201)
        successor = waiting.result(GUARD_SECONDS)
        self.run_call(lambda: self.client.set("k", "v", lock=successor))
        self.fails(errors.LockNotHeld, lambda: self.client.set("k", "v", lock=holder))
        self.fails(errors.LockNotHeld, self.leaving(holder))

    @marks.long
    def test_deleted_keys(self) -> None:
        """If the queue is deleted, its holder learns of the loss, and its waiter joins again."""
        holder, waiting = self.hold(ttl=3), self.wait()
        self.run_call(lambda: self.client.delete_prefix("s."))
        self.assertTrue(self.run_call(holder.when_lost))
        self.assertFalse(self.run_call(holder.release))
        self.assert_queue(waiting.result(GUARD_SECONDS))

    def export(self) -> list[str]:
        return self.all_of(self.client.export_lines(prefix="s."))

    def test_imported_slots_are_free(self) -> None:
        """The imported keys of former holders take no slot, and do not fix the limit."""
        holders = [self.hold(2), self.hold(2)]
        lines = self.export()
        for holder in holders:
            self.leave(holder)
        for limit in (2, 1):
            self.run_call(lambda: self.client.import_lines(lines, without_expiry=True))
            self.assertEqual(self.run_call(lambda: self.client.semaphore_info("s")).holders, ())
            slot = self.run_call(self.client.semaphore("s", limit, wait=0).acquire)
            self.assert_queue(slot)
            self.run_call(slot.release)

    @marks.long
    def test_imported_over_holder(self) -> None:
        """A holder whose key has lost its lease keeps its slot. The waiter gets it after the release."""
        holder, waiting = self.hold(), self.wait(ttl=1)
        lines = [line for line in self.export() if holder.fence.name in line]
        self.run_call(lambda: self.client.import_lines(lines, without_expiry=True))
        self.fails(errors.Conflict, self.client.semaphore("s", 2).acquire)
        self.fails(SemaphoreFull, self.client.semaphore("s", 1, wait=0).acquire)
        self.assertIn(holder.fence.name, self.all_of(self.client.keys()))
        self.assertFalse(waiting.done())
        self.leave(holder)
        waiting.result(GUARD_SECONDS)

    def test_other_data_stays(self) -> None:
        """A key among the queue is deleted only if both its name and its value are those of a place."""
        for key, value in ("s.semaphore/count", "5"), ("s.semaphore/" + "0" * 16, "mine"):
            self.run_call(partial(self.client.set, key, value))
            self.fails(errors.Conflict, self.client.semaphore("s", 1).acquire)
            self.assertEqual(self.run_call(partial(self.client.get, key)), value)
            self.run_call(partial(self.client.delete, key))

    def test_other_limit_in_long_queue(self) -> None:
        """Another limit is found after more keys than the range of a transaction returns."""
        queue = {f"s.semaphore/{number}": "1" for number in range(MAX_RANGE_RECORDS)}
        self.run_call(lambda: self.client.put_many({**queue, "s.semaphore/last": "2"}))
        self.assertIn("with the limit 2", str(self.fails(errors.Conflict, self.client.semaphore("s", 1).acquire)))

    def test_info(self) -> None:
        """The state has the limit, the holders in order, and the number of waiters."""
        holders, waiting = [self.hold(2), self.hold(2)], self.wait(2)
        info = self.run_call(lambda: self.client.semaphore_info("s"))
        self.assertEqual((info.limit, info.waiting), (2, 1))
        self.assertEqual([lock.token for lock in info.holders], [slot.token for slot in holders])
        self.run_call(lambda: self.client.unlock(info.holders[0].name))
        waiting.result(GUARD_SECONDS)

    def test_shared_object(self) -> None:
        """An object that is entered twice explains that it is one slot."""
        error = self.fails(errors.Conflict, self.entering(self.hold(2)))
        self.assertIn("call semaphore() again for each task or thread", str(error))

    @marks.long
    def test_restored(self) -> None:
        """Waits continue in a cluster that has lost the queue."""
        _holders, waiters = [self.hold(2), self.hold(2)], [self.wait(2), self.wait_behind(2)]
        self.cluster.replace_store()
        self.cluster.break_connections()
        self.assert_queue(*(waiting.result(GUARD_SECONDS) for waiting in waiters))


in_all_flavours(globals(), SemaphoreTests)
