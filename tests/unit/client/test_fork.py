"""A client in the child of a fork, and one that travels to another process by itself."""

import _thread
import contextlib
import copy
import os
import pickle
import ssl
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

import raftkv
from raftkv.client import KVClient, NativeClient, aio, sync
from raftkv.client.recipes import cache_program
from raftkv.client.sending.runtime import Flag
from raftkv.errors import BadRequest, Conflict, Forbidden, LockNotHeld, RaftKVError
from tests import marks
from tests.unit.client.fakecluster import GUARD_SECONDS, FakeCluster
from tests.unit.client.flavour_drivers import AsyncioDriver, BlockingDriver, FlavouredTestCase
from tests.unit.client.forking import Child


class ForkTestCase(FlavouredTestCase):
    """The tests for asyncio and the blocking client."""

    def in_child(self, work: Any) -> Child:
        """Call ``work`` in a child, with a driver that was started there."""

        def begin() -> Any:
            self.driver = self.driver_class()
            return work()

        return Child(begin)

    def ids(self) -> list[str | None]:
        """Return the client ids of all writes, each once."""
        return list(dict.fromkeys(seen.number[0] for seen in self.cluster.seen if seen.number[0]))


class ForkTests(ForkTestCase):
    """The parent and its children use one client object."""

    def count(self) -> int:
        counted: int = self.run_call(lambda: self.client.increment("n")).value
        return counted

    def test_unused(self) -> None:
        """The children of a client that was never used have their own client IDs."""
        for child in [self.in_child(lambda: [self.count() for _ in range(5)]) for _ in range(3)]:
            child.result()
        self.assertEqual(self.count(), 16)
        self.assertEqual(len(self.ids()), 4)

    def test_used(self) -> None:
        """The child opens new connections, and the parent continues with its own."""
        self.count()
        child = self.in_child(lambda: [self.count() for _ in range(50)])
        for _ in range(50):
            self.count()
        child.result()
        self.assertEqual((self.count(), len(self.ids())), (102, 2))

    def test_state_of_recipes(self) -> None:
        """The child gets a new object for the state of a recipe, and the parent keeps its own."""
        runner = self.client._runner
        runner.single(list).append("parent")
        self.assertEqual(self.in_child(lambda: runner.single(list)).result(), [])
        self.assertEqual(runner.single(list), ["parent"])

    def test_parent_keeps_its_connections(self) -> None:
        """A child that closes its client, and its watch, takes nothing from the parent."""
        watch = self.client.watch("k")
        self.run_call(watch.ready)

        def close() -> None:
            watch.close()
            self.run_call(self.client.close)

        self.in_child(close).result()
        self.run_call(lambda: self.client.set("k", "v"))
        self.assertEqual(self.next_of(watch).record.text, "v")
        self.assertEqual(self.cluster.streams, 1)

    def test_watch(self) -> None:
        """A watch continues in the child with a new stream, and both return all events."""
        watch = self.client.watch("k")
        self.run_call(watch.ready)
        child = self.in_child(lambda: [self.next_of(watch).record.text for _ in range(2)])
        self.cluster.wait_for(lambda: self.cluster.streams == 2)
        for value in ("1", "2"):
            self.run_call(lambda value=value: self.client.set("k", value))
        self.assertEqual([self.next_of(watch).record.text for _ in range(2)], ["1", "2"])
        self.assertEqual(child.result(), ["1", "2"])

    def test_end_of_a_connection(self) -> None:
        """A connection that the parent closes is closed, although a child still lives."""
        watch = self.client.watch("k")
        self.run_call(watch.ready)
        reading, writing = os.pipe()
        child = self.in_child(lambda: len(os.read(reading, 1)))
        try:
            watch.close()
            self.cluster.wait_for(lambda: not self.cluster._streaming)
        finally:
            os.write(writing, b".")  # trial would wait for the child for ever
        self.assertEqual(child.result(), 1)
        os.close(reading)
        os.close(writing)

    def test_held(self) -> None:
        """A lock and a lease of the parent are lost in the child, which cannot end them."""
        lock = self.run_call(self.client.lock("l").acquire)
        lease = self.run_call(self.client.lease(30).start)

        def ask() -> Any:
            lost = lock.lost, lease.lost, lock.remaining, lease.remaining
            return lost, self.run_call(lock.release), self.run_call(lease.revoke)

        self.assertEqual(self.in_child(ask).result(), ((True, True, 0.0, 0.0), False, False))
        self.assertEqual((lock.lost, lease.lost), (False, False))
        self.run_call(lambda: self.client.set("k", "v", lock=lock, lease=lease))

    def test_fork_within_a_block(self) -> None:
        """A child that leaves the ``with`` of its parent's lock does not free it."""
        lock = self.client.lock("l")
        self.enter(lock)

        def leave() -> None:
            self.leave(lock, SystemExit)
            self.fails(LockNotHeld, self.leaving(lock))

        self.in_child(leave).result()
        self.assertTrue(self.run_call(lock.release))

    def test_label(self) -> None:
        """The default label of a lock that was made before the fork names the child."""
        lock = self.client.lock("l")
        child = self.in_child(lambda: self.run_call(lock.acquire).token)
        child.result()
        self.assertEqual(self.run_call(lambda: self.client.lock_info("l")).label.split(":")[-1], str(child.pid))

    def test_anew(self) -> None:
        """A lock object that was made before the fork can be taken by each child, one at a time."""
        lock = self.client.lock("l")

        def take() -> int:
            token: int = self.run_call(lock.acquire).token
            self.run_call(lock.release)
            return token

        tokens = [child.result() for child in [self.in_child(take) for _ in range(3)]]
        self.assertEqual(len(set(tokens)), 3)


class AsyncioForkTests(ForkTests):
    """On asyncio."""

    driver_class = AsyncioDriver

    def test_cache(self) -> None:
        """A read in a child never returns the parent's copy. After ``start`` the cache is current there."""
        flags = self.enter(self.client.cache("flags/"))

        def read() -> Any:
            refusal = str(self.assertRaises(Conflict, len, flags))
            self.run_call(flags.start)
            written = self.run_call(lambda: self.client.set("flags/a", "child"))
            self.run_call(lambda: flags.wait_for(written.revision))
            return "await its start()" in refusal, flags["a"]

        self.assertEqual(self.in_child(read).result(), (True, "child"))
        self.run_call(lambda: flags.wait_for(1))
        self.assertEqual(flags["a"], "child")
        self.leave(flags)


class BlockingForkTests(ForkTests):
    """Blocking."""

    driver_class = BlockingDriver

    def test_cache(self) -> None:
        """The first read in a child fills the cache, in any number of threads, and it stays current from then on."""
        self.client.set("flags/a", "parent")
        flags = self.enter(self.client.cache("flags/"))

        def read() -> Any:
            self.client.set("flags/a", "child")
            first = [call.result() for call in [self.driver.start(lambda: flags["a"]) for _ in range(4)]]
            flags.wait_for(self.client.set("flags/a", "later").revision)
            return first, flags["a"]

        self.assertEqual(self.in_child(read).result(), (["child"] * 4, "later"))
        flags.wait_for(3)
        self.assertEqual(flags["a"], "later")
        self.leave(flags)
        self.in_child(lambda: str(self.assertRaises(Conflict, len, flags))).result()

    def test_cache_without_a_cluster(self) -> None:
        """With ``start_within``, a child that no node serves begins with the parent's copy, which is not current."""
        self.client.set("flags/a", "parent")
        flags = self.enter(self.client.cache("flags/", start_within=90, fallback={"a": "fallback"}))

        def refuse(_: object) -> None:
            raise Forbidden("no role")

        self.cluster.before["GET /v1/kv"] = refuse
        self.assertEqual(self.in_child(lambda: (flags["a"], flags.is_current)).result(), ("parent", False))
        self.leave(flags)

    def test_cache_read_while_it_starts(self) -> None:
        """While one thread of a child starts the cache, another one does not get the parent's old content."""
        self.client.set("flags/a", "parent")
        flags = self.enter(self.client.cache("flags/"))

        def start() -> Any:
            seen = []

            def read_in_between() -> Flag:
                with contextlib.suppress(Conflict):
                    seen.append(flags["a"])
                return Flag()

            self.client.set("flags/a", "child")
            flags._program.run_blocking = None  # a read fails where it would wait
            self.patch(cache_program, "Flag", read_in_between)
            flags.start()
            return seen

        self.assertNotIn("parent", self.in_child(start).result())
        self.leave(flags)

    def test_cache_that_cannot_be_filled(self) -> None:
        """If the first read in a child fails, the next one tries again."""
        flags = self.enter(self.client.cache("flags/"))

        def refuse_once(_: object) -> None:
            self.cluster.before.clear()
            raise BadRequest("not now")

        self.cluster.before["GET /v1/kv"] = refuse_once
        child = self.in_child(lambda: (str(self.assertRaises(BadRequest, len, flags)), len(flags)))
        self.assertEqual(child.result(), ("not now", 0))
        self.leave(flags)

    def test_threads(self) -> None:
        """A program with one thread still has one when it forks, though it has used the client."""
        Child(lambda: None).result()
        before = _thread._count()
        with self.assertRaises(BadRequest):
            self.client.get("")  # nothing is sent, so that the cluster starts no thread
        self.assertEqual(_thread._count(), before + 1)
        Child(lambda: None).result()
        self.cluster.wait_for(lambda: _thread._count() == before)

    def test_thread_in_a_call(self) -> None:
        """A thread that is in the middle of a call during the fork does not keep the child from its own."""
        inside, go_on = threading.Event(), threading.Event()

        class Slow:
            """A lease whose number takes its time."""

            @property
            def id(self) -> int:
                inside.set()
                go_on.wait(GUARD_SECONDS)
                return 0

        calling = self.driver.start(lambda: self.client.set("k", "v", lease=Slow()))
        inside.wait(GUARD_SECONDS)
        self.assertEqual(self.in_child(self.count).result(), 1)
        go_on.set()
        self.assertIsInstance(calling.exception(GUARD_SECONDS), RaftKVError)


del ForkTests, ForkTestCase


TWISTED_WORKER = """
import os, sys
from twisted.internet import defer, task
from raftkv.client import KVClient

client = KVClient(sys.argv[1])
flags = client.cache("flags/")

async def work():
    await flags.start()
    await flags.wait_for((await client.set("flags/a", "child")).revision)
    print(flags["a"])

if os.fork():
    os.wait()
else:
    task.react(lambda _: defer.ensureDeferred(work()))
"""


@marks.long
class TwistedForkTests(SynchronousTestCase):
    """A fork before the reactor runs."""

    def test_cache(self) -> None:
        """A cache that the parent has made is started in the worker, and is current there."""
        cluster = FakeCluster(1)
        self.addCleanup(cluster.close)
        command = [sys.executable, "-c", TWISTED_WORKER, cluster.addresses[0]]
        root = Path(raftkv.__file__).parents[1]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=root)
        self.assertEqual(done.stdout, "child\n", done.stderr)


class PickleTests(SynchronousTestCase):
    """A client that travels to a process that was not forked."""

    def test_copies(self) -> None:
        """An unpickled client has a new client ID, and the same settings."""
        cluster = FakeCluster()
        self.addCleanup(cluster.close)
        client = sync.KVClient(*cluster.addresses, max_connections=3, entropy=bytes)
        copies = [client, pickle.loads(pickle.dumps(client)), copy.deepcopy(client)]
        self.assertEqual([each.increment("n").value for each in copies], [1, 2, 3])
        self.assertEqual(len({seen.number[0] for seen in cluster.seen}), 3)
        for each in copies:
            each.close()

    def test_flavours(self) -> None:
        """So do those of all other flavours, whether or not they name the one and only reactor."""
        from twisted.internet import reactor

        for client in (
            aio.KVClient("http://a"),
            KVClient("http://a"),
            KVClient("http://a", reactor=reactor),
            NativeClient("a:1", reactor=reactor, timeout=7),
        ):
            self.assertIs(type(pickle.loads(pickle.dumps(client))), type(client))

    def test_what_cannot(self) -> None:
        """The error names the argument that cannot be pickled."""
        with self.assertRaisesRegex(TypeError, "SSLContext"):
            pickle.dumps(sync.KVClient("https://a", tls=ssl.create_default_context()))
