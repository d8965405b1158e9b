"""Real programs whose background work starts under a lock, or in a job."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import urllib.request
from urllib.error import HTTPError

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase
from tests.functional.processes import ROOT, free_port

_SITE = """
from celery import Celery
from raftkv.client.sync import KVClient

client = KVClient.from_env()
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = dict.fromkeys(["data_folder_in", "data_folder_out", "control_folder"], "queue")

@app.task
def count():
    client.increment("tasks")

def application(request, start):
    client.increment("pages")
    count.delay()
    start("200 OK", [])
    return [b"ok"]
"""
_DEPLOY = """
set -e
mkdir queue
"$0" -m gunicorn --daemon --pid web.pid --bind 127.0.0.1:$1 --max-requests 2 --error-logfile web.log shop:application
"$0" -m celery -A shop worker --detach --pidfile tasks.pid -c 1 --max-tasks-per-child 2 --logfile tasks.log
until [ -e tested ]; do sleep 0.1; done
"""
_POOL = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from raftkv.client.sync import KVClient

client = KVClient.from_env()

def render(fence):
    client.increment("reports", lock=fence)

if __name__ == "__main__":
    with ProcessPoolExecutor(2, multiprocessing.get_context(METHOD)) as pool:
        for day in range(3):
            with client.lock("reports") as lock:
                list(pool.map(render, [None, None, lock.fence]))
        pool.submit(render, None).result()
        print(client.get("reports"), type(pool.submit(render, lock.fence).exception()).__name__)
"""
_SCHEDULER = """
import asyncio
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from raftkv.client.aio import KVClient

async def main():
    async def beat():
        try:
            await client.increment("beats")
            outcomes.put_nowait("written")
        except Exception as error:
            outcomes.put_nowait(type(error).__name__)

    async def job(leadership):
        if not tokens:
            scheduler.add_job(asyncio.sleep, args=[0])
        tokens.append(leadership.token)

    outcomes, tokens, scheduler = asyncio.Queue(), [], AsyncIOScheduler()
    async with KVClient.from_env() as client:
        scheduler.add_job(beat, "interval", seconds=0.2, misfire_grace_time=None)
        scheduler.start()
        async with client.election("e").every(1, job):
            while len(tokens) < 2:
                await asyncio.sleep(0.05)
            await client.unlock("elections/e")
            while len(set(tokens)) < 2:
                await asyncio.sleep(0.05)
            print(*{await outcomes.get() for _ in range(outcomes.qsize() + 3)})
        scheduler.shutdown()

asyncio.run(main())
"""
_TIMER = """
import asyncio
from twisted.internet import asyncioreactor

loop = asyncio.new_event_loop()
asyncio.set_event_loop(loop)
asyncioreactor.install(loop)
from twisted.internet import reactor, task
from raftkv.client.aio import KVClient

async def job(leadership):
    await task.deferLater(reactor, 0.01).asFuture(loop)
    await leadership.resign()

async def main():
    writes = []
    async with KVClient.from_env() as client:
        timer = task.LoopingCall(lambda: writes.append(loop.create_task(client.increment("beats"))))
        timer.start(0.25)
        await client.election("e").lead(job)
        wanted = len(writes) + 4
        while len(writes) < wanted:
            await asyncio.sleep(0.05)
        timer.stop()
        print(*{type(each).__name__ for each in await asyncio.gather(*writes, return_exceptions=True)})

loop.create_task(main()).add_done_callback(lambda _: reactor.stop())
reactor.run()
"""
_API = """
from fastapi import Depends, FastAPI
from raftkv.client import aio, sync

app, aio_client, blocking = FastAPI(), aio.KVClient.from_env(), sync.KVClient.from_env()

def plain():
    with blocking.lock("stock"):
        yield

@app.get("/plain", dependencies=[Depends(plain)])
def order():
    blocking.set("stock", "plain")

{guide}

@app.get("/late", dependencies=[Depends(locked)])
async def late():
    await aio_client.unlock("stock")
    await aio_client.set("stock", "late")
"""
_REPORTS = """
import os, sys
from dataclasses import dataclass
from raftkv.client.sync import KVClient

@dataclass
class Settings:
    batch_size: int = 10

client = KVClient.from_env()
settings = client.settings("shop/", Settings, start_within=None).start()
print("started", flush=True)
sys.stdin.readline()
client.election("daily").every(86400, lambda _: client.set("report", str(settings.current.batch_size))).start()
sys.stdin.readline()
"""


class InheritedFenceTests(CommandTestCase):
    """Each program runs against one node."""

    timeout = 600

    def setUp(self) -> None:
        super().setUp()
        self.start_node()
        self.client = self.enterContext(KVClient(self.nodes[0].url, timeout=60))
        self.port = free_port()

    def output_of(self, program: str) -> str:
        done = self.raftkv("-c", program, command=[sys.executable])
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def page(self, path: str = "/") -> int | None:
        """Return the status; ``None`` if the server does not listen."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}{path}", timeout=60) as response:
                return response.status
        except HTTPError as error:
            return error.code
        except OSError:
            return None

    def stop_daemons(self) -> None:
        (self.folder / "tested").touch()
        for file in self.folder.glob("*.pid"):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(os.getpgid(int(file.read_text())), signal.SIGKILL)

    def test_deploy(self) -> None:
        """gunicorn and Celery write after the script that has started them, also when their workers are replaced."""
        (self.folder / "shop.py").write_text(_SITE)
        self.addCleanup(self.stop_daemons)
        deploy = self.spawn("lock", "deploy", "--ttl=120", "--", "sh", "-c", _DEPLOY, sys.executable, str(self.port))
        self.wait_until(lambda: self.page() == 200, "the site", 120)
        self.wait_until(lambda: self.client.get("tasks"), "the first task", 120)
        (self.folder / "tested").touch()
        self.assertEqual(deploy.wait(120), 0)
        self.assertEqual([self.page() for _ in range(5)], [200] * 5)
        self.wait_until(lambda: self.client.get("tasks") == "6", "all tasks", 120)

    def test_process_pool(self) -> None:
        """A pool that has forked in a block works in later blocks and outside. A write with ``lock=`` is fenced."""
        self.assertEqual(self.output_of(_POOL.replace("METHOD", '"fork"')), "10 LockNotHeld\n")

    def test_default_process_pool(self) -> None:
        """With Python's default start method, a child takes ``lock.fence``, and a stale one is refused."""
        program = self.folder / "pool.py"  # which the children import
        program.write_text(_POOL.replace("METHOD", "None"))
        done = self.raftkv(str(program), command=[sys.executable])
        self.assertEqual(done.stdout, "10 LockNotHeld\n", done.stderr)

    def test_apscheduler(self) -> None:
        """A heartbeat goes on in a later term, although the scheduler's timer has the context of a job."""
        self.assertEqual(self.output_of(_SCHEDULER), "written\n")

    def test_reactor_for_asyncio(self) -> None:
        """A ``LoopingCall`` writes with the client for asyncio after a job's leadership has ended."""
        self.assertEqual(self.output_of(_TIMER), "Counter\n")

    def test_fastapi(self) -> None:
        """A plain dependency is logged once, and the guide's dependency fences its endpoint."""
        (guide,) = re.findall(r"(?s)(async def locked.*?)```", (ROOT / "docs/async-clients.md").read_text())
        (self.folder / "api.py").write_text(_API.format(guide=guide))
        server = self.spawn("-m", "uvicorn", "api:app", f"--port={self.port}", command=[sys.executable])
        self.wait_until(lambda: self.page("/late"), "the server", 120)
        self.assertIsNone(self.client.get("stock"))
        self.assertEqual([self.page("/plain") for _ in range(3)], [200] * 3)
        server.terminate()
        before, after = server.stdout.read().split("its writes are fenced only if they pass lock=")
        self.assertIn("LockNotHeld", before)
        self.assertIn("GET /plain", after)

    def test_run_after_a_typo(self) -> None:
        """A worker that has started after a typo leaves its run to one that has the settings."""

        def worker() -> subprocess.Popen[str]:
            process = self.spawn("-c", _REPORTS, command=[sys.executable], stdin=subprocess.PIPE)
            self.wait_until(lambda: process.stdout.readline() == "started\n", "the worker", 120)
            return process

        self.client.set("daily", "0")
        old = worker()
        self.client.set("shop/batch_size", "5O")
        print(file=worker().stdin, flush=True)
        self.wait_until(lambda: "StaleCache" in (self.client.get("daily.last-run") or ""), "the failure", 120)
        print(file=old.stdin, flush=True)
        self.wait_until(lambda: self.client.get("report") == "10", "the run", 120)
