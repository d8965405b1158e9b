"""Stop the process of each quick test for two seconds at a random moment, and list the tests that then fail.

A busy machine does the same. Such a test needs a clock or a condition in place of real time. A stopped process takes no
CPU time, so many can run side by side.
"""

import argparse
import os
import random
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests import run, tiers

_BEGUN = re.compile(rb"(?m)^(tests\.[\w.]+) \.\.\. ")  # trial's reporter "verbose" prints this before a test
_STALL_SECONDS = 2.0


def _stalled_output(trial: subprocess.Popen[bytes], durations: dict[bytes, float]) -> Iterator[bytes]:
    """Yield the output of trial, and stop it once in each test that lasts until its random moment.

    :param durations: of the tests, without their stalls; updated.
    """
    descriptor = trial.stdout.fileno()
    test, began, moment = b"", 0.0, None
    while True:
        if not select.select([descriptor], [], [], moment and max(0, moment - time.monotonic()))[0]:
            trial.send_signal(signal.SIGSTOP)
            time.sleep(_STALL_SECONDS)
            trial.send_signal(signal.SIGCONT)
            began, moment = began + _STALL_SECONDS, None
            continue
        if not (output := os.read(descriptor, 65536)):
            return
        yield output
        if names := _BEGUN.findall(output):
            durations[test] = max(durations.get(test, 0), time.monotonic() - began)
            test, began = names[-1], time.monotonic()
            # Without a duration, each order of magnitude is as likely as the others.
            moment = began + (
                random.uniform(0, durations[test]) if test in durations else 10 ** random.uniform(-2.5, 0)
            )


def run_stalled(number: int, tests: list[str], rounds: int) -> int:
    """Run tests in one process, print their failures, and return the number of these."""
    command = [sys.executable, "-u", "-m", "twisted.trial", "--reporter=bwverbose"]
    command += [f"--temp-directory={run.TEMPORARY / f'stalls-{number}'}", *tests * rounds]
    with subprocess.Popen(command, cwd=run.ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as trial:
        output = b"".join(_stalled_output(trial, {})).decode(errors="replace")
    failures, _ = run.parse_problems(output)
    if trial.returncode and not failures:
        failures.append(f"{output[-1000:]}\ntrial ended with status {trial.returncode}")
    print(*failures, f"process {number}: {len(tests) * rounds} tests, {len(failures)} failures", sep="\n", flush=True)
    return len(failures)


def main() -> int:
    """Run what the command line asks for, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.stalls", description=__doc__)
    parser.add_argument("-j", "--jobs", type=int, default=12, help="processes")
    parser.add_argument("--rounds", type=int, default=1, help="how often each test runs")
    parser.add_argument("names", nargs="*", help="only the quick tests whose names begin like this")
    options = parser.parse_args()
    run.claim_temporary_folder()
    quick = [*tiers.tests_of("unit"), *tiers.tests_of("functional")]
    tests = [test for test in quick if test.startswith(tuple(options.names) or "")]
    shares = [tests[number :: options.jobs] for number in range(min(options.jobs, len(tests)))]
    with ThreadPoolExecutor(options.jobs) as pool:
        failed = sum(pool.map(run_stalled, range(len(shares)), shares, [options.rounds] * len(shares)))
    print(f"{len(tests)} tests, {failed} failures")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
