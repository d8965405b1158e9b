"""Runs ``every`` in real servers, in each place that the manual names."""

import contextlib
import http.client
import os
import signal
import subprocess
import sys

from tests.acceptance.example_programs import Program
from tests.acceptance.shop_account import ShopTestCase
from tests.functional.manual_commands import blocks
from tests.functional.processes import free_port

KEY = "shop/report"
PERIOD_SECONDS = 15
PERIODS = 5
_PATIENCE_SECONDS = 120
_MODULES = {
    "jobs": """
import logging, os, logged
from raftkv.client.sync import KVClient

def report(leadership):
    logging.info("report completed by the first version")

job = KVClient.from_env().election("shop/report").every(int(os.environ["PERIOD"]), report)
mailer = job
""",
    "hooks": blocks("jobs.md", "Where to start and stop", "python")[0],
    "plain_site": """
def application(request, start):
    start("200 OK", [])
    return []
""",
    "asyncio_site": """
import contextlib, logging, os, logged
from fastapi import FastAPI
from raftkv.client.aio import KVClient

async def report(leadership):
    logging.info("report completed")

@contextlib.asynccontextmanager
async def lifespan(app):
    async with KVClient.from_env() as client, client.election("shop/report").every(int(os.environ["PERIOD"]), report):
        yield

app = FastAPI(lifespan=lifespan)
""",
    "blocking_lifespan": """
import contextlib
from fastapi import FastAPI
from jobs import job

@contextlib.asynccontextmanager
async def lifespan(app):
    with job:
        yield

app = FastAPI(lifespan=lifespan)
""",
    "django_settings": """
SECRET_KEY, DEBUG, ROOT_URLCONF, WSGI_APPLICATION = "test", True, __name__, "django_wsgi.application"
urlpatterns = []
""",
    "django_wsgi": """
from django.core.wsgi import get_wsgi_application
from jobs import job

application = get_wsgi_application()
job.start()
""",
    "flask_site": """
import flask, werkzeug.serving
from jobs import job

app = flask.Flask(__name__)
if werkzeug.serving.is_running_from_reloader():
    job.start()
""",
    "celery_site": """
from celery import Celery, signals
from jobs import job

app = Celery(broker="memory://")
signals.setup_logging.connect(lambda **_: None, weak=False)
signals.worker_ready.connect(lambda **_: job.start(), weak=False)
signals.worker_shutdown.connect(lambda **_: job.stop(), weak=False)
""",
    "script": """
import signal, sys, time
from jobs import job

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with job:
    time.sleep(3600)
""",
    "twisted_script": """
import logging, os, logged
from raftkv.client import KVClient
from twisted.internet import reactor

async def report(leadership):
    logging.info("report completed")

job = KVClient.from_env().election("shop/report").every(int(os.environ["PERIOD"]), report)
reactor.callWhenRunning(job.start)
reactor.addSystemEventTrigger("before", "shutdown", job.stop)
reactor.run()
""",
}


class JobTestCase(ShopTestCase):
    """A program with a periodic job."""

    timeout = 600
    period_seconds = 1

    def setUp(self) -> None:
        super().setUp()
        self.modules, self.port = self.folder / "program", free_port()
        own = {"PERIOD": str(self.period_seconds), "DJANGO_SETTINGS_MODULE": "django_settings"}
        self.program = Program(self.modules, {**self.variables, **own})
        self.addCleanup(self.program.kill)
        for name, text in _MODULES.items():
            (self.modules / f"{name}.py").write_text(text)

    def start(self, *arguments: str) -> None:
        """Run a module with arguments, in which ``{}`` stands for a free port."""
        self.server = self.program.spawn([sys.executable, "-Bm", *(each.format(self.port) for each in arguments)])

    def stop(self) -> None:
        """End the program with SIGTERM, and check that it has resigned."""
        self.server.terminate()
        self.server.wait(_PATIENCE_SECONDS)
        self.assertIsNone(self.client.election(KEY).info().leader, self.program.log())


class RateTests(JobTestCase):
    """Two workers, which gunicorn replaces after a few requests."""

    period_seconds = PERIOD_SECONDS

    def test_blocking(self) -> None:
        """The blocking client completes one run in each period."""
        self.check_rate("-c", "hooks.py", "plain_site")

    def test_asyncio(self) -> None:
        """The client for asyncio completes one run in each period."""
        # Forked workers, since those of uvicorn's own supervisor can need more than a period to start.
        self.check_rate("--preload", "-k", "uvicorn.workers.UvicornWorker", "asyncio_site:app")

    def check_rate(self, *options: str) -> None:
        """Send requests for some periods, and compare the completed runs with the stored periods."""
        first_revision = self.client.set("shop/began", "").revision
        self.start("gunicorn", "--bind=127.0.0.1:{}", "--workers=2", "--max-requests=20", *options)

        def has_run_enough() -> bool:
            connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=1)
            with contextlib.closing(connection), contextlib.suppress(OSError):  # while workers are replaced
                connection.request("GET", "/")
                connection.getresponse().read()
            record = self.client.get_record(KEY)
            return record is not None and record.version >= PERIODS

        self.wait_until(has_run_enough, "the runs", PERIODS * PERIOD_SECONDS + _PATIENCE_SECONDS)
        self.stop()
        starts = [float(text) for text in self.values(KEY, first_revision)]
        self.assertEqual(starts, [starts[0] + number * PERIOD_SECONDS for number in range(len(starts))])
        runs = len(self.program.events("report completed"))
        self.assertEqual(runs, len(starts) - 1, self.program.log())  # the first period has none
        terms = len(self.values(f"elections/{KEY}", first_revision))
        print(f"\n      {runs} runs in {len(starts)} periods, with {terms} leaders ", end="")
        self.assertGreater(terms, len(starts), "the workers were not replaced often enough")

    def values(self, key: str, first_revision: int) -> list[str]:
        """Return each value that a key has had since a revision."""
        self.client.set(key, "end")
        with self.client.watch(key, from_revision=first_revision, only="put", timeout=_PATIENCE_SECONDS) as watch:
            return list(iter(lambda: next(watch).record.text, "end"))


class PlaceTests(JobTestCase):
    """The rows of the table that says where to start and stop a job."""

    def check(self, *command: str) -> None:
        """Start a program, wait for two runs of its job, and stop it."""
        self.start(*command)
        self.wait_for_runs("report completed")
        self.stop()

    def check_reload(self, *command: str) -> None:
        """Check that a development server runs the new code after a change, and resigns at its end."""
        self.start(*command)
        self.wait_for_runs("first version", 10)  # by then, the reloader has seen the first version of the file
        jobs = self.modules / "jobs.py"
        jobs.write_text(jobs.read_text().replace("first version", "second version"))
        self.wait_for_runs("second version")
        worker, _ = self.program.events("second version")[-1]
        self.assertNotEqual(worker, self.server.pid)
        os.kill(worker, signal.SIGTERM)
        self.server.wait(_PATIENCE_SECONDS)
        self.assertIsNone(self.client.election(KEY).info().leader, self.program.log())

    def wait_for_runs(self, text: str, count: int = 2) -> None:
        self.wait_until(lambda: len(self.program.events(text)) >= count, f"runs with {text!r}", _PATIENCE_SECONDS)

    def test_lifespan(self) -> None:
        """FastAPI's lifespan starts and stops the job."""
        self.check("uvicorn", "asyncio_site:app", "--port={}")

    def test_blocking_lifespan(self) -> None:
        """The blocking client's block works in FastAPI's lifespan."""
        self.check("uvicorn", "blocking_lifespan:app", "--port={}")

    def test_preload(self) -> None:
        """gunicorn's hooks work with a preloaded application."""
        self.check("gunicorn", "-c", "hooks.py", "--bind=127.0.0.1:{}", "--workers=2", "--preload", "django_flags")

    def test_django_wsgi(self) -> None:
        """A job that ``wsgi.py`` starts ends with gunicorn's worker."""
        self.check("gunicorn", "--bind=127.0.0.1:{}", "django_wsgi")

    def test_django_reloader(self) -> None:
        """Under ``runserver``, a job that ``wsgi.py`` starts gets the new code."""
        self.check_reload("django", "runserver", "127.0.0.1:{}")

    def test_flask_reloader(self) -> None:
        """A job that only the child of Flask's reloader starts gets the new code."""
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", self.modules, "flask"], check=True)
        self.check_reload("flask", "--app=flask_site", "run", "--debug", "--port={}")

    def test_celery(self) -> None:
        """Celery's signals start and stop the job."""
        self.check("celery", "-A", "celery_site", "worker", "--concurrency=1")

    def test_script(self) -> None:
        """A script resigns if its handler for SIGTERM leaves the block."""
        self.check("script")

    def test_twisted(self) -> None:
        """Twisted's system events start and stop the job."""
        self.check("twisted_script")
