"""Shows results: as a table in a terminal, and as the figures of the README, the manual and ``benchmarks/README.md``.

Each ratio is the quotient of the two figures beside it, as they are printed. Above 1, it favours raftkv.
"""

import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks.results import HOME, Line, Session
from benchmarks.workloads import BRIEF, HEADLINE_ROUNDS, WORKLOADS

BUSY: Final = 0.7  # a load average before the first run that affects the results
UNOPTIMISED: Final = "This Python is built without optimisations, so raftkv is slower than it can be."

_Row = tuple[str, str, str]  # workload, figure, and raftkv's interface or etcd's second client

#: The tables of the manual, by their headings.
PAGE_TABLES: Final[Mapping[str, Mapping[_Row, str]]] = {
    "Delay": {
        ("python-set", "p50_ms", ""): "one write from Python",
        ("put-1", "p50_ms", ""): "one write on the RPC port, compared with gRPC",
        ("mix-50", "swap_p50_ms", ""): "compare-and-swap, mixed load of 50 requests/s",
        ("mix-2000", "swap_p50_ms", ""): "compare-and-swap, mixed load of 2,000 requests/s",
        ("mix-500", "keepalive_p50_ms", ""): "lease keepalive, mixed load of 500 requests/s",
        ("lock", "cycle_p50_ms", ""): "take and release a free lock over gRPC",
        ("python-lock", "cycle_p50_ms", ""): "`with client.lock()`, compared with two gRPC calls on an existing lease",
        ("python-lock", "cycle_p50_ms", "etcd3gw"): "the same, compared with etcd3gw's lock",
        ("python-hand-over", "cycle_p50_ms", ""): "pass a lock on among ten Python clients",
        ("crowd", "burst_seconds", ""): "last response when 10,000 gRPC clients with leases write at once",
    },
    "Throughput": {
        ("http-put-64", "per_second", "POST /set"): "`POST /set` on 64 connections",
        ("mix-500", "cpu_us", ""): "nodes' CPU time per request, mixed load of 500 requests/s",
        ("past", "cpu_us", ""): "nodes' CPU time to read 1,000 keys at an old revision",
        (
            "python-watch",
            "large_event_us",
            "",
        ): "asyncio client's CPU time per watch event of 3 KB, compared with aetcd",
    },
    "Throughput with TLS and a login": {
        ("closed-http-put-64", "per_second", "POST /set"): "`POST /set` on 64 connections",
        ("closed-grpc-cas-64", "per_second", ""): "compare-and-swaps over gRPC, 64 at a time",
        ("closed-threads-50", "per_second", ""): "reads and writes from 50 Python threads",
        ("closed-tasks-50", "per_second", ""): "reads and writes from 50 asyncio tasks",
        ("closed-tasks-500", "per_second", ""): "reads and writes from 500 asyncio tasks",
    },
    "Recovery and memory": {
        ("failover", "failover_seconds", ""): "failover if the leader's process is killed",
        ("failover-stopped", "failover_seconds", ""): "failover if the leader is silent, as after a power failure",
        ("failover-stopped", "python_seconds", ""): "a write from Python meanwhile, compared with etcd's failover",
        ("footprint", "restart_seconds", ""): "restart with 300 MB of data",
        ("footprint", "memory_mib", ""): "resident memory with 300 MB of data",
        ("footprint", "anonymous_mib", ""): "the same without mapped files",
    },
}
_HEADLINES: Final[Mapping[_Row, str]] = {
    ("closed-http-put-64", "per_second", "POST /set"): "`POST /set`, compared with etcd's JSON gateway",
    ("closed-threads-50", "per_second", ""): "reads and writes from 50 Python threads",
    ("closed-tasks-50", "per_second", ""): "reads and writes from 50 asyncio tasks",
    ("closed-grpc-cas-64", "per_second", ""): "compare-and-swaps through etcd's own gRPC API",
}

#: By the last word of a figure's name.
_UNITS = {"second": "/s", "seconds": " s", "ms": " ms", "us": " µs", "mib": " MiB", "kib": " KiB", "percent": " %"}
_DETAILS = ("p50 ms", "p99 ms", "CPU µs", "leader µs", "MiB")
_LEADER: Final = "leader's CPU time: raftkv, etcd"
_COLUMNS = ("workload", "contestant", "median", "spread", *_DETAILS, "errors", "raftkv's figure is (in single rounds)")
_LEVEL: Final = 1.15  # smaller differences change from run to run
_PUBLISHED_DIGITS: Final = 2  # the third one changes from run to run
_TERMINAL_DIGITS: Final = 3


def rounded(value: float, digits: int = _PUBLISHED_DIGITS) -> float:
    """Round to a number of significant digits."""
    return float(f"{value:.{digits}g}")


def number(value: float | None, digits: int = _PUBLISHED_DIGITS) -> str:
    """Format a figure with a number of significant digits; a dash if there is none."""
    if value is None or not math.isfinite(value):
        return "-"
    value = rounded(value, digits)
    decimals = digits - 1 - math.floor(math.log10(abs(value))) if value else 0
    return f"{value:,.{max(decimals, 0)}f}"


def quotient(one: float, other: float, digits: int = _PUBLISHED_DIGITS) -> float:
    """Divide two figures as they are printed, and round the result likewise; ``nan`` for a division by 0."""
    return rounded(rounded(one, digits) / rounded(other, digits), digits) if other else math.nan


def advantage(line: Line) -> float:
    """Return how many times better than etcd raftkv is, also for times and memory; ``nan`` without both figures."""
    ours, theirs = line.value, line.rivals.get("etcd", math.nan)
    return quotient(ours, theirs) if line.measure.better == "higher" else quotient(theirs, ours)


def round_advantages(line: Line) -> list[float]:
    """Return how many times better than etcd raftkv is in each round, rounded as it is printed."""
    ratios = line.round_ratios.get("etcd", ())
    return [rounded(each if line.measure.better == "higher" else 1 / each) for each in ratios if each]


def ahead(line: Line) -> str:
    """Return which of raftkv and etcd is better, or ``level`` within 15 %; a dash without a ratio.

    It is ``unclear`` if the system with the better median is not better in every round.
    """
    times = advantage(line)
    if math.isnan(times):
        return "-"
    if times > _LEVEL:
        return HOME if all(each > 1 for each in round_advantages(line)) else "unclear"
    if times < 1 / _LEVEL:
        return "etcd" if all(each < 1 for each in round_advantages(line)) else "unclear"
    return "level"


def title(line: Line) -> str:
    """Return what was measured."""
    interface = line.contestant.interface if line.contestant.peer == HOME else ""
    return ": ".join(filter(None, (line.work.title, interface and f"`{interface}`", line.measure.label)))


def python_text(session: Session) -> str:
    """Return the version of Python, and how it was built."""
    return f"Python {session.machine['python']} ({session.machine['optimisation'] or 'not optimised'})"


def remarks(session: Session) -> Iterator[str]:
    """Yield what a reader has to know about the results."""
    unit = "workload" if session.is_brief else "run"
    yield f"Most workloads have {session.rounds} rounds of {session.seconds:g} s, with a new cluster for each {unit}."
    if session.machine.get("optimisation") == "":
        yield UNOPTIMISED
    if session.is_quick:
        yield "This was a quick run, which only shows that everything works; do not use its results."
    if session.foreign_load > BUSY:
        yield f"Other programs were running: the load average before the first run was {session.foreign_load:.1f}."
    yield from (f"FAILED: {text}" for text in session.failed)


def _figure(line: Line, value: float, digits: int = _PUBLISHED_DIGITS) -> str:
    unit = _UNITS.get(line.measure.figure.rpartition("_")[2], "")
    if unit == " µs" and digits == _PUBLISHED_DIGITS:
        value, unit = rounded(value) / 1000, " ms"
    return "-" if math.isnan(value) else number(value, digits) + unit.replace(" ", "\u00a0")


# -- the terminal -----------------------------------------------------------------------------------------------------


def show(session: Session, console: Console) -> None:
    """Print the table, with a digit more than is published. Its ratios are raftkv's figure divided by the other."""
    table, lines, known = Table(), session.lines(), ""
    for name in _COLUMNS:
        table.add_column(name, justify="left" if name in (*_COLUMNS[:2], _COLUMNS[-1]) else "right")
    for line in lines:
        if line.work.name != known:
            table.add_section()
        spread = "-" if math.isnan(line.spread) else f"{100 * line.spread:.0f} %"
        names = ("p50_ms", "p99_ms", "cpu_us", "leader_cpu_us", "memory_mib")
        cells = (number(line.medians.get(name), _TERMINAL_DIGITS) for name in names)
        what = ": ".join(filter(None, (line.work.title, line.measure.label)))
        median = _figure(line, line.value, _TERMINAL_DIGITS)
        table.add_row(what, str(line.contestant), median, spread, *cells, f"{line.errors:.0f}", _ratios(line))
        known = line.work.name
    console.print(table)
    for remark in (*_interface_costs(lines), *remarks(session), *(f"missing: {text}" for text in session.missing)):
        console.print(remark, highlight=False)


def _ratios(line: Line) -> str:
    texts = []
    for rival, theirs in line.rivals.items():
        text = f"{number(quotient(line.value, theirs, _TERMINAL_DIGITS), _TERMINAL_DIGITS)} x {rival}"
        ratios = line.round_ratios[rival]
        texts.append(f"{text} ({_range(ratios)})" if len(ratios) > 1 else text)
    return ", ".join(texts)


def _range(values: Sequence[float]) -> str:
    return f"{number(min(values))} to {number(max(values))}"


def _interface_costs(lines: Sequence[Line]) -> Iterator[str]:
    """Compare the CPU time of the two HTTP interfaces that raftkv has for a request."""
    first: dict[tuple[str, str], Line] = {}
    for line in lines:
        peer = line.contestant.peer
        if peer != "etcd" and line.measure == line.work.measures[0] and "cpu_us" in line.medians:
            other = first.setdefault((line.work.name, peer), line)
            if other is not line:
                one, two = sorted((line, other), key=lambda each: "/v1/" in each.contestant.interface)
                times = one.medians["cpu_us"] / two.medians["cpu_us"]
                yield f"{one.contestant} takes {times:.2f} times the CPU time of {two.contestant.interface}."


# -- the pages --------------------------------------------------------------------------------------------------------


def page(sessions: Sequence[Session]) -> str:
    """Return the tables for the manual, and the machines that they come from."""
    found = _rows(sessions)
    marks = _marks([found[row][1] for table in PAGE_TABLES.values() for row in table if row in found])
    parts: list[str] = []
    for heading, table in PAGE_TABLES.items():
        chosen = [(text, *found[row]) for row, text in table.items() if row in found]
        if rows := [(text + marks[_setup(each)], *_with_spread(line), ahead(line)) for text, line, each in chosen]:
            parts += (f"### {heading}", _markdown([("", HOME, "etcd", "times better", "rounds", "ahead"), *rows]))
    notes = [f"Rows with{mark}: {setup}." if mark else f"Measured on {setup}." for setup, mark in marks.items()]
    return "\n\n".join([*parts, _paragraph(notes)]) + "\n"


def summary(sessions: Sequence[Session]) -> str:
    """Return the table for the README: some rates of a closed cluster, without those that have too few rounds."""
    found = {row: each for row, each in _rows(sessions).items() if len(round_advantages(each[0])) >= HEADLINE_ROUNDS}
    chosen = [(text, *found[row]) for row, text in _HEADLINES.items() if row in found]
    cores = " or ".join(sorted({str(session.machine["cores"]) for _, _, session in chosen}))
    versions = " or ".join(sorted({session.versions["etcd"] for _, _, session in chosen}))
    setup = f"three nodes on {cores} cores, with TLS and a login"
    head = (setup, HOME, f"etcd {versions}", "raftkv ÷ etcd (range)", "rounds")
    return _markdown([head, *((text, *_with_spread(line)) for text, line, _ in chosen)]) + "\n"


def details(sessions: Sequence[Session]) -> str:
    """Return the table of all rows, and what ran where."""
    rows = []
    for line, session in _rows(sessions).values():
        times = round_advantages(line)
        rounds = f"{_range(times)} in {len(times)}" if len(times) > 1 else "one round" if times else "-"
        rows.append((title(line), *_cells(line), rounds, ahead(line), str(sessions.index(session) + 1)))
    head = ("workload", HOME, "etcd", "times better", "in single rounds", "ahead", "run")
    parts = [_with_leaders([head, *rows], compared_lines(sessions))]
    for place, session in enumerate(sessions, 1):
        facts = session.machine
        where = f"**Run {place}** is of {session.made[:10]}, with revision `{facts['revision']}` and {facts['system']}"
        parts.append(_paragraph([f"{where}, on {_setup(session)}.", *remarks(session), *_errors(session)]))
    measured = {work.name for session in sessions for work in session.works}
    if absent := ", ".join(f"`{work.name}`" for work in BRIEF if work.name not in measured):
        parts.append(_paragraph([f"No run includes {absent}."]))
    return "\n\n".join(parts) + "\n"


def write_figures(path: Path, figures: str) -> None:
    """Replace the figures between the two marks of a page, or the whole file if it has none."""
    begin, end = "<!-- make bench writes the figures below -->\n\n", "\n<!-- end of the figures -->\n"
    head, marked, rest = (path.read_text() if path.exists() else "").partition(begin)
    path.write_text(head + begin + figures + end + rest.partition(end)[2] if marked else figures)


def compared_lines(sessions: Sequence[Session]) -> list[Line]:
    """Return raftkv's lines that have a figure of etcd, in the order of the workloads."""
    return [line for line, _ in _rows(sessions).values()]


def _rows(sessions: Sequence[Session]) -> dict[_Row, tuple[Line, Session]]:
    """Return a row for each of etcd's clients beside each line of raftkv. In its line, that client's name is etcd."""
    places = {work.name: place for place, work in enumerate(WORKLOADS)}
    found = [(line, session) for session in sessions for line in session.lines()]
    found.sort(key=lambda each: places.get(each[0].work.name, 0))
    rows = {}
    for line, session in found:
        work, client = line.work, line.work.other_etcd_client
        if "etcd" in line.rivals:
            rows[work.name, line.measure.figure, line.contestant.interface] = line, session
        if (rival := f"etcd {client}") in line.rivals:
            beside = replace(
                line,
                work=replace(work, title=f"{work.title}, beside {client}'s"),
                rivals={"etcd": line.rivals[rival]},
                rival_medians={"etcd": line.rival_medians[rival]},
                round_ratios={"etcd": line.round_ratios[rival]},
            )
            rows[work.name, line.measure.figure, client] = beside, session
    return rows


def _cells(line: Line) -> tuple[str, str, str]:
    return _figure(line, line.value), _figure(line, line.rivals["etcd"]), number(advantage(line))


def _with_spread(line: Line) -> tuple[str, str, str, str]:
    """Return both figures, their ratio with a range that includes it and every round, and the number of rounds."""
    ours, theirs, times = _cells(line)
    rounds = round_advantages(line)
    ratios = [*rounds, advantage(line)]  # a quotient of rounded figures can be outside all rounds
    spread = f" ({number(min(ratios))}\N{EN DASH}{number(max(ratios))})" if len(rounds) > 1 else ""
    return ours, theirs, times + spread, str(len(rounds))


def _with_leaders(rows: Sequence[Sequence[str]], lines: Sequence[Line]) -> str:
    """Return a table, and beside each rate the CPU time that a request takes in each leader, if that was measured."""
    cells = []
    for line in lines:
        times = [each.get("leader_cpu_us") for each in (line.medians, line.rival_medians["etcd"])]
        is_shown = line.measure.figure == "per_second" and None not in times
        cells.append(", ".join(f"{number(each)}\u00a0µs" for each in times) if is_shown else "")
    if any(cells):
        rows = [(*row, cell) for row, cell in zip(rows, (_LEADER, *cells), strict=True)]
    return _markdown(rows)


def _setup(session: Session) -> str:
    machine = f"{session.machine['cores']} cores ({session.machine['processor']})"
    versions = ", ".join(f"{name} {session.versions[name]}" for name in (HOME, "etcd") if name in session.versions)
    return f"{machine}, {python_text(session)}, {versions}"


def _marks(sessions: Sequence[Session]) -> dict[str, str]:
    """Return the mark of each setup in a table. The one with the most rows has none."""
    setups = [*map(_setup, sessions)]
    ordered = sorted(dict.fromkeys(setups), key=setups.count, reverse=True)
    return {setup: f" {'†' * place}".rstrip() for place, setup in enumerate(ordered)}


def _errors(session: Session) -> Iterator[str]:
    """Name each run with errors. During a failover, they are expected."""
    for line in session.lines():
        if line.errors and line.measure == line.work.measures[0] and line.work.kind != "failover":
            yield f"{line.errors:,.0f} requests to {line.contestant} failed in `{line.work.name}`."


def _paragraph(sentences: Sequence[str]) -> str:
    return textwrap.fill(" ".join(sentences), 120, break_on_hyphens=False)


def _markdown(rows: Sequence[Sequence[str]]) -> str:
    head, *rest = rows
    return "\n".join("| " + " | ".join(row) + " |" for row in (head, ["---"] * len(head), *rest))
