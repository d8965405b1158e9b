"""The time limit of a single call, and of each wait for events."""

import time
from inspect import signature
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import NativeClient, Put
from raftkv.client.api.calls import Calls
from raftkv.client.api.key_calls import KeyCalls
from raftkv.client.recipes.lock_program import ElectionProgram
from raftkv.client.recipes.watch_program import WatchProgram
from tests import marks
from tests.unit.client.flavour_drivers import FlavouredTestCase, in_all_flavours
from tests.unit.client.onenode import OneNode
from tests.unit.client.rpcnet import RpcNetwork


class SignatureTests(SynchronousTestCase):
    """The parameter ``timeout``."""

    def test_every_call(self) -> None:
        """Every call of every client has it; ``close`` and ``settings`` have other limits, ``election`` none."""
        events = {name: getattr(WatchProgram, name) for name in ("ready", "next_revision", "next_batch")}
        for kind in (Calls, KeyCalls, ElectionProgram, NativeClient, events):
            members = kind if isinstance(kind, dict) else vars(kind)
            for name, method in members.items():
                if callable(method) and name[0] != "_" and name not in ("close", "election", "settings"):
                    self.assertIn("timeout", signature(method).parameters, f"{kind}.{name}")


class TimeoutTests(FlavouredTestCase):
    """Calls with their own time limit."""

    def hang(self, line: str) -> None:
        for _ in range(8):
            self.cluster.plan("hang", line)

    def test_shorter(self) -> None:
        """A call ends after its own time limit, not after the client's."""
        self.hang("GET /v1/kv")
        for call in (lambda: self.client.get("k", timeout=0.2), self.step(self.client.range(timeout=0.2))):
            error = self.fails(errors.RequestTimeout, call)
            self.assertIn("no success within 0.2 s", str(error))

    def test_longer(self) -> None:
        """A call can have more time than the client's."""
        client = self.make(timeout=0.1, attempt_timeout=0.05)
        for _ in range(4):
            self.cluster.plan("no leader", "PUT")
        self.assertEqual(self.run_call(lambda: client.set("k", "v", timeout=20)).revision, 1)

    def test_invalid(self) -> None:
        """An invalid time limit says what is right."""
        for wrong in (0, -1, 601, "5", True, float("nan")):
            error = self.fails(errors.BadRequest, lambda wrong=wrong: self.client.get("k", timeout=wrong))
            self.assertIn(f"timeout: found {wrong!r}, expected a number of seconds above 0, at most 600", str(error))
            for make in (self.client.lock, self.client.lease):
                with self.assertRaises(errors.BadRequest):
                    make(10, timeout=wrong) if make == self.client.lease else make("l", timeout=wrong)
        for wrong in (0, "5", True):
            with self.assertRaises(errors.BadRequest):
                self.client.watch(timeout=wrong)

    @marks.long
    def test_lock(self) -> None:
        """A lock can be waited for longer than its requests may take otherwise, in one request."""
        holder = self.enter(self.client.lock("l"))
        waiting = self.driver.start(self.client.lock("l", wait=60, timeout=1).acquire)
        self.cluster.wait_for(lambda: self.cluster.store.ticket_count == 2)
        time.sleep(1.2)
        self.run_call(holder.release)
        self.run_call(waiting.result(10).release)
        asked = [seen for seen in self.cluster.seen if seen.line == "POST /v1/locks/l"]
        self.assertEqual(len(asked), 2)


class WaitTests(FlavouredTestCase):
    """Waiting for events, for a limited time."""

    def watch(self, **options: Any) -> Any:
        watch = self.client.watch(**options)
        self.run_call(lambda: watch.ready(timeout=20))
        self.enter(watch)
        self.addCleanup(lambda: self.leave(watch))
        return watch

    def put(self, *keys: str) -> None:
        self.run_call(lambda: self.client.transaction(success=[Put(key, "v") for key in keys]))

    def test_no_event(self) -> None:
        """A wait without an event ends in time; the watch continues with the same stream, and misses nothing."""
        watch = self.watch(timeout=0.1)
        for _ in range(3):
            self.fails(errors.RequestTimeout, self.step(watch))
            self.fails(errors.RequestTimeout, lambda: watch.next_revision(timeout=0.05))
        self.put("a")
        self.assertEqual(self.run_call(lambda: watch.next_revision(timeout=20))[0].key, "a")
        self.assertEqual(self.cluster.streams, 1)

    def test_no_stream(self) -> None:
        """The wait also ends in time if no node answers, and the watch still starts later."""
        for _ in range(3):
            self.cluster.plan("hang", "GET /v1/watch")
        watch = self.client.watch(from_revision=1)
        self.fails(errors.RequestTimeout, lambda: watch.next_batch(timeout=0.1))
        self.cluster.forget_plans()
        self.put("a")
        self.assertEqual(self.next_of(watch).key, "a")
        self.run_call(watch.close)

    def test_silence_between_short_waits(self) -> None:
        """B66: a silent stream is replaced, although each wait is shorter than the silence."""
        self.cluster.plan("silent stream", "GET /v1/watch")
        watch = self.watch(silence=0.5)
        self.put("a")
        for _ in range(50):
            try:
                self.assertEqual([event.key for event in self.run_call(lambda: watch.next_batch(timeout=0.1))], ["a"])
                break
            except errors.RequestTimeout:
                pass
        self.assertGreater(self.cluster.streams, 1)

    def test_batch(self) -> None:
        """All events that have arrived are taken at once, and the next batch has those after them."""
        watch = self.watch()
        for number in range(20):
            self.put(f"{number}/a", f"{number}/b")
        self.cluster.wait_for(lambda: b"19/b" in self.cluster.streamed)
        time.sleep(0.1)  # the kernel may hold back a small segment
        self.run_call(lambda: None)  # a turn of the event loop, which reads the socket
        events = self.run_call(watch.next_batch)
        self.assertEqual([event.revision for event in events], [1 + number // 2 for number in range(40)])
        self.put("last")
        self.assertEqual([event.key for event in self.run_call(watch.next_batch)], ["last"])

    def test_batch_before_a_broken_stream(self) -> None:
        """A stream that breaks behind a batch does not cost the batch, nor what comes next."""
        watch = self.watch()
        self.put("a")
        time.sleep(0.1)
        self.cluster.break_streams()
        time.sleep(0.1)
        self.assertEqual([event.key for event in self.run_call(watch.next_batch)], ["a"])
        self.put("b")
        self.assertEqual([event.key for event in self.run_call(watch.next_batch)], ["b"])


class NativeTimeoutTests(SynchronousTestCase):
    """The native client."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = OneNode()
        self.node.leads = True
        network = RpcNetwork(self.clock)
        network.nodes = {"localhost:8081": self.node}
        self.client = NativeClient("localhost:8081", reactor=self.clock, connect=network.endpoint)

    def close(self) -> None:
        closing = self.client.close()
        self.clock.pump([0.01] * 10)
        self.successResultOf(closing)

    def test_own_limits(self) -> None:
        """Each call ends after its own time limit, in whichever order they were made."""
        self.node.hold = True
        calls = {seconds: self.client.set(str(seconds), "v", timeout=seconds) for seconds in (20, None, 1, 5)}
        many = self.client.put_many({"a": "1", "b": "2"}, timeout=3)
        for seconds, call in ((1, calls[1]), (3, many), (5, calls[5]), (10, calls[None]), (20, calls[20])):
            self.clock.pump([0.25] * int((seconds - 0.5 - self.clock.seconds()) / 0.25))
            self.assertNoResult(call)
            self.clock.pump([0.25] * 4)
            error = self.failureResultOf(call, errors.WriteTimeout).value
            self.assertIn(f"within {seconds} s", str(error))
        self.close()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_no_timer_left(self) -> None:
        """A call that succeeds or is cancelled leaves no timer."""
        done = self.client.set("k", "v", timeout=500)
        self.clock.pump([0.01] * 10)
        self.assertEqual(self.successResultOf(done).revision, 1)
        self.node.hold = True
        pending = self.client.set("k", "v", timeout=500)
        self.clock.pump([0.01] * 10)
        pending.cancel()
        self.failureResultOf(pending)
        self.assertLess(max((call.getTime() for call in self.clock.getDelayedCalls()), default=0), 100)
        self.failureResultOf(self.client.get("k", timeout=0), errors.BadRequest)
        self.failureResultOf(self.client.get_many(["k"], timeout=0), errors.BadRequest)
        self.failureResultOf(self.client.count(timeout=0), errors.BadRequest)
        self.close()


in_all_flavours(globals(), TimeoutTests, WaitTests)
