"""The hook ``on_call`` of all four clients, and the manual's example for OpenTelemetry."""

import pickle
import runpy
import threading
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.client import Put, Transaction, sync
from raftkv.testing import MemoryStore
from tests import marks
from tests.unit.client.fakecluster import GUARD_SECONDS
from tests.unit.client.flavour_drivers import BlockingDriver, FlavouredTestCase, in_all_flavours
from tests.unit.client.native_cases import A, NativeTestCase

CALLER = ContextVar("caller", default="")


class HookTests(FlavouredTestCase):
    """The HTTP clients."""

    def setUp(self) -> None:
        super().setUp()
        self.reports: list[Any] = []
        self.client = self.make(on_call=self.reports.append)

    def test_fields(self) -> None:
        """A call is reported once, with its last node, its attempts and its error."""
        self.cluster.plan("lose answer", "PUT")
        self.run_call(lambda: self.client.set("k", "v"))
        node = [seen.node for seen in self.cluster.seen if seen.line.startswith("PUT")][-1]
        refused = self.fails(errors.Conflict, lambda: self.client.increment("k"))
        invalid = self.fails(errors.BadRequest, lambda: self.client.get(""))
        self.assertEqual(
            [(each.operation, each.attempts, each.error) for each in self.reports],
            [("set", 2, None), ("increment", 1, refused), ("get", 0, invalid)],
        )
        self.assertEqual((self.reports[0].node, self.reports[2].node), (self.cluster.addresses[node], None))
        self.assertGreater(self.reports[0].duration, 0)

    def test_several_requests(self) -> None:
        """Bulk calls, pages and blocks are reported, and a nested call counts only for itself."""
        client = self.client
        self.run_call(lambda: client.put_many(dict.fromkeys("abc", "v")))
        self.all_of(client.keys(page_size=2))
        self.run_call(lambda: client.update("a", lambda _: client.get("b")))
        self.leave(self.enter(client.lock("x", wait=0)))
        self.assertEqual(
            " ".join(f"{each.operation}:{each.attempts}" for each in self.reports),
            "put_many:1 keys.next:1 keys.next:1 get:1 update:2 lock.enter:1 lock.leave:1",
        )

    @marks.long
    def test_keepalives(self) -> None:
        """Keepalives during a call are neither reported nor counted."""
        holder = self.enter(self.make().semaphore("s", 1, ttl=600))
        waiting = self.driver.start(self.client.semaphore("s", 1, ttl=3).acquire)
        self.cluster.wait_for(lambda: any("keepalive" in seen.line for seen in self.cluster.seen))
        self.leave(holder)
        waiting.result(GUARD_SECONDS)
        self.assertEqual([(each.operation, each.attempts) for each in self.reports], [("semaphore.acquire", 3)])

    def test_hook_raises(self) -> None:
        """An error of the hook is logged, and changes neither a result nor an error."""
        client, logged = self.make(on_call=lambda _: 1 / 0), []
        client._runner.reporter._write = lambda _, error=None, **fields: logged.append(type(error))
        self.assertEqual(self.run_call(lambda: client.set("k", "v")).revision, 1)
        self.fails(errors.Conflict, lambda: client.increment("k"))
        self.assertEqual(logged.count(ZeroDivisionError), 2)

    def test_opentelemetry(self) -> None:
        """The spans of concurrent calls are children of their callers' spans."""
        provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        tracer = provider.get_tracer("test")
        example = runpy.run_path(str(Path(__file__).parents[3] / "docs/examples/tracing.py"))
        client = self.make(on_call=example["span_hook"](tracer))

        def blocking(name: str) -> None:
            with tracer.start_as_current_span(name):
                getattr(client, name)("k")

        async def awaiting(name: str) -> None:
            with tracer.start_as_current_span(name):
                await getattr(client, name)("k")

        self.run_call(lambda: self.client.set("k", "text"))
        call, names = blocking if self.driver_class is BlockingDriver else awaiting, ("get", "get_bytes", "increment")
        for running in [self.driver.start(lambda name=name: call(name)) for name in names]:
            running.exception(GUARD_SECONDS)
        spans = {span.name: span for span in exporter.get_finished_spans()}
        for name in names:
            span = spans[f"raftkv {name}"]
            self.assertEqual(span.parent, spans[name].context)
            self.assertEqual((span.status.is_ok, span.attributes["raftkv.attempts"]), (name != "increment", 1))


class ThreadTests(SynchronousTestCase):
    """The blocking client."""

    def test_hook_uses_the_client(self) -> None:
        """The hook runs in the caller's thread, and its own calls are not reported."""
        seen = []
        with MemoryStore().client(on_call=lambda _: seen.append((threading.get_ident(), client.get("k")))) as client:
            client.set("k", "v")
        self.assertEqual(seen, [(threading.get_ident(), "v")])

    def test_interrupted_hook(self) -> None:
        """Ctrl-C during the hook releases the lock or slot that the caller does not receive."""

        def interrupt(report: Any) -> None:
            if report.operation.endswith("acquire"):
                raise KeyboardInterrupt

        with MemoryStore().client(on_call=interrupt) as client:
            for make in (lambda: client.lock("x", ttl=600), lambda: client.semaphore("x", 1, ttl=600)):
                self.assertRaises(KeyboardInterrupt, make().acquire)
                with make() as lock:
                    self.assertFalse(lock.lost)

    def test_arguments(self) -> None:
        """The hook survives pickling, and one that could never run is refused."""

        async def hook(_: Any) -> None: ...

        for wrong in (hook, "print"):
            self.assertRaises(ValueError, sync.KVClient, "http://localhost", on_call=wrong)
        copy = pickle.loads(pickle.dumps(sync.KVClient("http://localhost", on_call=print)))
        self.assertIs(copy._runner.reporter.on_call, print)


class NativeHookTests(NativeTestCase):
    """The native client."""

    def test_reports(self) -> None:
        """Each kind of call is reported in the context in which it began."""
        seen = []
        client = self.make(
            A, on_call=lambda each: seen.append((CALLER.get(), each.operation, each.node, each.attempts))
        )
        for name, attempts, call in (
            ("set", 1, lambda: client.set("k", "v")),
            ("get_many", 10, lambda: client.get_many(["k"] * 2560)),
            ("transact_many", 1, lambda: client.transact_many([Transaction(success=[Put("k", "v")])])),
            ("keys.next", 1, client.keys().__anext__),
        ):
            before = CALLER.set(name)
            running = call()
            CALLER.reset(before)
            self.run_call(running)
            self.assertEqual(seen.pop(), (name, name, A, attempts))
        self.assertEqual(seen, [])


in_all_flavours(globals(), HookTests)
