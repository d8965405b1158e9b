"""The arguments with which each program in ``benchmarks/`` ends soonest, and a test case that runs it."""

import subprocess
import sys

from tests.functional.processes import FunctionalTestCase, environment

#: By module. These take a few seconds.
SHORT_RUNS = {
    "__main__": ["--quick --peer raftkv --only put-1"],
    "reactor_pause": ["--keys 1000 --rounds 1 --seconds 0.1", "--keys 1000 --rounds 1 --delete range"],
}
#: ``make acceptance`` runs these: they take ten seconds or more.
LONG_RUNS = {
    "__main__": ["--quick --brief --json results.json --chart results.svg"],
    "concurrent_calls": ["tasks-50 threads-50 FastAPI-64 --rounds 1 --seconds 0.3"],
    "costs": ["--no-etcd keepalive idle"],
    "cpu_ratios": ["logins etcd --rounds 1 --seconds 0.3"],
    "crowds": [
        "pauses --nodes 1 --clients 50 --tls --protocol rpc",
        "endings --nodes 1 --clients 50",
        "elections --clients 50 --bursts 1",
        "return --clients 50",
        "holders --nodes 1 --clients 50 --protocol http",
        "large --nodes 1 --clients 50",
        "sessions --nodes 1 --clients 50",
        "releases --nodes 1 --clients 5",
    ],
    "encrypted_put": ["--rounds 1", "--rounds 1 --engine lmdb --keys 1000"],
    "endurance": ["--minutes 0.05 --rate 100 --keys 1000"],
    "failovers": ["--rounds 2"],
    "growth": [
        "keys --nodes 1 --first 1000 --last 1000",
        "clients --last 1",
        "gigabytes --scale 0.001",
        "rotation --scale 0.001",
        "crash --keys 10000",
    ],
    "http_workers": ["--workers 1 --clients 2 --rounds 1 --seconds 1"],  # a round includes its TLS handshakes
    "key_value": ["--keys 1000"],
    "kubernetes": ["--scale 0.001 --rounds 1"],
    "network": ["--only snapshot --only costs --scale 0.01"],
    "partitions": ["16-2 16-3 --seconds 1"],
    "python_programs": ["--rounds 1 --scale 0.05"],
    "restores": ["--minutes 1 --rounds 1"],
    "slow_leaders": ["overload --clients 20 --seconds 1", "proxy", "clusters"],
    "storage_engine": ["--keys 1000 --snapshots"],
}


class BenchmarkTestCase(FunctionalTestCase):
    """A subclass with the keyword ``runs`` gets a test for each module in that table."""

    timeout = 1800

    def __init_subclass__(cls, runs: dict[str, list[str]]) -> None:
        for module in runs:

            def test(self: BenchmarkTestCase, module: str = module) -> None:
                """The benchmark ends without an error, and prints figures."""
                for arguments in runs[module]:
                    self.check([sys.executable, "-m", f"benchmarks.{module}", *arguments.split()])

            setattr(cls, f"test_{module.strip('_')}", test)

    def check(self, command: list[str]) -> None:
        done = subprocess.run(
            command, cwd=self.folder, env=environment(), capture_output=True, text=True, timeout=1500, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout[-3000:] + done.stderr[-3000:])
        self.assertNotIn("Traceback", done.stderr)
        self.assertRegex(done.stdout, r"\d")
