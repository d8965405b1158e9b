"""The blocking client under gevent and eventlet: in each order of patching, with TLS, in gunicorn and in Celery."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.request import ProxyHandler, build_opener

from raftkv.client.sync import KVClient
from tests.functional import green_node
from tests.functional.processes import environment, free_port
from tests.support.tlsproxy import Authority, Proxy

APPLICATION = "tests.acceptance.green_application"
CALLS = 12
PARTLY = ("without threads", "without select", "without time", "only sockets")


class PatchingTests(green_node.GreenTestCase):
    """A program of its own."""

    timeout = 900

    def check_all(self, library: str, *moments: str) -> None:
        for when in ("before the import", "after the import", "after a call", *moments):
            self.check_program(library, when)

    def test_gevent(self) -> None:
        """The client works whenever and however gevent patches the process."""
        self.check_all("gevent", *PARTLY)

    def test_eventlet(self) -> None:
        """The same holds for eventlet."""
        self.check_all("eventlet", *PARTLY)

    def test_native_sleep(self) -> None:
        """The wait for a native worker, as before a fork, lets no green thread run."""
        for library, patch in (("gevent", "monkey.patch_all"), ("eventlet", "patcher.monkey_patch")):
            program = (
                f"import {library}.{patch.partition('.')[0]}; {library}.{patch}()\n"
                "from raftkv.client.sync.waiting import sleep_natively\n"
                f"{library}.spawn(print, 'green'); sleep_natively(0.05); print('native'); {library}.sleep(0.05)"
            )
            output = subprocess.check_output([sys.executable, "-c", program], env=environment(), timeout=60)
            self.assertEqual(output.split(), [b"native", b"green"])

    def test_tls(self) -> None:
        """A host name and a TLS context work, whether the context was made before or after the patch."""
        authority = Authority(self.mktemp())
        proxy = Proxy(self.node.http_port, tls=authority.server_context("localhost", "127.0.0.1"))
        self.addCleanup(proxy.close)
        self.variables = {"RAFTKV_URL": f"https://localhost:{proxy.port}", "RAFTKV_CA": os.path.abspath(authority.path)}
        for library in ("gevent", "eventlet"):
            self.check_all(library)


class ServerTests(green_node.GreenTestCase):
    """One worker process, in which all requests wait for a lock at the same time."""

    def setUp(self) -> None:
        super().setUp()
        self.variables["QUEUE_FOLDER"] = os.path.abspath(self.mktemp())
        os.mkdir(self.variables["QUEUE_FOLDER"])
        self.variables["XDG_RUNTIME_DIR"] = str(self.folder)  # for the control socket of gunicorn
        self.client = KVClient(self.node.url)
        self.addCleanup(self.client.close)
        self.lock = self.client.lock("counting", ttl=60).acquire()

    def serve(self, *arguments: str) -> None:
        with open(self.mktemp(), "wb") as log:
            server = subprocess.Popen(
                [sys.executable, "-m", *arguments], env=environment(self.variables), stdout=log, stderr=log
            )
        self.addCleanup(server.wait, 60)
        self.addCleanup(server.terminate)

    def check_counted(self) -> None:
        self.wait_until(lambda: self.client.lock_info("counting").waiting == CALLS, "all calls to wait", 60)
        self.lock.release()
        self.wait_until(lambda: self.client.get("count") == str(CALLS), "all calls to be counted")

    def check_gunicorn(self, worker: str, *options: str) -> None:
        if worker == "eventlet":  # which the newest gunicorn lacks
            folder = str(self.folder / "gunicorn")
            subprocess.run(
                [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "-t", folder, "gunicorn==23.*"], check=True
            )
            self.variables["PYTHONPATH"] = os.pathsep.join([folder, environment()["PYTHONPATH"]])
        port = free_port()
        self.serve("gunicorn", "-k", worker, "-b", f"127.0.0.1:{port}", *options, APPLICATION)

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        def get() -> bytes:
            with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}", timeout=90) as response:
                return bytes(response.read())

        self.wait_until(listens, "gunicorn to listen")
        with ThreadPoolExecutor(CALLS) as threads:
            responses = [threads.submit(get) for _ in range(CALLS)]
            self.check_counted()
        self.assertEqual([response.result() for response in responses], [b"counted"] * CALLS)

    def check_celery(self, pool: str) -> None:
        program = f"from {APPLICATION} import queue\nfor _ in range({CALLS}): queue.send_task('count')"
        subprocess.run([sys.executable, "-c", program], env=environment(self.variables), check=True)
        self.serve("celery", "-A", f"{APPLICATION}:queue", "worker", "-P", pool, "-c", str(CALLS))
        self.check_counted()

    def test_gunicorn(self) -> None:
        """A worker of gunicorn with gevent serves other requests while one waits."""
        self.check_gunicorn("gevent")

    def test_gunicorn_with_preload(self) -> None:
        """The same holds if the client was made before the fork and the patch."""
        self.check_gunicorn("gevent", "--preload")

    def test_gunicorn_with_eventlet(self) -> None:
        """The same holds with eventlet."""
        self.check_gunicorn("eventlet")

    def test_gunicorn_with_eventlet_and_preload(self) -> None:
        """And with both."""
        self.check_gunicorn("eventlet", "--preload")

    def test_celery_with_gevent(self) -> None:
        """A worker of Celery with gevent runs other tasks while one waits."""
        self.check_celery("gevent")

    def test_celery_with_eventlet(self) -> None:
        """The same holds with eventlet."""
        self.check_celery("eventlet")
