"""Orders to a running load, its reports, and a generator in its own process."""

import os
from collections.abc import Callable, Sequence
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bench.generator_process import Begun, GeneratorFailed, GeneratorProcess, Order, Redirect, Reported, Stop
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.cli.bench.socket_load import run_closed_loop
from tests import marks
from tests.unit.cli.bench.scripted_server import Server, good


class Scripted:
    """A monitor that gives one order when a test says so, and takes the reports."""

    def __init__(self, order: Order) -> None:
        self._order = order
        self.descriptor, self._writing = os.pipe()
        self.latencies = 0

    def give(self) -> None:
        """Make the order readable."""
        os.write(self._writing, b".")

    def begun(self) -> None:
        """Record the start."""

    def report(self, measured: Measurements) -> None:
        """Record the measurements."""
        self.latencies += len(measured.latencies)
        measured.latencies.clear()

    def orders(self) -> Sequence[Order]:
        """Return the order."""
        os.read(self.descriptor, 1)
        return [self._order]

    def close(self) -> None:
        """Close the pipe."""
        os.close(self.descriptor)
        os.close(self._writing)


class OrdersTests(SynchronousTestCase):
    """The effect of orders."""

    def serve(self, when: Callable[[Server], None] = lambda _: None) -> Server:
        """Return a server that calls a function for each request before it responds."""

        def answer(server: Server, number: int, message: tuple[object, ...]) -> object:
            when(server)
            return good(server, number, message)

        server = Server(answer)
        self.addCleanup(server.close)
        return server

    def load(self, server: Server, **more: object) -> Load:
        """Return a load."""
        values: dict[str, Any] = {
            "generator": "closed",
            "protocol": "rpc",
            "addresses": (server.address,),
            "outstanding": 4,
            "keys": 10,
            "reconnects": True,
            **more,
        }
        return Load(**values)

    @marks.long
    def test_move(self) -> None:
        """After a redirection, only the new server gets requests, and responses of the old one still count."""
        second = self.serve()
        monitor = Scripted(Redirect((second.address,), ()))
        self.addCleanup(monitor.close)
        first = self.serve(lambda server: monitor.give() if len(server.requests) == 20 else None)
        rest = run_closed_loop(self.load(first, requests=50_000), monitor)
        self.assertEqual((monitor.latencies, rest.errors), (50_000, {}))
        self.assertLess(len(first.requests), 50_000)
        self.assertEqual(len(first.requests) + len(second.requests), 50_000)

    def test_stop(self) -> None:
        """After a stop, no requests are sent, and outstanding ones are not errors."""
        monitor = Scripted(Stop())
        self.addCleanup(monitor.close)
        server = self.serve(lambda server: monitor.give() if len(server.requests) == 20 else None)
        rest = run_closed_loop(self.load(server, seconds=3600.0, warmup_seconds=0.0), monitor)
        self.assertLess(rest.seconds, 60.0)
        self.assertEqual(rest.errors, {})
        self.assertGreaterEqual(monitor.latencies, 16)


@marks.long
class GeneratorTests(SynchronousTestCase):
    """A generator as a process."""

    def load(self, address: str, **more: object) -> Load:
        """Return a load."""
        values: dict[str, Any] = {
            "generator": "closed",
            "protocol": "rpc",
            "addresses": (address,),
            "outstanding": 4,
            "keys": 10,
            "reconnects": True,
            **more,
        }
        return Load(**values)

    def run_generator(self, load: Load) -> GeneratorProcess:
        """Start a generator that ends with the test."""
        generator = GeneratorProcess(load)
        self.addCleanup(generator.close)
        return generator

    def test_reports(self) -> None:
        """Every latency is reported, after the start."""
        server = Server()
        self.addCleanup(server.close)
        news = list(self.run_generator(self.load(server.address, requests=300)).events())
        self.assertIsInstance(news[0], Begun)
        reports = [each.measured for each in news if isinstance(each, Reported)]
        self.assertEqual(sum(len(each.latencies) for each in reports), 300)
        self.assertTrue(all(0 < latency < 60 for each in reports for latency in each.latencies))

    def test_stop(self) -> None:
        """A generator ends when it is stopped."""
        server = Server()
        self.addCleanup(server.close)
        generator = self.run_generator(self.load(server.address, seconds=3600.0, warmup_seconds=0.0))
        for each in generator.events():
            if isinstance(each, Reported):
                generator.stop()
        generator.stop()  # a second stop, and a redirection after it, have no effect
        generator.redirect(["127.0.0.1:1"], [])

    def test_nobody_there(self) -> None:
        """If no server listens, the error names the address."""
        server = Server()
        server.close()
        error = self.assertRaises(GeneratorFailed, list, self.run_generator(self.load(server.address)).events())
        self.assertIn(server.address, str(error))
