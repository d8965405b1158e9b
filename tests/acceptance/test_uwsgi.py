"""Runs the manual's Django example under the real uWSGI, which forks without Python's hooks. pip compiles it."""

import contextlib
import http.client
import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from raftkv.client.sync import KVClient
from tests.acceptance.example_programs import Program
from tests.functional.processes import ROOT, FunctionalTestCase, free_port
from tests.tools.rehearsal.machine import family

WORKERS = 4
_REPLACING = ("--max-requests=1", "--min-worker-lifetime=0", "--forkbomb-delay=0")
_REFUSAL = r"RuntimeError: raftkv: .*lazy-apps"


def options_of_manual() -> list[str]:
    """Return the options that the manual requires."""
    (sentence,) = re.findall(r"With \*\*uWSGI\*\*, set [^.]*", (ROOT / "docs/workers.md").read_text())
    return [f"--{name}" for name in re.findall(r"`([\w-]+)`", sentence)]


class UwsgiTests(FunctionalTestCase):
    """The example starts a cache at its import."""

    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        home = Path("uwsgi").resolve()  # one for all tests of a run, beside their folders
        self.uwsgi = home / "bin/uwsgi"
        if not self.uwsgi.exists():
            subprocess.run([sys.executable, "-m", "pip", "install", "-q", "-I", "--prefix", home, "uwsgi"], check=True)
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.client = KVClient(node.url, timeout=60)
        self.addCleanup(self.client.close)
        self.program = Program(self.folder / "site", {"RAFTKV_ADDRESSES": node.url})
        self.addCleanup(self.program.kill)

    def serve(self, *options: str) -> subprocess.Popen[bytes]:
        self.port = free_port()
        common = [f"--http-socket=127.0.0.1:{self.port}", f"--home={sys.prefix}", "--disable-logging"]
        return self.program.spawn([str(self.uwsgi), *common, "--module=observed_django", *options])

    def output(self) -> str:
        return (self.folder / "site/output.out").read_text()

    def page(self, _: object = None) -> tuple[int, str] | None:
        """Return the worker and its page; ``None`` if the server does not listen."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, 120)) as connection:
            try:
                connection.request("GET", "/theme")
            except ConnectionRefusedError:
                return None
            response = connection.getresponse()
            return int(response.headers["pid"]), response.read().decode()

    def test_replaced_workers(self) -> None:
        """With the manual's options, each worker serves while a key changes and workers are replaced."""
        stop = threading.Event()

        def change() -> None:
            while not stop.wait(0.02):
                self.client.increment("shop/flags/changes")

        with ThreadPoolExecutor(1 + WORKERS) as threads:
            changing = threads.submit(change)
            try:
                server = self.serve("--master", f"--processes={WORKERS}", *_REPLACING, *options_of_manual())
                self.wait_until(self.page, "uWSGI", 120)
                for value, theme in (("on", "dark"), ("off", "light")) * 2:
                    self.client.set("shop/flags/dark", value)
                    self.wait_until(lambda theme=theme: self.page()[1] == theme, "the change", 120)
                    list(threads.map(self.page, range(10)))
                # A worker ends with its first request, so one that stays has hung.
                workers = set(family(server.pid)) - {server.pid}
                self.wait_until(lambda: self.page() and not workers & set(family(server.pid)), "each worker", 120)
            finally:
                stop.set()
            changing.result()
        self.assertGreater(self.output().count("Respawned uWSGI worker"), 40)
        self.assertNotRegex(self.output(), f"{_REFUSAL}|DAMN|Traceback")

    def test_refusal(self) -> None:
        """The import fails if uWSGI would fork the client's thread without hooks, and only then."""
        for options, is_refused in (
            (["--master", "--processes=2"], True),
            (["--master"], True),
            (["--processes=2"], True),
            (["--master", "--lazy-apps", "--shared-import=django_flags"], True),
            (["--master", "--set=py-call-uwsgi-fork-hooks=false"], True),
            (["--master", "--set=py-call-uwsgi-fork-hooks=OFF"], True),
            ([], False),
            (["--master", "--lazy-apps"], False),
            (["--processes=2", "--lazy-apps"], False),
            (["--master", "--py-call-uwsgi-fork-hooks"], False),
        ):
            (self.folder / "site/output.out").write_text("")
            self.serve(*options)
            self.wait_until(lambda: re.search("WSGI app 0|spawned uWSGI", self.output()), "uWSGI", 120)
            if not is_refused:
                self.wait_until(self.page, "a page", 120)
            self.program.kill()
            self.assertEqual(bool(re.search(_REFUSAL, self.output())), is_refused, (options, self.output()))

    def test_reload(self) -> None:
        """A reload, before which the master closes the client's descriptors, logs no error."""
        server = self.serve("--master", "--py-call-uwsgi-fork-hooks")
        for starts in range(1, 5):
            self.wait_until(lambda starts=starts: self.output().count("spawned uWSGI worker") == starts, "uWSGI", 120)
            self.assertEqual(self.page()[1], "light")
            server.send_signal(signal.SIGHUP)
        self.assertNotIn("Traceback", self.program.log(1000))
