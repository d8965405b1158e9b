"""The samples of a benchmark session, and the table that they make: medians, spreads and ratios between contestants."""

import datetime
import os
import platform
import statistics
import subprocess
import sysconfig
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from random import Random
from typing import Any, Final

from benchmarks.runs import Contestant, Sample
from benchmarks.workloads import WORKLOADS, Better, Measure, Workload, shortened

HOME: Final = "raftkv"


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """One contestant's result for one measure of a workload.

    :ivar value: the median of its rounds.
    :ivar rivals: for raftkv only: the median of each rival, with the same interface or else its best one.
    :ivar rival_medians: all figures of these rivals.
    :ivar round_ratios: raftkv's figure divided by that rival's, for each round.
    """

    work: Workload
    measure: Measure
    contestant: Contestant
    value: float
    spread: float
    medians: Mapping[str, float]
    errors: float
    rounds: int
    rivals: Mapping[str, float]
    rival_medians: Mapping[str, Mapping[str, float]]
    round_ratios: Mapping[str, Sequence[float]]


@dataclass(slots=True, kw_only=True)
class Session:
    """Everything that was measured in one run of the command.

    :ivar is_brief: whether each system keeps its cluster for all rounds of a workload, and has fewer HTTP interfaces.
    :ivar is_shortened: whether the workloads that have a duration of their own took only ``seconds``.
    :ivar versions: of the systems, by name.
    :ivar missing: which contestants did not take part in which workload, and why.
    :ivar failed: which runs failed, and why; each text starts with the workload and a colon.
    :ivar foreign_load: the load average before the first run, which other programs caused.
    """

    works: Sequence[Workload]
    seconds: float
    rounds: int
    is_quick: bool
    is_brief: bool = False
    is_shortened: bool = False
    made: str = field(default_factory=lambda: datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"))
    foreign_load: float = 0.0
    # Read at the start: the files that a session writes would mark the revision as changed.
    machine: Mapping[str, Any] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    samples: list[Sample] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    def lines(self) -> list[Line]:
        """Return the lines of the table."""
        return [line for work in self.works for measure in work.measures for line in self._lines_of(work, measure)]

    def _lines_of(self, work: Workload, measure: Measure) -> list[Line]:
        contestants = list(dict.fromkeys(sample.contestant for sample in self.samples if sample.work == work.name))
        values = {each: self._values(work, each, measure.figure) for each in contestants}
        medians = {each: median(found) for each, found in values.items()}
        rivals = {each: _rivals(each, medians, measure.better) for each in contestants}
        return [
            Line(
                work=work,
                measure=measure,
                contestant=each,
                value=medians[each],
                spread=spread(values[each]),
                medians=self._medians(work, each),
                errors=sum(self._values(work, each, "errors")),
                rounds=len(values[each]),
                rivals={rival.rival: medians[rival] for rival in rivals[each]},
                rival_medians={rival.rival: self._medians(work, rival) for rival in rivals[each]},
                round_ratios={rival.rival: self._ratios(work, each, rival, measure.figure) for rival in rivals[each]},
            )
            for each in contestants
        ]

    def _medians(self, work: Workload, contestant: Contestant) -> dict[str, float]:
        return {name: median(self._values(work, contestant, name)) for name in self._names(work, contestant)}

    def _ratios(self, work: Workload, ours: Contestant, rival: Contestant, figure: str) -> list[float]:
        own, theirs = self._by_round(work, ours, figure), self._by_round(work, rival, figure)
        return [own[number] / theirs[number] for number in own if theirs.get(number)]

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
            **{each.name: getattr(self, each.name) for each in fields(self)},
            "works": [work.name for work in self.works],
            "samples": [sample.to_dict() for sample in self.samples],
        }

    @classmethod
    def from_dict(cls, value: Mapping[str, Any]) -> Session:
        """Return the session that :meth:`to_dict` describes, without workloads that do not exist any more."""
        works = [
            shortened(work) if value["is_shortened"] else work for work in WORKLOADS if work.name in value["works"]
        ]
        return cls(**{**value, "works": works, "samples": [*map(Sample.from_dict, value["samples"])]})

    def only(self, names: Collection[str]) -> Session:
        """Return the results and failures of some workloads."""
        return replace(
            self,
            works=[work for work in self.works if work.name in names],
            samples=[sample for sample in self.samples if sample.work in names],
            failed=[text for text in self.failed if text.partition(":")[0] in names],
        )


def updated(earlier: Sequence[Session], later: Session) -> list[Session]:
    """Return sessions in which the workloads that a later one has measured replace their earlier results.

    A shortened run does not replace one that is long enough to include snapshots.
    """
    new = {sample.work for sample in later.samples}
    if later.is_shortened:
        new -= {work.name for each in earlier if not each.is_shortened for work in each.works if work.seconds}
    kept = (each.only({work.name for work in each.works} - new) for each in earlier)
    return [each for each in (later.only(new), *kept) if each.works]


def _rivals(ours: Contestant, medians: Mapping[Contestant, float], better: Better) -> list[Contestant]:
    """Return the contestant of each rival that one of raftkv is compared with."""
    found = []
    for name in dict.fromkeys(each.rival for each in medians if ours.peer == HOME != each.peer):
        all_interfaces = {each: value for each, value in medians.items() if each.rival == name}
        same = {each: value for each, value in all_interfaces.items() if each.interface == ours.interface}
        found.append(best(same or all_interfaces, better))
    return [each for each in found if each is not None]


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


def shuffled[T](rounds: int, contestants: Sequence[T], chance: Random) -> Iterator[tuple[int, T]]:
    """Yield the round, from 1, and the contestant of each run: A B C, C A B, …

    So variations of the machine over time affect all contestants equally, and none always follows the same one.
    """
    for number in range(rounds):
        for contestant in chance.sample(contestants, len(contestants)):
            yield number + 1, contestant


def best[T](figures: Mapping[T, float], better: Better) -> T | None:
    """Return the key of the best figure; ``None`` if there is none."""
    known = {name: figure for name, figure in figures.items() if figure == figure}
    if not known:
        return None
    return (max if better == "higher" else min)(known, key=lambda name: known[name])
