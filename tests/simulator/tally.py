"""Adds up the outcomes of many seeds, and formats the summary."""

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from tests.simulator.outcome import Outcome
from tests.simulator.shrinking import Shrunk

_COUNTERS = ("features", "operations", "faults", "network", "disks")


class Tally:
    """The totals of many runs.

    :ivar failed: the outcomes of the failed runs, in order of arrival.
    """

    def __init__(self) -> None:
        self.failed: list[Outcome] = []
        self._cpu_seconds: list[float] = []
        self._sums: Counter[str] = Counter()
        self._simulated_seconds = 0.0
        self._situations: set[int] = set()
        self._steps: set[int] = set()
        self._counters: dict[str, Counter[str]] = {name: Counter() for name in _COUNTERS}

    def __len__(self) -> int:
        return len(self._cpu_seconds)

    def add(self, outcome: Outcome) -> None:
        """Add a run."""
        if outcome.failure:
            self.failed.append(outcome)
        self._cpu_seconds.append(outcome.cpu_seconds)
        self._simulated_seconds += outcome.simulated_seconds
        self._sums.update(events=outcome.events, elections=outcome.terms, entries=outcome.entries)
        self._situations |= outcome.situations
        self._steps |= outcome.steps
        for name, counter in self._counters.items():
            counter.update(getattr(outcome, name))

    def summary(self, wall_seconds: float, shrunk: Iterable[Shrunk] = (), flags: Sequence[str] = ()) -> dict[str, Any]:
        """Return the totals as a JSON object.

        :param wall_seconds: real time that all runs took.
        :param shrunk: the reduced runs, if any.
        :param flags: that added features to the runs.
        """
        small = {each.outcome.seed: each for each in shrunk}
        cpu = self._cpu_seconds or [0.0]
        return {
            "seeds": len(self),
            "failures": [describe_failure(outcome, small.get(outcome.seed), flags) for outcome in self.failed],
            "wall_seconds": round(wall_seconds, 1),
            "seeds_per_second": round(len(self) / max(wall_seconds, 1e-9), 2),
            "median_cpu_seconds": round(statistics.median(cpu), 3),
            "largest_cpu_seconds": round(max(cpu), 3),
            "simulated_hours": round(self._simulated_seconds / 3600, 2),
            **{name: self._sums[name] for name in ("events", "elections", "entries")},
            "situations": len(self._situations),
            "steps": len(self._steps),
            **{name: dict(sorted(counter.items())) for name, counter in self._counters.items()},
        }


def describe_failure(outcome: Outcome, shrunk: Shrunk | None, flags: Sequence[str]) -> dict[str, Any]:
    """Return a failure as a JSON object, with the command that repeats it."""
    arguments = shrunk.reduction.arguments() if shrunk is not None else []
    injected = shrunk.outcome.injected if shrunk is not None else outcome.injected
    return {
        "seed": outcome.seed,
        "failure": outcome.failure,
        "details": outcome.details,
        "digest": outcome.digest,
        "command": command_for(outcome.seed, [*flags, *arguments]),
        "features": list(outcome.features),
        "shrunk": shrunk is not None,
        "story": [{"number": number, "seconds": seconds, "fault": kind} for number, seconds, kind in injected],
        **({"ends": shrunk.outcome.failure} if shrunk is not None else {}),
    }


def command_for(seed: int, arguments: Sequence[str] = ()) -> str:
    """Return the command that repeats a seed and prints every event."""
    return " ".join(["python -m tests.simulator", f"--start {seed} --seeds 1 --trace", *arguments])


def describe(summary: Mapping[str, Any]) -> str:
    """Return a summary as lines of text."""
    lines = [
        f"{summary['seeds']} seeds, {summary['simulated_hours']} simulated hours in {summary['wall_seconds']} seconds"
        f" ({summary['seeds_per_second']} seeds per second; median {summary['median_cpu_seconds']} s of CPU, at most"
        f" {summary['largest_cpu_seconds']})",
        f"{summary['events']} events, {summary['elections']} terms with a leader,"
        f" {summary['entries']} committed entries",
        f"{summary['situations']} different situations (roles, terms and logs), {summary['steps']} different changes",
    ]
    for name in filter(summary.get, _COUNTERS):
        counts = summary[name]
        lines.append(f"{name}: " + ", ".join(f"{count} {kind.replace('_', ' ')}" for kind, count in counts.items()))
    for failure in summary["failures"]:
        lines += ["", *_describe_failure(failure)]
    failures = summary["failures"]
    seeds = " ".join(str(failure["seed"]) for failure in failures)
    lines.append(f"failed seeds: {seeds}" if failures else "no seed failed")
    return "\n".join(lines)


def _describe_failure(failure: Mapping[str, Any]) -> list[str]:
    faults = [f"  {each['seconds']:7.3f} s  {each['fault']} ({each['number']})" for each in failure["story"]]
    title = "reduced run" if failure["shrunk"] else "run"
    return [
        f"seed {failure['seed']} failed: {failure['failure']}",
        *([f"  features: {', '.join(failure['features'])}"] if failure["features"] else []),
        f"  {title} with {len(faults)} faults and changes of members:",
        *faults,
        *([f"  it ends with: {failure['ends']}"] if "ends" in failure else []),
        f"  {failure['command']}",
    ]
