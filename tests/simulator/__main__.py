"""Simulate clusters under faults, one for each seed, and reduce the runs that fail."""

import argparse
import json
import os
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from tests.simulator.features import FEATURES, FIRST_ENGINE_SEED, FIRST_MIXED_SEED
from tests.simulator.outcome import Outcome
from tests.simulator.run_kinds import KINDS, Run
from tests.simulator.shrinking import COMPLETE, Reduction, Shrunk, shrink
from tests.simulator.simulation import run_seed
from tests.simulator.tally import Tally, describe

_PROGRESS_SECONDS = 5.0


def main(arguments: list[str] | None = None) -> int:
    """Run the command line.

    :return: the exit status: 1 if a seed failed.
    """
    options = _parse(arguments)
    seeds = range(options.start, options.start + options.seeds)
    reduction = Reduction(without=options.without, clients=options.clients, seconds=options.until)
    run: Run = KINDS[options.scenario][0] if options.scenario else partial(run_seed, features=options.features)
    flags = [f"--{name}" for name in (*options.features, options.scenario) if name]
    if options.trace:
        return _print_traces(seeds, reduction, run)
    began = time.monotonic()
    tally = _run_all(seeds, reduction, options.jobs or os.cpu_count() or 1, run)
    shrunk = _shrink_all(tally.failed[: options.shrink] if reduction == COMPLETE else [], run)
    summary = tally.summary(time.monotonic() - began, shrunk, [*flags, *reduction.arguments()])
    print(json.dumps(summary, indent=2) if options.json else describe(summary))
    return 1 if summary["failures"] else 0


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds (default: 200)")
    parser.add_argument("--start", type=int, default=0, help="first seed (default: 0)")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes, 0 for one per core (default: 1)")
    parser.add_argument("--json", action="store_true", help="print the summary as JSON")
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--mixed", action="store_true", help="use the seeds that draw their features")
    added = parser.add_argument_group("features", "each flag adds one to all seeds")
    for name, feature in FEATURES.items():
        summary = (feature.__doc__ or "").partition("\n")[0]
        added.add_argument(f"--{name}", dest="features", action="append_const", const=name, default=[], help=summary)
    scenarios = parser.add_mutually_exclusive_group()
    for name, (_, summary) in KINDS.items():
        scenarios.add_argument(f"--{name}", dest="scenario", action="store_const", const=name, help=summary)
    parser.add_argument("--shrink", type=int, default=5, help="number of failing seeds to reduce (default: 5)")
    parser.add_argument("--without", type=_numbers, default=frozenset(), help="faults to leave out, such as 2,5,1006")
    parser.add_argument("--clients", type=int, help="largest number of clients")
    parser.add_argument("--until", type=float, help="end the faults after so many simulated seconds")
    options = parser.parse_args(arguments)
    if options.scenario and (options.features or options.mixed):
        parser.error(f"--{options.scenario} is a simulation of its own, and cannot be combined with features")
    if (options.mixed or options.scenario == "all") and options.start < FIRST_MIXED_SEED:
        options.start += FIRST_MIXED_SEED
    if "engines" in options.features and options.start < FIRST_ENGINE_SEED:
        options.start += FIRST_ENGINE_SEED
    if "encryption" in options.features and "backups" not in options.features:
        options.features.append("backups")  # so that backups and archives are encrypted too
    return options


def _numbers(text: str) -> frozenset[int]:
    return frozenset(int(number) for number in text.split(","))


def _run_all(seeds: range, reduction: Reduction, jobs: int, run: Run) -> Tally:
    """Run all seeds, and report failures and progress."""
    tally = Tally()
    began = last_report = time.monotonic()
    for outcome in _run(seeds, reduction, jobs, run):
        tally.add(outcome)
        if outcome.failure:
            _report(f"seed {outcome.seed} failed: {outcome.failure}")
        if time.monotonic() - last_report >= _PROGRESS_SECONDS:
            last_report = time.monotonic()
            rate = len(tally) / (last_report - began)
            left = (len(seeds) - len(tally)) / rate
            _report(f"{len(tally)} of {len(seeds)} seeds, {rate:.1f} per second, {left:.0f} seconds left")
    return tally


def _run(seeds: Iterable[int], reduction: Reduction, jobs: int, run: Run) -> Iterator[Outcome]:
    run_one = partial(run, reduction=reduction)
    if jobs <= 1:
        yield from map(run_one, seeds)
        return
    with ProcessPoolExecutor(max_workers=jobs) as pool:
        yield from pool.map(run_one, seeds, chunksize=5)


def _run_reduced(run: Run, seed: int, reduction: Reduction) -> Outcome:
    return run(seed, reduction=reduction)


def _shrink_all(failed: Iterable[Outcome], run: Run) -> list[Shrunk]:
    shrunk = []
    for outcome in failed:
        _report(f"reducing seed {outcome.seed}")
        shrunk.append(shrink(partial(_run_reduced, run, outcome.seed), outcome))
    return shrunk


def _print_traces(seeds: Iterable[int], reduction: Reduction, run: Run) -> int:
    status = 0
    for seed in seeds:
        outcome = run(seed, keep_trace=True, reduction=reduction)
        print("\n".join(outcome.lines))
        print(f"seed {seed}: {outcome.details or 'no failure'}")
        status = status or int(bool(outcome.failure))
    return status


def _report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
