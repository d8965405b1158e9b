"""The command that compares raftkv with other systems: ``python -m benchmarks``, or ``make bench``."""

import json
import os
import resource
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import click
from rich.console import Console

from benchmarks import chart, kubernetes, report
from benchmarks.load import wrk
from benchmarks.peers import PEERS, Peer
from benchmarks.peers.etcd import PROGRAM, Etcd
from benchmarks.peers.raftkv import Baseline
from benchmarks.processes import settle
from benchmarks.results import Session, machine, shuffled, updated
from benchmarks.runs import Contestant, Lengths, Runs, Sample, contestants_of
from benchmarks.workloads import BRIEF, WORKLOADS, Workload, brief, chosen, quick, shortened


@click.command()
@click.option("--list", "only_list", is_flag=True, help="List the workloads and the contestants.")
@click.option(
    "--only", "names", multiple=True, metavar="NAME", help="Only workloads that start with NAME. Can be repeated."
)
@click.option("--skip", multiple=True, metavar="NAME", help="Not the workloads that start with NAME. Can be repeated.")
@click.option(
    "--peer", "peers", multiple=True, type=click.Choice(list(PEERS)), help="Only this contestant. Can be repeated."
)
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Add the raftkv nodes of this interpreter as a contestant.",
)
@click.option(
    "--etcd",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    metavar="PATH",
    help="The etcd to compare with, instead of Debian's newest, which make bench unpacks.",
)
@click.option("--seconds", type=float, help="Duration of each run, also of the long ones.  [default: 5; brief: 3]")
@click.option("--warmup", type=float, help="Seconds before each measurement.  [default: 1; brief: 0.5]")
@click.option("--rounds", default=3, show_default=True, help="Runs of each contestant in most workloads.")
@click.option("--brief", "is_brief", is_flag=True, help="Only the published comparison with etcd.")
@click.option("--quick", "is_quick", is_flag=True, help="One short round with few keys, to test the benchmark.")
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, writable=True),
    default=".",
    show_default=True,
    help="Folder on the disk to measure.",
)
@click.option("--states", type=click.Path(file_okay=False), help="Keep the large states of engine- here for reuse.")
@click.option("--json", "json_path", type=click.Path(), help="Write all results to this file as JSON.")
@click.option("--update", is_flag=True, help="Keep the results of the other workloads that the JSON file has.")
@click.option("--chart", "chart_path", type=click.Path(), help="Write a chart to this SVG file.")
@click.option("--details", type=click.Path(), help="Write all rows to this Markdown file.")
@click.option("--page", type=click.Path(), help="Write the rows of the manual to this Markdown file.")
@click.option("--readme", type=click.Path(), help="Write the rows of the README to this Markdown file.")
def main(
    only_list: bool,
    names: tuple[str, ...],
    skip: tuple[str, ...],
    peers: tuple[str, ...],
    baseline: str | None,
    etcd: Path | None,
    seconds: float | None,
    warmup: float | None,
    rounds: int,
    is_brief: bool,
    is_quick: bool,
    data: str,
    states: str | None,
    json_path: str | None,
    update: bool,
    chart_path: str | None,
    details: str | None,
    page: str | None,
    readme: str | None,
) -> None:
    """Compare raftkv with other systems: the same workloads on the same machine, in turn."""
    console = Console(width=None if Console().is_terminal else 200, markup=False)
    known: dict[str, Peer] = {**PEERS, "etcd": Etcd(etcd.absolute() if etcd else PROGRAM)}
    if only_list:
        list_all(console, list(known.values()))
        return
    try:
        works, skipped = BRIEF if is_brief and not names else chosen(names), chosen(skip) if skip else ()
    except KeyError as error:
        raise click.UsageError(f"unknown workload {error.args[0]!r}; see --list") from None
    if update and not (json_path and Path(json_path).exists()):
        raise click.UsageError("--update needs --json with the file of an earlier run")
    files = Files(json=json_path, chart=chart_path, details=details, page=page, readme=readme)
    earlier = read_sessions(Path(json_path)) if update and json_path else None
    is_shortened = seconds is not None or is_quick
    works = tuple(shortened(work) if is_shortened else work for work in works if work not in skipped)
    if seconds is None:
        seconds = 0.4 if is_quick else 3.0 if is_brief else 5.0
    if warmup is None:
        warmup = 0.15 if is_quick else 0.5 if is_brief else 1.0
    if is_brief:
        works, peers = tuple(map(brief, works)), peers or ("raftkv", "etcd")
    if is_quick:
        works, rounds = tuple(map(quick, works)), 1
    contestants = [known[name] for name in peers or known]
    if baseline:
        contestants.append(Baseline(baseline))
        if lack := contestants[-1].missing():
            raise click.BadParameter(lack, param_hint="--baseline")
    session = Session(
        works=works, seconds=seconds, rounds=rounds, is_quick=is_quick, is_brief=is_brief, is_shortened=is_shortened
    )
    session.machine, session.foreign_load = machine(), os.getloadavg()[0]
    session.versions = {peer.name: peer.version() for peer in contestants if not peer.missing()}
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # servers inherit it, for 1,000 watchers
    folder = Path(tempfile.mkdtemp(prefix="raftkv-bench-", dir=data))
    try:
        lengths = Lengths(seconds=seconds, warmup_seconds=warmup)
        for _ in measure(session, works, contestants, lengths, folder, Path(states or folder).resolve()):
            files.save(session, earlier)  # in case this process is killed
    except KeyboardInterrupt:
        session.failed.append("interrupted; the rest was not measured")
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    report.show(session, console)
    files.save(session, earlier)
    if session.failed:
        raise SystemExit(1)


@dataclass(frozen=True, kw_only=True)
class Files:
    """The paths that get the results; ``None`` for a file that is not wanted."""

    json: str | None
    chart: str | None
    details: str | None
    page: str | None
    readme: str | None

    def save(self, session: Session, earlier: Sequence[Session] | None) -> None:
        """Write the results so far, together with the earlier ones that they do not replace."""
        sessions = [session] if earlier is None else updated(earlier, session)
        if self.json:
            Path(self.json).write_text(json.dumps([each.to_dict() for each in sessions], indent=1) + "\n")
        if self.chart:
            Path(self.chart).write_text(chart.draw(sessions))
        for path, figures in ((self.details, report.details), (self.page, report.page), (self.readme, report.summary)):
            if path:
                report.write_figures(Path(path), figures(sessions))


def read_sessions(path: Path) -> list[Session]:
    """Return the sessions of a file that ``--json`` has written."""
    return [*map(Session.from_dict, json.loads(path.read_text()))]


def list_all(console: Console, peers: Sequence[Peer]) -> None:
    """Print the workloads and the contestants."""
    for work in WORKLOADS:
        console.print(f"{work.name:24}{work.title}", highlight=False)
    console.print()
    for peer in peers:
        lack = peer.missing()
        console.print(f"{peer.name:24}{'missing: ' + lack if lack else peer.remark}", highlight=False)


def missing_tool(work: Workload) -> str:
    """Return what the load of a workload needs and is not installed."""
    return kubernetes.missing() if work.kind == "kubernetes" else ""


def entrants(session: Session, contestants: list[Peer], work: Workload) -> list[tuple[Peer, Contestant]]:
    """Return the contestants of a workload; for the others, record why they are missing."""
    taking_part: list[tuple[Peer, Contestant]] = []
    for peer in contestants:
        lack, refusal = peer.missing(), peer.refusal(work) or missing_tool(work)
        if lack:
            note = f"{peer.name}: {lack}"
        elif refusal:
            note = f"{peer.name} in {work.name}: {refusal}"
        else:
            has_all = not session.is_brief or work.kind != "http" or (peer.name != "etcd" and work.operation == "put")
            taking_part += [(peer, contestant) for contestant in contestants_of(peer, work)[: None if has_all else 1]]
            continue
        if note not in session.missing:
            session.missing.append(note)
    return taking_part


def same_run(session: Session, work: Workload, contestant: Contestant, number: int) -> Sample | None:
    """Return etcd's sample of a workload that differs only in raftkv's engine."""
    alike = {each.name for each in session.works if work.is_large and each.is_large and each.keys == work.keys}
    for sample in session.samples:
        if sample.work in alike and sample.round == number and sample.contestant.peer == contestant.peer == "etcd":
            return replace(sample, work=work.name)
    return None


def measure(
    session: Session, works: Sequence[Workload], contestants: list[Peer], lengths: Lengths, folder: Path, states: Path
) -> Iterator[None]:
    """Run workloads, and yield after each. A failure is recorded, and the others continue."""
    versions = ", ".join(f"{name} {version}" for name, version in session.versions.items())
    click.echo(f"{versions}, {report.python_text(session)}", err=True)
    if not session.machine["optimisation"]:
        click.echo(f"warning: {report.UNOPTIMISED}", err=True)
    if any(work.kind == "http" for work in works) and not wrk.is_installed():
        session.missing.append("wrk (apt-get install wrk): a slower loop in Python sends the HTTP requests")
        click.echo(f"warning: no {session.missing[-1]}", err=True)
    for work in works:
        click.echo(f"{work.name} ", nl=False, err=True)
        began = time.monotonic()
        try:
            with Runs(work, lengths, folder, states, keeps_clusters=session.is_brief) as runs:
                take_turns(session, work, runs, contestants)
        except Exception as error:
            session.failed.append(f"{work.name}: {error!r}")
        click.echo(f" {time.monotonic() - began:.0f} s", err=True)
        yield


def take_turns(session: Session, work: Workload, runs: Runs, contestants: list[Peer]) -> None:
    """Run the rounds of a workload. A contestant that fails drops out."""
    peers = {contestant: peer for peer, contestant in entrants(session, contestants, work)}
    for cluster in filter(None, [runs.launch(peer, contestant) for contestant, peer in peers.items()]):
        cluster.wait_until_ready()
    for number, contestant in shuffled(1 if session.is_quick else work.rounds(session.rounds), list(peers), Random()):
        if contestant not in peers:
            continue
        settle(runs.kept_servers)
        try:
            sample = same_run(session, work, contestant, number) or runs.run(peers[contestant], contestant, number)
        except Exception as error:
            session.failed.append(f"{work.name}: round {number}, {contestant}: {error!r}")
            del peers[contestant]
            click.echo("F", nl=False, err=True)
        else:
            session.samples.append(sample)
            click.echo(".", nl=False, err=True)


if __name__ == "__main__":
    main()
