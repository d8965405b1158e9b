"""Run the tests of Kubernetes, etcd and aetcd. The run fails if raftkv fails an unlisted test that etcd passes."""

import argparse
import json
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any, Final, get_args

from tests.functional.processes import etcd_program
from tests.tools.conformance.launcher import Launcher
from tests.tools.conformance.suites import FOLDER, SUITES, Test, build, tests_of, versions
from tests.tools.conformance.verdicts import Outcome, Verdict, judge, listed_differences

_LOGS: Final = FOLDER / "logs"
# Some tests dial fixed ports, such as that of a real etcd. In these namespaces they reach nothing but their own
# servers, and no process outlives the run.
_ISOLATED: Final = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")


class Runner:
    """Runs tests, each with its own processes, loopback addresses and temporary folder."""

    def __init__(self, work: Path, options: argparse.Namespace) -> None:
        self._work = work
        self._options = options
        self._listed = listed_differences()
        self._subnets = count(256)
        multiprocessing.get_context("fork").Process(target=Launcher(work / "launcher").run, daemon=True).start()

    def result(self, test: Test) -> dict[str, Any]:
        """Return the verdict on a test, and the outcome of each attempt."""
        outcomes: dict[str, list[Outcome]] = {"raftkv": [], "etcd": []}

        def run(server: str) -> Outcome:
            outcomes[server].append(self._run(test, server, _LOGS / f"{test}.{server}.{len(outcomes[server]) + 1}"))
            return outcomes[server][-1]

        verdict = judge(run, is_listed=str(test) in self._listed, attempts=self._options.attempts)
        if self._options.control and verdict != "unused" and not outcomes["etcd"]:
            run("etcd")
        return {"suite": test.suite, "test": str(test), "verdict": verdict, **outcomes}

    def _run(self, test: Test, server: str, log: Path) -> Outcome:
        log.parent.mkdir(parents=True, exist_ok=True)
        server_log, subnet = Path(f"{log}.servers"), "127.{}.{}".format(*divmod(next(self._subnets), 256))
        if str(test) == "aetcd/test_auth":
            subnet = "127.0.0"  # it dials the client's default address
        server_log.unlink(missing_ok=True)
        with tempfile.TemporaryDirectory(dir=self._work, ignore_cleanup_errors=True) as folder, log.open("w") as output:
            variables = os.environ | {
                "LAUNCHER": str(self._work / "launcher"),
                "SERVER": server,
                "SERVER_LOG": str(server_log),
                "SUBNET": subnet,
                "TENANT": "tenant" if test.suite.startswith("tenant/") else "",
                "TMPDIR": folder,
                "TEST_ETCD_HTTP_URL": f"http://{subnet}.1:2379",
                "PATH": f"{Path(etcd_program('etcdctl', '3.5')).parent}:{os.environ['PATH']}",
            }
            group = 0 if test.starts_servers else self._start_server(server, server_log, f"{subnet}.1", folder)
            process = subprocess.Popen(
                test.command,
                cwd=test.folder or folder,
                env=variables,
                stdout=output,
                stderr=output,
                process_group=group,
            )
            try:
                process.wait(self._options.timeout)
            except subprocess.TimeoutExpired:
                print(f"no result within {self._options.timeout} seconds", file=output)
            with suppress(ProcessLookupError):  # all have ended
                os.killpg(group or process.pid, signal.SIGKILL)
            if process.wait():
                return "failed"
        has_passed = re.search(r"^--- PASS| PASSED ", log.read_text(errors="replace"), re.MULTILINE)
        return "passed" if has_passed and server_log.exists() else "unused"

    def _start_server(self, server: str, log: Path, host: str, folder: str) -> int:
        """Start a single server, and return its process group. If it never listens, the test fails."""
        with socket.socket(socket.AF_UNIX) as launcher:
            launcher.connect(str(self._work / "launcher"))
            request = (server, str(log), 0, {"Name": "single", "Host": host, "Folder": folder})
            launcher.sendall(json.dumps(request).encode() + b"\n")
            group = int(launcher.recv(32))
        for _ in range(self._options.timeout * 10):
            with suppress(ConnectionRefusedError), socket.create_connection((host, 2379)):
                break
            time.sleep(0.1)
        return group


def _run_all(tests: list[Test], options: argparse.Namespace) -> list[dict[str, Any]]:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGINT, lambda *_: os._exit(130))  # which ends all processes of the namespace
    with tempfile.TemporaryDirectory() as work, ThreadPoolExecutor(options.jobs) as pool:
        runner = Runner(Path(work), options)
        futures = [pool.submit(runner.result, test) for test in tests]
        for number, future in enumerate(as_completed(futures), 1):
            result = future.result()
            print(f"[{number}/{len(tests)}] {result['test']}: {result['verdict']}", file=sys.stderr)
    return [future.result() for future in futures]


def _print_table(results: list[dict[str, Any]]) -> None:
    print(", ".join(f"{name} {version}" for name, version in versions().items()))
    print(f"{'suite':18}", *get_args(Verdict), sep="  ")
    for suite in SUITES:
        if counts := Counter(each["verdict"] for each in results if each["suite"] == suite):
            print(f"{suite:18}", *(f"{counts[verdict]:{len(verdict)}}" for verdict in get_args(Verdict)), sep="  ")
    controls = [each["etcd"] for each in results if each["etcd"]]
    print(f"etcd passed {sum('passed' in each for each in controls)} of the {len(controls)} tests that it ran")
    for each in results:
        if each["verdict"] in ("UNLISTED", "listed, but passed", "cannot run here"):
            print(f"{each['verdict']}: {each['test']}")
        elif each["verdict"] == "passed" and "failed" in each["raftkv"]:
            print(f"passed only when repeated: {each['test']}")
    print(f"the logs are in {_LOGS}")


def main() -> int:
    """Build the suites, and run them in new namespaces."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.conformance", description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"{', '.join(SUITES)}, or the start of such a name")
    parser.add_argument("--only", type=re.compile, default="", metavar="REGEX", help="select tests by SUITE/NAME")
    parser.add_argument("--control", action="store_true", help="run etcd also for passed and listed tests")
    parser.add_argument("--jobs", type=int, default=4, help="tests at a time (default: 4)")
    parser.add_argument("--attempts", type=int, default=2, help="for a failing test (default: 2)")
    parser.add_argument("--timeout", type=int, default=300, metavar="SECONDS", help="for each test (default: 300)")
    parser.add_argument("--json", action="store_true", help="print each test's outcomes instead of the table")
    parser.add_argument("--no-build", action="store_true", help="use the programs of the last run")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := [name for name in options.suites if not any(suite.startswith(name) for suite in SUITES)]:
        parser.error(f"unknown suite {unknown[0]}; expected one of {', '.join(SUITES)}")
    suites = [suite for suite in SUITES if suite.startswith(tuple(options.suites) or "")]
    if not options.isolated:
        for suite in () if options.no_build else suites:
            print(f"building {suite}", file=sys.stderr)
            build(suite)
        os.execvp("unshare", [*_ISOLATED, sys.executable, "-m", "tests.tools.conformance", "--isolated", *sys.argv[1:]])
    tests = [test for suite in suites for test in tests_of(suite) if options.only.search(str(test))]
    if not tests:
        parser.error("no test is selected")
    results = _run_all(tests, options)
    if options.json:
        print(json.dumps({"versions": versions(), "tests": results}, indent=2))
    else:
        _print_table(results)
    verdicts = {each["verdict"] for each in results}
    return int("UNLISTED" in verdicts or verdicts <= {"cannot run here", "unused"})  # or nothing was shown


if __name__ == "__main__":
    sys.exit(main())
