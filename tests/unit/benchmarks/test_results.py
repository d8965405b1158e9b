"""From samples to tables: medians, ratios and missing contestants."""

import io
import json
import re
from contextlib import redirect_stderr
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from rich.console import Console
from twisted.trial.unittest import SynchronousTestCase

from benchmarks import chart, report
from benchmarks.__main__ import entrants, measure, read_sessions
from benchmarks.peers import Etcd, RaftKV
from benchmarks.results import Session, updated
from benchmarks.runs import Contestant, Lengths, Runs, Sample, failover_seconds
from benchmarks.workloads import BRIEF, WORKLOADS, Measure, Workload, chosen, quick, shortened
from tests import marks

ROOT = Path(__file__).resolve().parents[3]
RATE = Measure(figure="per_second", better="higher")
PUT = Workload(name="put-1000", title="put", kind="native", measures=(RATE,))
HEAD = "|  | raftkv | etcd | times better | rounds | ahead |"
PAGE_ROWS = [row for table in report.PAGE_TABLES.values() for row in table]


def named(name: str) -> Workload:
    """Return a workload of the comparison."""
    (work,) = chosen((name,))
    return work


def session(samples: dict[str, list[float]], work: Workload = PUT, figure: str = "") -> Session:
    """Return a session with the figures of each contestant's rounds; a contestant is ``peer`` or ``peer interface``."""
    made, figure = Session(works=[work], seconds=1.0, rounds=3, is_quick=False), figure or work.measures[0].figure
    made.machine = {"revision": "abc", "cores": 2, "processor": "P", "system": "S", "python": "3", "optimisation": "O"}
    made.versions = {"raftkv": "1", "etcd": "3.5.1", "baseline": "0"}
    for name, values in samples.items():
        peer, _, interface = name.partition(" ")
        for number, value in enumerate(values):
            figures = {figure: value, "errors": 1.0}
            made.samples.append(
                Sample(
                    work=work.name,
                    contestant=Contestant(peer=peer, interface=interface),
                    round=number + 1,
                    figures=figures,
                    load_average=0.1,
                )
            )
    return made


class LineTests(SynchronousTestCase):
    """The lines of the table."""

    def test_medians(self) -> None:
        """A line of raftkv has the median of each peer, and the ratio of each round."""
        ours, theirs, _ = session({"raftkv": [60.0, 30.0, 1.0], "etcd": [10.0, 5.0, 10.0], "baseline": [6.0]}).lines()
        self.assertEqual((ours.value, ours.rivals, theirs.rivals), (30.0, {"etcd": 10.0, "baseline": 6.0}, {}))
        self.assertEqual(ours.round_ratios, {"etcd": [6.0, 6.0, 0.1], "baseline": [10.0]})

    def test_better_door(self) -> None:
        """Of a peer's interfaces, the better one is compared with each of ours."""
        lines = session({"raftkv a": [8.0], "raftkv b": [4.0], "etcd v3": [1.0], "etcd v2": [2.0]}).lines()
        self.assertEqual([line.rivals for line in lines[:2]], [{"etcd": 2.0}] * 2)

    def test_same_door(self) -> None:
        """A peer with the same interfaces is compared in each of them."""
        lines = session({"raftkv a": [8.0], "raftkv b": [4.0], "baseline a": [7.0], "baseline b": [3.0]}).lines()
        self.assertEqual([line.rivals for line in lines[:2]], [{"baseline": 7.0}, {"baseline": 3.0}])

    def test_retired_door(self) -> None:
        """A retired interface of a peer has its own ratio."""
        ours, *_ = session({"raftkv": [6.0], "etcd v3": [1.0], "etcd retired v2": [8.0]}).lines()
        self.assertEqual(ours.rivals, {"etcd": 1.0, "etcd retired v2": 8.0})

    def test_times(self) -> None:
        """Of times the lower is better, so the faster interface is compared."""
        ours, *_ = session({"raftkv": [1.2], "etcd v3": [1.0], "etcd v2": [2.0]}, named("put-1")).lines()[:3]
        self.assertEqual(ours.rivals, {"etcd": 1.0})

    def test_run_without_success(self) -> None:
        """A round without a success is not part of the median, and the number of rounds shows it."""
        ours, _ = session({"raftkv": [60.0, float("nan")], "etcd": [10.0, 10.0]}).lines()
        self.assertEqual((ours.value, ours.rounds, ours.errors), (60.0, 1, 2.0))


class Absent(Etcd):
    """An etcd that is not installed."""

    def missing(self) -> str:
        """Return that it is missing."""
        return "not here"


class EntrantsTests(SynchronousTestCase):
    """The contestants of a workload."""

    def test_missing_peer_is_named(self) -> None:
        """A peer that is not installed is reported once, and the others are measured."""
        made = session({})
        for _ in range(2):
            self.assertEqual(
                [contestant.peer for _, contestant in entrants(made, [RaftKV(), Absent()], PUT)], ["raftkv"]
            )
        self.assertEqual(made.missing, ["etcd: not here"])

    def test_refusal_is_named(self) -> None:
        """A peer that does not support a workload is reported with its reason."""
        made = session({})
        with mock.patch.object(RaftKV, "refusal", return_value="no client"):
            entrants(made, [RaftKV()], PUT)
        self.assertIn(f"raftkv in {PUT.name}: no client", made.missing)

    def test_each_door_runs(self) -> None:
        """Over HTTP, each interface is a separate contestant."""
        http = next(work for work in WORKLOADS if work.name == "http-put-64")
        self.assertEqual(
            [contestant.interface for _, contestant in entrants(session({}), [RaftKV()], http)],
            ["POST /set", "PUT /v1/kv/"],
        )


class SessionTests(SynchronousTestCase):
    """A session of several workloads."""

    def test_failure_loses_nothing_else(self) -> None:
        """A contestant that fails in any way drops out of that workload; all other runs are made."""

        def run(runs: Runs, peer: Any, contestant: Contestant, number: int) -> Sample:
            if (runs._work, peer.name) == (PUT, "other"):
                raise KeyError("leader")
            return Sample(work=runs._work.name, contestant=contestant, round=number, figures={}, load_average=0.0)

        self.patch(Runs, "run", run)
        made, other = session({}), RaftKV()
        made.machine, other.name = {"python": "3", "optimisation": ""}, "other"
        works = [PUT, replace(PUT, name="next", weight=0)]
        with redirect_stderr(io.StringIO()) as progress:
            list(measure(made, works, [RaftKV(), other], Lengths(), Path(), Path()))
        self.assertEqual(made.failed, ["put-1000: round 1, other: KeyError('leader')"])
        self.assertEqual([sample.work for sample in made.samples], ["put-1000"] * 3 + ["next"] * 2)
        self.assertIn("without optimisations", progress.getvalue())

    def test_new_cluster_for_a_minute(self) -> None:
        """A cluster is kept for short rounds, but not for rounds of a minute."""
        cluster, work = mock.Mock(servers=[]), named("threads-50")
        self.patch(Runs, "_launch", lambda *_: cluster)
        for each, kept in ((shortened(work), cluster), (work, None)):
            with Runs(each, Lengths(), Path(), Path(), keeps_clusters=True) as runs:
                self.assertIs(runs.launch(RaftKV(), Contestant(peer="raftkv")), kept)

    def test_update(self) -> None:
        """A later session replaces the results and failures of what it has measured, also after a way through JSON."""
        earlier = session({"raftkv": [1.0]}, named("put-1"))
        earlier.works = [named("lock"), named("put-1")]
        earlier.samples += session({"raftkv": [2.0]}, named("lock")).samples
        earlier.failed = ["put-1: a", "lock: b", "interrupted"]
        later = session({"raftkv": [3.0]}, named("put-1"))
        later.works = earlier.works
        first, kept = updated([Session.from_dict(json.loads(json.dumps(earlier.to_dict())))], later)
        self.assertEqual((first.works, first.samples), ([named("put-1")], later.samples))
        self.assertEqual((kept.works, kept.samples, kept.failed), ([named("lock")], earlier.samples[1:], ["lock: b"]))

    def test_shortened_update(self) -> None:
        """Short rounds do not replace a run of a minute."""
        work = named("threads-50")
        earlier, later = session({"raftkv": [1.0]}, work), session({"raftkv": [2.0]}, shortened(work))
        self.assertEqual(updated([earlier], later), [later])
        later.is_shortened = True
        self.assertEqual(updated([earlier], later), [earlier])


class ShownTests(SynchronousTestCase):
    """Tables, pages, charts."""

    @marks.long
    def test_everything_draws(self) -> None:
        """Each workload can be shown as a table, JSON and valid SVG, with one or several contestants."""
        from xml.etree import ElementTree

        for work in WORKLOADS:
            for names in (["raftkv"], ["raftkv", "etcd", "baseline"]):
                for figure in (each.figure for each in work.measures):
                    made = session({name: [2.0, 3.0] for name in names}, work, figure)
                    ElementTree.fromstring(chart.draw([made]))
                    self.assertEqual(Session.from_dict(json.loads(json.dumps(made.to_dict()))), made)
                    console = Console(record=True, width=200, file=io.StringIO())
                    report.show(made, console)
                    self.assertIn(work.title[:20], console.export_text())

    def test_page(self) -> None:
        """Ratios are the quotients of the printed figures, and favour raftkv above 1. Another machine is marked."""
        rate = session(
            {"raftkv": [1449.0, 9.0, 2000.0], "etcd": [1051.0], "baseline": [5.0]}, named("closed-threads-50")
        )
        delay = session({"raftkv": [0.996], "etcd": [0.504]}, named("put-1"))
        rate.machine = {**rate.machine, "processor": "Q"}
        self.assertEqual(
            [row for row in report.page([rate, delay]).replace("\u00a0", " ").splitlines() if row[:5] != "| ---"],
            [
                *("### Delay", "", HEAD),
                "| one write on the RPC port, compared with gRPC | 1.0 ms | 0.50 ms | 0.50 | 1 | etcd |",
                *("", "### Throughput with TLS and a login", "", HEAD),
                "| reads and writes from 50 Python threads † | 1,400/s | 1,100/s | 1.3 | 1 | raftkv |",
                "",
                "Measured on 2 cores (P), Python 3 (O), raftkv 1, etcd 3.5.1. Rows with †: 2 cores (Q), Python 3 (O), "
                "raftkv 1, etcd",
                "3.5.1.",
            ],
        )

    def test_two_clients(self) -> None:
        """One figure of raftkv stands beside both of etcd's clients, each with its own spread and verdict."""
        rounds = {"raftkv": [5.0, 10.0, 4.0], "etcd": [2.0, 4.0, 3.0], "etcd etcd3gw": [9.0, 9.0, 9.0]}
        made = [session(rounds, named("python-lock"))]
        page, details = (table(made).replace("\u00a0", " ") for table in (report.page, report.details))
        self.assertIn("existing lease | 5.0 ms | 3.0 ms | 0.60 (0.40\N{EN DASH}0.75) | 3 | etcd |", page)
        self.assertIn("etcd3gw's lock | 5.0 ms | 9.0 ms | 1.8 (0.90\N{EN DASH}2.2) | 3 | unclear |", page)
        self.assertIn("beside etcd3gw's | 5.0 ms | 9.0 ms | 1.8 | 0.90 to 2.2 in 3 | unclear |", details)
        self.assertIn("beside etcd3gw", chart.draw(made))

    def test_headline_rounds(self) -> None:
        """The README has a rate with three rounds, and omits one with two."""
        enough = session({"raftkv": [4.0, 6.0, 8.0], "etcd": [2.0] * 3}, named("closed-threads-50"))
        too_few = session({"raftkv": [4.0, 6.0], "etcd": [2.0] * 2}, named("closed-grpc-cas-64"))
        self.assertEqual(
            report.summary([enough, too_few]).splitlines()[2:],
            ["| reads and writes from 50 Python threads | 6.0/s | 2.0/s | 3.0 (2.0\N{EN DASH}4.0) | 3 |"],
        )

    def test_whole_run(self) -> None:
        """The rounds and contestants of ``make bench`` fill every row of the manual and the README three times."""
        made = session({})
        made.works, made.is_brief = BRIEF, True
        self.patch(Etcd, "missing", lambda _: "")
        self.patch(Etcd, "version", lambda _: "3.5.1")
        self.patch(Etcd, "refusal", lambda _, work: "")
        for work in BRIEF:
            for _, contestant in entrants(made, [RaftKV(), Etcd()], work):
                for measured in work.measures:
                    rounds = {str(contestant): [1.0] * work.rounds(made.rounds)}
                    made.samples += session(rounds, work, measured.figure).samples
        for text, count in ((report.page([made]), len(PAGE_ROWS)), (report.summary([made]), 4)):
            rounds = [int(each) for each in re.findall(r"\) \| (\d+) \|", text)]
            self.assertEqual((len(rounds), min(rounds)), (count, 3))

    def test_leaders(self) -> None:
        """In the details, a rate has the CPU time of each leader beside it, and a delay does not."""
        made = [session({"raftkv": [2.0], "etcd": [1.0]}, named(name)) for name in ("threads-50", "put-1")]
        for sample in (*made[0].samples, *made[1].samples):
            sample.figures["leader_cpu_us"] = 49.4 if sample.contestant.peer == "raftkv" else 115.1
        cells = [row.split("|")[-2].strip() for row in report.details(made).replace("\u00a0", " ").splitlines()[:4]]
        self.assertEqual((cells[0], sorted(cells[2:])), ("leader's CPU time: raftkv, etcd", ["", "49 µs, 120 µs"]))

    def test_details(self) -> None:
        """The details have the ratios of single rounds, the revision, failed requests, and the missing workloads."""
        text = " ".join(report.details([session({"raftkv": [1.0, 2.0], "etcd": [4.0, 4.0]}, named("lock"))]).split())
        self.assertRegex(text, r"2.7 \| 2.0 to 4.0 in 2 .*`abc`.*2 requests to raftkv failed.*No run includes `mix-50`")

    def test_interfaces(self) -> None:
        """The terminal compares the CPU time of raftkv's two interfaces."""
        made = session({"raftkv PUT /v1/kv/": [100.0], "raftkv POST /set": [150.0]}, named("http-put-64"), "cpu_us")
        console = Console(record=True, width=200, file=io.StringIO())
        report.show(made, console)
        self.assertIn("raftkv POST /set takes 1.50 times the CPU time of PUT /v1/kv/.", console.export_text())

    def test_published(self) -> None:
        """The pages have the figures of the JSON file."""
        sessions = read_sessions(ROOT / "docs" / "performance.json")
        pages = {
            "README.md": report.summary,
            "docs/performance.md": report.page,
            "benchmarks/README.md": report.details,
        }
        for name, figures in pages.items():
            if f"-->\n\n{figures(sessions)}\n<!--" not in (ROOT / name).read_text():
                self.fail(f"""{name} is out of date; run make bench BENCH="--skip '' --update" to write its figures""")

    def test_ratio_within_its_range(self) -> None:
        """The range includes the ratio of the printed figures, which their rounding can put outside all rounds."""
        for ours, theirs, text in (
            (1.06, 3.24, "| 0.34 (0.33\N{EN DASH}0.34) |"),
            (1.14, 3.16, "| 0.34 (0.34\N{EN DASH}0.36) |"),
        ):
            made = session({"raftkv": [ours] * 3, "etcd": [theirs] * 3}, named("closed-grpc-cas-64"))
            self.assertIn(text, report.page([made]))

    def test_level(self) -> None:
        """A difference within 15 % puts neither system ahead."""
        lines = [session({"raftkv": [rate], "etcd": [1.0]}).lines()[0] for rate in (0.8, 0.9, 1.1, 1.2)]
        self.assertEqual([*map(report.ahead, lines)], ["etcd", "level", "level", "raftkv"])

    def test_rounds_disagree(self) -> None:
        """A system with the better median is ahead only if it is better in every round, for rates and for delays."""
        for work, high, low in ((PUT, "raftkv", "etcd"), (named("lock"), "etcd", "raftkv")):
            cases = {(2, 2, 1.1): high, (2, 2, 1): "unclear", (2, 2, 0.9): "unclear"}
            cases |= {(0.5, 0.5, 0.9): low, (0.5, 0.5, 1.1): "unclear"}
            for rounds, verdict in cases.items():
                line = session({"raftkv": [*rounds], "etcd": [1.0] * 3}, work).lines()[0]
                self.assertEqual(report.ahead(line), verdict, (work.name, rounds))

    def test_busy_machine_is_told(self) -> None:
        """The table and the chart show that other programs were running."""
        made = session({"raftkv": [1.0], "etcd": [1.0]})
        self.assertNotIn("Other programs", " ".join(report.remarks(made)))
        made.foreign_load = 3.0
        self.assertIn("was 3.0", " ".join(report.remarks(made)))
        self.assertIn("busy machine", chart.draw([made]))


class WorksTests(SynchronousTestCase):
    """The list of workloads."""

    def test_names(self) -> None:
        """All names are different."""
        self.assertEqual(len({work.name for work in WORKLOADS}), len(WORKLOADS))

    def test_short_table(self) -> None:
        """The manual's tables have at most 25 rows, all of which ``make bench`` measures."""
        measured = {(work.name, each.figure) for work in BRIEF for each in work.measures}
        self.assertEqual(
            {row[:2] for row in PAGE_ROWS} - measured,
            set(),
            "correct these in PAGE_ROWS of tests/unit/benchmarks/test_results.py",
        )
        self.assertLessEqual(len(PAGE_ROWS), 25)

    def test_chosen(self) -> None:
        """A name selects one workload or, as a prefix, several; an unknown one is an error."""
        self.assertEqual([work.name for work in chosen(("put-1",))], ["put-1"])
        self.assertEqual({work.chart[0] for work in chosen(("grow-n",)) if work.chart}, {"nodes"})
        self.assertEqual(chosen(()), WORKLOADS)
        self.assertRaises(KeyError, chosen, ("nothing",))

    def test_every_key_is_used(self) -> None:
        """Every key is used once before any is repeated, for all numbers of keys."""
        from raftkv.cli.bench.load import Load

        for count in {min(work.keys, 10_000) for work in (*WORKLOADS, *map(quick, WORKLOADS))}:
            load = Load(generator="closed", protocol="rpc", addresses=(), keys=count)
            self.assertEqual(len({load.key(number) for number in range(count)}), count)


class FailoverTests(SynchronousTestCase):
    """The duration of a failover."""

    def test_first_success(self) -> None:
        """It ends with the first response to a write that was sent after the leader's end."""
        self.assertEqual(failover_seconds(10.0, [(9.9, 10.1), (10.2, 11.5), (10.4, 11.25)]), 1.25)

    def test_never(self) -> None:
        """Without a later success, it is not a number."""
        seconds = failover_seconds(10.0, [(9.0, 9.1)])
        self.assertNotEqual(seconds, seconds)
