"""Runs the real Celery: the manual's advice for django-celery-beat under a crash, and the reload of a worker."""

import os
import re
import signal
import subprocess
import sys

from tests.acceptance.example_programs import Program
from tests.functional.processes import RAFTKV, ROOT, FunctionalTestCase
from tests.tools.rehearsal.machine import family

_SETTINGS = """
SECRET_KEY, TIME_ZONE, INSTALLED_APPS = "test", "UTC", ["django_celery_beat"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "tasks.db", "OPTIONS": {"timeout": 60}}}
CELERY_BROKER_URL = "memory://"
"""
_SHOP = """
import logged
from celery import Celery, signals

app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")
signals.setup_logging.connect(lambda **_: None, weak=False)
"""
# Two daily tasks are due, since beat always saves its times after the first task. The third shows that a beat runs.
_TASKS = """
from datetime import timedelta
from django.utils.timezone import now
from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask

due = now()
daily = CrontabSchedule.objects.create(minute=due.minute, hour=due.hour, timezone="UTC")
for name in ("report", "mail"):
    PeriodicTask.objects.create(name=name, task=name, crontab=daily, last_run_at=due - timedelta(days=1))
second = IntervalSchedule.objects.create(every=1, period="seconds")
PeriodicTask.objects.create(name="tick", task="tick", interval=second)
"""
# The lease wakes the client's thread during the pause, which is between the closing of the descriptors and the restart.
_WORKER = """
import sys, time, logged
from celery import Celery, signals
from raftkv.client.sync import KVClient

client = KVClient.from_env()
flags, lease = client.cache("flags/").start(), client.lease(5).start()
sys.addaudithook(lambda event, _: event == "os.exec" and time.sleep(3))
app = Celery(broker="memory://")
signals.setup_logging.connect(lambda **_: None, weak=False)
"""


class DatabaseSchedulerTests(FunctionalTestCase):
    """Two beats with one database, each under ``raftkv elect``."""

    timeout = 600

    def test_crash(self) -> None:
        """With the manual's setting, the next leader repeats no task that the killed one has sent."""
        packages = self.folder / "packages"
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--target", packages]
        subprocess.run([*pip, "django-celery-beat"], check=True)
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        site = self.folder / "site"
        program = Program(site, {"RAFTKV_ADDRESSES": node.url, "DJANGO_SETTINGS_MODULE": "settings"})
        self.addCleanup(program.kill)
        advised = re.findall(r"`(CELERY_\w+ = \w+)`", (ROOT / "docs/examples.md").read_text())
        path = f"import sys; sys.path.append({str(packages)!r})"
        (site / "settings.py").write_text("\n".join([path, _SETTINGS, *advised]))
        (site / "shop.py").write_text(_SHOP)
        for command in (["migrate"], ["shell", "-c", _TASKS]):
            self.assertEqual(program.spawn([sys.executable, "-m", "django", *command]).wait(120), 0, program.log())

        def senders(task: str) -> list[int]:
            return [pid for pid, _ in program.events(f"Sending due task {task}")]

        beat = [sys.executable, "-m", "celery", "-A", "shop", "beat"]
        beat += ["--scheduler", "django_celery_beat.schedulers:DatabaseScheduler"]
        commands = [program.spawn([*RAFTKV, "elect", "shop/beat", "--", *beat]) for _ in range(2)]
        self.wait_until(lambda: len(senders("tick")) > 2, "the first beat", 120)
        first = senders("tick")[0]
        (leader,) = [processes for each in commands if first in (processes := list(family(each.pid)))]
        for pid in leader:
            os.kill(pid, signal.SIGKILL)
        self.wait_until(lambda: sum(pid != first for pid in senders("tick")) > 2, "the second beat", 120)
        self.assertEqual(senders("report"), [first])
        self.assertEqual(senders("mail"), [first])


class ReloadTests(FunctionalTestCase):
    """A worker with a cache, which logs to a file."""

    timeout = 600

    def test_reload(self) -> None:
        """A reload, before which the worker closes the descriptors of the client and of the log, shows no error."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        program = Program(self.folder / "site", {"RAFTKV_ADDRESSES": node.url})
        self.addCleanup(program.kill)
        (self.folder / "site/shop.py").write_text(_WORKER)
        worker = program.spawn(["celery", "-A", "shop", "worker", "--concurrency=1"])
        self.wait_until(lambda: program.events(r"celery@\S+ ready"), "Celery", 120)
        worker.send_signal(signal.SIGHUP)
        self.wait_until(lambda: len(program.events(r"celery@\S+ ready")) == 2, "the reload", 120)
        self.assertNotIn("Traceback", program.log(1000))
