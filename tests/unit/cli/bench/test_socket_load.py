"""The load generators on sockets against a test server: outstanding requests, errors, and lost connections."""

import socket
import threading
import time
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.bench import socket_load
from raftkv.cli.bench.codecs import UnexpectedProtocol
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.measurements import Measurements
from raftkv.cli.bench.socket_load import CONNECTION_LOST, run_at_rate, run_closed_loop
from tests.support.running_time import use_running_time
from tests.unit.cli.bench.scripted_server import Answer, Server, good


class ParsimoniousServer(Server):
    """A web server that closes each connection after ten responses, and announces it."""

    def _serve(self, made: socket.socket) -> None:
        count, data = 0, b""
        try:
            while count < 10 and (read := made.recv(65536)):
                *heads, data = (data + read).split(b"\r\n\r\n")
                for head in heads:
                    self.requests.append((head,))
                    count += 1
                    last = b"Connection: close\r\n" if count == 10 else b""
                    made.sendall(b"HTTP/1.1 200 OK\r\n" + last + b"Content-Length: 2\r\n\r\n{}")
        except OSError:
            return  # the load has ended
        finally:
            made.close()


class LoopTestCase(SynchronousTestCase):
    """Loads with a fixed number of requests."""

    def serve(self, answer: Answer = good) -> Server:
        """Return a server that ends with the test."""
        server = Server(answer)
        self.addCleanup(server.close)
        return server

    def run_load(self, server: Server, **more: object) -> Measurements:
        """Run a load to its end."""
        values: dict[str, Any] = {
            "generator": "closed",
            "protocol": "rpc",
            "addresses": (server.address,),
            "requests": 100,
            "keys": 10,
            "outstanding": 8,
            "prefix": "p/",
            "reconnects": True,
            **more,
        }
        load = Load(**values)
        begun: list[bool] = []
        run = run_at_rate if load.rate else run_closed_loop
        measured = run(load, LocalMonitor(lambda: begun.append(True)))
        self.assertEqual(begun, [True])
        return measured


class ClosedTests(LoopTestCase):
    """A fixed number of outstanding requests."""

    def test_all_are_answered(self) -> None:
        """All requests are sent and measured, and there are never more outstanding than allowed."""
        server = self.serve()
        measured = self.run_load(server, connections=3)
        self.assertEqual((len(measured.latencies), len(server.requests), measured.errors), (100, 100, {}))
        self.assertEqual(len(server.connections), 3)
        self.assertLessEqual(server.most, 3)  # eight on three connections
        self.assertTrue(all(latency > 0 for latency in measured.latencies))

    def test_mixed(self) -> None:
        """A mixed load sends reads and writes, and both count."""
        server = self.serve()
        measured = self.run_load(server, operation="mixed", reads=0.75)
        kinds = [message[0] for message in server.requests]
        self.assertEqual((kinds.count(3), kinds.count(2), len(measured.latencies)), (75, 25, 100))

    def test_errors_have_codes(self) -> None:
        """A failed request is counted by its code, has no latency, and is followed by the next one."""
        server = self.serve(
            lambda server, number, message: (
                (21, number, "overloaded", "", "not_applied", {}) if number % 10 == 3 else good(server, number, message)
            )
        )
        measured = self.run_load(server)
        self.assertEqual((len(measured.latencies), measured.errors), (90, {"overloaded": 10}))

    def test_lost_connection(self) -> None:
        """Outstanding requests on a lost connection have failed, and the load continues on a new one."""

        def once(server: Server, number: int, message: tuple[object, ...]) -> object:
            return None if len(server.requests) == 50 else good(server, number, message)

        server = self.serve(once)
        measured = self.run_load(server)
        lost = measured.errors[CONNECTION_LOST]
        self.assertEqual(len(server.connections), 2)
        self.assertTrue(1 <= lost <= 8, lost)
        self.assertEqual(len(measured.latencies) + lost, 100)

    def test_turns_to_others(self) -> None:
        """If a node does not return, another one gets the requests."""
        other = self.serve()

        def never_again(server: Server, number: int, message: tuple[object, ...]) -> object:
            server.close()

        first = Server(never_again)
        measured = self.run_load(first, others=(other.address,))
        self.assertEqual(len(measured.latencies) + sum(measured.errors.values()), 100)
        self.assertGreaterEqual(len(other.requests), 92)

    def test_a_last_answer(self) -> None:
        """After the last response on a connection, the next request uses another one."""
        server = ParsimoniousServer()
        self.addCleanup(server.close)
        measured = self.run_load(server, protocol="http", operation="get", connections=8)
        self.assertEqual((len(measured.latencies), len(server.requests), measured.errors), (100, 100, {}))
        self.assertGreaterEqual(len(server.connections), 10)

    def test_an_outage_at_the_end(self) -> None:
        """A request that was sent in time and fails after the end is an error; a late success does not count."""

        def late(server: Server, number: int, message: tuple[object, ...]) -> object:
            if number == 0:
                time.sleep(0.5)  # the server is another thread, and may be late for a load of 0.1 s
            return (21, number, "no_leader", "", "not_applied", {}) if number < 3 else good(server, number, message)

        server = self.serve(late)
        measured = self.run_load(server, requests=0, seconds=0.1, warmup_seconds=0.0, outstanding=4)
        self.assertEqual((len(measured.latencies), measured.errors), (0, {"no_leader": 3}))

    def test_long_counted_load(self) -> None:
        """Responses count as progress although the monitor takes their latencies with each report."""
        counts = []

        class TakingMonitor(LocalMonitor):
            def report(self, measured) -> None:
                counts.append(len(measured.latencies))
                measured.latencies.clear()

        self.patch(socket_load, "REPORT_SECONDS", 0.0)
        # Each response takes one second of this clock.
        self.patch(socket_load, "time", SimpleNamespace(perf_counter=lambda: float(sum(counts))))
        load = Load(generator="closed", protocol="rpc", addresses=(self.serve().address,), requests=100)
        run_closed_loop(load, TakingMonitor(lambda: None))
        self.assertEqual(sum(counts), 100)

    def test_a_comparison_ends(self) -> None:
        """A load that does not reconnect fails with its connection."""
        server = self.serve(lambda *_: None)
        load = Load(generator="closed", protocol="rpc", addresses=(server.address,), requests=5)
        self.assertRaises(ConnectionError, run_closed_loop, load, LocalMonitor(lambda: None))

    def test_strangers(self) -> None:
        """A server with another protocol, or one that refuses the connection, is reported."""
        for told in ("no protocol of ours", (1, "refused: no room")):
            server = self.serve(lambda *_, told=told: told)
            load = Load(generator="closed", protocol="rpc", addresses=(server.address,), requests=5, reconnects=True)
            self.assertRaises(UnexpectedProtocol, run_closed_loop, load, LocalMonitor(lambda: None))


class FixedRateTests(LoopTestCase):
    """A fixed request rate."""

    def test_all_are_sent(self) -> None:
        """All requests are sent, spread over the connections."""
        server = self.serve()
        measured = self.run_load(server, rate=20_000.0, connections=2)
        self.assertEqual((len(measured.latencies), len(server.requests), measured.errors), (100, 100, {}))
        self.assertEqual(len(server.connections), 2)

    def test_a_stall_is_not_hidden(self) -> None:
        """Requests are due while a server stalls, so each of them is late, not only one."""
        go = threading.Event()

        def stall(server: Server, number: int, message: tuple[object, ...]) -> object:
            if number == 10:
                go.wait(0.3)
            return good(server, number, message)

        latencies = self.run_load(self.serve(stall), rate=200.0, requests=40, outstanding=1).latencies
        # Due every 5 ms: the one that stalls has 300 ms, the next one 295 and so on; in a closed loop it would be one.
        self.assertGreater(sum(latency > 0.15 for latency in latencies), 20)

    def test_a_stall_at_the_end_is_not_hidden(self) -> None:
        """A request that was due in time and answered after the end counts, with its latency from the due time."""
        use_running_time(self)
        self.patch(time, "perf_counter", time.monotonic)

        def stall(server: Server, number: int, message: tuple[object, ...]) -> object:
            if number == 20:
                time.sleep(0.5)  # likewise, for one of 0.4 s that has had 0.1
            return good(server, number, message)

        load = {"requests": 0, "seconds": 0.4, "warmup_seconds": 0.0, "rate": 200.0, "outstanding": 1000}
        latencies = self.run_load(self.serve(stall), **load).latencies
        self.assertGreater(sum(latency > 0.15 for latency in latencies), 20)

    def test_mixed_errors(self) -> None:
        """Errors are counted, and the requests are not repeated."""

        def refuse(_server: Server, number: int, _message: tuple[object, ...]) -> object:
            return 21, number, "no_leader", "", "not_applied", {}

        measured = self.run_load(self.serve(refuse), rate=20_000.0)
        self.assertEqual((measured.latencies, measured.errors), ([], {"no_leader": 100}))
