"""Runs ``every`` and ``settings`` in web servers that replace their workers, while the cluster's leader is killed.

The workers have the manual's account ``shop``, in a namespace. Each test counts runs and failed requests.
"""

import contextlib
import http.client
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable

from raftkv.client.sync import KVClient
from tests.acceptance.example_programs import Program
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import run_here
from tests.functional.manual_commands import blocks, shop_account
from tests.functional.processes import free_port

PERIOD_SECONDS = 3
_PATIENCE_SECONDS = 180
_MODULES = {
    "hooks": blocks("jobs.md", "Where to start and stop", "python")[0],
    "runs": f"""
import logging, logged

PERIOD = {PERIOD_SECONDS}

def send_mail(page_size):
    logging.info("run for %s", page_size)
    raise ConnectionError("no mail server")
""",
    "jobs": """
import dataclasses, runs
from raftkv.client.sync import KVClient

@dataclasses.dataclass(frozen=True)
class Settings:
    page_size: int = 20
    dark: bool = False

client = KVClient.from_env()
settings = client.settings("shop/settings/", Settings).start()
mailer = client.election("shop/mailer").every(runs.PERIOD, lambda _: runs.send_mail(settings.current.page_size))
""",
    "django_site": """
import os, django.conf, django.core.wsgi, django.http, django.urls
from jobs import settings

def page(request):
    return django.http.JsonResponse([os.getpid(), settings.current.page_size, settings.current.dark], safe=False)

urlpatterns = [django.urls.path("", page)]
django.conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
application = django.core.wsgi.get_wsgi_application()
""",
    "fastapi_site": """
import contextlib, os, fastapi, pydantic, runs
from raftkv.client.aio import KVClient

class Settings(pydantic.BaseModel):
    page_size: int = 20
    dark: bool = False

async def send_mail(leadership):
    runs.send_mail(app.state.settings.current.page_size)

@contextlib.asynccontextmanager
async def lifespan(app):
    async with (
        KVClient.from_env() as client,
        client.settings("shop/settings/", Settings) as app.state.settings,
        client.election("shop/mailer").every(runs.PERIOD, send_mail),
    ):
        yield

app = fastapi.FastAPI(lifespan=lifespan)

@app.get("/")
async def page():
    return [os.getpid(), app.state.settings.current.page_size, app.state.settings.current.dark]
""",
}


class WebWorkerTests(ClosedNodeTestCase):
    """Two workers with a job that always fails, and a visitor."""

    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        first = self.make_cluster(3, tls=True, electionTimeout=1, heartbeatInterval=0.1)[0]
        guide = shop_account()
        for command in ("namespace add shop", f"{guide[0]} --namespace shop", *guide[1:]):
            done = run_here(first.data_dir, *command.split(), "-a", "unix:control.sock")
            self.assertEqual(done.returncode, 0, done.stderr)
        self.close_cluster()
        addresses, token = ",".join(node.url for node in self.nodes), done.stdout.strip()
        self.client = KVClient(addresses, ca=self.certs.authority_path, token=token, namespace="shop", timeout=60)
        self.addCleanup(self.client.close)
        variables = {"RAFTKV_ADDRESSES": addresses, "RAFTKV_TOKEN": token, "RAFTKV_NAMESPACE": "shop"}
        variables["RAFTKV_CA"] = str(self.certs.authority_path)
        self.program = Program(self.folder / "site", variables)
        self.addCleanup(self.program.kill)
        for name, text in _MODULES.items():
            (self.folder / "site" / f"{name}.py").write_text(text)
        self.port = free_port()
        self.pages: list[tuple[int, int, bool]] = []  # process, page size, and whether it is dark
        self.failures: list[str] = []

    def test_gunicorn(self) -> None:
        """Preloaded workers follow changes, and inherit the last valid value."""
        options = ("--preload", "--max-requests=15", "--max-requests-jitter=10", "-c", "hooks.py")
        self.check(lambda: None, "gunicorn", f"--bind=127.0.0.1:{self.port}", *options, "django_site")

    def test_first_value_is_mistyped(self) -> None:
        """A running worker serves the default, and logs that its successors will fail, as they then do."""
        self.program.spawn([sys.executable, "-Bm", "gunicorn", f"--bind=127.0.0.1:{self.port}", "django_site"])
        self.visit_until(lambda pages: pages, "a worker")
        self.client.set("shop/settings/page_size", "5O")
        self.wait_until(lambda: self.program.events("new workers will fail .*'shop/settings/page_size'"), "the error")
        self.client.set("shop/settings/dark", "on")
        self.visit_until(lambda pages: (20, True) in [page[1:] for page in pages], "the default")
        self.assertEqual(self.failures, [])
        os.kill(self.pages[-1][0], signal.SIGTERM)
        self.visit_until(lambda _: any("500" in failure for failure in self.failures), "a failing successor")
        self.client.set("shop/settings/page_size", "50")
        self.visit_until(lambda pages: 50 in [size for _, size, _ in pages], "the correction")

    def test_uvicorn(self) -> None:
        """A worker that starts after a mistyped value takes the last valid one from the history."""

        def replace_worker() -> None:
            pid = self.pages[-1][0]
            os.kill(pid, signal.SIGTERM)
            # uvicorn closes a new connection if it ends just then.
            self.wait_until(lambda: f"Finished server process [{pid}]" in self.program.log(200), "its end", 120)

        options = (f"--port={self.port}", "--no-access-log", "--timeout-worker-healthcheck=60")
        self.check(replace_worker, "uvicorn", *options, "fastapi_site:app")

    def check(self, replace_worker: Callable[[], None], *command: str) -> None:
        """Change a setting, mistype it, kill the leader, and correct the setting."""
        began = self.client.set("shop/settings/page_size", "50").revision
        server = self.program.spawn([sys.executable, "-Bm", *command, "--workers=2"])
        self.visit_until(lambda pages: len({pid for pid, size, _ in pages if size == 50}) >= 2, "two workers")
        self.change("page_size", "77", (77, False))

        self.client.set("shop/settings/page_size", "5O")
        self.change("dark", "on", (77, True))
        old, typo = {pid for pid, _, _ in self.pages}, len(self.pages)
        replace_worker()
        self.visit_until(lambda pages: {pid for pid, _, _ in pages} - old, "a new worker")
        self.visit_for_runs(3)

        self.wait_until(
            lambda: [node for node in self.nodes if node.control("GET", "/v1/status").json["role"] == "leader"],
            "a leader",
        )[0].kill()
        self.visit_for_runs(4)
        self.assertEqual({size for _, size, _ in self.pages[typo:]}, {77})
        self.change("page_size", "60", (60, True))
        self.visit_for_runs(2)
        server.terminate()
        server.wait(_PATIENCE_SECONDS)

        self.assertEqual(self.failures, [], self.program.log())
        self.assertIsNone(self.client.election("shop/mailer").info().leader)
        warnings = Counter(pid for pid, _ in self.program.events("'shop/settings/page_size' is ignored"))
        self.assertEqual(set(warnings.values()), {1})
        self.assertEqual(self.program.events("5O"), [])
        self.check_runs(began)

    def check_runs(self, first_revision: int) -> None:
        """Each stored period but the first had one run, which was logged as a failure."""
        self.client.set("shop/mailer", "end")
        with self.client.watch("shop/mailer", from_revision=first_revision, timeout=_PATIENCE_SECONDS) as watch:
            starts = [float(text) for text in iter(lambda: next(watch).record.text, "end")]
        runs = self.program.events("run for")
        self.assertEqual(starts, sorted(set(starts)))
        # The manual allows a repeat if the leadership ends, which a stalled machine can cause.
        repeats = len(self.program.events("has lost its leadership|campaigns again after a pause"))
        self.assertIn(len(runs) - len(starts[1:]), range(repeats + 1), self.program.log(40))
        self.assertEqual(len(self.program.events("the job of the election 'shop/mailer' failed")), len(runs))
        periods, workers = (starts[-1] - starts[0]) / PERIOD_SECONDS, {pid for pid, _, _ in self.pages}
        self.assertGreater(len(runs), periods / 2)
        print(
            f"\n      {len(runs)} runs in {periods:.0f} periods, {repeats} lost terms; "
            f"{len(self.failures)} of {len(self.pages)} requests to {len(workers)} workers failed ",
            end="",
        )

    def change(self, key: str, value: str, page: tuple[int, bool]) -> None:
        """Write a setting, and wait until two workers show it."""
        self.client.set(f"shop/settings/{key}", value)
        self.visit_until(lambda pages: len({each[0] for each in pages if each[1:] == page}) >= 2, f"the page {page}")

    def visit_for_runs(self, count: int) -> None:
        wanted = len(self.program.events("run for")) + count
        self.visit_until(lambda _: len(self.program.events("run for")) >= wanted, f"{count} runs")

    def visit_until(self, condition: Callable[[list[tuple[int, int, bool]]], object], what: str) -> None:
        """Request pages until a condition holds for the new ones. Failures count from the first page on."""
        first, deadline = len(self.pages), time.monotonic() + _PATIENCE_SECONDS
        while not condition(self.pages[first:]):
            self.assertLess(time.monotonic(), deadline, f"waited in vain for {what}\n{self.program.log(40)}")
            try:
                with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, 60)) as connection:
                    connection.request("GET", "/")
                    response = connection.getresponse()
                    if response.status != 200:
                        raise http.client.HTTPException(response.status)
                    self.pages.append(tuple(json.load(response)))
            except (OSError, http.client.HTTPException) as error:
                self.failures += [repr(error)] * bool(self.pages)
            time.sleep(0.05)
