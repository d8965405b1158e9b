"""The plan of a ``raftkv bench`` run, and the output: the plan in words, the progress, and the results as text or JSON.

Results go to standard output. Progress goes to standard error, and only if that is a terminal.
"""

import json
import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import click
from rich.console import Console
from rich.text import Text

from raftkv.cli.bench.load import Load
from raftkv.cli.bench.load_target import LoadTarget, Via
from raftkv.cli.bench.measurements import Bar, LoadResults

_BAR_WIDTH = 36  # columns
_EIGHTHS = " ▏▎▍▌▋▊▉█"


_WORKS: Final = {
    "put": "puts of {size}",
    "get": "linearizable reads of {size}",
    "get-stale": "stale reads of {size}",
    "mixed": "{reads:.0%} linearizable reads, {writes:.0%} puts of {size}",
}
_INTERFACES: Final = {"native": "RPC", "http": "HTTP", "client": "NativeClient"}


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchPlan:
    """The parameters of a run.

    :ivar addresses: URLs of nodes, as given by the user.
    :ivar load: without addresses, which are those of the leader.
    :ivar overwrites: whether to run although there are keys with the prefix.
    :ivar keeps: whether the keys are kept.
    """

    addresses: tuple[str, ...]
    via: Via
    load: Load
    overwrites: bool
    keeps: bool
    as_json: bool

    def sentences(self, target: LoadTarget) -> list[tuple[str, str]]:
        """Return the plan as pairs of a heading and a text."""
        load = self.load
        first = "" if load.operation == "put" else "written first, "
        where = "through" if target.forwarded else "at"
        return [
            ("cluster", f"{target.cluster_id}, {len(target.members)} member{'s' if len(target.members) > 1 else ''}"),
            ("leader", f"{target.leader} in term {target.term}, {where} {target.address(self.via)}"),
            ("requests", f"{self.work()}, by {_INTERFACES[self.via]}"),
            ("load", self.pressure()),
            ("duration", self.length()),
            ("keys", f"{load.keys:,} under {load.prefix!r}, {first}{'kept' if self.keeps else 'deleted afterwards'}"),
        ]

    def cleaning_command(self) -> str:
        """Return the shell command that deletes the remaining keys."""
        words = ["raftkv", "bench", "--clean", "--prefix", self.load.prefix]
        for address in self.addresses:
            words += ["-a", address]
        if self.load.namespace:
            words += ["--namespace", self.load.namespace]
        return shlex.join(words)

    def work(self) -> str:
        """Describe the requests."""
        load = self.load
        return _WORKS[load.operation].format(size=size(load.value_bytes), reads=load.reads, writes=1 - load.reads)

    def length(self) -> str:
        """Describe the duration."""
        load = self.load
        if load.requests:
            return f"{load.requests:,} request{'s' if load.requests > 1 else ''}"
        warmup = f", after {load.warmup_seconds:g} s of warm-up" if load.warmup_seconds else ""
        return f"{load.seconds:g} s{warmup}"

    def pressure(self) -> str:
        """Describe the concurrency or the rate."""
        load = self.load
        connections = "" if self.via == "client" else f" on {load.connections} connection"
        plural = "s" if connections and load.connections != 1 else ""
        if load.rate:
            return f"{load.rate:,g} a second, at most {load.outstanding:,} outstanding{connections}{plural}"
        return f"{load.outstanding:,} outstanding{connections}{plural}"

    def document(self, target: LoadTarget) -> dict[str, Any]:
        """Return the plan for JSON."""
        load = self.load
        return {
            "cluster_id": target.cluster_id,
            "leader": target.leader,
            "term": target.term,
            "address": target.address(self.via),
            "via": self.via,
            "work": load.operation,
            "reads": load.reads if load.operation == "mixed" else None,
            "rate": load.rate or None,
            "outstanding": load.outstanding,
            "connections": None if self.via == "client" else load.connections,
            "warmup_seconds": 0.0 if load.requests else load.warmup_seconds,
            "value_bytes": load.value_bytes,
            "keys": load.keys,
            "prefix": load.prefix,
        }


def size(count: int) -> str:
    """Format a number of bytes."""
    for unit, name in ((1024 * 1024, "MiB"), (1024, "KiB")):
        if count >= unit and count % (unit // 4) == 0:
            return f"{count / unit:g} {name}"
    return f"{count:,} byte{'s' if count != 1 else ''}"


class BenchOutput:
    """Prints to both streams of one run."""

    def __init__(self, plan: BenchPlan) -> None:
        self._plan = plan
        self._out = Console(highlight=False, markup=False, emoji=False)
        self._err = Console(highlight=False, markup=False, emoji=False, stderr=True)
        # With --json, only the results go to standard output.
        self._before = self._err if plan.as_json else self._out
        self._shown_seconds = 0
        self._shown_errors = 0
        self._shown_at = 0.0
        self._shown_changes = 0

    def introduce(self, target: LoadTarget) -> None:
        """Print the plan."""
        for word, sentence in self._plan.sentences(target):
            self._before.print(Text.assemble((f"{word:<9}", "dim"), sentence), soft_wrap=True)

    def filling(self, keys: int, size: str) -> None:
        """Report that the keys are being written."""
        if self._err.is_terminal:
            self._err.print(f"writing {keys:,} {'keys' if keys != 1 else 'key'} of {size} …", style="dim")

    def filled(self, seconds: float) -> None:
        """Report that the keys have been written."""
        if self._err.is_terminal:
            self._err.print(f"written in {seconds:.1f} s", style="dim")

    def progress(self, results: LoadResults) -> None:
        """Print a line for each second, about that second alone."""
        if not self._err.is_terminal:
            return
        for change in results.changes[self._shown_changes :]:
            self._err.print(f"{'':>7}{change.leader} leads in term {change.term}", style="yellow")
            self._shown_changes += 1
        if int(results.seconds) <= self._shown_seconds:
            return
        rate = results.recent.count / (results.seconds - self._shown_at)
        p99 = _ms(1000 * results.recent.percentile(0.99))
        errors = results.error_count - self._shown_errors
        results.forget_recent()
        self._shown_seconds = int(results.seconds)
        self._shown_errors, self._shown_at = results.error_count, results.seconds
        line = Text(f"{self._shown_seconds:>5} s  {rate:>9,.0f}/s   p99 {p99:>9}   ")
        line.append(_count(errors, "error"), style="red" if errors else "dim")
        self._err.print(line)

    def finish(self, target: LoadTarget, results: LoadResults, *, deleted: int | None, is_interrupted: bool) -> None:
        """Print the results.

        :param deleted: how many keys were deleted; ``None`` if they are still there.
        """
        if self._plan.as_json:
            own = {"interrupted": is_interrupted, "deleted_keys": deleted}
            click.echo(json.dumps({**self._plan.document(target), **results.document(), **own}, indent=2))
            return
        out = self._out
        out.print()
        if is_interrupted:
            until = "the results cover the time before" if results.requests else "nothing was measured"
            out.print(f"interrupted; {until}", style="yellow")
        out.print(_summary(results))
        out.print(_errors(results))
        if results.unsent:
            out.print(
                f"{_count(results.unsent, 'request')} not sent in time: the cluster or this machine does not reach the "
                "rate with so many outstanding requests",
                style="yellow",
            )
        for change in results.changes:
            out.print(f"{change.leader} leads in term {change.term}, noticed at {change.seconds:.1f} s", style="yellow")
        if results.requests:
            out.print()
            out.print(_percentiles(results))
            out.print()
            out.print(_histogram(results.latencies.bars(), is_unicode=out.encoding.startswith("utf")))
        if deleted is not None:
            out.print()
            self.swept(deleted)

    def sweeping(self) -> None:
        """Report that the keys are being deleted, which can take a while if nodes are down."""
        if self._err.is_terminal:
            self._err.print("deleting the keys …", style="dim")

    def cleaned(self, deleted: int | None) -> None:
        """Print the result of ``--clean``.

        :param deleted: how many keys were deleted; ``None`` if that failed.
        """
        if self._plan.as_json:
            click.echo(json.dumps({"deleted_keys": deleted}, indent=2))
        elif deleted is not None:
            self.swept(deleted)

    def swept(self, deleted: int) -> None:
        """Print how many keys were deleted."""
        self._out.print(f"{_count(deleted, 'key')} deleted", style="dim")

    def complain(self, sentence: str) -> None:
        """Print an error that does not end the run."""
        self._err.print(sentence, style="red", soft_wrap=True)


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}" if number else f"no {noun}s"


def _ms(milliseconds: float) -> str:
    """Format a latency with about three digits."""
    if math.isnan(milliseconds):
        return "-"
    if milliseconds >= 1000:
        return f"{milliseconds / 1000:.2f} s"
    digits = 2 if milliseconds < 10 else 1 if milliseconds < 100 else 0
    return f"{milliseconds:.{digits}f} ms"


def _summary(results: LoadResults) -> Text:
    rate = results.per_second
    text = Text(f"{_count(results.requests, 'request')} in {results.seconds:.1f} s, ")
    text.append(f"{rate:,.0f}" if rate >= 100 else f"{rate:.1f}", style="bold")
    return text.append(" a second")


def _errors(results: LoadResults) -> Text:
    if not results.errors:
        return Text("no errors")
    total = results.requests + results.error_count
    lines = [Text(_count(results.error_count, "error"), style="red")]
    for code, count in results.errors.most_common():
        lines.append(Text.assemble(f"{count:>11,}  {count / total:>6.2%}  ", (code, "red")))
    return Text("\n").join(lines)


def _percentiles(results: LoadResults) -> Text:
    found = results.percentiles()
    titles = "".join(f"{title:>11}" for title in ("p50", "p90", "p99", "p99.9", "max"))
    return Text.assemble((f"{titles}\n", "dim"), "".join(f"{_ms(value):>11}" for value in found.values()))


def _histogram(bars: Sequence[Bar], *, is_unicode: bool) -> Text:
    total, largest = sum(bar.count for bar in bars), max(bar.count for bar in bars)
    low_width, high_width = (max(len(_end(end)) for end in ends) for ends in zip(*map(_ends, bars), strict=True))
    dash = "\N{EN DASH}" if is_unicode else "-"
    lines = []
    for bar in bars:
        drawn = _bar(bar.count / largest, is_unicode=is_unicode)
        if bar.count and not drawn:
            drawn = _EIGHTHS[1] if is_unicode else "."
        ends = f"{_end(bar.low):>{low_width}} {dash} {_end(bar.high):>{high_width}} ms"
        share = f"{bar.count:>11,} {bar.count / total:>6.1%}"
        lines.append(Text.assemble(f"{ends}{share}", (f" {drawn}" if drawn else "", "cyan")))
    return Text("\n").join(lines)


def _ends(bar: Bar) -> tuple[float, float]:
    return bar.low, bar.high


def _end(seconds: float) -> str:
    return f"{1000 * seconds:g}"


def _bar(part: float, *, is_unicode: bool) -> str:
    """Draw a bar of up to :data:`_BAR_WIDTH` columns."""
    if not is_unicode:
        return "#" * round(part * _BAR_WIDTH)
    whole, eighth = divmod(round(part * _BAR_WIDTH * 8), 8)
    return "█" * whole + (_EIGHTHS[eighth] if eighth else "")
