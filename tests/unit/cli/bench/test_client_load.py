"""Which responses count in a load that uses a client."""

from typing import Any
from unittest import mock

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bench import client_load
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load


class RecorderTests(SynchronousTestCase):
    """A warm-up of one second and a measurement of two."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.begun: list[float] = []
        self.patch(client_load, "time", mock.Mock(perf_counter=self.clock.seconds))

    def make(self, **more: object) -> client_load.ResponseRecorder:
        """Return a recorder that starts now."""
        values: dict[str, Any] = {
            "generator": "native",
            "protocol": "rpc",
            "addresses": ("127.0.0.1:1",),
            "warmup_seconds": 1.0,
            "seconds": 2.0,
            **more,
        }
        load = Load(**values)
        return client_load.ResponseRecorder(load, LocalMonitor(lambda: self.begun.append(self.clock.seconds())))

    def test_measured(self) -> None:
        """Responses in the warm-up, and successes after the end, do not count."""
        made = self.make()
        made.answered(0.0)
        self.clock.advance(1)
        self.assertTrue(made.is_running)
        self.clock.advance(1)
        made.answered(1.5)
        self.clock.advance(1)
        self.assertFalse(made.is_running)
        made.answered(2.5)
        measured = made.finish()
        self.assertEqual((measured.latencies, measured.errors, measured.seconds), ([0.5], {}, 2.0))

    def test_an_outage_at_the_end(self) -> None:
        """A request that was sent in time and fails after the end is an error."""
        made = self.make()
        self.clock.advance(1)
        self.assertTrue(made.is_running)
        self.clock.advance(9)
        made.answered(2.0, "timeout")
        measured = made.finish()
        self.assertEqual((measured.latencies, measured.errors, measured.seconds), ([], {"timeout": 1}, 2.0))

    def test_an_outage_at_the_beginning(self) -> None:
        """The warm-up ends in time even if every request is blocked."""
        made = self.make()
        self.clock.advance(1)
        made.report()
        self.assertEqual(self.begun, [1.0])
        self.clock.advance(9)
        self.assertFalse(made.is_running)
        made.answered(0.5, "timeout")
        measured = made.finish()
        self.assertEqual((measured.errors, measured.seconds, self.begun), ({"timeout": 1}, 2.0, [1.0]))

    def test_late_at_a_rate(self) -> None:
        """At a fixed rate, a request that was due in time counts however late its response is."""
        made = self.make(rate=10.0)
        self.clock.advance(1)
        self.assertTrue(made.is_running)
        self.clock.advance(4)
        made.answered(2.0)
        made.answered(3.5)
        self.assertEqual(made.finish().latencies, [3.0])
