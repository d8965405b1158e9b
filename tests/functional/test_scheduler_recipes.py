"""The manual's recipes for Celery beat and APScheduler, with a real node."""

import atexit
import logging
import re
import runpy
import shlex
import subprocess
import sys
import threading
import time
from datetime import UTC, datetime
from importlib import import_module
from typing import Any

from raftkv.client.sync import KVClient
from tests import marks
from tests.functional.processes import RAFTKV, ROOT, FunctionalTestCase, environment, require_package

TIER = marks.more_programs

_EXAMPLES = ROOT / "docs/examples"
# Records which beat has sent each task.
_SHOP = """
import os
from celery import Celery, signals

app = Celery(broker="memory://")
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 0.1}}

@signals.after_task_publish.connect
def record(**_):
    with open("sent", "a") as file:
        file.write(os.environ["MACHINE"])
"""

# Exits after a line of input. Its job writes with the leadership once the file "done" exists.
_EXITING = """
import os, time
from one_scheduler import start_scheduler
from raftkv.client.sync import KVClient

def job(leadership):
    print("running")
    while not os.path.exists("done"):
        time.sleep(0.01)
    print(client.increment("runs", lock=leadership).value)

client = KVClient.from_env()
start_scheduler(client, lambda scheduler, lock: scheduler.add_job(job, args=[lock], misfire_grace_time=None))
input()
"""


class SchedulerTests(FunctionalTestCase):
    """Schedulers that take over from each other."""

    def start_node(self) -> KVClient:
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)
        client = KVClient(self.node.url)
        self.addCleanup(client.close)
        return client

    def start_scheduler(self, add_jobs: Any) -> Any:
        """Run the recipe for APScheduler with a client of its own; return the function that stops it."""
        require_package("apscheduler")
        recipe = runpy.run_path(str(_EXAMPLES / "one_scheduler.py"))
        client = KVClient(self.node.url)
        self.addCleanup(client.close)
        stop = recipe["start_scheduler"](client, add_jobs)
        atexit.unregister(stop)
        self.addCleanup(stop)
        return stop

    def test_celery_beat(self) -> None:
        """Only the leader's beat sends tasks. After a loss, its command exits with 3, and the other beat sends them."""
        require_package("celery")
        client = self.start_node()
        (line,) = re.findall(
            r"^ExecStart=raftkv (elect .*) -- (celery .*)$", (ROOT / "docs/examples.md").read_text(), re.M
        )
        command = [*RAFTKV, *shlex.split(line[0]), "--", sys.executable, "-m", *shlex.split(line[1])]
        (self.folder / "shop.py").write_text(_SHOP)
        (sent := self.folder / "sent").touch()

        def start(machine: str) -> subprocess.Popen[bytes]:
            variables = environment({"RAFTKV_ADDRESSES": self.node.url, "MACHINE": machine})
            with (self.folder / f"{machine}.out").open("wb") as log:
                process = subprocess.Popen(command, cwd=self.folder, env=variables, stdout=log, stderr=log)
            self.addCleanup(process.wait, 60)
            self.addCleanup(process.terminate)
            return process

        first = start("a")
        self.wait_until(lambda: client.election("shop/beat").info().leader, "the first leader")
        start("b")
        self.wait_until(lambda: sent.read_text() and client.election("shop/beat").info().candidates, "a task")
        self.assertEqual(set(sent.read_text()), {"a"})
        client.unlock("elections/shop/beat")
        self.assertEqual(first.wait(60), 3)
        sent.write_text("")
        self.wait_until(lambda: len(sent.read_text()) > 2, "tasks of the second beat")
        self.assertEqual(set(sent.read_text()), {"b"})
        self.assertEqual(list(self.folder.glob("celerybeat*")), [])

    def test_apscheduler(self) -> None:
        """No result or error of a job ends a scheduler. One that has lost its leadership stops, and can lead again."""
        client = self.start_node()
        schedulers: list[Any] = []
        errors: list[object] = []
        self.patch(threading, "excepthook", errors.append)
        self.patch(logging.getLogger("apscheduler"), "handlers", [logging.NullHandler()])

        def add_jobs(scheduler: Any, leadership: Any) -> None:
            turn = f"runs/{len(schedulers)}"
            schedulers.append(scheduler)
            for job in (lambda: 1 / 0, sys.exit, lambda: None, dict, lambda: "x" * 2_000_000):
                scheduler.add_job(job, misfire_grace_time=None)
            scheduler.add_job(lambda: client.increment(turn, lock=leadership), "interval", seconds=0.1)

        stops = [self.start_scheduler(add_jobs) for _ in range(2)]
        for turn in range(3):
            if turn:
                client.unlock("elections/shop/scheduler")
            self.wait_until(lambda turn=turn: int(client.get(f"runs/{turn}") or 0) > 2, "jobs of the leader")
            self.wait_until(lambda: client.election("shop/scheduler").info().candidates, "the other scheduler")
            self.assertEqual([each.running for each in schedulers], [False] * turn + [True])
        for stop in stops:
            stop()
        self.assertEqual(([each for each in schedulers if each.running], errors), ([], []))

    def test_stop_while_planning(self) -> None:
        """A scheduler that is stopped while it starts a job for the last time ends without an error."""
        self.start_node()
        errors: list[object] = []
        self.patch(threading, "excepthook", errors.append)
        planning = threading.Event()

        def add_jobs(scheduler: Any, leadership: Any) -> None:
            class Slow(type(scheduler.add_job(list).trigger)):
                def get_next_fire_time(self, previous_fire_time: Any, now: Any) -> Any:
                    if previous_fire_time:
                        planning.set()
                        time.sleep(0.5)
                    return super().get_next_fire_time(previous_fire_time, now)

            scheduler.add_job(list, Slow(), misfire_grace_time=None)

        stop = self.start_scheduler(add_jobs)
        self.wait_until(planning.is_set, "the job")
        stop()
        self.assertEqual(errors, [])

    def test_stored_jobs_stay(self) -> None:
        """A scheduler that stops leaves the jobs in a persistent store to the next leader."""
        self.start_node()
        stores: list[Any] = []

        def add_jobs(scheduler: Any, leadership: Any) -> None:
            store = import_module("apscheduler.jobstores.memory").MemoryJobStore()
            store.shutdown = lambda: None  # like a database, it keeps its jobs
            scheduler.add_jobstore(store)
            scheduler.add_job(list, "interval", days=1, id="report")
            stores.append(store)

        stop = self.start_scheduler(add_jobs)
        self.wait_until(lambda: stores, "the election")
        stop()
        self.assertEqual([job.id for job in stores[0].get_all_jobs()], ["report"])

    def test_rhythm(self) -> None:
        """Each leader plans a job with an interval for the same times. A job's own start date is kept."""
        self.start_node()
        own_start = datetime(2100, 1, 1, 7, tzinfo=UTC)
        jobs: list[Any] = []

        def add_jobs(scheduler: Any, leadership: Any) -> None:
            jobs.append(scheduler.add_job(list, "interval", days=1))
            jobs.append(scheduler.add_job(list, trigger="interval", days=1, start_date=own_start))

        for count in (2, 4):
            stop = self.start_scheduler(add_jobs)
            self.wait_until(lambda count=count: len(jobs) == count and hasattr(jobs[-1], "next_run_time"), "a plan")
            stop()
        self.assertEqual([job.next_run_time.timestamp() % 86_400 for job in jobs], [0, 7 * 3600] * 2)

    def test_exit(self) -> None:
        """A process that exits leads until its running job has ended, and then resigns. A candidate just leaves."""
        require_package("apscheduler")
        election = self.start_node().election("shop/scheduler")

        def start() -> subprocess.Popen[bytes]:
            variables = environment({"RAFTKV_ADDRESSES": self.node.url}, first_path=str(_EXAMPLES))
            pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            process = subprocess.Popen([sys.executable, "-Bc", _EXITING], cwd=self.folder, env=variables, **pipes)
            self.addCleanup(process.__exit__, None, None, None)
            self.addCleanup(process.kill)
            return process

        leader = start()
        self.assertEqual(leader.stdout.readline(), b"running\n")
        candidate = start()
        self.wait_until(lambda: election.info().candidates, "the candidate")
        leader.stdin.write(b"\n")
        leader.stdin.flush()
        self.assertEqual(candidate.communicate(b"\n", 60), (b"", b""))
        time.sleep(0.5)  # in which the leader would resign too early
        (self.folder / "done").touch()
        self.assertEqual(leader.communicate(timeout=60), (b"1\n", b""))
        self.assertEqual((election.info().leader, election.info().candidates), (None, 0))
