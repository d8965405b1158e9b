"""The whole sweep: ``python -m tests.unit.costs``."""

import gc
import re
import sys

import click

from tests.unit.costs.bursts import BURSTS, growing_turns
from tests.unit.costs.crowded_node import CROWDS, CrowdedNode
from tests.unit.costs.sweep import SNAPSHOTS, growing, reason_for


@click.command()
@click.argument("crowds", nargs=-1, type=click.Choice(CROWDS))
@click.option("--count", default=1000, show_default=True, help="Number of things before they grow tenfold.")
@click.option("--engine", is_flag=True, help="Keep the records in a simulated storage engine.")
@click.option("--only", default="", help="A pattern for the names of the requests.")
@click.option("--turns", is_flag=True, help="Print the longest turns beside COUNT things instead, in CPU time.")
def main(crowds: tuple[str, ...], count: int, engine: bool, only: str, turns: bool) -> None:
    """Print the requests whose work grows more than threefold. The status is 1 if one has no listed reason."""
    name_of_engine, status = "lmdb" if engine else "memory", 0
    for crowd in crowds or CROWDS:
        if turns:
            gc.collect()
            gc.disable()  # a real node limits the pauses of the collector
            work = CrowdedNode(name_of_engine).measure(crowd, count, only=only, counts_lines=False)
            # The turns of a snapshot end by the clock, which stands still here; benchmarks.reactor_pause has them.
            work = {name: each for name, each in work.items() if not re.search(SNAPSHOTS, name)}
            for name in sorted(work, key=lambda each: -work[each].turn_seconds)[:6]:
                click.echo(f"{crowd:15}{name:48}{work[name].turn_seconds * 1000:7.0f} ms")
            continue
        for name, (few, many) in growing(crowd, count, name_of_engine, only).items():
            reason = reason_for(crowd, name)
            status |= not reason
            click.echo(f"{crowd:15}{name:48}{few:8}{many:9}  {reason or 'UNEXPECTED'}")
        for burst in BURSTS if crowd == "connections" and not only else ():
            for action, (few, many) in growing_turns(burst, max(count // 10, 20)).items():
                status = 1
                click.echo(f"{crowd:15}{f'{burst}: all {action}: longest turn':48}{few:8}{many:9}  UNEXPECTED")
    sys.exit(status)


if __name__ == "__main__":
    main()
