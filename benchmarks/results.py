"""The samples of a benchmark session, and the table that they make: medians, spreads and ratios between contestants."""

from __future__ import annotations

import datetime
import os
import platform
import statistics
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeVar

from benchmarks.runs import Contestant, Sample
from benchmarks.workloads import Better, Measure, Workload

T = TypeVar("T")

HOME: Final = "raftkv"


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One contestant's result for one measure of a workload.

    :ivar ratios: for raftkv only: its result divided by each rival's best.
    """

    work: Workload
    measure: Measure
    contestant: Contestant
    value: float
    spread: float
    medians: Mapping[str, float]
    errors: float
    rounds: int
    ratios: Mapping[str, float] = field(default_factory=dict)


@dataclass(slots=True, kw_only=True)
class Session:
    """Everything that was measured in one run of the command.

    :ivar is_brief: whether each system has one HTTP interface, and keeps its cluster for all rounds of a workload.
    :ivar versions: of the systems, by name.
    :ivar missing: which contestants did not take part in which workload, and why.
    :ivar failed: which runs failed, and why.
    """

    works: Sequence[Workload]
    seconds: float
    rounds: int
    is_quick: bool
    is_brief: bool = False
    # Read at the start: the files that a session writes would mark the revision as changed.
    machine: Mapping[str, Any] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    samples: list[Sample] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    @property
    def foreign_load(self) -> float:
        """The load average before the first run, which other programs caused; later ones include the benchmark."""
        return self.samples[0].load_average if self.samples else 0.0

    def add(self, work: Workload, sample: Sample) -> None:
        """Add a sample; with TLS, also its rate relative to the same contestant and round without TLS."""
        for plain in self.samples:
            if (plain.work, plain.contestant, plain.round) == (work.plain, sample.contestant, sample.round):
                relative = ratio(sample.figures["per_second"], plain.figures["per_second"])
                sample = replace(sample, figures={**sample.figures, "rate_to_plain": relative})
        self.samples.append(sample)

    def lines(self) -> list[Line]:
        """Return the lines of the table."""
        return [line for work in self.works for measure in work.measures for line in self._lines_of(work, measure)]

    def _lines_of(self, work: Workload, measure: Measure) -> list[Line]:
        contestants = list(dict.fromkeys(sample.contestant for sample in self.samples if sample.work == work.name))
        values = {each: self._values(work, each, measure.figure) for each in contestants}
        medians = {each: median(found) for each, found in values.items()}
        return [
            Line(
                work=work,
                measure=measure,
                contestant=each,
                value=medians[each],
                spread=spread(values[each]),
                medians={name: median(self._values(work, each, name)) for name in self._names(work, each)},
                errors=sum(self._values(work, each, "errors")),
                rounds=len(values[each]),
                ratios={} if measure.is_ratio or each.peer != HOME else ratios_to_peers(medians, each, measure),
            )
            for each in contestants
        ]

    def _values(self, work: Workload, contestant: Contestant, figure: str) -> list[float]:
        """Return a figure of all rounds, without those in which no request succeeded."""
        found = [
            sample.figures[figure]
            for sample in self.samples
            if sample.work == work.name and sample.contestant == contestant and figure in sample.figures
        ]
        return [value for value in found if value == value]

    def _names(self, work: Workload, contestant: Contestant) -> list[str]:
        return list(
            dict.fromkeys(
                name
                for sample in self.samples
                if sample.work == work.name and sample.contestant == contestant
                for name in sample.figures
            )
        )

    def to_dict(self) -> dict[str, Any]:
        """Return everything for JSON."""
        return {
            "made": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
            "machine": self.machine,
            "load_average_before": self.foreign_load,
            "seconds": self.seconds,
            "rounds": self.rounds,
            "is_quick": self.is_quick,
            "is_brief": self.is_brief,
            "versions": self.versions,
            "missing": self.missing,
            "failed": self.failed,
            "lines": [
                {
                    "work": line.work.name,
                    "title": line.work.title,
                    "contestant": str(line.contestant),
                    "figure": line.measure.figure,
                    "median": line.value,
                    "spread": line.spread,
                    "medians": line.medians,
                    "errors": line.errors,
                    "rounds": line.rounds,
                    "ratios": line.ratios,
                }
                for line in self.lines()
            ],
            "samples": [sample.to_dict() for sample in self.samples],
        }


def machine() -> dict[str, Any]:
    """Return what identifies the code and the machine of a session."""
    result = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=Path(__file__).parent, capture_output=True, text=True
    )
    model = next(
        (line.partition(":")[2].strip() for line in _lines_of_file("/proc/cpuinfo") if line.startswith("model name")),
        platform.machine(),
    )
    return {
        "revision": result.stdout.strip() or "unknown",
        "processor": model,
        "cores": os.cpu_count(),
        "system": f"{platform.system()} {platform.release().partition('-')[0]}",
        "python": platform.python_version(),
    }


def _lines_of_file(path: str) -> list[str]:
    try:
        return Path(path).read_text().splitlines()
    except OSError:
        return []


def median(values: Sequence[float]) -> float:
    """Return the median; ``nan`` without values."""
    return statistics.median(values) if values else float("nan")


def spread(values: Sequence[float]) -> float:
    """Return the difference between the largest and the smallest value, divided by the median; ``nan`` without."""
    middle = median(values)
    return (max(values) - min(values)) / middle if values and middle else float("nan")


def interleaved(rounds: int, contestants: Sequence[T]) -> Iterator[tuple[int, T]]:
    """Yield the round, from 1, and the contestant of each run: A B C, A B C, …

    So variations of the machine over time affect all contestants equally.
    """
    for number in range(rounds):
        for contestant in contestants:
            yield number + 1, contestant


def best(figures: Mapping[T, float], better: Better) -> T | None:
    """Return the key of the best figure; ``None`` if there is none."""
    known = {name: figure for name, figure in figures.items() if figure == figure}
    if not known:
        return None
    return (max if better == "higher" else min)(known, key=lambda name: known[name])


def ratio(ours: float, theirs: float) -> float:
    """Return ours divided by theirs; ``nan`` if either is missing."""
    return ours / theirs if theirs else float("nan")


def ratios_to_peers(medians: Mapping[Contestant, float], ours: Contestant, measure: Measure) -> dict[str, float]:
    """Return our figure divided by each rival's; of several interfaces of a rival, the better one counts."""
    ratios = {}
    for rival in dict.fromkeys(each.rival for each in medians if each.peer != ours.peer):
        winner = best({each: value for each, value in medians.items() if each.rival == rival}, measure.better)
        if winner is not None:
            ratios[rival] = ratio(medians[ours], medians[winner])
    return ratios
