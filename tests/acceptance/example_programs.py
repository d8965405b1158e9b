"""Runs the programs of the manual with two workers each, and observes them from outside.

The examples run unchanged. Thin modules around them add the id of the process to each page and to each log line.
"""

import configparser
import contextlib
import http.client
import math
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.functional.processes import ROOT, environment, free_port
from tests.tools.rehearsal.machine import family

EXAMPLES = ROOT / "docs" / "examples"
_PAGE_SECONDS = 10  # with the start of a cache after a fork, on a busy machine
_MODULES = {
    "logged": """
import logging, os
FORMAT = "%(created)f %(process)d %(name)s %(message)s"
logging.basicConfig(filename=os.environ["EVENTS"], level=logging.INFO, format=FORMAT)
""",
    "observed_fastapi": """
import os, logged, fastapi_flags

async def app(scope, receive, send):
    async def send_with_pid(message):
        if message["type"] == "http.response.start":
            message["headers"] = [*message["headers"], (b"pid", b"%d" % os.getpid())]
        await send(message)
    await fastapi_flags.app(scope, receive, send_with_pid)
""",
    "observed_django": """
import os, logged, django_flags

def application(request, start):
    return django_flags.application(request, lambda status, head: start(status, [*head, ("pid", str(os.getpid()))]))
""",
    # A crontab fires at most once a minute, which is too rare to observe.
    "shop": """
import logging, logged
from celery import signals
from celery_schedule import app

app.conf.broker_url = "memory://"
app.conf.beat_schedule["tick"] = {"task": "shop.tick", "schedule": 1}
signals.setup_logging.connect(lambda **_: None, weak=False)
""",
    "logged_calls": """
import logging, logged

def log_increments(client_class):
    increment = client_class.increment
    client_class.increment = lambda *args, **options: logging.info("job runs") or increment(*args, **options)
    logging.info("job loaded")
""",
    "observed_job": """
from fastapi_job import KVClient, app
from logged_calls import log_increments
from raftkv.client.aio import Election

Election.every = lambda self, period, job, every=Election.every: every(self, 1, job)
log_increments(KVClient)
""",
    "observed_timer": f"""
from logged_calls import log_increments

exec(open({str(EXAMPLES / "one_timer.tac")!r}).read())
log_increments(KVClient)
""",
    # Its cleanup fails during each fault.
    "saving_job": """
import signal, sys
from logged_calls import log_increments
from raftkv.client.sync import KVClient

def work(leadership):
    try:
        while not leadership.lost:
            client.increment("shop/steps", lock=leadership)
            leadership.when_lost(1)
    finally:
        client.set(f"shop/saved/{leadership.token}", "x" * 100_000, lock=leadership, timeout=5)

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
log_increments(KVClient)
with KVClient.from_env() as client:
    client.election("shop/saver").lead(work, "")
""",
    "service": """
import dataclasses, logging, signal, sys, time, logged
from service_discovery import announce
from raftkv.client import StaleCache
from raftkv.client.sync import KVClient

client, Settings = KVClient.from_env(), dataclasses.make_dataclass("Settings", [("page_size", int, 20)])
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with client, client.settings("shop/settings/", Settings) as settings, announce(client, "shop", sys.argv[1]):
    while True:
        try:
            logging.info("page size %d", settings.current.page_size)
        except StaleCache:
            logging.info("page size -1")
        time.sleep(0.5)
""",
}


class Program:
    """The processes of one program, with a folder for their modules and logs.

    :ivar exits: the seconds that each process took to exit after :meth:`terminate`; infinite until then.
    """

    def __init__(self, folder: Path, variables: Mapping[str, str]) -> None:
        folder.mkdir()
        for name, text in _MODULES.items():
            (folder / f"{name}.py").write_text(text)
        self.name = folder.name
        self.exits: dict[int, float] = {}
        self._folder = folder
        self._events = folder / "events.out"
        self._events.touch()
        own = {"EVENTS": str(self._events), "XDG_RUNTIME_DIR": str(folder)}
        own["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._variables = environment({**variables, **own}, first_path=f"{folder}:{EXAMPLES}")
        self._processes: list[subprocess.Popen[bytes]] = []
        self._threads: list[threading.Thread] = []
        self._ended = threading.Event()

    def spawn(self, command: Sequence[str]) -> subprocess.Popen[bytes]:
        with (self._folder / "output.out").open("ab") as log:
            process = subprocess.Popen(
                command, cwd=self._folder, env=self._variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._processes.append(process)
        return process

    def terminate(self, pid: int) -> None:
        """Send SIGTERM, and measure the time until the exit, without the time that the process waited for a core."""

        def queued_seconds() -> float:
            return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9

        def measure() -> None:
            queued = 0.0
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                while ") Z " not in Path(f"/proc/{pid}/stat").read_text() and not self._ended.wait(0.05):
                    queued = queued_seconds() - queued_before
            self.exits[pid] = time.monotonic() - began - queued

        self.exits[pid] = math.inf
        began, queued_before = time.monotonic(), queued_seconds()
        os.kill(pid, signal.SIGTERM)
        self._in_background(measure)

    def events(self, pattern: str, since: float = 0) -> list[tuple[int, str]]:
        """Return the process and the matching text of each log line after a Unix time."""
        lines = re.findall(rf"^([\d.]+) (\d+) .*?({pattern})", self._events.read_text(), re.MULTILINE)
        return [(int(pid), text) for when, pid, text in lines if float(when) > since]

    def log(self, lines: int = 15) -> str:
        """Return the end of its logs, for the message of a failure."""
        files = (self._folder / "output.out", self._events)
        return "\n".join([f"--- {self.name}", *(line for f in files for line in f.read_text().splitlines()[-lines:])])

    def kill(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()
        for process in self._processes:
            for pid in list(family(process.pid)) if process.poll() is None else ():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()

    def _in_background(self, function, *arguments) -> None:
        self._threads.append(threading.Thread(target=function, args=arguments))
        self._threads[-1].start()


class Site(Program):
    """A web server, and a visitor who keeps reading its page ``/theme``.

    :ivar failures: of all requests since the first page.
    """

    def serve_fastapi(self) -> None:
        # Long enough for a start on a busy machine. uvicorn may take as long to notice the end of a worker.
        patience = "--timeout-worker-healthcheck=20"
        self._serve("uvicorn", "observed_fastapi:app", "--port={}", "--no-access-log", patience)

    def serve_django(self, *options: str) -> None:
        hooks = f"--config={EXAMPLES / 'gunicorn_hooks.py'}"
        self._serve("gunicorn", hooks, "--bind=127.0.0.1:{}", *options, "observed_django:application")

    def pages(self) -> dict[int, str]:
        """Return the last page of each worker that is still running."""
        running = set(family(self.server.pid))
        return {pid: page for pid, page in self._pages.copy().items() if pid in running}

    def _serve(self, *command: str) -> None:
        self._port = free_port()
        self._pages: dict[int, str] = {}
        self.failures: list[str] = []
        self.server = self.spawn([sys.executable, "-m", *(each.format(self._port) for each in command), "--workers=2"])
        self._in_background(self._visit)

    def _visit(self) -> None:
        while not self._ended.wait(0.1):
            try:
                try:
                    self._read_page()
                except ConnectionResetError:  # uvicorn's worker closes a new connection if it ends just then
                    self._read_page()
            except (OSError, http.client.HTTPException) as error:
                self.failures += [f"{time.time():.1f} {error!r}"] * bool(self._pages)

    def _read_page(self) -> None:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, _PAGE_SECONDS)) as connection:
            connection.request("GET", "/theme")
            response = connection.getresponse()
            if response.status != 200:
                raise http.client.HTTPException(response.status)
            self._pages[int(response.headers["pid"])] = response.read().decode().strip('"')


class Job(Program):
    """Two processes, of which the leader of the election ``shop/NAME`` runs a job every second."""

    RUN = "job runs"

    def start(self, *command: str) -> None:
        self._command = command
        self.replenish()

    def workers(self) -> list[int]:
        """Return the processes that have not got SIGTERM."""
        return [process.pid for process in self._processes if process.pid not in self.exits]

    def replenish(self) -> None:
        """Replace the processes that have got SIGTERM, but none that has ended by itself."""
        while len(self.workers()) < 2:
            self.spawn(self._command)

    def is_loaded(self) -> bool:
        return {pid for pid, _ in self.events("job loaded")} >= set(self.workers())

    def terminate_leader(self) -> int:
        """Send SIGTERM to the process that has run the job last, and return it."""
        pid, _ = self.events(self.RUN)[-1]
        self.terminate(pid)
        return pid


class Beat(Program):
    """Celery beat on two machines. Threads take the part of systemd, and follow the unit in the manual."""

    def start(self) -> None:
        unit = configparser.ConfigParser()
        unit.read_string(re.findall(r"(?s)```ini\n(.*?)```", (ROOT / "docs/examples.md").read_text())[0])
        assert (unit["Service"]["Restart"], unit["Unit"]["StartLimitIntervalSec"]) == ("always", "0")
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        for machine in "ab":
            self._in_background(self._supervise, machine, unit["Service"])

    def restart(self) -> None:
        """End the command whose beat has sent the last task, or else any."""
        sender, _ = self.events("Sending due task")[-1]
        max(self._running.values(), key=lambda process: sender in family(process.pid)).terminate()

    def _supervise(self, machine: str, service: Mapping[str, str]) -> None:
        while not self._ended.is_set():
            process = self._running[machine] = self.spawn(shlex.split(service["ExecStart"]))
            while process.poll() is None and not self._ended.wait(0.1):
                pass
            self._ended.wait(float(service["RestartSec"]))


class Service(Program):
    """Two servers that announce themselves and follow typed settings, and one under ``raftkv service run``.

    :ivar servers: by the port that they announce, the oldest first.
    """

    COMMAND_PORT = 1

    def start(self) -> None:
        self.servers: dict[int, subprocess.Popen[bytes]] = {}
        self.spawn(["raftkv", "service", "run", "shop", f"--address=web:{self.COMMAND_PORT}", "--", "sleep", "3600"])
        for _ in range(2):
            self._add_server()

    def restart(self) -> None:
        """Replace the oldest server."""
        self.servers.pop(min(self.servers)).terminate()
        self._add_server()

    def page_sizes(self) -> list[int | None]:
        """Return the setting that each server has logged last: -1 without one, and ``None`` unless it runs."""
        last = {pid: int(text.split()[-1]) for pid, text in self.events(r"page size -?\d+")}
        return [last.get(server.pid) if server.poll() is None else None for server in self.servers.values()]

    def _add_server(self) -> None:
        port = max(self.servers, default=self.COMMAND_PORT) + 1
        self.servers[port] = self.spawn([sys.executable, "service.py", f"web:{port}"])
