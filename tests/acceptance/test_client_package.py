"""The distribution ``raftkv-client`` in environments of its own, and the manual's examples for frameworks."""

import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from raftkv import __version__
from raftkv.testing import LocalCluster
from tests.functional.example_suite import SUITE, counted_requests
from tests.functional.processes import ROOT, FunctionalTestCase, free_port

EXAMPLES = ROOT / "docs" / "examples"
CLIENT = "deploy/raftkv-client"
PROGRAM = """
import asyncio, raftkv.client.aio, raftkv.client.sync
raftkv.client.sync.KVClient.from_env().set("k", "v")
print(asyncio.run(raftkv.client.aio.KVClient.from_env().get("k")))
"""
TWISTED_PROGRAM = """
from twisted.internet.task import react
from raftkv.client import KVClient
import raftkv.common.discovery.dns_source
react(lambda _: KVClient.from_env().get("k").addCallback(print))
"""
APPLICATION = """
[project]
name = "application"
version = "1"
requires-python = ">=3.14"
dependencies = ["raftkv-client"]
[dependency-groups]
dev = ["pytest"]
[tool.uv.sources]
raftkv-client = {path = "raftkv/deploy/raftkv-client"}
"""
APPLICATION_TEST = """
import pytest

@pytest.mark.parametrize("raftkv_cluster", [3], indirect=True)
def test_failover(raftkv_cluster):
    print(type(raftkv_cluster).__name__)
    client = raftkv_cluster.client(timeout=60)
    client.set("k", "v")
    first = raftkv_cluster.leader()
    first.kill()
    second = raftkv_cluster.leader()
    assert second is not first and second.address in raftkv_cluster.addresses
    first.start()
    second.kill()
    assert client.get("k") == "v"
"""
JOB_AND_SETTINGS_TEST = """
import dataclasses, queue
from raftkv.client.sync import KVClient

@dataclasses.dataclass(frozen=True)
class Settings:
    page_size: int = 20

def test_job(raftkv_env):
    client, sizes = KVClient.from_env(), queue.Queue()
    client.set("shop/mailer", "0")
    with client, client.settings("shop/settings/", Settings) as settings:
        settings.wait_for(raftkv_env.client().set("shop/settings/page_size", "50").revision)
        with client.election("shop/mailer").every(3600, lambda leadership: sizes.put(settings.current.page_size)):
            assert sizes.get(timeout=60) == 50
        assert client.get("shop/mailer") != "0"
"""
SERVER_LIBRARY = re.compile(rb"import (orjson|h11)")
NATIVE_IMPORT = "from raftkv.client import NativeClient"
PYTEST_WITH_NODE = ("-Bm", "pytest", "-c", os.devnull, "--rootdir=.", "-oraftkv_session=true")
UV = (sys.executable, "-m", "uv")


class ClientPackageTests(FunctionalTestCase):
    """A copy of the source, and an empty environment outside it."""

    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        self.source = self.folder / "raftkv"
        unwanted = shutil.ignore_patterns(".*", "_trial_temp*", "data", "*.egg-info", "build", "tests", "__pycache__")
        shutil.copytree(ROOT, self.source, ignore=unwanted)
        self.addCleanup(shutil.rmtree, self.folder / "venv")
        self.python = str(self.folder / "venv" / "bin" / "python")
        self.variables = {**os.environ, "PYTHONPATH": ""}
        self.call(sys.executable, "-m", "venv", "venv")

    def call(self, *command: str, status: int = 0) -> str:
        """Run a command; return its output, and its errors too if it is expected to fail."""
        done = subprocess.run(command, cwd=self.folder, env=self.variables, capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, status, done.stdout[-5000:] + done.stderr[-5000:])
        return done.stdout + done.stderr if status else done.stdout

    def pip(self, *arguments: str) -> str:
        return self.call(self.python, "-m", "pip", *arguments)

    def follow(self, page: str, command: str, *further: str) -> str:
        """Run a command for pip or uv that a page of the manual has."""
        self.assertIn(f"`{command}`", (ROOT / "docs" / page).read_text())
        tool, *arguments = *command.split(), *further
        return self.pip(*arguments) if tool == "pip" else self.call(*UV, *arguments)

    def start(self, size: int) -> None:
        nodes = self.make_cluster(size)
        self.variables["RAFTKV_ADDRESSES"] = " ".join(f"127.0.0.1:{node.http_port}" for node in nodes)

    def test_wheel(self) -> None:
        """The wheel needs two packages. Extras add Twisted and DNS, and what is missing is named."""
        self.start(1)
        self.pip("wheel", "--no-deps", "--wheel-dir=wheels", str(self.source / CLIENT))
        (wheel,) = (self.folder / "wheels").iterdir()
        self.pip("install", str(wheel))
        installed = [line.partition("==")[0].split()[0] for line in self.pip("freeze").splitlines()]
        self.assertEqual(installed, ["httptools", "msgspec", "raftkv-client"])
        with zipfile.ZipFile(wheel) as packed:
            importers = [name for name in packed.namelist() if SERVER_LIBRARY.search(packed.read(name))]
        self.assertEqual(importers, [])
        self.assertEqual(self.call(self.python, "-c", PROGRAM), "v\n")
        example = (ROOT / CLIENT / "README.md").read_text().partition("```python")[2].partition("```")[0]
        example = example.replace("localhost:8080", self.variables["RAFTKV_ADDRESSES"])
        self.assertEqual(self.call(self.python, "-c", example), "hello\n")
        for name, advice in (("KVClient", "raftkv-client[twisted]"), ("NativeClient", "the distribution raftkv")):
            self.assertIn(advice, self.call(self.python, "-c", f"from raftkv.client import {name}", status=1))
        self.pip("install", f"{wheel}[twisted,dns]")
        self.assertEqual(self.call(self.python, "-c", TWISTED_PROGRAM), "v\n")

    def test_archives(self) -> None:
        """With uv and with pip, the source archive of each distribution gives its wheel. All have the licence."""
        for name, project in (("whole", self.source), ("client", self.source / CLIENT)):
            built = self.folder / name
            self.call(*UV, "build", f"--python={sys.executable}", f"--out-dir={built}/uv", str(project))
            (archive,) = built.glob("uv/*.tar.gz")
            with tarfile.open(archive) as packed:
                self.assertIn(archive.name.replace(".tar.gz", "/LICENSE"), packed.getnames())
            for how, source in (("archive", archive), ("checkout", project)):
                self.pip("wheel", "--no-deps", f"--wheel-dir={built}/{how}", str(source))
            wheels = [self.enterContext(zipfile.ZipFile(path)) for path in built.glob("*/*.whl")]
            names = set(wheels[0].namelist())
            self.assertEqual([set(wheel.namelist()) for wheel in wheels], [names] * 3)
            self.assertLessEqual({"raftkv/client/sync/client.py", "raftkv/py.typed"}, names)
            (licence,) = (each for each in names if each.endswith("/LICENSE"))
            self.assertEqual(wheels[0].read(licence), (ROOT / "LICENSE").read_bytes())
        self.assertFalse((self.source / "deploy" / "raftkv").exists())

    def test_application(self) -> None:
        """An application's tests get a cluster from the command, and it works without its development group."""
        (self.folder / "pyproject.toml").write_text(APPLICATION)
        (self.folder / "test_it.py").write_text(APPLICATION_TEST)
        self.variables |= {"UV_PROJECT_ENVIRONMENT": str(self.folder / "venv"), "PATH": os.defpath}
        self.call(*UV, "sync")
        pytest = (self.python, "-m", "pytest", "-s", "test_it.py")
        self.assertIn("raftkv is not on the path; install it", self.call(*pytest, status=1))
        self.variables["PATH"] += f":{Path(sys.executable).parent}"
        self.assertIn("ProcessCluster", self.call(*pytest))
        self.call(
            self.python, "-Bm", "pytest", "-pno:cacheprovider", "-c", os.devnull, str(EXAMPLES / "test_counters.py")
        )
        self.call(*UV, "sync", "--no-dev")
        self.start(1)
        self.assertEqual(self.call(self.python, "-c", PROGRAM), "v\n")

        # The manual's remedy for an application that had raftkv in that group.
        self.call(*UV, "add", "--dev", "--no-workspace", "--no-editable", "./raftkv")
        self.assertIn("LocalCluster", self.call(*pytest))
        self.call(*UV, "remove", "--dev", "raftkv")
        self.assertIn("ModuleNotFoundError", self.call(self.python, "-c", PROGRAM, status=1))
        self.follow("testing.md", "uv sync --reinstall-package raftkv-client")
        self.assertEqual(self.call(self.python, "-c", PROGRAM), "v\n")

    def test_advice_for_uv(self) -> None:
        """Tests get ``raftkv_store`` without a change of the environment, and raftkv can replace the client."""
        (self.folder / "pyproject.toml").write_text(APPLICATION)
        for name in ("counters.py", "test_expiry.py"):
            shutil.copy(EXAMPLES / name, self.folder)
        self.variables["UV_PROJECT_ENVIRONMENT"] = str(self.folder / "venv")
        self.assertIn(
            "1 passed", self.follow("testing.md", "uv run --with ./raftkv python -m pytest", "test_expiry.py")
        )
        self.assertIn("uninstall raftkv-client first", self.call(self.python, "-c", NATIVE_IMPORT, status=1))
        self.follow("testing.md", "uv remove raftkv-client")
        self.follow("testing.md", "uv add --no-workspace ./raftkv")
        self.call(self.python, "-c", NATIVE_IMPORT)

    def test_advice_for_pip(self) -> None:
        """A client that the removal of raftkv has broken can be repaired, and raftkv can replace it."""
        self.pip("install", str(self.source / CLIENT), str(self.source))
        self.pip("uninstall", "--yes", "raftkv")
        self.call(self.python, "-c", "from raftkv.client.sync import KVClient", status=1)
        self.follow("testing.md", f"pip install --force-reinstall --no-deps ./raftkv/{CLIENT}")
        self.call(self.python, "-c", "from raftkv.client.sync import KVClient")
        self.assertIn("uninstall raftkv-client first", self.call(self.python, "-c", NATIVE_IMPORT, status=1))
        self.follow("testing.md", "pip uninstall raftkv-client", "--yes")
        self.follow("testing.md", "pip install ./raftkv")
        self.call(self.python, "-c", NATIVE_IMPORT)

    def test_job_and_settings(self) -> None:
        """``every`` and ``settings`` need only the client, and work in a test with ``raftkv_env``."""
        self.pip("install", str(self.source / CLIENT), "pytest")
        (self.folder / "test_it.py").write_text(JOB_AND_SETTINGS_TEST)
        self.variables["PATH"] = f"{os.defpath}:{Path(sys.executable).parent}"
        self.assertIn("1 passed", self.call(self.python, *PYTEST_WITH_NODE, "test_it.py"))

    def test_examples_with_xdist(self) -> None:
        """The manual's examples pass in the workers of pytest-xdist, and the real cluster receives no request."""
        self.pip("install", str(self.source / CLIENT), "pytest-xdist", "fastapi", "httpx2", "django", "celery")
        for name, text in SUITE.items():
            (self.folder / f"{name}.py").write_text(text)
        real = self.enterContext(LocalCluster()).addresses[0]
        before = counted_requests(real)
        self.variables |= {"PATH": os.defpath, "PYTHONPATH": str(EXAMPLES), "RAFTKV_ADDRESSES": real}
        self.assertIn("raftkv_session (bool)", self.call(self.python, *PYTEST_WITH_NODE, "--help"))
        self.variables["PATH"] += f":{Path(sys.executable).parent}"
        self.assertIn("= 6 passed", self.call(self.python, *PYTEST_WITH_NODE, "-n2", *(f"{name}.py" for name in SUITE)))
        self.assertEqual(counted_requests(real), before)

    def test_beside_raftkv(self) -> None:
        """Both install from a git URL and work together. Different versions are an error at the import."""
        git = ("git", "-C", str(self.source), "-c", "user.name=test", "-c", "user.email=test@example.org")
        for step in (("init",), ("add", "."), ("commit", "-m", "All")):
            self.call(*git, *step)
        self.pip("install", f"git+file://{self.source}")
        self.pip("install", f"git+file://{self.source}#subdirectory={CLIENT}")
        program = "from raftkv.testing import MemoryStore; print(MemoryStore().client().increment('n').value)"
        self.assertEqual(self.call(self.python, "-c", program), "1\n")
        package = self.source / "raftkv" / "__init__.py"
        package.write_text(package.read_text().replace(f'"{__version__}"', '"99.0"'))
        self.pip("install", str(self.source / CLIENT))
        error = self.call(self.python, "-c", "import raftkv.client.sync", status=1)
        self.assertIn(f"raftkv {__version__} and raftkv-client 99.0 are installed", error)
        self.pip("uninstall", "--yes", "raftkv", "raftkv-client")  # the manual's remedy
        self.pip("install", str(self.source / CLIENT))
        self.call(self.python, "-c", "import raftkv.client.sync")

    def test_django(self) -> None:
        """Under gunicorn with gevent, no update under a lock is lost or doubled while the leader is killed."""
        self.start(3)
        self.pip("install", str(self.source / CLIENT), "django", "gunicorn[gevent]")
        port = free_port()
        options = ("--preload", "-k", "gevent", "--workers=2", f"--bind=127.0.0.1:{port}", f"--pythonpath={EXAMPLES}")
        with open(self.folder / "gunicorn.out", "wb") as log:
            server = subprocess.Popen(
                [self.python, "-m", "gunicorn", *options, "django_counter:application"],
                cwd=self.folder,
                env={**self.variables, "XDG_RUNTIME_DIR": str(self.folder)},
                stderr=log,
            )
        self.addCleanup(server.wait, 60)
        self.addCleanup(server.terminate)

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        def next_invoice(place: int) -> int:
            if place == 100:
                self.leader(self.nodes).kill()
            with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}/invoices", timeout=120) as response:
                return int(response.read())

        self.wait_until(listens, "gunicorn to listen", 120)
        with ThreadPoolExecutor(10) as users:
            self.assertEqual(sorted(users.map(next_invoice, range(300))), list(range(1, 301)))
        self.assertEqual([node.get("shop/invoices/last") for node in self.nodes if node.is_running], ["300", "300"])
