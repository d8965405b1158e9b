"""From samples to tables: medians, ratios and missing contestants."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stderr
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

from rich.console import Console
from twisted.trial.unittest import SynchronousTestCase

from benchmarks import chart, report
from benchmarks.__main__ import entrants, measure
from benchmarks.peers import Etcd, RaftKV
from benchmarks.results import Session, machine
from benchmarks.runs import Contestant, Lengths, Runs, Sample, failover_seconds
from benchmarks.workloads import BRIEF, WORKLOADS, Measure, Workload, chosen, quick

RATE = Measure(figure="per_second", better="higher")
PUT = Workload(name="put-1000", title="put", kind="native", measures=(RATE,))


def session(samples: dict[str, list[float]], work: Workload = PUT, figure: str = "per_second") -> Session:
    """Return a session with the figures of each contestant's rounds; a contestant is ``peer`` or ``peer interface``."""
    made = Session(works=[work], seconds=1.0, rounds=3, is_quick=False)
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

    def test_paired_ratios(self) -> None:
        """A ratio is the median of those of each round, so neither a slow phase nor one disturbed run counts."""
        ours, theirs = session({"raftkv": [60.0, 30.0, 1.0], "etcd": [10.0, 5.0, 10.0]}).lines()
        self.assertEqual((ours.value, theirs.value, ours.ratios), (30.0, 10.0, {"etcd": 6.0}))
        self.assertEqual(theirs.ratios, {})

    def test_several_peers(self) -> None:
        """There is a ratio for each peer."""
        ours, *_ = session({"raftkv": [60.0], "etcd": [10.0], "baseline": [600.0]}).lines()
        self.assertEqual(ours.ratios, {"etcd": 6.0, "baseline": 0.1})

    def test_better_door(self) -> None:
        """Of a peer's interfaces, the better one is compared with each of ours."""
        lines = session({"raftkv a": [8.0], "raftkv b": [4.0], "etcd v3": [1.0], "etcd v2": [2.0]}).lines()
        self.assertEqual([line.ratios for line in lines[:2]], [{"etcd": 4.0}, {"etcd": 2.0}])

    def test_retired_door(self) -> None:
        """A retired interface of a peer has its own ratio."""
        ours, *_ = session({"raftkv": [6.0], "etcd v3": [1.0], "etcd retired v2": [8.0]}).lines()
        self.assertEqual(ours.ratios, {"etcd": 6.0, "etcd retired v2": 0.75})

    def test_times(self) -> None:
        """Of times the lower is better, so the faster interface is compared."""
        work = Workload(name="w", title="", kind="http", measures=(Measure(figure="p50_ms", better="lower"),))
        ours, *_ = session({"raftkv": [1.2], "etcd v3": [1.0], "etcd v2": [2.0]}, work, "p50_ms").lines()
        self.assertEqual(ours.ratios, {"etcd": 1.2})

    def test_no_peer(self) -> None:
        """Without peers there are no ratios."""
        (ours,) = session({"raftkv": [60.0]}).lines()
        self.assertEqual(ours.ratios, {})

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

    def test_update(self) -> None:
        """A later session replaces the results and failures of its workloads, keeps the others, and says so."""
        other = replace(PUT, name="other")
        earlier = session({"raftkv": [1.0]})
        earlier.samples += session({"raftkv": [2.0]}, other).samples
        earlier.machine, earlier.failed = {"revision": "old"}, ["put-1000: a", "other: b", "interrupted"]
        later = session({})
        later.machine = {"revision": "new"}
        later.continue_from(json.loads(json.dumps(earlier.to_dict())), [other, PUT, replace(PUT, name="neither")])
        self.assertEqual((later.works, later.samples, later.failed), ([other, PUT], earlier.samples[1:], ["other: b"]))
        self.assertIn("Measured separately, with `new`: `put-1000`.", report.remarks(later))

    def test_update_of_most(self) -> None:
        """If a later session measures most workloads, the page describes it, and names the kept ones."""
        earlier, later = session({"raftkv": [1.0]}), session({})
        earlier.machine, later.machine = {"revision": "old"}, {"revision": "new"}
        later.works = [replace(PUT, name=name) for name in "ab"]
        later.continue_from(earlier.to_dict(), [PUT, *later.works])
        self.assertEqual((later.machine, later.repeated), ({"revision": "new"}, {"put-1000": "old"}))


class ShownTests(SynchronousTestCase):
    """Tables, pages, charts."""

    def test_everything_draws(self) -> None:
        """Each workload can be shown as a table, JSON and valid SVG, with one or several contestants."""
        from xml.etree import ElementTree

        for work in WORKLOADS:
            for names in (["raftkv"], ["raftkv", "etcd", "baseline"]):
                for figure in (each.figure for each in work.measures):
                    made = session({name: [2.0, 3.0] for name in names}, work, figure)
                    ElementTree.fromstring(chart.draw(made))
                    told: dict[str, Any] = json.loads(json.dumps(made.to_dict()))
                    self.assertEqual(len(told["lines"]), len(names) * len(work.measures))
                    console = Console(record=True, width=200, file=io.StringIO())
                    report.show(made, console)
                    self.assertIn(work.title[:20], console.export_text())

    def test_page(self) -> None:
        """The page names revision, versions and failed requests, and has one table with a dash for a missing figure."""
        made = session({"raftkv": [9.0, 10.0, 11.0], "etcd": [5.0], "baseline": [float("nan")]})
        made.machine, made.versions = machine() | {"revision": "abc"}, {"etcd": "3.5.1"}
        made.missing.append("wrk: not here")
        introduction, table, _ = (" ".join(part.split()) for part in report.page(made, "a.svg").split("\n\n"))
        self.assertRegex(introduction, r"^Run of \d{4}-.*`abc` on \d+ cores.*etcd 3.5.1.*3 requests to raftkv failed")
        self.assertNotIn("not here", introduction)
        self.assertIn("| put | 10.0/s | 5.00/s | - | 1.80 (1.80-1.80) |", table)

    def test_summary(self) -> None:
        """The README gets its rates with their ratios."""
        made = session({"raftkv": [3.0], "etcd": [1.0]}, replace(PUT, name="threads-50"))
        made.machine = {"cores": 2}
        self.assertEqual(
            report.summary(made).splitlines()[2:], ["| reads and writes from 50 Python threads | 3.00/s | 3.0 |"]
        )

    def test_level(self) -> None:
        """A difference within 15 % puts neither system ahead."""
        lines = [session({"raftkv": [rate], "etcd": [1.0]}).lines()[0] for rate in (0.8, 0.9, 1.1, 1.2)]
        self.assertEqual([*map(report.ahead, lines)], ["etcd", "level", "level", "raftkv"])

    def test_busy_machine_is_told(self) -> None:
        """The table and the chart show that other programs were running."""
        made = session({"raftkv": [1.0], "etcd": [1.0]})
        self.assertNotIn("Other programs", " ".join(report.remarks(made)))
        made.samples = [
            Sample(work=s.work, contestant=s.contestant, round=s.round, figures=s.figures, load_average=3.0)
            for s in made.samples
        ]
        self.assertIn("was 3.0", " ".join(report.remarks(made)))
        self.assertIn("busy machine", chart.draw(made))

    def test_advantage(self) -> None:
        """In the chart, longer bars are better, for rates and for times."""
        work = Workload(name="w", title="", kind="native", measures=(Measure(figure="p50_ms", better="lower"),))
        ours, _ = session({"raftkv": [1.0], "etcd": [4.0]}, work, "p50_ms").lines()
        self.assertEqual(report.advantage(ours, "etcd"), 4.0)
        ours, _ = session({"raftkv": [8.0], "etcd": [4.0]}).lines()
        self.assertEqual(report.advantage(ours, "etcd"), 2.0)


class WorksTests(SynchronousTestCase):
    """The list of workloads."""

    def test_names(self) -> None:
        """All names are different."""
        self.assertEqual(len({work.name for work in WORKLOADS}), len(WORKLOADS))

    def test_short_table(self) -> None:
        """The manual's table has at most 25 rows."""
        self.assertLessEqual(sum(len(work.measures) for work in BRIEF), 25)

    def test_chosen(self) -> None:
        """A name selects one workload or, as a prefix, several; an unknown one is an error."""
        self.assertEqual([work.name for work in chosen(("put-1",))], ["put-1"])
        self.assertEqual({work.chart[0] for work in chosen(("grow-n",)) if work.chart}, {"nodes"})
        self.assertEqual(chosen(()), WORKLOADS)
        self.assertRaises(KeyError, chosen, ("nothing",))

    def test_every_key_is_used(self) -> None:
        """Every key is used once before any is repeated, for all numbers of keys."""
        from raftkv.bench.load import Load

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
