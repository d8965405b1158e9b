"""raftkv beside etcd on a network with delay, loss, limited rates and silent drops.

``python -m benchmarks.network [--only ROW] [--tls] [--nodes N] [--json]``, as root. Each row starts a cluster with one
network namespace for each node; :mod:`benchmarks.hosts` has the scenarios.
"""

import json
import math
import os
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table

from benchmarks.hosts import client_scenarios, namespaces, node_scenarios
from benchmarks.hosts.host_clusters import SYSTEMS, Figures, Setup
from benchmarks.hosts.isolated_run import Scenario, run
from benchmarks.peers.etcd import Etcd


@dataclass(frozen=True, kw_only=True)
class Row:
    """A scenario, and the targets for raftkv's figures with three nodes.

    :ivar group: a name by which ``--only`` selects several rows.
    :ivar at_most: upper limits, by the label of the figure.
    :ivar share_of_etcd: lower limits, as a multiple of etcd's figure.
    :ivar runs_alone: whether it needs the processors. The other rows mostly wait.
    """

    scenario: Scenario
    group: str
    at_most: Mapping[str, float] = field(default_factory=dict)
    share_of_etcd: Mapping[str, float] = field(default_factory=dict)
    has_etcd: bool = True
    runs_alone: bool = False


_UNDISTURBED: Final = {"elections": 0, "failures": 0}
_FAILOVER: Final = {"free lock, s": 6, "released lock, s": 6, "lost locks": 0, "lost places": 0}
#: The longest ones are first, so that the others run beside them.
ROWS: Final = {
    row.scenario.__name__.replace("_", "-"): row
    for row in (
        Row(scenario=node_scenarios.firewall, group="recovery", at_most={"service on all nodes, s": 7}),
        Row(scenario=node_scenarios.silence, group="recovery", at_most={"service on all nodes, s": 3}),
        Row(scenario=node_scenarios.new_address, group="recovery", at_most={"service after the start, s": 3}),
        Row(
            scenario=node_scenarios.forwarded_write,
            group="recovery",
            at_most={"response after the election, s": 1.5, "failures with a session": 0},
        ),
        Row(scenario=client_scenarios.silent_node, group="recovery", at_most=_FAILOVER, has_etcd=False),
        Row(scenario=client_scenarios.cut_off_node, group="recovery", at_most=_FAILOVER, has_etcd=False),
        Row(
            scenario=client_scenarios.silent_pool,
            group="recovery",
            at_most={"lost locks": 0, "failures": 0, "released lock, s": 6},
            has_etcd=False,
        ),
        Row(scenario=node_scenarios.lossy_link, group="speed", at_most=_UNDISTURBED),
        Row(scenario=node_scenarios.thin_link, group="speed", at_most=_UNDISTURBED),
        Row(scenario=node_scenarios.full_link, group="speed", at_most={**_UNDISTURBED, "median read, s": 1.5}),
        Row(
            scenario=node_scenarios.distant_reads,
            group="speed",
            at_most={"failures": 0, "leader, round trips": 1.3, "follower, round trips": 1.3},
        ),
        Row(scenario=node_scenarios.snapshot, group="speed", share_of_etcd={"transfer, MB/s": 0.9}, runs_alone=True),
        Row(scenario=node_scenarios.round_trips, group="costs", has_etcd=False),
        Row(scenario=node_scenarios.bandwidth, group="costs"),
    )
}


def measure(
    names: Sequence[str], systems: Sequence[str], setup: Setup, jobs: int, logs: Path | None
) -> list[dict[str, Any]]:
    """Run rows, and return the figures and errors of each."""
    runs = [(name, system) for name in names for system in systems if system == "raftkv" or ROWS[name].has_etcd]
    figures: dict[str, dict[str, Figures]] = {name: {} for name, _ in runs}
    errors: dict[str, dict[str, str]] = {name: {} for name in figures}

    def measure_one(which: tuple[str, str]) -> None:
        name, system = which
        click.echo(f"{runs.index(which) + 1} of {len(runs)}: {name} with {system} …", err=True)
        try:
            figures[name][system] = run(
                ROWS[name].scenario, replace(setup, system=system), logs and logs / name / system
            )
        except RuntimeError as error:
            errors[name][system] = str(error)
            click.echo(f"{name} with {system} has failed:\n{error}", err=True)

    runs.sort(key=lambda which: ROWS[which[0]].runs_alone)
    for alone in (False, True):
        with ThreadPoolExecutor(1 if alone else jobs) as pool:
            list(pool.map(measure_one, [which for which in runs if ROWS[which[0]].runs_alone == alone]))
    return [{"row": name, "figures": compare(ROWS[name], figures[name]), "errors": errors[name]} for name in figures]


def compare(row: Row, by_system: Mapping[str, Figures]) -> list[dict[str, Any]]:
    """Return each figure of a row with its target. An infinite time becomes ``None``, which JSON can express."""
    lines = []
    for label in dict.fromkeys(label for system in SYSTEMS for label in by_system.get(system, ())):
        values = {system: figures[label] for system, figures in by_system.items() if label in figures}
        line: dict[str, Any] = {system: None if value == math.inf else value for system, value in values.items()}
        if label in row.at_most and "raftkv" in values:
            line |= {"target": f"≤ {row.at_most[label]}", "met": values["raftkv"] <= row.at_most[label]}
        elif label in row.share_of_etcd and len(values) == len(SYSTEMS):
            least = row.share_of_etcd[label] * values["etcd"]
            line |= {"target": f"≥ {least:.1f}", "met": values["raftkv"] >= least}
        lines.append({"figure": label, **line})
    return lines


def show(rows: Sequence[Mapping[str, Any]], systems: Sequence[str], setup: Setup) -> None:
    """Print the table."""
    title = f"{setup.nodes} nodes, {'TLS' if setup.tls else 'no TLS'}, load average {os.getloadavg()[0]:.1f}"
    table = Table("row", "figure", title=title, caption=f"never: failed, or not within {setup.patience_seconds:g} s")
    for heading in (*systems, "target"):
        table.add_column(heading, justify="right")
    for row in rows:
        lines = row["figures"] or [{"figure": ""}]
        columns = [
            [line["figure"] for line in lines],
            *(["error" if each in row["errors"] else _text(line.get(each, "")) for line in lines] for each in systems),
            [("" if line.get("met", True) else "[red]missed[/] ") + line.get("target", "") for line in lines],
        ]
        table.add_row(f"[bold]{row['row']}[/]: {ROWS[row['row']].scenario.__doc__}", *map("\n".join, columns))
        table.add_section()
    for column in table.columns[1:]:
        column.no_wrap = True
    Console(width=None if sys.stdout.isatty() else 120).print(table)


def _text(value: float | str | None) -> str:
    if isinstance(value, float):
        return f"{value:.2f}" if value < 100 else f"{value:,.0f}"
    return "never" if value is None else str(value)


_POSITIVE: Final = click.FloatRange(0, min_open=True)
_CHOICES: Final = click.Choice([*dict.fromkeys(row.group for row in ROWS.values()), *ROWS])


@click.command(context_settings={"show_default": True})
@click.option("--only", type=_CHOICES, multiple=True, help="Measure this row or group of rows; can be repeated.")
@click.option("--peer", type=click.Choice(list(SYSTEMS)), help="Measure only this system.")
@click.option("--tls", is_flag=True, help="Use TLS between the nodes and for the clients.")
@click.option("--nodes", type=click.IntRange(3, 9), default=Setup.nodes, help="Nodes of each cluster.")
@click.option("--jobs", type=click.IntRange(1), default=5, help="Clusters that run side by side.")
@click.option(
    "--scale", type=_POSITIVE, default=Setup.scale, help="Factor for loads' duration and the snapshot's size."
)
@click.option("--patience", type=_POSITIVE, default=Setup.patience_seconds, help="Seconds to wait for a recovery.")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), help="Keep the logs in this folder.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON in place of the table.")
def main(
    only: tuple[str, ...],
    peer: str | None,
    tls: bool,
    nodes: int,
    jobs: int,
    scale: float,
    patience: float,
    logs: Path | None,
    as_json: bool,
) -> None:
    """Compare raftkv with etcd on slow and faulty networks. The status is 1 if a row could not be measured."""
    systems = [peer] if peer else list(SYSTEMS)
    if problem := namespaces.missing():
        raise click.ClickException(problem)
    if "etcd" in systems and Etcd().missing():
        raise click.ClickException("no etcd: run make components, or give --peer raftkv")
    setup = Setup(nodes=nodes, tls=tls, scale=scale, patience_seconds=patience)
    names = [name for name, row in ROWS.items() if not only or {name, row.group} & set(only)]
    rows = measure(names, systems, setup, jobs, logs)
    if as_json:
        print(json.dumps({"nodes": nodes, "tls": tls, "patience_seconds": patience, "rows": rows}, indent=2))
    else:
        show(rows, systems, setup)
    sys.exit(int(any(row["errors"] for row in rows)))


if __name__ == "__main__":
    main()
