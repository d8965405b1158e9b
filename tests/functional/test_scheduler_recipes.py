"""The manual's recipes for Celery beat and APScheduler, with a real node."""

from __future__ import annotations

import logging
import re
import runpy
import shlex
import subprocess
import sys
import threading
from typing import Any

from raftkv.client.sync import KVClient
from tests.functional.processes import RAFTKV, ROOT, FunctionalTestCase, environment, require_package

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


class SchedulerTests(FunctionalTestCase):
    """Two schedulers, of which the first loses its leadership."""

    def start_node(self) -> KVClient:
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)
        client = KVClient(self.node.url)
        self.addCleanup(client.close)
        return client

    def test_celery_beat(self) -> None:
        """Only the leader's beat sends tasks. After a loss, its command exits with 3, and the other beat sends them."""
        require_package("celery")
        client = self.start_node()
        (line,) = re.findall(r"^raftkv (elect .*) -- (celery .*)$", (ROOT / "docs/examples.md").read_text(), re.M)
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
        require_package("apscheduler")
        client = self.start_node()
        start_scheduler = runpy.run_path(str(ROOT / "docs/examples/one_scheduler.py"))["start_scheduler"]
        schedulers: list[Any] = []
        ended: list[object] = []  # the threads end with an error when the client is closed
        self.patch(threading, "excepthook", ended.append)
        self.patch(logging.getLogger("apscheduler"), "handlers", [logging.NullHandler()])

        def add_jobs(scheduler: Any, leadership: Any) -> None:
            turn = f"runs/{len(schedulers)}"
            schedulers.append(scheduler)
            for job in (lambda: 1 / 0, sys.exit, lambda: None, dict, lambda: "x" * 2_000_000):
                scheduler.add_job(job, misfire_grace_time=None)
            scheduler.add_job(lambda: client.increment(turn, lock=leadership), "interval", seconds=0.1)

        for _ in range(2):
            start_scheduler(client, add_jobs)
        for turn in range(3):
            if turn:
                client.unlock("elections/shop/scheduler")
            self.wait_until(lambda turn=turn: int(client.get(f"runs/{turn}") or 0) > 2, "jobs of the leader")
            self.wait_until(lambda: client.election("shop/scheduler").info().candidates, "the other scheduler")
            self.assertEqual([each.running for each in schedulers], [False] * turn + [True])
        self.assertEqual(ended, [])
        client.close()
        self.wait_until(lambda: len(ended) == 2, "both threads to end")
        self.assertEqual([each for each in schedulers if each.running], [])
