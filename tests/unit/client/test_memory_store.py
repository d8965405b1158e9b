"""Runs the contract tests of the clients against ``MemoryStore``, and the example programs of the manual."""

import contextlib
import inspect
import io
import re
import runpy
import socket
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import KVClient, aio, sync
from raftkv.testing import MemoryStore
from tests import marks
from tests.unit.client import test_bulk, test_cache, test_keys, test_locks_and_leases, test_watches
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import DRIVERS

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"
FLAVOURS = {"Deferred": KVClient, "Asyncio": aio.KVClient, "Blocking": sync.KVClient}
CONTRACT = {
    test_keys: ("KeyTests", "RangeTests", "TransactionTests"),
    test_bulk: ("BulkTests",),
    test_watches: ("WatchTests",),
    test_cache: ("ContentTests",),
    test_locks_and_leases: ("LeaseTests", "RegistrationTests", "LockTests", "ElectionTests"),
}
# Tests that observe or break the requests to the fake cluster.
NEEDS_NETWORK = re.compile(r"cluster\.(plan|seen|close|break_streams|changed|before)")


class MemoryControls:
    """The controls of the fake cluster, for a store in memory."""

    def __init__(self) -> None:
        self.memory = MemoryStore()
        self.advance = self.memory.advance
        self.store = self.memory._replica.state()

    def apply(self, *commands: Any) -> None:
        self.memory._inbox.append(lambda: self.memory._replica.write(commands, lambda _: None))
        self.advance(0)

    def wait_for(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + GUARD_SECONDS
        while not condition():
            assert time.monotonic() < deadline, "the condition never held"
            time.sleep(0.01)
            self.advance(0)


def in_memory(case: Any, flavour: str) -> type:
    """Return a class of contract tests whose clients use a store in memory."""

    def new_client(self: Any, **options: Any) -> Any:
        reactor = {"reactor": self.driver.reactor} if flavour == "Deferred" else {}
        return self.cluster.memory.client(FLAVOURS[flavour], **reactor, **options)

    own = {"new_cluster": lambda _: MemoryControls(), "new_client": new_client, "__module__": __name__}
    members = vars(case.__base__)
    omitted = {
        name
        for name, one in members.items()
        if inspect.isfunction(one) and NEEDS_NETWORK.search(inspect.getsource(one))
    }
    if not omitted:
        return type(case.__name__, (case,), own)
    kept = {name: one for name, one in members.items() if name not in omitted}  # trial would find inherited tests
    return type(case.__name__, case.__base__.__bases__, {**kept, **vars(case), **own})


globals().update(
    (flavour + name, in_memory(getattr(module, flavour + name), flavour))
    for module, names in CONTRACT.items()
    for name in names
    for flavour in DRIVERS
    if flavour == "Blocking" or name in ("KeyTests", "WatchTests")  # the flavours differ only in requests and streams
)


class MemoryTestCase(SynchronousTestCase):
    """A store with a blocking client."""

    def setUp(self) -> None:
        self.store = MemoryStore()
        self.client = self.store.client()
        self.addCleanup(self.client.close)


@marks.long
class StoreTests(MemoryTestCase):
    """What only the store in memory does."""

    def test_leap(self) -> None:
        """A month passes at once, and an open watch reports the keys that have expired."""
        self.client.set("short", "", ttl=86_400)
        self.client.set("long", "", ttl=40 * 86_400)
        with self.client.watch(timeout=GUARD_SECONDS) as watch:
            self.store.advance(30 * 86_400)
            self.assertEqual((next(watch).key, list(self.client.keys())), ("short", ["long"]))

    def test_real_time(self) -> None:
        """Keys also expire by themselves."""
        with self.client.watch(only="delete", timeout=GUARD_SECONDS) as watch:
            self.client.set("k", "", ttl=1)
            self.assertEqual(next(watch).key, "k")

    def test_no_network(self) -> None:
        """Even the largest value needs no socket."""
        self.patch(socket, "socket", None)
        self.client.set("k", bytes(2**20))
        self.assertEqual(len(self.client.page().records[0].value), 2**20)

    def test_added_member(self) -> None:
        """An added learner never answers, and the store keeps serving."""
        replica = self.store._replica
        added = replica.change_members({"id": "n2", "raft_addr": "n2:8082", "rpc_addr": "n2:8081", "role": "learner"})
        self.store.advance(1)
        self.successResultOf(added)
        statuses = replica.member_statuses()
        self.store.advance(0)
        self.assertIsNone(self.successResultOf(statuses)["n2"])
        self.assertEqual(self.client.increment("n").value, 1)


class ExampleTests(MemoryTestCase):
    """The example programs."""

    def load(self, name: str) -> Any:
        return SimpleNamespace(**runpy.run_path(str(EXAMPLES / name)))

    def test_feature_flags(self) -> None:
        """A flag is off until it is set, and then on for its share of the users."""
        example = self.load("feature_flags.py")
        with example.open_flags(self.client) as flags:
            self.assertFalse(example.is_enabled(flags, "dark", "ann"))
            flags.wait_for(self.client.set("shop/flags/dark", "30").revision)
            self.assertApproximates(sum(example.is_enabled(flags, "dark", user) for user in range(1000)), 300, 50)

    def test_service_discovery(self) -> None:
        """A server is chosen while it is announced."""
        example = self.load("service_discovery.py")
        with example.open_directory(self.client, "mail") as directory:
            for revision, address in (1, "a:25"), (3, "[::1]:25"):
                with example.announce(self.client, "mail", address):
                    directory.wait_for(revision)
                    self.assertEqual(example.choose(directory), address)
                directory.wait_for(revision + 1)
                self.assertIsNone(example.choose(directory))

    def test_bulk_load(self) -> None:
        """The rows of a file become counters."""
        with contextlib.redirect_stdout(io.StringIO()) as output:
            self.load("counters.py").load_stock(self.client, ["nails,5", "screws,7"])
        self.assertEqual((self.client.increment("shop/stock/screws", -1).value, output.getvalue()), (6, "2 of 2\n"))

    def test_daily_job(self) -> None:
        """A job runs until it has succeeded today."""
        run_daily = self.load("daily_job.py").run_daily
        self.client.set("shop/daily/report", "2020-01-01")
        self.assertRaises(ZeroDivisionError, run_daily, self.client, "report", lambda: 1 / 0)
        self.assertEqual([run_daily(self.client, "report", list) for _ in range(2)], [True, False])
