"""The command that compares raftkv with other systems: ``python -m benchmarks``, or ``make bench``."""

from __future__ import annotations

import json
import resource
import shutil
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import click
from rich.console import Console

from benchmarks import chart, report
from benchmarks.load import wrk
from benchmarks.peers import PEERS, Peer
from benchmarks.peers.raftkv import Baseline
from benchmarks.results import Session, interleaved, machine
from benchmarks.runs import Contestant, Lengths, Runs, Sample, contestants_of
from benchmarks.workloads import BRIEF, WORKLOADS, Workload, chosen, quick


@click.command()
@click.option("--list", "only_list", is_flag=True, help="List the workloads and the contestants.")
@click.option(
    "--only", "names", multiple=True, metavar="NAME", help="Only workloads that start with NAME. Can be repeated."
)
@click.option(
    "--peer", "peers", multiple=True, type=click.Choice(list(PEERS)), help="Only this contestant. Can be repeated."
)
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Add the raftkv nodes of this interpreter as a contestant.",
)
@click.option("--seconds", default=5.0, show_default=True, help="Duration of each measurement.")
@click.option("--warmup", default=1.0, show_default=True, help="Seconds before each measurement.")
@click.option("--rounds", default=3, show_default=True, help="Number of runs of each contestant.")
@click.option("--brief", "is_brief", is_flag=True, help="The main workloads beside etcd, in rounds of one second.")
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
@click.option("--chart", "chart_path", type=click.Path(), help="Write a chart to this SVG file.")
@click.option("--page", type=click.Path(), help="Write the table to this Markdown file for the manual.")
def main(
    only_list: bool,
    names: tuple[str, ...],
    peers: tuple[str, ...],
    baseline: str | None,
    seconds: float,
    warmup: float,
    rounds: int,
    is_brief: bool,
    is_quick: bool,
    data: str,
    states: str | None,
    json_path: str | None,
    chart_path: str | None,
    page: str | None,
) -> None:
    """Compare raftkv with other systems: the same workloads on the same machine, in turn."""
    console = Console(width=None if Console().is_terminal else 200, markup=False)
    if only_list:
        list_all(console)
        return
    try:
        works = chosen(names)
    except KeyError as error:
        raise click.UsageError(f"unknown workload {error.args[0]!r}; see --list") from None
    if is_brief:
        works, peers = works if names else BRIEF, peers or ("raftkv", "etcd")
        seconds, warmup = min(seconds, 1.0), min(warmup, 0.2)
    if is_quick:
        works, rounds, seconds, warmup = tuple(map(quick, works)), 1, min(seconds, 1.0), min(warmup, 0.3)
    contestants = [PEERS[name] for name in peers] if peers else list(PEERS.values())
    if baseline:
        contestants.append(Baseline(baseline))
        if lack := contestants[-1].missing():
            raise click.BadParameter(lack, param_hint="--baseline")
    session = Session(works=works, seconds=seconds, rounds=rounds, is_quick=is_quick, is_brief=is_brief)
    session.machine = machine()
    session.versions = {peer.name: peer.version() for peer in contestants if not peer.missing()}
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # servers inherit it, for 1,000 watchers
    folder = Path(tempfile.mkdtemp(prefix="raftkv-bench-", dir=data))
    try:
        lengths = Lengths(seconds=seconds, warmup_seconds=warmup)
        measure(session, contestants, lengths, folder, Path(states or folder).resolve())
    except KeyboardInterrupt:
        session.failed.append("interrupted; the rest was not measured")
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    report.show(session, console)
    if json_path:
        Path(json_path).write_text(json.dumps(session.to_dict(), indent=1) + "\n")
    if chart_path:
        Path(chart_path).write_text(chart.draw(session))
    if page:
        report.write_figures(Path(page), report.page(session, Path(chart_path or "performance.svg").name))
    if session.failed:
        raise SystemExit(1)


def list_all(console: Console) -> None:
    """Print the workloads and the contestants."""
    for work in WORKLOADS:
        console.print(f"{work.name:24}{work.title}", highlight=False)
    console.print()
    for peer in PEERS.values():
        lack = peer.missing()
        console.print(f"{peer.name:24}{'missing: ' + lack if lack else peer.remark}", highlight=False)


def entrants(session: Session, contestants: list[Peer], work: Workload) -> list[tuple[Peer, Contestant]]:
    """Return the contestants of a workload; for the others, record why they are missing."""
    taking_part: list[tuple[Peer, Contestant]] = []
    interfaces = 1 if session.is_brief else None
    for peer in contestants:
        lack, refusal = peer.missing(), peer.refusal(work)
        if lack:
            note = f"{peer.name}: {lack}"
        elif refusal:
            note = f"{peer.name} in {work.name}: {refusal}"
        else:
            taking_part += [(peer, contestant) for contestant in contestants_of(peer, work)[:interfaces]]
            continue
        if note not in session.missing:
            session.missing.append(note)
    return taking_part


def same_run(session: Session, work: Workload, contestant: Contestant, number: int) -> Sample | None:
    """Return etcd's sample of a workload that differs only in raftkv's engine."""
    alike = {each.name for each in session.works if work.engine and each.engine and each.keys == work.keys}
    for sample in session.samples:
        if sample.work in alike and sample.round == number and sample.contestant.peer == contestant.peer == "etcd":
            return replace(sample, work=work.name)
    return None


def measure(session: Session, contestants: list[Peer], lengths: Lengths, folder: Path, states: Path) -> None:
    """Run all workloads. A run that fails is recorded, and the others continue."""
    progress = Console(stderr=True, markup=False)
    if any(work.kind in ("http", "gateway") for work in session.works) and not wrk.is_installed():
        session.missing.append("wrk: a slower loop in Python sends the HTTP requests")
    for first in session.works:
        if first.plain:
            continue
        with ExitStack() as stack:
            turns = []
            for work in (first, *(each for each in session.works if each.plain == first.name)):
                runs = stack.enter_context(Runs(work, lengths, folder, states, keeps_clusters=session.is_brief))
                turns += [(work, runs, *entrant) for entrant in entrants(session, contestants, work)]
            order = [turn[-1] for turn in turns]
            turns.sort(key=lambda turn: order.index(turn[-1]))  # a run with TLS follows that without
            try:
                for cluster in [runs.launch(peer, contestant) for _, runs, peer, contestant in turns]:
                    if cluster is not None:
                        cluster.wait_until_ready()
            except (RuntimeError, OSError) as error:
                session.failed.append(f"{first.name}: {error}")
                continue
            for number, (work, runs, peer, contestant) in interleaved(session.rounds, turns):
                progress.print(f"{work.name}, round {number}: {contestant}", highlight=False)
                try:
                    session.add(work, same_run(session, work, contestant, number) or runs.run(peer, contestant, number))
                except (RuntimeError, OSError) as error:
                    session.failed.append(f"{work.name}, round {number}, {contestant}: {error}")


if __name__ == "__main__":
    main()
