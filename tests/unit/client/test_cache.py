"""A local copy of a prefix, in every flavour of the client."""

import contextlib
import gc
import threading
import time
from typing import Any
from unittest import mock

from raftkv import errors
from raftkv.client import ClientCounters, Event, Put, Record, StaleCache, ValueNotText
from raftkv.client.recipes import cache_program
from raftkv.client.routing.policy import RetryPolicy
from raftkv.kvstore.commands import put
from tests import marks
from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase, in_all_flavours
from tests.unit.client.http_case import ClientTestCase


class CacheTestCase(FlavouredTestCase):
    """A client with caches."""

    def cache(self, prefix: str = "flags/", **options: Any) -> Any:
        """Begin a cache; it ends with the test."""
        cache = self.client.cache(prefix, **options)
        self.enter(cache)
        self.addCleanup(lambda: self.leave(cache))
        return cache

    def set(self, key: str, value: str | bytes) -> int:
        revision: int = self.run_call(lambda: self.client.set(key, value)).revision
        return revision

    def write(self, values: dict[str, str]) -> None:
        """Set keys beside the client."""
        commands = [put(key.encode(), value.encode()) for key, value in values.items()]
        self.cluster.apply(*commands)

    def wait(self, cache: Any, revision: int) -> None:
        self.run_call(lambda: cache.wait_for(revision))


class ChangeTests(CacheTestCase):
    """``wait_for_change``."""

    def test_later_change(self) -> None:
        """It waits for the next change."""
        flags = self.cache()
        snapshot = flags.snapshot()
        waiting = self.driver.start(lambda: flags.wait_for_change(snapshot))
        self.set("flags/a", "1")
        self.assertTrue(waiting.result(20))
        self.assertEqual(dict(flags), {"a": "1"})

    def test_earlier_change(self) -> None:
        """A change before the call counts, even if another one has reverted it."""
        flags = self.cache()
        snapshot = flags.snapshot()
        self.set("flags/a", "1")
        self.wait(flags, self.run_call(lambda: self.client.delete("flags/a")).revision)
        self.assertTrue(self.run_call(lambda: flags.wait_for_change(snapshot, 0)))

    def test_no_change(self) -> None:
        """A write of another key is no change, although the cache's revision follows it."""
        flags = self.cache()
        snapshot = flags.snapshot()
        revision = self.set("other", "1")
        self.cluster.break_streams()  # the next one reports its revision
        self.wait(flags, revision)
        self.assertFalse(self.run_call(lambda: flags.wait_for_change(snapshot, 0.01)))

    def test_end(self) -> None:
        """The end of the cache ends the wait."""
        flags = self.cache()
        snapshot = flags.snapshot()
        waiting = self.driver.start(lambda: flags.wait_for_change(snapshot))
        self.run_call(flags.close)
        self.assertIsInstance(waiting.exception(20), errors.Conflict)

    def test_invalid_arguments(self) -> None:
        """It takes a snapshot, and not the cache or a revision."""
        flags = self.cache()
        self.fails(TypeError, lambda: flags.wait_for_change(flags))
        self.fails(errors.BadRequest, lambda: flags.wait_for_change(flags.snapshot(), -1))


class ContentTests(CacheTestCase):
    """The content of a cache."""

    def test_mapping(self) -> None:
        """It is a mapping from keys without the prefix to texts, in the order of the keys."""
        for key, value in (("flags/new", "on"), ("flags/dark", "off"), ("other", "x"), ("flags/ä/b", "é")):
            self.set(key, value)
        flags = self.cache()
        self.assertEqual(
            (flags["dark"], flags.get("new"), flags.get("old"), flags.get("old", "x")), ("off", "on", None, "x")
        )
        self.assertEqual(("dark" in flags, "other" in flags, b"dark" in flags, 5 in flags), (True, False, True, False))
        self.assertEqual((len(flags), list(flags)), (3, ["dark", "new", "ä/b"]))
        self.assertEqual(list(flags.items()), [("dark", "off"), ("new", "on"), ("ä/b", "é")])
        self.assertEqual((list(flags.keys()), list(flags.values())), (["dark", "new", "ä/b"], ["off", "on", "é"]))
        self.assertEqual(flags, {"dark": "off", "new": "on", "ä/b": "é"})
        self.assertEqual(dict(flags), flags)
        self.assertEqual(flags.revision, 4)
        with self.assertRaisesRegex(KeyError, "old"):
            flags["old"]
        with self.assertRaisesRegex(KeyError, "omit its prefix 'flags/'"):
            flags["flags/dark"]

    def test_records(self) -> None:
        """Bytes and revisions are in the records, whose keys are whole."""
        self.set("flags/picture", b"\xff")
        flags = self.cache()
        record = Record(key="flags/picture", value=b"\xff", create_revision=1, mod_revision=1, version=1)
        self.assertEqual(
            (flags.get_record("picture"), flags.records(), flags.get_record("x")), (record, [record], None)
        )
        with self.assertRaises(ValueNotText):
            flags["picture"]

    def test_all_keys(self) -> None:
        """An empty prefix copies all keys, over as many pages as it takes."""
        self.write({f"k{number}": str(number) for number in range(2500)})
        everything = self.cache("")
        self.assertEqual((len(everything), everything["k2499"]), (2500, "2499"))

    @marks.long
    def test_changes(self) -> None:
        """Puts and deletes arrive, and a program can wait for its own writes, also of other keys."""
        flags = self.cache()
        self.assertEqual(len(flags), 0)
        self.wait(flags, self.set("flags/a", "1"))
        self.assertEqual(flags, {"a": "1"})
        before = flags.snapshot()
        self.wait(flags, self.run_call(lambda: self.client.delete("flags/a")).revision)
        self.assertEqual((flags, before, before.revision), ({}, {"a": "1"}, 1))
        self.wait(flags, self.set("other", "1"))
        self.assertEqual(flags.revision, 3)
        error = self.fails(errors.RequestTimeout, lambda: flags.wait_for(9, timeout=0.1))
        self.assertEqual(str(error), "the cache is at revision 3, and did not reach 9 within 0.1 s")

    def test_callbacks(self) -> None:
        """Callbacks get the events of each change, with the previous record; one that fails affects nothing else."""
        self.set("flags/a", "1")
        flags = self.client.cache("flags/")
        seen: list[Event] = []
        flags.on_change(seen.extend)
        remove = flags.on_change(lambda events: 1 / 0)
        self.enter(flags)
        self.wait(flags, self.set("flags/a", "2"))
        remove()
        self.run_call(lambda: self.client.transaction(success=[Put("flags/b", "3"), Put("flags/c", "3")]))
        self.wait(flags, self.run_call(lambda: self.client.delete("flags/a")).revision)
        self.cluster.wait_for(lambda: len(seen) == 5)
        told = [
            (event.key, event.previous and event.previous.text, event.record and event.record.text) for event in seen
        ]
        expected = [("a", None, "1"), ("a", "1", "2"), ("b", None, "3"), ("c", None, "3"), ("a", "2", None)]
        self.assertEqual(told, [(f"flags/{key}", before, after) for key, before, after in expected])
        self.assertEqual([event.is_last for event in seen], [True, True, False, True, True])
        self.leave(flags)
        self.flushLoggedErrors(ZeroDivisionError)

    def test_invalid(self) -> None:
        """Invalid arguments are refused at once."""
        for options in ({"max_stale": 0.1}, {"max_stale": "5"}, {"timeout": 0}):
            with self.assertRaises(errors.BadRequest):
                self.client.cache("flags/", **options)
        with self.assertRaises(TypeError):
            self.client.cache(5)
        if self.driver_class is not BlockingDriver:
            with self.assertRaisesRegex(TypeError, "got a coroutine function"):
                self.client.cache("flags/").on_change(self.coroutine)

    async def coroutine(self, events: Any) -> None:
        """A callback that would never run."""


class TroubleTests(CacheTestCase):
    """Failures from which a cache recovers by itself."""

    def test_broken_streams(self) -> None:
        """A broken stream is resumed, without reading the range again."""
        flags = self.cache()
        for number in range(5):
            self.wait(flags, self.set("flags/a", str(number)))
            self.cluster.break_streams()
        self.wait(flags, self.set("flags/a", "last"))
        self.assertEqual(flags["a"], "last")
        self.assertEqual(self.client.counters.refilled_caches, 0)
        self.assertEqual(sum(seen.line == "GET /v1/kv" for seen in self.cluster.seen), 1)

    def test_compacted(self) -> None:
        """After a compaction the range is read again, and the callbacks get the differences."""
        self.set("flags/kept", "1")
        self.set("flags/old", "1")
        flags = self.cache()
        seen: list[Event] = []
        flags.on_change(seen.extend)
        for _ in range(50):
            self.cluster.plan("lose request", "GET /v1/watch")
        self.cluster.break_streams()
        self.run_call(lambda: self.client.delete("flags/old"))
        revision = self.set("flags/new", "1")
        self.run_call(lambda: self.client.compact(revision))
        self.assertEqual(flags, {"kept": "1", "old": "1"})
        self.cluster.forget_plans()
        self.wait(flags, revision)
        self.assertEqual(flags, {"kept": "1", "new": "1"})
        self.cluster.wait_for(lambda: len(seen) == 2)
        self.assertEqual([(event.type, event.key) for event in seen], [("delete", "flags/old"), ("put", "flags/new")])
        self.assertEqual(self.client.counters.refilled_caches, 1)

    def restore(self, values: dict[str, str], *, cluster_id: str = "c1") -> None:
        """Replace the cluster by one with these values."""
        self.cluster.replace_store(cluster_id)
        self.write({f"flags/{key}": value for key, value in values.items()})
        self.cluster.break_streams()

    def test_restored(self) -> None:
        """After a restore from an older backup, whose revisions are smaller, it shows that content."""
        for number in range(5):
            self.set("flags/a", str(number))
        flags = self.cache()
        self.restore({"b": "1"})
        self.cluster.wait_for(lambda: flags.revision == 1)
        self.assertEqual(flags, {"b": "1"})
        self.wait(flags, self.set("flags/c", "2"))
        self.assertEqual(flags, {"b": "1", "c": "2"})

    def test_replaced(self) -> None:
        """A new cluster that is already beyond the revision of the old one is recognised, and not mixed with it."""
        self.set("flags/a", "1")
        flags = self.cache()
        contents: list[dict[str, str]] = []
        flags.on_change(lambda _: contents.append(dict(flags)))
        self.restore({"b": "1", "c": "1", "d": "1"})
        self.cluster.wait_for(lambda: flags.revision == 3)
        self.assertEqual(flags, {"b": "1", "c": "1", "d": "1"})
        self.cluster.wait_for(lambda: bool(contents))
        self.assertEqual(contents, [{"b": "1", "c": "1", "d": "1"}])

    @marks.long
    def test_age(self) -> None:
        """If the cluster was not heard for longer than ``max_stale``, reads fail until it is heard again."""
        self.set("flags/a", "1")
        flags, unlimited = self.cache(max_stale=0.6), self.cache()

        def read_if_fresh() -> Any:
            with contextlib.suppress(StaleCache):
                return flags["a"]

        self.cluster.wait_for(lambda: any(seen.request.query.get("progress") == "0.2" for seen in self.cluster.seen))
        time.sleep(0.6)
        self.cluster.wait_for(lambda: read_if_fresh() == "1")  # a quiet cluster is heard, too
        for _ in range(100):
            self.cluster.plan("lose request")
        self.cluster.break_streams()
        self.cluster.wait_for(lambda: flags.last_heard > 0.6)
        for read in (lambda: flags["a"], lambda: flags.get("a"), lambda: "a" in flags, lambda: len(flags), flags.items):
            with self.assertRaisesRegex(StaleCache, "has not heard from the cluster for .* max_stale is 0.6 s"):
                read()
        self.assertEqual(unlimited["a"], "1")
        self.cluster.forget_plans()
        self.cluster.wait_for(lambda: read_if_fresh() == "1")

    @marks.long
    def test_no_cluster(self) -> None:
        """If the cluster does not answer at the start, the error says so, and the same object can be started later."""
        for _ in range(100):
            self.cluster.plan("lose request")
        flags = self.client.cache("flags/", timeout=1.5)
        self.fails(errors.RequestTimeout, self.entering(flags))
        self.cluster.forget_plans()
        self.enter(flags)
        self.assertEqual(len(flags), 0)
        self.leave(flags)

    def test_compacted_during_the_fill(self) -> None:
        """If the range is compacted while it is read, it is read again."""
        refused = []

        def refuse_once(request: Any) -> None:
            if not refused:
                refused.append(request)
                raise errors.Compacted(7)

        self.cluster.before["GET /v1/kv"] = refuse_once
        self.assertEqual((len(self.cache()), len(refused)), (0, 1))


@marks.long.only_in("Blocking")
class HistoryTests(CacheTestCase):
    """How a cache recognises its cluster, with nodes that report a history and nodes that do not."""

    def begin(self, history: str, **options: Any) -> Any:
        """Return a cache that follows a cluster with one key."""
        self.cluster.history, self.cluster.leader = history, self.cluster.addresses[0]
        flags = self.cache(**options)
        self.follow(flags)
        return flags

    def follow(self, flags: Any) -> None:
        """Wait until the cache has received a new value of the key ``a`` from a stream."""
        for _ in range(2):  # the first one may arrive with a range
            self.wait(flags, self.set("flags/a", "1"))

    def reconnect(self, flags: Any, history: str) -> None:
        """Let the cache continue at a node of the same cluster."""
        with self.cluster.changed:
            self.cluster.history, streams = history, self.cluster.streams
            self.cluster.break_streams()
        self.cluster.wait_for(lambda: self.cluster.streams > streams)
        self.follow(flags)

    def assert_noticed(self, flags: Any, history: str, cluster_id: str | None = None) -> None:
        """Replace the cluster with one at a later revision, and check that the cache does not mix the two."""
        values = {f"{number}": "new" for number in range(flags.revision + 2)}
        with self.cluster.changed:
            self.cluster.history = history
            self.cluster.replace_store(cluster_id)
            self.write({f"flags/{key}": value for key, value in values.items()})
            self.cluster.break_streams()
        self.wait(flags, len(values))
        self.assertEqual(flags, values)

    def statuses(self) -> int:
        return sum(seen.line == "GET /v1/status" for seen in self.cluster.seen)

    def test_no_status(self) -> None:
        """With a history, it never asks for the status, which an ordinary account may not read."""
        flags = self.begin("first")
        self.reconnect(flags, "first")
        self.assertEqual((self.statuses(), self.client.counters.refilled_caches), (0, 0))

    def test_recovered(self) -> None:
        """It notices another history of a cluster with the same ID."""
        self.assert_noticed(self.begin("first"), "second")
        self.assertEqual(self.statuses(), 0)

    def test_node_without_leader(self) -> None:
        """It notices another history at a node that names no leader."""
        flags = self.begin("first")
        self.cluster.leader = ""
        self.assert_noticed(flags, "second", "other")

    def test_first_stream_of_another_cluster(self) -> None:
        """It notices another history at a node that names no leader also in the first stream after the range."""
        self.cluster.history, self.cluster.leader = "first", self.cluster.addresses[0]
        self.set("flags/a", "first")
        values = {"b": "second", "c": "second"}

        def replace_once(request: object) -> None:
            if self.cluster.history == "first":
                self.cluster.history, self.cluster.leader = "second", ""
                self.cluster.replace_store("other")
                self.write({f"flags/{key}": value for key, value in values.items()})

        self.cluster.before["GET /v1/watch"] = replace_once
        flags = self.cache()
        self.wait(flags, len(values))
        self.assertEqual(flags, values)

    def test_no_history(self) -> None:
        """Without a history, it keeps its copy while the ID of the cluster is the same, and notices another ID."""
        flags = self.begin("")
        self.reconnect(flags, "")
        self.assertEqual(self.client.counters.refilled_caches, 0)
        self.assert_noticed(flags, "", "other")

    def test_other_kind_of_node(self) -> None:
        """It notices another cluster if only one of the two reports a history."""
        flags = self.begin("")
        self.assert_noticed(flags, "first", "second")
        self.follow(flags)
        self.assert_noticed(flags, "", "third")

    def test_upgrade(self) -> None:
        """It follows through both kinds of node, stops asking for the status, and then notices a recovery."""
        flags = self.begin("")
        for history in ("first", "", "first"):
            self.reconnect(flags, history)
        self.follow(flags)
        before = self.statuses(), self.client.counters.refilled_caches
        self.reconnect(flags, "first")
        self.assertEqual((self.statuses(), self.client.counters.refilled_caches), before)
        self.assertLessEqual(before[1], 3, "at most once for each change of the kind")
        self.assert_noticed(flags, "second")

    def test_hidden_leader(self) -> None:
        """Behind a proxy that removes the leader's address, it does not take the history for another cluster."""
        self.cluster.history = "first"
        self.follow(self.cache())
        self.assertEqual(self.client.counters.refilled_caches, 0)

    def test_fallback(self) -> None:
        """A cache that starts with its fallback asks for no status either, and later notices a recovery."""
        self.cluster.history, self.cluster.leader = "first", self.cluster.addresses[0]
        with mock.patch.dict(self.cluster.before, {"GET /v1/kv": mock.Mock(side_effect=errors.NoLeader())}):
            flags = self.cache(start_within=0.05, fallback={"a": "0"})
            self.assertEqual(flags, {"a": "0"})
        self.follow(flags)
        self.assertEqual((flags, self.client.counters.refilled_caches), ({"a": "1"}, 0))
        self.assert_noticed(flags, "second")
        self.assertEqual(self.statuses(), 0)


class EndTests(CacheTestCase):
    """How a cache ends."""

    def nothing_left(self) -> None:
        self.cluster.wait_for(lambda: not self.cluster._streaming)
        self.cluster.wait_for(lambda: "raftkv client" not in {thread.name for thread in threading.enumerate()})

    def test_end_of_block(self) -> None:
        """After its block a cache cannot be read, and leaves nothing; it can be used again."""
        flags = self.client.cache("flags/")
        for _ in range(2):
            with self.assertRaises(errors.Conflict):
                flags["a"]
            self.enter(flags)
            self.fails(errors.Conflict, self.entering(flags))
            self.assertIsNone(flags.get("a"))
            waiting = self.driver.start(lambda: flags.wait_for(9))
            time.sleep(0.1)
            self.leave(flags)
            self.assertIsInstance(waiting.exception(10), errors.Conflict)
            self.assertIsNone(flags.last_heard)
            self.nothing_left()
        self.assertEqual(self.client.counters, ClientCounters())

    def test_without_block(self) -> None:
        """A cache can be started and closed without a block, and ends when it is garbage collected."""
        flags = self.client.cache("flags/")
        self.assertIs(self.run_call(flags.start), flags)
        self.run_call(flags.close)
        self.run_call(flags.close)
        self.nothing_left()
        self.run_call(flags.start)
        flags.on_change(print)()

        def let_go() -> None:
            nonlocal flags
            del flags
            gc.collect()

        self.run_call(let_go)
        self.nothing_left()

    def test_client_closed(self) -> None:
        """Closing the client ends its caches, also those that were filled in the background."""
        client = self.make()
        caches = [self.enter(client.cache("flags/", start_within=seconds)) for seconds in (None, 60)]
        self.cluster.wait_for(lambda: self.cluster.streams == 2)
        self.run_call(client.close)
        self.nothing_left()
        for flags in caches:
            with self.assertRaises(errors.Conflict):
                flags["a"]
            self.leave(flags)

    def test_end_during_an_outage(self) -> None:
        """A cache ends at once also while it tries to reach the cluster."""
        self.patch(cache_program, "SILENCE_SECONDS", 60)
        flags = self.client.cache("flags/")
        self.enter(flags)
        for _ in range(100):
            self.cluster.plan("hang")
        self.cluster.break_streams()
        time.sleep(0.3)
        before = time.monotonic()
        self.leave(flags)
        self.assertLess(time.monotonic() - before, 30)
        self.cluster.forget_plans()
        self.nothing_left()


class BlockingThreadTests(CacheTestCase):
    """The blocking client, whose caches are read by many threads."""

    driver_class = BlockingDriver

    @marks.long
    def test_whole_revisions(self) -> None:
        """Every reader sees whole revisions, and never goes back."""
        self.set("flags/a", "0")
        self.set("flags/b", "0")
        flags = self.cache()
        errors_seen: list[str] = []
        stop = threading.Event()

        def read() -> None:
            last = 0
            while not stop.is_set():
                now = flags.snapshot()
                first, then = int(flags["a"]), int(flags["b"])
                if not (now["a"] == now["b"] and last <= int(now["a"]) <= first <= then):
                    errors_seen.append(f"{dict(now)} {first} {then}")
                last = first

        readers = [threading.Thread(target=read) for _ in range(2)]
        self.addCleanup(stop.set)
        for reader in readers:
            reader.start()
        for number in range(1, 100):
            value = str(number)
            self.client.transaction(success=[Put("flags/a", value), Put("flags/b", value), Put(f"flags/x{number}", "")])
            if number % 30 == 0:
                self.cluster.break_streams()
        flags.wait_for(101)
        stop.set()
        for reader in readers:
            reader.join()
        self.assertEqual((errors_seen, flags["a"], len(flags)), ([], "99", 101))

    def test_refused_watch(self) -> None:
        """The pauses grow while the cluster refuses the watch, and the cache continues afterwards."""
        watch = mock.Mock(side_effect=errors.Forbidden("revoked"))
        with (
            mock.patch.dict(self.cluster.before, {"GET /v1/watch": watch}),
            mock.patch.object(RetryPolicy, "backoff_seconds", return_value=0.01) as backoff,
        ):
            flags = self.cache()
            self.cluster.wait_for(lambda: watch.call_count > 3)
        self.assertEqual([call.args[0] for call in backoff.call_args_list[:3]], [1, 2, 3])
        self.wait(flags, self.set("flags/a", "1"))

    @marks.long
    def test_close_in_a_callback(self) -> None:
        """A callback can close the client, although closing waits for the cache that runs the callback."""
        client, closed = self.make(), []
        flags = self.enter(client.cache("flags/"))
        flags.on_change(lambda events: closed.append(client.close()))
        self.set("flags/a", "1")
        self.cluster.wait_for(lambda: bool(closed))

    def test_client_in_a_callback(self) -> None:
        """A callback can use the client, and the cache."""
        flags = self.cache()
        found: list[Any] = []
        flags.on_change(lambda events: found.append((self.client.get("flags/a"), flags["a"])))
        self.set("flags/a", "1")
        self.cluster.wait_for(lambda: bool(found))
        self.assertEqual(found, [("1", "1")])


class PendingStartTests(ClientTestCase):
    def test_close(self) -> None:
        """Closing a cache during its start ends both calls without a wait."""
        cache = self.client.cache("p/")
        starting = cache.start()
        self.successResultOf(cache.close())
        self.failureResultOf(starting)

    def test_collected_in_another_thread(self) -> None:
        """If another thread drops a cache, the reactor's thread cancels its request."""
        handed_over = []
        self.clock.callFromThread = handed_over.append
        caches = [self.client.cache("p/", start_within=0)]
        caches[0].start().addCallback(lambda _: None)
        self.clock.advance(0)
        dropping = threading.Thread(target=caches.clear)
        dropping.start()
        dropping.join()
        self.assertFalse(self.treq.sent[0].cancelled)
        for function in handed_over:
            function()
        self.assertTrue(self.treq.sent[0].cancelled)


in_all_flavours(globals(), ChangeTests, ContentTests, TroubleTests, HistoryTests, EndTests)
del CacheTestCase
