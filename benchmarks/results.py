"""The samples of a benchmark session, and the table that they make: medians, spreads and ratios between contestants."""

from __future__ import annotations

import datetime
import os
import platform
import statistics
import subprocess
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final, TypeVar

from benchmarks.runs import Contestant, Sample
from benchmarks.workloads import Better, Measure, Workload

T = TypeVar("T")

HOME: Final = "raftkv"


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One contestant's result for one measure of a workload.

    :ivar ratios: for raftkv only: the median of its result divided by each rival's best in the same round.
    :ivar quartiles: the lower and the upper one of these ratios.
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
    quartiles: Mapping[str, tuple[float, float]] = field(default_factory=dict)


@dataclass(slots=True, kw_only=True)
class Session:
    """Everything that was measured in one run of the command.

    :ivar is_brief: whether each system has one HTTP interface, and keeps its cluster for all rounds of a workload.
    :ivar versions: of the systems, by name.
    :ivar missing: which contestants did not take part in which workload, and why.
    :ivar failed: which runs failed, and why; each text starts with the workload and a colon.
    :ivar repeated: the revision of each workload that was not measured together with most others.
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
    repeated: dict[str, str] = field(default_factory=dict)

    @property
    def foreign_load(self) -> float:
        """The load average before the first run, which other programs caused; later ones include the benchmark."""
        return next((each.load_average for each in self.samples if each.work not in self.repeated), 0.0)

    def continue_from(self, earlier: Mapping[str, Any], works: Sequence[Workload]) -> None:
        """Take the results of all other workloads from the JSON of an earlier session.

        :param works: all that either session may have, in the order of the table.
        """
        again = {work.name for work in self.works}
        others = {work.name for work in works} - again
        self.samples = [Sample.from_dict(each) for each in earlier["samples"] if each["work"] in others]
        self.versions = earlier["versions"] | dict(self.versions)
        kept = dict.fromkeys((each.work for each in self.samples), earlier["machine"]["revision"])
        if len(kept) < len(again):
            self.repeated = {name: earlier["repeated"].get(name, revision) for name, revision in kept.items()}
        else:
            self.repeated = earlier["repeated"] | dict.fromkeys(sorted(again), self.machine["revision"])
            self.machine = earlier["machine"]
        self.failed = [text for text in earlier["failed"] if text.partition(":")[0] in others]
        names = again | {sample.work for sample in self.samples}
        self.works = [work for work in works if work.name in names]

    def lines(self) -> list[Line]:
        """Return the lines of the table."""
        return [line for work in self.works for measure in work.measures for line in self._lines_of(work, measure)]

    def _lines_of(self, work: Workload, measure: Measure) -> list[Line]:
        contestants = list(dict.fromkeys(sample.contestant for sample in self.samples if sample.work == work.name))
        values = {each: self._values(work, each, measure.figure) for each in contestants}
        medians = {each: median(found) for each, found in values.items()}
        paired = {each: self._paired(work, each, medians, measure) for each in contestants}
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
                ratios={rival: median(found) for rival, found in paired[each].items()},
                quartiles={rival: quartiles(found) for rival, found in paired[each].items()},
            )
            for each in contestants
        ]

    def _paired(
        self, work: Workload, ours: Contestant, medians: Mapping[Contestant, float], measure: Measure
    ) -> dict[str, list[float]]:
        """Return our figure divided by each rival's, for each round; of a rival's interfaces, the better one counts."""
        if ours.peer != HOME:
            return {}
        paired, own = {}, self._by_round(work, ours, measure.figure)
        for rival in dict.fromkeys(each.rival for each in medians if each.peer != HOME):
            winner = best({each: value for each, value in medians.items() if each.rival == rival}, measure.better)
            if winner is not None:
                theirs = self._by_round(work, winner, measure.figure)
                paired[rival] = [own[number] / theirs[number] for number in own if theirs.get(number)]
        return paired

    def _values(self, work: Workload, contestant: Contestant, figure: str) -> list[float]:
        return list(self._by_round(work, contestant, figure).values())

    def _by_round(self, work: Workload, contestant: Contestant, figure: str) -> dict[int, float]:
        """Return a figure of all rounds, without those in which no request succeeded."""
        found = {
            sample.round: sample.figures[figure]
            for sample in self.samples
            if sample.work == work.name and sample.contestant == contestant and figure in sample.figures
        }
        return {number: value for number, value in found.items() if value == value}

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
            "repeated": self.repeated,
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
                    "quartiles": line.quartiles,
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
        "optimisation": optimisation(),
    }


def optimisation() -> str:
    """Return how this Python was optimised; empty if it was not, which costs a node a tenth or more."""
    if "deb_system" in sysconfig.get_scheme_names():  # its flags are those of the shared library, a separate build
        return "Debian's build"
    arguments = sysconfig.get_config_var("CONFIG_ARGS") or ""
    return " ".join(flag for flag in ("--enable-optimizations", "--with-lto") if flag in arguments)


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


def quartiles(values: Sequence[float]) -> tuple[float, float]:
    """Return the lower and the upper quartile; ``nan`` without values."""
    if len(values) < 2:
        return median(values), median(values)
    low, _, high = statistics.quantiles(values, method="inclusive")
    return low, high


def shuffled(rounds: int, contestants: Sequence[T], chance: Random) -> Iterator[tuple[int, T]]:
    """Yield the round, from 1, and the contestant of each run: A B C, C A B, …

    So variations of the machine over time affect all contestants equally, and none always follows the same one.
    """
    for number in range(rounds):
        for contestant in chance.sample(contestants, len(contestants)):
            yield number + 1, contestant


def best(figures: Mapping[T, float], better: Better) -> T | None:
    """Return the key of the best figure; ``None`` if there is none."""
    known = {name: figure for name, figure in figures.items() if figure == figure}
    if not known:
        return None
    return (max if better == "higher" else min)(known, key=lambda name: known[name])
