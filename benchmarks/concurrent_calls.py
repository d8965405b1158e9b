"""Measures the rate of callers that share a Python client: ``python -m benchmarks.concurrent_calls``.

``--baseline`` replaces only the client. Both call the same three nodes of this installation, with TLS and a login.
"""

import os
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import click

from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.python_programs import Program, Rounds
from benchmarks.workloads import chosen

_CALLERS: Final = Path(__file__).with_name("load") / "python_callers.py"
_ROWS: Final = ("tasks-1", "tasks-5", "tasks-50", "tasks-500", "threads-1", "threads-5", "threads-50", "FastAPI-64")
_WARMUP_SECONDS: Final = 0.5


@click.command()
@click.argument("rows", nargs=-1)
@click.option("--baseline", metavar="PYTHON", help="Measure the client of this interpreter too.")
@click.option("--rounds", default=7, type=click.IntRange(1), show_default=True)
@click.option("--seconds", default=1.0, show_default=True, help="Of each round.")
def main(rows: tuple[str, ...], baseline: str | None, rounds: int, seconds: float) -> None:
    """Measure rows such as tasks-50, threads-5 or FastAPI-64, which needs wrk; or the usual ones."""
    pythons = {"this": sys.executable, **({"baseline": baseline} if baseline else {})}
    table = Rounds()
    with (
        tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as path,
        running(cluster := RaftKVCluster(Path(path).resolve(), 3, tls=True)),
    ):
        cluster.require_logins(*chosen(("closed-tasks-50",)))
        addresses = ",".join(f"https://{cluster.http_address(which)}" for which in range(3))
        os.environ.update(RAFTKV_ADDRESSES=addresses, RAFTKV_CA=str(cluster.authority), RAFTKV_TOKEN=str(cluster.token))
        for row in rows or _ROWS:
            kind, _, callers = row.partition("-")
            with ExitStack() as stack:
                runs = {}
                for system, python in pythons.items():
                    program = stack.enter_context(closing(Program(python, kind, script=_CALLERS)))
                    program.ask(int(callers), _WARMUP_SECONDS)
                    runs[kind, system] = partial(program.ask, int(callers), seconds)
                table.alternate(f"calls/s of {callers}", runs, rounds)
    table.show()


if __name__ == "__main__":
    main()
