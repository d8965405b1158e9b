"""Run tiers of the test suite, each spread over processes; ``CONTRIBUTING.md`` describes the tiers.

``python tests/run.py [-j JOBS] [--unit | --functional | --long | --acceptance] [MODULE...]`` shows trial's output, and
the progress and time of each tier. The last line, ``N passed, N failed, N skipped``, adds up what trial reported.
The status is 0 only if something ran and nothing failed. Among the acceptance tests, a skipped one counts as a failure.

A test that lacks a component, such as etcd or an earlier release, skips itself with the words "not installed". These
tests are listed in ``_trial_temp/without-components``, so that ``.ci/run`` can repeat them with the components.
"""

from __future__ import annotations

import argparse
import atexit
import io
import os
import re
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TextIO

from twisted.python.lockfile import FilesystemLock

ROOT = Path(__file__).resolve().parent.parent
TEMPORARY = ROOT / "_trial_temp"

#: For each option, the steps. The tiers of a step run side by side.
PLANS = {
    "test": [("unit",), ("functional", "seeds")],
    "unit": [("unit",)],
    "functional": [("functional",)],
    "long": [("long-unit",), ("long-functional", "long-seeds")],
    "acceptance": [("acceptance", "acceptance-beside")],
}

# More processes than cores, since these tests wait for up to half of their time: for nodes, or for the clients' timers.
_WAITING_JOBS = {"unit": 2, "functional": 1}

# "PASSED (skips=1, successes=20)" or "FAILED (failures=2, errors=1, successes=18)": trial's last line.
_VERDICT = re.compile(r"^(PASSED|FAILED)(?: \((.*)\))?\s*$")
_MISSING_COMPONENT = re.compile(r"^\[SKIPPED\]\n.*not installed.*\n\n((?:\w[\w.]*\n)+)", re.MULTILINE)
_SELECTED = re.compile(r"(\d+) tests are selected$")
_RESULT = re.compile(r" \[(OK|FAIL|ERROR|SKIPPED|TODO)\]$")
_GOOD = ("successes", "expectedFailures")
_BAD = ("failures", "errors", "unexpectedSuccesses")


class TierResult(NamedTuple):
    """What trial counted in a tier, how long it took, and the tests that it skipped for a missing component."""

    tier: str
    counts: Counter[str]
    seconds: float
    without_components: list[str]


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


def run_trial(name: str, command: list[str], output: TextIO) -> TierResult:
    """Run trial, pass its output on, and return what it counted; a run that breaks off counts as one failure."""
    print(f"== {name}", file=output, flush=True)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # else each of hundreds of nodes compiles the package again
    if name.endswith(("unit", "seeds")):  # real nodes keep their different orders of sets
        environment.setdefault("PYTHONHASHSEED", "1")  # so that a test that has passed once passes again
    counts: Counter[str] | None = None
    lines, finished, total = [], 0, 0
    began = time.monotonic()
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as trial:
        assert trial.stdout is not None
        for line in trial.stdout:
            progress = ""
            if selected := _SELECTED.match(line):
                total = int(selected[1])
            elif total and _RESULT.search(line):
                finished = min(finished + 1, total)  # a test can have several errors
                progress = f" {name} {finished}/{total}"
            print(line.removesuffix("\n") + progress, file=output, flush=True)
            lines.append(line)
            counts = parse_verdict(line) or counts
    if counts is None:
        print(f"{name}: trial ended with status {trial.returncode} and without a verdict", file=output, flush=True)
        counts = Counter(errors=1)
    elif trial.returncode != 0 and not any(counts[bad] for bad in _BAD):
        counts["errors"] += 1
    without_components = "".join(_MISSING_COMPONENT.findall("".join(lines))).split()
    return TierResult(name, counts, time.monotonic() - began, without_components)


def run_tier(tier: str, jobs: int, output: TextIO) -> TierResult:
    """Run a tier. Seeds only compute, so they get the time in which other tests wait."""
    nice = ["nice", "-n19"] if tier.endswith("seeds") else []
    options = [f"--jobs={jobs}", f"--temp-directory={TEMPORARY / tier}"]
    return run_trial(tier, [*nice, sys.executable, "-m", "tests.tiers", tier, *options], output)


def run_step(tiers: tuple[str, ...], jobs: int) -> list[TierResult]:
    """Run a tier, and the others beside it. Their output follows its own."""
    first, *others = tiers
    output = io.StringIO()
    with ThreadPoolExecutor(1) as pool:
        beside = [pool.submit(run_tier, tier, jobs, output) for tier in others]
        results = [run_tier(first, jobs + _WAITING_JOBS.get(first.removeprefix("long-"), 0), sys.stdout)]
        results += [each.result() for each in beside]
    print(output.getvalue(), end="")
    return results


def summarize(counts: Counter[str], failing_skips: int = 0) -> tuple[str, int]:
    """Return the last line and the exit status for the counts of all runs.

    :param failing_skips: so many of the skipped tests count as failures.
    """
    passed = sum(counts[name] for name in _GOOD)
    failed = sum(counts[name] for name in _BAD) + failing_skips
    line = f"{passed} passed, {failed} failed, {counts['skips'] - failing_skips} skipped"
    return line, 0 if passed and not failed else 1


def main(arguments: list[str] | None = None) -> int:
    """Run what the command line asks for, and return the exit status."""
    parser = argparse.ArgumentParser(description="Run raftkv's tests.")
    parser.add_argument("-j", "--jobs", type=int, default=min(2, os.cpu_count() or 1), help="processes")
    which = parser.add_mutually_exclusive_group()
    for name in [*PLANS][1:]:
        which.add_argument(f"--{name}", dest="plan", action="store_const", const=name, help=f"only the {name} tests")
    parser.add_argument("--require-components", action="store_true", help="fail a test whose component is missing")
    parser.add_argument("modules", nargs="*", help="what to run instead of a tier, such as tests.unit.raft")
    options = parser.parse_args(arguments)
    # A plain "trial" wants the same folder. It replaces one with its marker, and chooses another while that is locked.
    if (lock := FilesystemLock(f"{TEMPORARY}.lock")).lock():
        atexit.register(lock.unlock)
    TEMPORARY.mkdir(exist_ok=True)
    (TEMPORARY / "_trial_marker").touch()
    if options.modules:
        jobs = [f"--jobs={options.jobs}"] if options.jobs > 1 else []
        trial = [sys.executable, "-m", "twisted.trial", f"--temp-directory={TEMPORARY / 'chosen'}"]
        results = [run_trial("chosen", [*trial, *jobs, *options.modules], sys.stdout)]
    else:
        results = [result for step in PLANS[options.plan or "test"] for result in run_step(step, options.jobs)]
    for each in results:
        print(f"{each.seconds:6.0f} s  {each.tier}: {each.counts.total():,} tests")
    counts = sum((each.counts for each in results), Counter[str]())
    without_components = [name for each in results for name in each.without_components]
    (TEMPORARY / "without-components").write_text("".join(f"{name}\n" for name in without_components))
    if without_components and options.require_components:
        print(f"{len(without_components)} tests fail for a missing component or release; see [SKIPPED] above")
    if options.plan == "acceptance":
        line, status = summarize(counts, counts["skips"])
    else:
        line, status = summarize(counts, len(without_components) if options.require_components else 0)
    print(line, flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
