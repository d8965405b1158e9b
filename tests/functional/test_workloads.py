"""The load generators of ``python -m benchmarks`` against a real node."""

import tempfile
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from benchmarks.growth import run_load, time_restart
from benchmarks.load import closed, fanout, python_locks, threads, wrk
from benchmarks.load.grpc import LIKE_GO
from benchmarks.load.mix import Mix
from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.workloads import chosen
from raftkv.cli.bench.load import Load


class GeneratorTests(SynchronousTestCase):
    """The node serves both its own protocols and etcd's."""

    def test_answers_are_right(self) -> None:
        """Swaps, keepalives, watches and locks pass the generators' checks, and so does wrk if installed."""
        self.patch(fanout, "WATCHERS", 20)
        with tempfile.TemporaryDirectory() as folder, running(RaftKVCluster(Path(folder), 1)) as cluster:
            native, http = (cluster.native_address(0),), (cluster.http_address(0),)
            rpc = Load(generator="", protocol="rpc", addresses=native, keys=1000, warmup_seconds=0.0, seconds=0.2)
            rpc = replace(rpc, random_values=True)
            grpc = replace(rpc, protocol="grpc", addresses=http)
            runs = [(closed, replace(grpc, operation=name, requests=10)) for name in ("grant", "keepalive")]
            for load, streams in ((rpc, 20), (grpc, 2)):
                watch = replace(load, operation="watch", others=http, connections=streams, outstanding=10)
                runs.append((fanout, watch))
            swaps = replace(grpc, operation="cas", requests=100)
            runs.append((closed, replace(swaps, outstanding=2, connections=2, hosts=2)))
            clients = ("raftkv", "grpc") if find_spec("grpc") else ("raftkv",)
            runs += [(python_locks, replace(grpc, protocol=client, outstanding=2)) for client in clients]
            if wrk.is_installed():
                runs.append((wrk, replace(rpc, addresses=http, interface="PUT /v1/kv/", outstanding=4)))
            for generator, load in runs:
                figures = generator.run(load, lambda: None)
                self.assertEqual(figures["errors"], 0, load)
                self.assertGreater(figures["requests"], 0, load)

    def test_login(self) -> None:
        """Each generator of the closed rows passes TLS and the login, and a request without the token is refused."""
        (work,) = chosen(("closed-grpc-cas-64",))
        with tempfile.TemporaryDirectory() as folder, running(RaftKVCluster(Path(folder), 1, tls=True)) as cluster:
            cluster.require_logins(replace(work, namespace="shop"))
            grpc = Load(generator="", protocol="grpc", addresses=(cluster.http_address(0),), keys=10, tls=True)
            grpc = replace(grpc, ca_file=cluster.authority, token=cluster.token, prefix=work.prefix, namespace="shop")
            grpc = replace(grpc, warmup_seconds=0.0, seconds=0.5)
            runs = [
                (closed, replace(grpc, requests=10)),
                (closed, replace(grpc, requests=10, operation="cas", interface=LIKE_GO)),
                (closed, replace(grpc, requests=10, protocol="http", interface="POST /set")),
                (threads, replace(grpc, protocol="raftkv")),
            ]
            if wrk.is_installed():
                runs.append((wrk, replace(grpc, interface="POST /set")))
            for generator, load in runs:
                self.assertEqual(generator.run(load, lambda: None)["errors"], 0, load)
            self.assertEqual(closed.run(replace(grpc, requests=1, token=None), lambda: None)["errors"], 1)

    def test_mix(self) -> None:
        """With TLS, the mix has its shares and an event for each swap. A conflict and a refusal are no successes."""
        with tempfile.TemporaryDirectory() as folder, running(RaftKVCluster(Path(folder), 1, tls=True)) as cluster:
            load = Load(generator="mix", protocol="grpc", addresses=(cluster.http_address(0),), answer_seconds=60)
            load = replace(load, ca_file=cluster.authority, keys=100, value_bytes=20_000)
            with closing(Mix(load)) as mix, closing(Mix(load)) as outdated:
                mix.watch()
                mix.offer(1000, 0.25)
                mix.finish()
                counts = {name: len(found) for name, found in mix.delays.items()}
                self.assertEqual(counts, {"swap": 100, "get": 100, "keepalive": 50, "event": 100})
                outdated.offer(1000, 0.01, [outdated.swap])
                outdated.finish()
                self.assertEqual(outdated.errors, {"conflict": 10})
                with self.assertRaisesRegex(RuntimeError, "status 11.*future revision"):
                    mix.ask("get", key=b"key", revision=10**9)

    def test_growth(self) -> None:
        """The costs of a load are measured, and a restart is over only when the keys can be read."""
        puts = Load(generator="closed", protocol="rpc", addresses=(), outstanding=100, requests=10_000)
        with tempfile.TemporaryDirectory() as folder, running(RaftKVCluster(Path(folder), 1)) as cluster:
            cost = run_load(cluster, puts)
            self.assertEqual((cost.errors, cost.follower_cpu), (0, 0))
            self.assertGreater(cost.memory_mib, 10)
            time_restart(cluster)
            self.assertEqual(run_load(cluster, replace(puts, operation="get")).errors, 0)
