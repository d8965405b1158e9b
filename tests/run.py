"""Run tiers of the test suite, each spread over processes; ``CONTRIBUTING.md`` describes the tiers.

``python tests/run.py [-j JOBS] [--verbose] [--unit | --functional | --long] [MODULE...]`` shows the progress, each
failure in full, the skips by reason, and the time of each tier. The last line, ``N passed, N failed, N skipped``, adds
up what trial reported. The status is 0 only if something ran and nothing failed.

A test that lacks a component, such as etcd or an earlier release, skips itself with the words "not installed". These
tests are listed in ``_trial_temp/without-components``, so that ``.ci/run`` can repeat them with the components.
"""

import argparse
import atexit
import os
import re
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from twisted.python.lockfile import FilesystemLock

ROOT = Path(__file__).resolve().parent.parent
TEMPORARY = ROOT / "_trial_temp"

#: For each option, the steps. The tiers of a step run side by side.
PLANS = {
    "test": [("unit", "functional", "seeds")],
    "unit": [("unit",)],
    "functional": [("functional",)],
    "long": [("long-unit",), ("long-functional", "long-seeds")],
}

# More processes than cores, since these tests wait for up to half of their time: for nodes, or for the clients' timers.
_WAITING_JOBS = {"unit": 2, "functional": 1}
_PROGRESS_LINES = 5  # for each tier, in a file
_LAST_LINES = 60  # of a run that breaks off

# "PASSED (skips=1, successes=20)" or "FAILED (failures=2, errors=1, successes=18)": trial's last line.
_VERDICT = re.compile(r"^(PASSED|FAILED)(?: \((.*)\))?\s*$")
# At its end, trial reports each problem as a line of "=", its kind, its text, an empty line, and its tests.
_PROBLEM = re.compile(r"^={79}\n\[([A-Z!?]+)\]\n(.*?)(?=^={79}\n\[|^-{79}\nRan )", re.M | re.S)
_SELECTED = re.compile(r"(\d+) tests are selected$")
_RESULT = re.compile(r" \[(OK|FAIL|ERROR|SKIPPED|TODO)\]$")
_GOOD = ("successes", "expectedFailures")
_BAD = ("failures", "errors", "unexpectedSuccesses")


class TierResult(NamedTuple):
    """What trial reported for a tier.

    :ivar failures: the full text of each.
    :ivar skips: the reason of each skipped test, by its name.
    :ivar cpu_seconds: of trial, and of the processes that it has waited for.
    """

    tier: str
    counts: Counter[str]
    seconds: float
    failures: list[str]
    skips: dict[str, str]
    cpu_seconds: float = 0.0


class Progress:
    """Shows how many tests of a tier have ended: in one changing line on a terminal, and in a few lines elsewhere.

    :param beside: the last text of each tier that shares the changing line.
    """

    def __init__(self, tier: str, *, verbose: bool, beside: dict[str, str] | None = None) -> None:
        self._tier = tier
        self._texts = beside or {}
        self._verbose = verbose
        self._total = self._finished = self._failed = 0

    def take(self, line: str) -> None:
        """Process a line of trial's output."""
        if selected := _SELECTED.match(line):
            self._total = int(selected[1])
        result = _RESULT.search(line) if self._total else None
        before = self._finished
        if result:
            self._finished = min(before + 1, self._total)  # a test can have several errors
            self._failed += result[1] in ("FAIL", "ERROR")
        text = f"{self._tier} {self._finished}/{self._total}" + f", {self._failed} failed" * bool(self._failed)
        if self._verbose:
            print(line.removesuffix("\n") + f" {text}" * bool(result), flush=True)
        elif self._finished == before:
            return
        elif sys.stdout.isatty():
            is_complete = self._finished == self._total
            self._texts[self._tier] = "" if is_complete else text
            running = "; ".join(filter(None, self._texts.values()))
            print("\r" + f"{text}\x1b[K\n" * is_complete + f"{running}\x1b[K", end="", flush=True)
        elif before * _PROGRESS_LINES // self._total < self._finished * _PROGRESS_LINES // self._total:
            print(text, flush=True)


def parse_verdict(line: str) -> Counter[str] | None:
    """Return the counts in trial's last line, or ``None`` for any other line."""
    match = _VERDICT.match(line)
    if match is None:
        return None
    counts: Counter[str] = Counter()
    for part in filter(None, (match[2] or "").split(", ")):
        name, _, number = part.partition("=")
        counts[name] = int(number)
    return counts


def parse_problems(output: str) -> tuple[list[str], dict[str, str]]:
    """Return the failures and the skips in trial's output, as :class:`TierResult` has them."""
    failures, skips = [], {}
    for problem in _PROBLEM.finditer(output):
        kind, text = problem.groups()
        if kind == "SKIPPED":
            reason, _, tests = text.rpartition("\n\n")
            skips |= dict.fromkeys(tests.split(), reason)
        elif kind != "TODO":
            failures.append(problem[0].rstrip())
    return failures, skips


def run_trial(name: str, command: list[str], take_line: Callable[[str], object]) -> TierResult:
    """Run trial, and keep its output in ``_trial_temp/NAME.out``. A run that breaks off counts as one failure."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # else each of hundreds of nodes compiles the package again
    if name.endswith(("unit", "seeds")):  # real nodes keep their different orders of sets
        environment.setdefault("PYTHONHASHSEED", "1")  # so that a test that has passed once passes again
    if name == "functional":  # the README's promises hold for nodes that start as a user's do
        environment["RAFTKV_REAL_STARTS"] = "1"
    counts: Counter[str] | None = None
    lines = []
    began = time.monotonic()
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "errors": "replace"}
    with (
        open(TEMPORARY / f"{name}.out", "w", buffering=1) as kept,
        subprocess.Popen(command, cwd=ROOT, env=environment, **pipes) as trial,
    ):
        for line in trial.stdout:
            kept.write(line)
            take_line(line)
            lines.append(line)
            counts = parse_verdict(line) or counts
        _, status, usage = os.wait4(trial.pid, 0)
        trial.returncode = os.waitstatus_to_exitcode(status)
    failures, skips = parse_problems("".join(lines))
    if counts is None or (trial.returncode != 0 and not any(counts[bad] for bad in _BAD)):
        counts = (counts or Counter()) + Counter(errors=1)
    if any(counts[bad] for bad in _BAD) and not failures:
        failures.append(f"{name}: trial ended with status {trial.returncode}:\n{''.join(lines[-_LAST_LINES:])}")
    return TierResult(name, counts, time.monotonic() - began, failures, skips, usage.ru_utime + usage.ru_stime)


def run_step(tiers: tuple[str, ...], jobs: int, *, verbose: bool) -> list[TierResult]:
    """Run tiers side by side.

    The long seeds only compute, so they get the time in which other tests wait. The quick ones keep their priority,
    since on a busy machine they would get no time at all.
    """
    texts = dict.fromkeys(tiers, "")

    def run_tier(tier: str) -> TierResult:
        nice = ["nice", "-n19"] if tier == "long-seeds" else []
        processes = jobs + _WAITING_JOBS.get(tier.removeprefix("long-"), 0)
        options = [f"--jobs={processes}", f"--temp-directory={TEMPORARY / tier}"]
        command = [*nice, sys.executable, "-m", "tests.tiers", tier, *options]
        return run_trial(tier, command, Progress(tier, verbose=verbose, beside=texts).take)

    with ThreadPoolExecutor(len(tiers)) as pool:
        return list(pool.map(run_tier, tiers))


def print_problems(results: Iterable[TierResult]) -> None:
    """Print each failure, and one line for each reason of skips."""
    reasons: Counter[str] = Counter()
    for result in results:
        reasons.update(result.skips.values())
        for failure in result.failures:
            print(failure, flush=True)
    for reason, count in reasons.most_common():
        print(f"{count:6} skipped: {textwrap.shorten(reason, 100)}", flush=True)


def summarize(counts: Counter[str], failing_skips: int = 0) -> tuple[str, int]:
    """Return the last line and the exit status for the counts of all runs.

    :param failing_skips: so many of the skipped tests count as failures.
    """
    passed = sum(counts[name] for name in _GOOD)
    failed = sum(counts[name] for name in _BAD) + failing_skips
    line = f"{passed} passed, {failed} failed, {counts['skips'] - failing_skips} skipped"
    return line, 0 if passed and not failed else 1


def claim_temporary_folder() -> None:
    """Create ``_trial_temp``. A plain ``trial`` replaces one with its marker, but not while it is locked."""
    if (lock := FilesystemLock(f"{TEMPORARY}.lock")).lock():
        atexit.register(lock.unlock)
    TEMPORARY.mkdir(exist_ok=True)
    (TEMPORARY / "_trial_marker").touch()


def main(arguments: list[str] | None = None) -> int:
    """Run what the command line asks for, and return the exit status."""
    parser = argparse.ArgumentParser(description="Run raftkv's tests.")
    parser.add_argument("-j", "--jobs", type=int, default=min(2, os.cpu_count() or 1), help="processes")
    parser.add_argument("-v", "--verbose", action="store_true", help="show trial's output, with a line for each test")
    which = parser.add_mutually_exclusive_group()
    for name in [*PLANS][1:]:
        which.add_argument(f"--{name}", dest="plan", action="store_const", const=name, help=f"only the {name} tests")
    parser.add_argument("--require-components", action="store_true", help="fail a test whose component is missing")
    parser.add_argument("modules", nargs="*", help="what to run instead of a tier, such as tests.unit.raft")
    options = parser.parse_args(arguments)
    claim_temporary_folder()
    if options.modules:
        jobs = [f"--jobs={options.jobs}"] if options.jobs > 1 else []
        trial = [sys.executable, "-m", "twisted.trial", f"--temp-directory={TEMPORARY / 'chosen'}"]
        progress = Progress("chosen", verbose=options.verbose)
        results = [run_trial("chosen", [*trial, *jobs, *options.modules], progress.take)]
    else:
        steps = PLANS[options.plan or "test"]
        results = [result for step in steps for result in run_step(step, options.jobs, verbose=options.verbose)]
    if not options.verbose:
        print_problems(results)
    for each in results:
        print(f"{each.seconds:6.0f} s  {each.tier}: {each.counts.total():,} tests")
    counts = sum((each.counts for each in results), Counter[str]())
    without_components = [name for each in results for name, reason in each.skips.items() if "not installed" in reason]
    (TEMPORARY / "without-components").write_text("".join(f"{name}\n" for name in without_components))
    if without_components and options.require_components:
        print("these tests fail for a missing component or release:", *without_components, sep="\n  ")
    line, status = summarize(counts, len(without_components) if options.require_components else 0)
    print(line, flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
