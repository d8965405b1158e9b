"""Runs the manual's jobs with Django and SQLAlchemy against a real PostgreSQL, which closes their connections."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg2
from twisted.trial.unittest import SkipTest

from tests.acceptance.example_programs import EXAMPLES, Program
from tests.acceptance.shop_account import ShopTestCase
from tests.functional.commands import run_here
from tests.functional.manual_commands import blocks
from tests.functional.processes import free_port

KEY = "shop/cleanup"
_PATIENCE_SECONDS = 120
(_HOOKS,) = blocks("jobs.md", "Where to start and stop", "python")
_ASYNC_JOB, _ALCHEMY_JOB, _PATCH = blocks("jobs.md", "Database connections", "python")
_IDLE_USER = """
INSERT INTO auth_user (username, password, first_name, last_name, email, is_superuser, is_staff, is_active, date_joined,
    last_login) VALUES ('idle', '', '', '', '', false, false, true, '2000-01-01', '2000-01-01')
"""
_MODULES = {
    "store/management/commands/run_jobs": (EXAMPLES / "run_jobs.py").read_text().replace("3600", "1"),
    "store/__init__": "",
    "django_settings": """
import os, logged

SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "urls"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "store"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None}}
""",
    "urls": "urlpatterns = []",
    "hooks": _HOOKS,
    "patching_hooks": _PATCH + _HOOKS,
    "jobs": f"""
import os
from raftkv.client.sync import KVClient
from run_jobs import deactivate_idle_users

runs = []

def job(leadership):
    if not os.path.exists("without-orm"):
        deactivate_idle_users(leadership)
    runs.append(None)

mailer = KVClient.from_env().election({KEY!r}).every(1, job)
""",
    # Its page has the ids of its connection and its transaction, before and after three runs of the job.
    "web": """
import json, time, django, jobs
from django.db import connection, connections, transaction

django.setup()
del connections["default"]  # made by the import of models; after a late patch, no request could use it

def ids():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid(), txid_current()")
        return cursor.fetchone()

def application(request, start):
    with transaction.atomic():
        before, wanted = ids(), len(jobs.runs) + 3
        while len(jobs.runs) < wanted:
            time.sleep(0.05)
        after = ids()
    start("200 OK", [])
    return [json.dumps([before, after]).encode()]
""",
    "async_job": f"""{_ASYNC_JOB}
import asyncio, django
from raftkv.client.aio import KVClient

async def main():
    async with KVClient.from_env() as client, client.election({KEY!r}).every(1, count_users):
        await asyncio.Event().wait()

django.setup()
asyncio.run(main())
""",
    "alchemy_job": f"""{_ALCHEMY_JOB}
import signal
from raftkv.client.sync import KVClient

with KVClient.from_env().election({KEY!r}).every(1, delete_expired_carts):
    signal.pause()
""",
}


class Postgres:
    """A server with a folder and a port of its own.

    :ivar variables: the environment of its clients.
    """

    def __init__(self) -> None:
        self._programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
        if self._programs is None or os.geteuid():
            raise SkipTest("needs root, and Debian's package postgresql")
        self._folder = Path(tempfile.mkdtemp())  # it does not run as root, and may have no access to the test's folder
        shutil.chown(self._folder, "postgres")
        self._port = free_port()
        self.variables = {"PGHOST": "127.0.0.1", "PGPORT": str(self._port), "PGUSER": "postgres"}
        self.variables["DATABASE_URL"] = f"postgresql+psycopg2://postgres@127.0.0.1:{self._port}"
        self._control("init", "-o", "--auth=trust --no-sync --encoding=UTF8 --no-locale")

    def start(self, idle_timeout_ms: int = 0) -> None:
        options = f"-F -h 127.0.0.1 -p {self._port} -k {self._folder} -c idle_session_timeout={idle_timeout_ms}"
        self._control("start", "--log=log", "-o", options)

    def stop(self) -> None:
        self._control("stop")

    def remove(self) -> None:
        if (self._folder / "data/postmaster.pid").exists():
            self.stop()
        shutil.rmtree(self._folder)

    def connect(self) -> Any:
        return psycopg2.connect(host="127.0.0.1", port=self._port, user="postgres", options="-c idle_session_timeout=0")

    def sql(self, statement: str) -> list[tuple[Any, ...]]:
        with closing(self.connect()) as connection, connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def _control(self, *arguments: str) -> None:
        command = [self._programs / "pg_ctl", "--silent", "--pgdata=data", *arguments]
        subprocess.run(command, cwd=self._folder, user="postgres", check=True)


class DatabaseTestCase(ShopTestCase):
    """A Django project with its tables. Its jobs run every second."""

    timeout = 600

    def setUp(self) -> None:
        super().setUp()
        self.postgres = Postgres()
        self.addCleanup(self.postgres.remove)
        self.postgres.start()
        self.modules = self.folder / "program"
        variables = {**self.variables, **self.postgres.variables, "DJANGO_SETTINGS_MODULE": "django_settings"}
        self.program = Program(self.modules, variables)
        self.addCleanup(self.program.kill)
        (self.modules / "store/management/commands").mkdir(parents=True)
        for name, text in _MODULES.items():
            (self.modules / f"{name}.py").write_text(text)
        self.assertEqual(self.start("django", "migrate").wait(_PATIENCE_SECONDS), 0, self.program.log())

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        return self.program.spawn([sys.executable, "-m", *arguments])

    def next_runs(self, count: int) -> list[str]:
        """Return the final states of the next runs that start."""
        with self.client.watch(f"{KEY}.last-run", timeout=_PATIENCE_SECONDS) as watch:
            states = (json.loads(event.record.text)["state"] for event in watch)
            next(state for state in states if state == "running")
            return [next(state for state in states if state != "running") for _ in range(count)]


class RecoveryTests(DatabaseTestCase):
    """The database closes the job's connection."""

    def check_restart(self) -> None:
        self.assertEqual(self.next_runs(1), ["succeeded"], self.program.log())
        self.postgres.stop()
        self.assertEqual(self.next_runs(1), ["failed"])
        self.postgres.start()
        self.assertEqual(self.next_runs(2), ["succeeded"] * 2, self.program.log())

    def set_idle_timeout(self) -> None:
        self.postgres.stop()
        self.postgres.start(idle_timeout_ms=500)

    def check_idle_timeout(self) -> None:
        # A stalled process can meet the timeout within a run. With a kept connection, at least every other run fails.
        self.assertGreaterEqual(self.next_runs(5).count("succeeded"), 4, self.program.log())

    def test_restart(self) -> None:
        """The management command's job fails only while the database is down."""
        self.start("django", "run_jobs")
        self.check_restart()

    def test_idle_timeout(self) -> None:
        """The management command's job works if the database closes idle connections within a period."""
        self.set_idle_timeout()
        self.start("django", "run_jobs")
        self.check_idle_timeout()

    def test_async_orm(self) -> None:
        """The job with Django's async ORM outlasts a restart and an idle timeout."""
        self.start("async_job")
        self.check_restart()
        self.set_idle_timeout()
        self.check_idle_timeout()

    def test_sqlalchemy(self) -> None:
        """The job with SQLAlchemy outlasts a restart and an idle timeout."""
        self.postgres.sql("CREATE TABLE carts (expires timestamptz)")
        self.start("alchemy_job")
        self.check_restart()
        self.set_idle_timeout()
        self.check_idle_timeout()


class HangTests(DatabaseTestCase):
    """The management command, whose job waits for a locked table."""

    def setUp(self) -> None:
        super().setUp()
        self.postgres.sql(_IDLE_USER)
        self.blocker = self.postgres.connect()
        self.addCleanup(self.blocker.close)
        self.blocker.cursor().execute("LOCK auth_user")
        self.command = self.start("django", "run_jobs")
        self.wait_for_warning(self.command)

    def wait_for_warning(self, process: subprocess.Popen[bytes]) -> None:
        line = f"the job of the election '{KEY}' has run for"
        self.wait_until(lambda: (process.pid, line) in self.program.events(line), "the warning", _PATIENCE_SECONDS)

    def operate(self, *arguments: str) -> str:
        done = run_here(self.nodes[0].data_dir, *arguments, "-a", "unix:control.sock")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def test_stop(self) -> None:
        """After SIGTERM, the command finishes its run, stores it, resigns, and exits with status 0."""
        self.command.terminate()
        self.assertRaises(subprocess.TimeoutExpired, self.command.wait, 1)
        self.blocker.close()
        self.assertEqual(self.command.wait(_PATIENCE_SECONDS), 0, self.program.log())
        self.assertEqual(self.postgres.sql("SELECT is_active FROM auth_user"), [(False,)])
        self.assertIn("succeeded", self.client.get(f"{KEY}.last-run"))
        self.assertIsNone(self.client.election(KEY).info().leader)

    def test_operator(self) -> None:
        """The manual's commands find the run, and both remedies let another process repeat it."""
        self.assertIn("running", self.operate("get", f"{KEY}.last-run"))
        self.assertRegex(self.operate("lock", "--list"), rf"elections/{KEY}.*:{self.command.pid}\b")
        second = self.start("django", "run_jobs")
        self.operate("lock", "--release", f"elections/{KEY}")
        self.wait_for_warning(second)
        second.kill()
        self.wait_for_warning(self.start("django", "run_jobs"))


class RequestTests(DatabaseTestCase):
    """A request has an open transaction while a job runs in the same worker of gunicorn."""

    def check(self, *options: str, errors: int = 0) -> None:
        address = f"127.0.0.1:{free_port()}"
        self.start("gunicorn", f"--bind={address}", "--preload", f"--timeout={_PATIENCE_SECONDS}", *options, "web")
        self.assertEqual(self.next_runs(1), ["succeeded"], self.program.log())
        with urllib.request.urlopen(f"http://{address}", timeout=_PATIENCE_SECONDS) as response:
            before, after = json.load(response)
        self.assertEqual(before, after)
        self.assertEqual(self.next_runs(1), ["succeeded"], self.program.log())
        self.assertEqual(len(self.program.events("closing Django's connections")), errors, self.program.log())

    def test_threads(self) -> None:
        """A request in another thread keeps its connection and its transaction."""
        self.check("--config=hooks.py", "--threads=2")

    def test_gevent(self) -> None:
        """A request in another greenlet keeps them."""
        self.check("--config=patching_hooks.py", "--worker-class=gevent")

    def test_late_patch(self) -> None:
        """If gevent patches too late, the job's thread sees the request's connection, and still does not close it."""
        (self.modules / "without-orm").touch()
        self.check("--config=hooks.py", "--worker-class=gevent", errors=1)
