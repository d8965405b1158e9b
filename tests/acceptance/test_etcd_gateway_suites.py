"""The unmodified test suites of etcd3gw, tooz and Patroni, on three nodes.

The suites use fixed ports, and would change the data of an etcd on this machine. So each test installs its suite and
then runs itself again in namespaces of its own, which needs root.

Patroni's scenarios are only in its repository: set ``RAFTKV_PATRONI_SOURCE`` to a checkout of release 4.1.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from twisted.trial.unittest import SkipTest

from tests.functional.processes import FunctionalTestCase, Node, environment

ONLY_NODES = True

_INSTALLED = "RAFTKV_SUITE_FOLDER"  # set within the namespaces
_ETCD_PORT = 2379
_FEATURES = ("basic_replication", "dcs_failsafe_mode", "priority_failover", "quorum_commit")
_KILL_INTERVAL_SECONDS = 40


class GatewaySuiteTests(FunctionalTestCase):
    """Each test runs one suite.

    :ivar suite: a folder with the suite's virtual environment.
    """

    timeout = 3000

    def is_isolated(self, *requirements: str) -> bool:
        """Return true within the namespaces. Otherwise install a suite, and run this test there."""
        if _INSTALLED in os.environ:
            self.suite = Path(os.environ[_INSTALLED])
            return True
        if os.geteuid() != 0 or not shutil.which("ip"):
            raise SkipTest("network namespaces need root and iproute2")
        suite = tempfile.mkdtemp(prefix="raftkv-suite-")
        self.addCleanup(shutil.rmtree, suite)
        # PostgreSQL does not run as root, and other users may have no access to this test's Python.
        self.check("/usr/bin/python3", "-m", "venv", suite)
        self.check(f"{suite}/bin/pip", "install", "--quiet", *requirements)
        self.check(
            *("unshare", "--net", "--pid", "--mount-proc", "--kill-child"),
            *("sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh", sys.executable, "-m", "twisted.trial", self.id()),
            **{_INSTALLED: suite},
        )
        return False

    def check(self, *command: str, **variables: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = subprocess.run(
            command, cwd=self.folder, env=environment(variables), capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout[-10_000:] + done.stderr[-3000:])
        return done.stdout

    def start_nodes(self) -> None:
        """Start three nodes, the first one on etcd's port."""
        peers = {f"n{number}": f"127.0.0.1:{21_000 + number}" for number in (1, 2, 3)}
        for port, name in enumerate(peers, _ETCD_PORT):
            node = self.make_node(name, peers=peers, httpAddr=f"127.0.0.1:{port}", electionTimeout=1.0)
            node.http_port = port
            node.start()
        self.wait_ready(*self.nodes, limit_seconds=90)

    def run_pytest(self, module: str, *, at_least: int, **variables: str) -> None:
        """Run the tests of an installed module, of which none may fail and enough must pass."""
        self.start_nodes()
        variables["PYTHONPATH"] = ""  # or pytest loads our plugin, for which the system's Python may be too old
        output = self.check(f"{self.suite}/bin/pytest", "-q", "-pno:cacheprovider", "--pyargs", module, **variables)
        (self.folder / "suite.out").write_text(output)
        self.assertGreaterEqual(int(re.findall(r"(\d+) passed", output)[-1]), at_least, output)

    def test_etcd3gw(self) -> None:
        """etcd3gw's suite passes."""
        if self.is_isolated("etcd3gw", "pytest", "testtools", "oslotest"):
            self.run_pytest("etcd3gw.tests", at_least=39)

    def test_tooz(self) -> None:
        """tooz's suite passes."""
        other_drivers = ("sysv_ipc", "pymemcache", "redis")  # which the suite imports
        if self.is_isolated("tooz[etcd3gw]", "pytest", "testtools", "fixtures", *other_drivers):
            url = f"etcd3+http://127.0.0.1:{_ETCD_PORT}"
            self.run_pytest("tooz.tests.test_coordination", at_least=65, TOOZ_TEST_URL=url)

    def test_patroni(self) -> None:
        """Patroni's scenarios pass with real PostgreSQL, while our leader is killed again and again."""
        source, postgres = os.environ.get("RAFTKV_PATRONI_SOURCE"), sorted(Path("/usr/lib/postgresql").glob("*/bin"))
        if not source or not postgres:
            raise SkipTest("needs RAFTKV_PATRONI_SOURCE, and Debian's package postgresql")
        if not self.is_isolated("patroni[etcd3]==4.1.*", "behave", "psycopg2-binary", "coverage"):
            return
        checkout, pid_file, output = self.suite / "checkout", self.suite / "etcd.pid", self.folder / "suite.out"
        shutil.copytree(source, checkout, ignore=shutil.ignore_patterns(".git", "patroni"))
        shutil.copytree(next(self.suite.glob("lib/*/site-packages/patroni")), checkout / "patroni")
        # The suite starts "etcd", and suspends it to cause outages. The nodes follow the state of this process.
        stand_in = self.suite / "bin" / "etcd"
        stand_in.write_text(f"#!/bin/sh\necho $$ > {pid_file}\nexec sleep infinity\n")
        stand_in.chmod(0o755)
        self.check("chown", "-hR", "nobody", str(self.suite))
        with output.open("wb") as file:
            behave = subprocess.Popen(
                [f"{self.suite}/bin/python", "-m", "behave", *(f"features/{name}.feature" for name in _FEATURES)],
                cwd=checkout,
                user="nobody",
                env={
                    "PATH": f"{self.suite}/bin:{postgres[-1]}:/usr/bin:/bin",
                    "HOME": str(self.suite),
                    "LANG": "C.UTF-8",
                    "DCS": "etcd3",
                    "BUILD_NUMBER": "1",  # selects the time limits for slow machines
                },
                stdout=file,
                stderr=subprocess.STDOUT,
            )
        pid = int(self.wait_until(lambda: pid_file.exists() and pid_file.read_text(), "the suite to start", 90))
        self.start_nodes()
        kills = self.disturb_until_end(behave, pid)
        shutil.copytree(checkout / "features" / "output", self.folder / "patroni")
        self.assertRegex(output.read_text(), r"\d+ scenarios passed, 0 failed, 0 skipped")
        self.assertGreater(kills, 2)

    def disturb_until_end(self, behave: subprocess.Popen[bytes], pid: int) -> int:
        """Suspend and stop the nodes with a process, kill their leaders meanwhile, and return the number of kills."""
        kills, due = 0, time.monotonic() + _KILL_INTERVAL_SECONDS
        while behave.poll() is None and (state := _state_of(pid)) != "Z":
            for node in self.nodes:
                node.signal(signal.SIGSTOP if state == "T" else signal.SIGCONT)
            if state != "T" and time.monotonic() > due:
                leader = self.wait_until(self.leader_to_kill, "a leader to kill")
                leader.kill()
                self.leader(self.nodes)
                leader.start()
                kills, due = kills + 1, time.monotonic() + _KILL_INTERVAL_SECONDS
            time.sleep(0.1)
        for node in self.nodes:
            node.kill()
        behave.wait()
        return kills

    def leader_to_kill(self) -> Node | None:
        """Return the leader, or move leadership away from the first node: ``patronictl`` knows no other address."""
        leader = self.leader(self.nodes)
        if leader is not self.nodes[0]:
            return leader
        leader.request("POST", "/v1/cluster/transfer-leadership", {})
        return None


def _state_of(pid: int) -> str:
    """Return the letter for the state of a process; ``Z`` after its end."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2]
    except OSError:
        return "Z"
