"""Shows the results of a session: as a table in a terminal, and as the page of figures in the manual."""

from __future__ import annotations

import datetime
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks.results import HOME, Line, Session
from benchmarks.workloads import BRIEF

BUSY: Final = 0.7  # a load average before the first run that affects the results
UNOPTIMISED: Final = "This Python is built without optimisations, so raftkv is slower than it can be."

#: By the last word of a figure's name.
_UNITS = {"second": "/s", "seconds": "s", "ms": "ms", "us": "µs", "mib": "MiB", "kib": "KiB", "percent": "%"}

_DETAILS = ("p50 ms", "p99 ms", "p99.9 ms", "CPU s", "CPU µs", "MiB")
_COLUMNS = ("workload", "contestant", "median", "spread", *_DETAILS, "errors", "raftkv is")
_HEADLINES = {
    "http-put-64": "`POST /set`, beside etcd's JSON gateway",
    "threads-50": "reads and writes from 50 Python threads",
    "grpc-cas-64": "compare-and-swaps through etcd's own gRPC API",
}
_LEVEL: Final = 1.15  # smaller differences change from run to run


def number(value: float | None) -> str:
    """Format a figure with three significant digits; a dash if there is none."""
    if value is None or value != value:
        return "-"
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.2f}" if abs(value) < 10 else f"{value:.1f}"


def median_text(line: Line) -> str:
    """Return the median with its unit."""
    return f"{number(line.value)} {_UNITS.get(line.measure.figure.rpartition('_')[2], '')}".strip()


def title(line: Line) -> str:
    """Return what was measured."""
    return f"{line.work.title}: {line.measure.label}" if line.measure.label else line.work.title


def ratio_text(line: Line, rival: str) -> str:
    """Return the ratio to a rival, with its quartiles if there were several rounds."""
    text = number(line.ratios.get(rival))
    return f"{text} ({'-'.join(map(number, line.quartiles[rival]))})" if text != "-" and line.rounds > 1 else text


def ratios_text(line: Line) -> str:
    """Return the ratios to the peers."""
    return ", ".join(f"{ratio_text(line, peer)} x {peer}" for peer, value in line.ratios.items() if value == value)


def details(line: Line) -> tuple[str, ...]:
    """Return the spread, the latencies, and the use of processor and memory."""
    names = ("p50_ms", "p99_ms", "p999_ms", "server_cpu_seconds", "cpu_us", "memory_mib")
    spread = f"{100 * line.spread:.0f} %" if line.spread == line.spread else "-"
    return (spread, *(number(line.medians.get(name)) for name in names))


def remarks(session: Session) -> Iterator[str]:
    """Yield what a reader has to know about the results."""
    unit = "workload" if session.is_brief else "run"
    yield f"Most workloads have {session.rounds} rounds of {session.seconds:g} s, with a new cluster for each {unit}."
    if session.machine.get("optimisation") == "":
        yield UNOPTIMISED
    for revision in dict.fromkeys(session.repeated.values()):
        names = ", ".join(f"`{name}`" for name, each in session.repeated.items() if each == revision)
        yield f"Measured separately, with `{revision}`: {names}."
    if session.is_quick:
        yield "This was a quick run, which only shows that everything works; do not use its results."
    if session.foreign_load > BUSY:
        yield f"Other programs were running: the load average before the first run was {session.foreign_load:.1f}."
    yield from (f"FAILED: {text}" for text in session.failed)


def python_text(session: Session) -> str:
    """Return the version of Python, and how it was built."""
    return f"Python {session.machine['python']} ({session.machine['optimisation'] or 'not optimised'})"


def show(session: Session, console: Console) -> None:
    """Print the table."""
    table = Table()
    for name in _COLUMNS:
        table.add_column(name, justify="left" if name in ("workload", "contestant", "raftkv is") else "right")
    known = ""
    for line in session.lines():
        if line.work.name != known:
            table.add_section()
        cells = (median_text(line), *details(line), f"{line.errors:.0f}", ratios_text(line))
        table.add_row(title(line), str(line.contestant), *cells)
        known = line.work.name
    console.print(table)
    for remark in (*remarks(session), *(f"missing: {text}" for text in session.missing)):
        console.print(remark, highlight=False)


def page(session: Session, chart: str) -> str:
    """Return the page for the manual: what ran where, one table of medians, and the chart.

    :param chart: file name of the chart.
    """
    facts, lines = session.machine, session.lines()
    versions = ", ".join(f"{name} {version}" for name, version in session.versions.items())
    measured = {line.work.name for line in lines}
    absent = ", ".join(f"`{work.name}`" for work in BRIEF if work.name not in measured)
    sentences = (
        f"Run of {datetime.datetime.now(datetime.UTC):%Y-%m-%d} with revision `{facts['revision']}` on "
        f"{facts['cores']} cores ({facts['processor']}), {facts['system']}, {python_text(session)}, {versions}.",
        *remarks(session),
        *([f"This run did not include {absent}."] if absent else []),
        *(f"{line.errors:,.0f} requests to {line.contestant} failed in `{line.work.name}`." for line in _failed(lines)),
        "Figures are medians. In parentheses are the CPU time of a request and the quartiles of the ratios.",
    )
    rivals = [*dict.fromkeys(line.contestant.rival for line in lines if line.contestant.peer != HOME)]
    head = ("workload", HOME, *rivals, "raftkv : etcd", "ahead")
    table = _markdown([head, *(_row(line, lines, rivals) for line in lines if line.contestant.peer == HOME)])
    introduction = textwrap.fill(" ".join(sentences), 120, break_on_hyphens=False)
    return f"{introduction}\n\n{table}\n\n![raftkv compared with etcd]({chart})\n"


def summary(session: Session) -> str:
    """Return the table for the README: three rates."""
    lines = {line.work.name: line for line in reversed(session.lines()) if "etcd" in line.ratios}
    rows = [
        (text, median_text(lines[name]).replace(" /", "/"), f"{lines[name].ratios['etcd']:.1f}")
        for name, text in _HEADLINES.items()
        if name in lines
    ]
    cores, version = session.machine["cores"], session.versions.get("etcd")
    return _markdown([(f"three nodes on {cores} cores", HOME, f"times the rate of etcd {version}"), *rows]) + "\n"


def ahead(line: Line) -> str:
    """Return which of raftkv and etcd is better, or ``level`` within 15 %; a dash without a ratio."""
    times = advantage(line, "etcd")
    if times != times:
        return "-"
    return HOME if times > _LEVEL else "etcd" if times < 1 / _LEVEL else "level"


def advantage(line: Line, peer: str) -> float:
    """Return how many times better raftkv is; above 1 it is ahead, also for times and memory."""
    value = line.ratios.get(peer, float("nan"))
    return value if line.measure.better == "higher" else (1 / value if value else float("nan"))


def write_figures(path: Path, figures: str) -> None:
    """Replace the figures between the two marks of a page, or the whole file if it has none."""
    begin, end = "<!-- make bench writes the figures below -->\n\n", "\n<!-- end of the figures -->\n"
    head, marked, rest = (path.read_text() if path.exists() else "").partition(begin)
    path.write_text(head + begin + figures + end + rest.partition(end)[2] if marked else figures)


def _failed(lines: Sequence[Line]) -> list[Line]:
    """Return a line for each run with errors. During a failover, they are expected."""
    first = [line for line in lines if line.measure == line.work.measures[0]]
    return [line for line in first if line.errors and line.work.kind != "failover"]


def _row(ours: Line, lines: Sequence[Line], rivals: Sequence[str]) -> tuple[str, ...]:
    alike = [line for line in lines if (line.work, line.measure) == (ours.work, ours.measure)]
    found = {line.contestant.rival: line for line in alike}
    is_ambiguous = sum(line.contestant.peer == HOME for line in alike) > 1
    name = f"{title(ours)} (`{ours.contestant.interface}`)" if is_ambiguous else title(ours)
    return (name, _cell(ours), *(_cell(found.get(rival)) for rival in rivals), ratio_text(ours, "etcd"), ahead(ours))


def _cell(line: Line | None) -> str:
    if line is None or not line.rounds:
        return "-"
    text = median_text(line).replace(" /", "/").replace(" ", "\u00a0")
    cpu = line.medians.get("cpu_us") if line.measure.figure in ("per_second", "p50_ms") else None
    return f"{text} ({number(cpu)}\u00a0µs)" if cpu else text


def _markdown(rows: Sequence[Sequence[str]]) -> str:
    head, *rest = rows
    return "\n".join("| " + " | ".join(row) + " |" for row in (head, ["---"] * len(head), *rest))
