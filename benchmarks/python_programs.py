"""Measures what a Python program waits for: ``python -m benchmarks.python_programs``.

These are watches, calls, ``raftkv import`` and a ``LocalCluster``. Unlike in the comparison, ``--baseline`` replaces
the clients too: each installation runs ``load/python_tasks.py`` with its own interpreter, and has its own node.
"""

import base64
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import click
from rich.console import Console
from rich.table import Table

from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.etcd import PROGRAM, EtcdCluster
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.cli.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS

Result = tuple[float, str]  # a figure, and the folder of the package that was measured

_TASKS: Final = Path(__file__).with_name("load") / "python_tasks.py"
_CLIENTS: Final[tuple[str, ...]] = ("blocking", "asyncio", "Twisted")
_WATCHED_KEYS: Final = 200
_EVENTS: Final = {"3 KB": (3000, 2000), "100 bytes": (100, 4000)}  # the size of a value, and the number of events
_SINGLE_EVENTS: Final = 40
_PAUSE_SECONDS: Final = 0.002  # before a single event, so that the client is idle
_RELEASE_SECONDS: Final = 0.5  # for a program to release its previous cache
_IMPORTED_KEYS: Final = 10_000
#: The calls of ``load/python_tasks.py``, and their repeats in a round.
_CALLS: Final = {
    "get": 100,
    "get_bytes": 100,
    "set": 40,
    "lock": 15,
    "50 shared gets": 8,
    "50 shared sets": 5,
    "50 shared sets of 4 KB": 4,
    "put_many of 100 times 4 KB": 3,
    "transaction of 4 KB": 30,
    "transaction with 1,000 records": 4,
    "get_many of 100": 20,
    "page of 1,000": 5,
    "export of 1,000": 3,
}


class Program:
    """A task of a script in ``load/``, with the raftkv of an interpreter. It is ended by :meth:`close`."""

    def __init__(self, python: str, task: str, address: str = "", *, script: Path = _TASKS) -> None:
        command = [python, "-I", str(script), task, address]  # -I: without the raftkv of the working directory
        self._task = task
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, *request: object, on_next: Callable[[], object] = lambda: None) -> Result:
        """Let it measure once.

        :param on_next: called whenever it waits for the next single event.
        :raises RuntimeError: it has failed; the reason is on standard error.
        """
        print(json.dumps(request), file=self._process.stdin, flush=True)
        for line in self._process.stdout or ():
            if line != "next\n":
                figure, package = json.loads(line)
                return figure, package
            on_next()
        raise RuntimeError(f"the task {self._task} has ended with status {self._process.wait()}")

    def close(self) -> None:
        """End its input, and wait for it."""
        self._process.communicate()


class History:
    """Writes the events that programs watch, with single puts through etcd's API. It is ended by :meth:`close`."""

    def __init__(self, cluster: Cluster) -> None:
        import grpc

        self.address, method = cluster.http_address(cluster.leader()), METHODS["/etcdserverpb.KV/Put"]
        if cluster.authority:
            trust = grpc.ssl_channel_credentials(Path(cluster.authority).read_bytes())
            self._channel = grpc.secure_channel(self.address, trust)
        else:
            self._channel = grpc.insecure_channel(self.address)
        self._put = self._channel.unary_unary(method.path, method.request.encode, method.response.decode)

    def overwrite(self, value_bytes: int, events: int) -> Callable[[Program], Result]:
        """Overwrite keys; return a function that measures the CPU time of an event while a program catches up."""
        prefix, value_of, revisions = f"{value_bytes}/", _values(value_bytes), []
        for first in range(0, events + _WATCHED_KEYS, _WATCHED_KEYS):
            puts = [
                self._put.future({"key": f"{prefix}{number}".encode(), "value": value_of(first + number)})
                for number in range(_WATCHED_KEYS)
            ]
            revisions.append(min(put.result().header.revision for put in puts))
        return lambda program: program.ask(prefix, revisions[1], events, False)  # earlier ones have no previous value

    def delay(self, program: Program) -> Result:
        """Measure the time from a put to its event in an idle program."""
        self._put_time()
        return program.ask("single/", self._put_time(), _SINGLE_EVENTS, True, on_next=self._put_time)

    def _put_time(self) -> int:
        time.sleep(_PAUSE_SECONDS)
        return int(self._put({"key": b"single/key", "value": b"%f" % time.monotonic()}).header.revision)

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()


def _values(size_bytes: int) -> Callable[[int], bytes]:
    values = Load(generator="", protocol="", addresses=(), value_bytes=size_bytes, random_values=True).values()
    return lambda number: values(b"%07d" % number)


def comparison_round(cluster: Cluster, client: str) -> dict[str, float]:
    """Return the CPU time of a client for a large and a small event, after watches that warm it up."""
    with closing(History(cluster)) as history, closing(Program(sys.executable, client, history.address)) as program:
        large, small = (history.overwrite(*each) for each in _EVENTS.values())
        small(program)
        large(program)  # aetcd's first large watch costs twice as much as later ones
        return {"large_event_us": large(program)[0], "small_event_us": small(program)[0], "errors": 0}


def cache_round(cluster: Cluster, task: str, keys: int) -> dict[str, float]:
    """Return the elapsed time for filling a cache with all keys, and the CPU time of the client and the nodes.

    Each round has a new process, which has imported its modules and has filled one cache before.
    """
    with closing(Program(sys.executable, task, cluster.http_address(cluster.leader()))) as program:
        program.ask(keys)
        time.sleep(_RELEASE_SECONDS)
        began, before = time.monotonic(), sum(server.cpu_seconds() for server in cluster.servers)
        own = program.ask(keys)[0]
        elapsed, after = time.monotonic() - began, sum(server.cpu_seconds() for server in cluster.servers)
    return {"fill_seconds": elapsed, "fill_cpu_seconds": own + after - before, "errors": 0}


def _write_dump(path: Path, keys: int) -> None:
    """Write what ``etcdctl get -w json`` prints."""
    value_of = _values(3000)
    records = [
        {
            "key": base64.b64encode(b"imported/%07d" % number).decode(),
            "create_revision": number + 2,
            "mod_revision": number + 2,
            "version": 1,
            "value": base64.b64encode(value_of(number)).decode(),
        }
        for number in range(keys)
    ]
    dump = {"header": {"revision": keys + 1}, "kvs": records, "count": keys}
    path.write_text(json.dumps(dump, separators=(",", ":")) + "\n")


def _import(python: str, cluster: Cluster, dump: Path) -> Result:
    with closing(Program(python, "import", cluster.http_address(0))) as program:
        return program.ask(str(dump))


class Rounds:
    """Measures rows, and prints their table.

    The speed of a machine varies within seconds. So rounds are short, and a share is the median of the rounds' shares.
    """

    def __init__(self) -> None:
        self._figures: dict[tuple[str, str, str], list[float]] = defaultdict(list)
        self._packages: dict[str, set[str]] = defaultdict(set)

    def alternate(self, row: str, runs: Mapping[tuple[str, str], Callable[[], Result]], rounds: int) -> None:
        """Measure each task of each system in each round, in the opposite order of the round before."""
        for number in range(rounds):
            for task, system in reversed([*runs]) if number % 2 else runs:
                figure, package = runs[task, system]()
                self._figures[row, task, system].append(figure)
                self._packages[system].add(package)
            click.echo(".", nl=False, err=True)

    def show(self) -> None:
        """Print the table, and the folders of the measured packages."""
        table = Table("", "", "rounds", "this", "baseline", "share of baseline's", "aetcd on etcd", "times aetcd's")
        for (row, task, system), ours in self._figures.items():
            if system == "this":
                cells = [row, task, str(len(ours)), f"{median(ours):.3g}"]
                for theirs in (self._figures.get((row, *key)) for key in ((task, "baseline"), ("aetcd", "etcd"))):
                    cells += (f"{median(theirs):.3g}", _share(ours, theirs)) if theirs else ("", "")
                table.add_row(*cells)
        click.echo(err=True)
        Console(width=160, markup=False).print(table)
        click.echo("Medians of the rounds; in brackets, the lowest and the highest round.")
        for system, folders in self._packages.items():
            click.echo(f"{system}: {', '.join(sorted(folders))}")


def _share(ours: Sequence[float], theirs: Sequence[float]) -> str:
    shares = [one / other for one, other in zip(ours, theirs, strict=True)]
    return f"{median(shares):.2f} ({min(shares):.2f} to {max(shares):.2f})"


def _watches(
    table: Rounds, clusters: Mapping[str, Cluster], pythons: Mapping[tuple[str, str], str], rounds: int, scale: float
) -> None:
    """Measure the watches. ``pythons`` has the interpreter for each client and system."""
    with ExitStack() as stack:
        histories = {system: stack.enter_context(closing(History(each))) for system, each in clusters.items()}
        programs = {
            (client, system): stack.enter_context(closing(Program(python, client, histories[system].address)))
            for (client, system), python in pythons.items()
        }
        rows: dict[str, dict[str, Callable[[Program], Result]]] = {}
        rows["put to single event, ms"] = {system: each.delay for system, each in histories.items()}
        for size, (value_bytes, events) in _EVENTS.items():
            count = max(1, round(scale * events))
            rows[f"event of {size}, CPU µs"] = {
                name: each.overwrite(value_bytes, count) for name, each in histories.items()
            }
        for row, measures in rows.items():  # the single events also warm the clients up
            table.alternate(row, {key: partial(measures[key[1]], each) for key, each in programs.items()}, rounds)


def _calls(table: Rounds, cluster: Cluster, pythons: Mapping[str, str], rounds: int) -> None:
    """Measure the calls of each system's client, at the same node."""
    with ExitStack() as stack:
        address = cluster.http_address(0)
        programs = {
            name: stack.enter_context(closing(Program(each, "calls", address))) for name, each in pythons.items()
        }
        for call in _CALLS.items():
            runs = {("asyncio", system): partial(program.ask, *call) for system, program in programs.items()}
            for warm_up in runs.values():
                warm_up()
            table.alternate(f"{call[0]}, CPU µs", runs, rounds)


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([*_CLIENTS, "calls", "import", "LocalCluster"]))
@click.option("--baseline", metavar="PYTHON", help="Measure the raftkv of this interpreter too.")
@click.option("--etcd/--no-etcd", default=True, help="Whether to measure aetcd on etcd too.")
@click.option("--etcd-program", type=click.Path(path_type=Path), default=PROGRAM, help="Another than make bench's.")
@click.option("--tls", is_flag=True, help="Measure watches or calls with TLS, and without etcd.")
@click.option("--rounds", default=9, type=click.IntRange(1), show_default=True, help="An import has a third of them.")
@click.option("--scale", default=1.0, show_default=True, help="Factor for the numbers of events and imported keys.")
def main(
    names: tuple[str, ...], baseline: str | None, etcd: bool, etcd_program: Path, tls: bool, rounds: int, scale: float
) -> None:
    """Measure the watches of the named clients, and the other named tasks; or all."""
    names = names or (*_CLIENTS, "calls", "import", "LocalCluster")
    pythons = {"this": sys.executable, **({"baseline": baseline} if baseline else {})}
    table = Rounds()
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as path, ExitStack() as stack:
        folder = Path(path).resolve()
        clusters = {
            system: stack.enter_context(running(RaftKVCluster(folder / system, 1, tls=tls, python=(python, "-I"))))
            for system, python in pythons.items()
            if names != ("LocalCluster",)
        }
        os.environ.pop("RAFTKV_CA", None)
        if tls and clusters:
            (folder / "ca.crt").write_bytes(
                b"".join(Path(str(each.authority)).read_bytes() for each in clusters.values())
            )
            os.environ["RAFTKV_CA"] = str(folder / "ca.crt")
        if "calls" in names:
            _calls(table, clusters["this"], pythons, rounds)
        if clients := {(name, each): pythons[each] for name in _CLIENTS if name in names for each in pythons}:
            if etcd and not tls:
                server = EtcdCluster(folder, 1, tls=False, with_v2=False, program=etcd_program)
                clusters["etcd"] = stack.enter_context(running(server))
                clients["aetcd", "etcd"] = sys.executable
            _watches(table, clusters, clients, rounds, scale)
        if "import" in names:
            _write_dump(dump := folder / "dump.json", max(1, round(scale * _IMPORTED_KEYS)))
            runs = {("import", each): partial(_import, pythons[each], clusters[each], dump) for each in pythons}
            table.alternate("etcdctl's dump, CPU s", runs, max(1, rounds // 3))
    if "LocalCluster" in names:
        with ExitStack() as stack:
            programs = {each: stack.enter_context(closing(Program(pythons[each], "LocalCluster"))) for each in pythons}
            runs = {("LocalCluster", system): partial(program.ask, 3) for system, program in programs.items()}
            table.alternate("start three nodes, write, stop, s", runs, rounds)
    table.show()


if __name__ == "__main__":
    main()
