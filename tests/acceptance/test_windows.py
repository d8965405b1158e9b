"""The clients and the command with Windows' own Python, under Wine, beside a node on Linux."""

import json
import os
import shutil
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path
from unittest import SkipTest

from raftkv.cli import COMMANDS, NOT_ON_WINDOWS
from raftkv.client.sync import KVClient
from tests.functional.processes import PATIENCE_SECONDS, ROOT, FunctionalTestCase, free_port
from tests.support.tlsproxy import Authority, Proxy

PYTHON = ROOT / ".components" / "windows" / "python.exe"
PROGRAMS = str(Path(__file__).with_name("windows_programs.py"))
FLAVOURS = ("blocking", "asyncio", "twisted")


@cache
def wine_variables() -> dict[str, str]:
    """Prepare Wine and the libraries for Windows, once; return the environment that uses them."""
    libraries = PYTHON.with_name("libraries")
    target = ("--python-platform=windows", "--python-version=3.14", f"--target={libraries}")
    wanted = ("-c", "constraints.txt", "-r", "setup.cfg", "pytest")
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", "--quiet", *target, *wanted], cwd=ROOT, check=True)
    wine = {"WINEPREFIX": str(PYTHON.with_name("wine")), "WINEDEBUG": "-all"}
    return {**os.environ, **wine, "PYTHONPATH": f"Z:{libraries};Z:{ROOT}"}


class WindowsTests(FunctionalTestCase):
    """The clients have two addresses with TLS, of which the first refuses connections."""

    timeout = 900

    def setUp(self) -> None:
        if shutil.which("wine") is None or not PYTHON.exists():
            raise SkipTest("Wine or Windows' Python is not installed; run make acceptance")
        super().setUp()
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.client = self.enterContext(KVClient(node.url))
        authority = Authority(str(self.folder / "authority"))
        proxy = Proxy(node.http_port, tls=authority.server_context("127.0.0.1"))
        self.addCleanup(proxy.close)
        addresses = f"https://127.0.0.1:{free_port()},https://127.0.0.1:{proxy.port}"
        self.variables = {**wine_variables(), "RAFTKV_ADDRESSES": addresses, "RAFTKV_CA": f"Z:{authority.path}"}
        # Wine's services start now and stay: otherwise they would inherit the pipes of a program, and keep them open.
        os.makedirs(self.variables["WINEPREFIX"], exist_ok=True)
        for command in (["wineserver", "--persistent"], ["wineboot"]):
            subprocess.run(command, env=self.variables, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT, check=True)
        self.addCleanup(subprocess.run, ["wineserver", "--kill"], env=self.variables, check=True)

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = subprocess.Popen(["wine", PYTHON, *arguments], cwd=self.folder, env=self.variables, **pipes)
        self.addCleanup(process.kill)
        return process

    def python(self, *arguments: str, given: bytes = b"", status: int = 0) -> bytes:
        """Run Python to its end; return its output, and its errors too if it is expected to fail."""
        process = self.start(*arguments)
        output, errors = process.communicate(given, PATIENCE_SECONDS)
        self.assertEqual(process.returncode, status, (arguments, output, errors))
        return output + errors if status else output

    def raftkv(self, *arguments: str, **options) -> bytes:
        return self.python("-m", "raftkv.cli", *arguments, **options)

    def test_flavours(self) -> None:
        """Each flavour holds a lock, writes and reads a large value, and sees it in a watch."""
        for flavour in FLAVOURS:
            self.assertEqual(self.python(PROGRAMS, flavour, "calls").split(), [b"started", b"True"])

    def test_ctrl_c(self) -> None:
        """Ctrl-C ends the wait for an event or a lock."""
        self.enterContext(self.client.lock("taken", ttl=600))
        for flavour, task in (("blocking", "watch"), *((flavour, "lock") for flavour in FLAVOURS)):
            process = self.start(PROGRAMS, flavour, task)
            self.assertEqual(process.stdout.readline().strip(), b"started")
            if task == "lock":
                self.wait_until(lambda: self.client.lock_info("taken").waiting, "the program to wait")
            process.send_signal(signal.SIGINT)  # Wine makes a console's event of it
            output, errors = process.communicate(timeout=PATIENCE_SECONDS)
            if flavour != "twisted":
                self.assertEqual((output.strip(), errors), (b"interrupted", b""))
                self.assertIsNone(self.client.lock_info("own").token)
                self.wait_until(lambda: not self.client.lock_info("taken").waiting, "the wait to end")

    def test_keys(self) -> None:
        """The commands for keys work, and change no byte of a value."""
        binary = bytes(range(256)) + b"\r\n"
        self.raftkv("set", "a/größe", "groß")
        self.raftkv("set", "a/binary", "--file", "-", given=binary)
        self.assertEqual((self.client.get("a/größe"), self.client.get_bytes("a/binary")), ("groß", binary))
        self.assertEqual(json.loads(self.raftkv("get", "a/größe", "--json"))["value"], "groß")
        self.assertIn(binary, self.raftkv("get", "a/binary"))
        self.assertIn(b"binary", self.raftkv("ls", "a/"))
        self.assertEqual(self.raftkv("incr", "n").strip(), b"1")
        self.assertIn(b"succeeded", self.raftkv("txn", "--if", "value(n) = 1", "--then", "set n 5"))
        self.assertEqual(len(self.raftkv("history", "n").splitlines()), 2)
        self.assertIn(b"put", self.raftkv("watch", "n", "--from-revision=1", "--limit=1"))
        self.raftkv("export", "a/", "-o", "keys.jsonl")
        self.raftkv("delete", "a/binary")
        self.assertIsNone(self.client.get("a/binary"))
        self.raftkv("import", "keys.jsonl")
        self.assertEqual(self.client.get_bytes("a/binary"), binary)
        self.client.set("a/*", "star")
        (self.folder / "a").mkdir()
        (self.folder / "a" / "binary").touch()
        self.assertEqual(self.raftkv("get", "a/*").strip(), b"star")  # a key is no pattern for files

    def test_unbuffered(self) -> None:
        """Values and lines are the same with and without ``PYTHONUNBUFFERED``, and a watch prints at once."""
        value = bytes(range(256)) * 1000
        self.client.set("a/big", value)
        revision = self.client.set("a/small", "1").revision
        for unbuffered in ("1", ""):
            self.variables["PYTHONUNBUFFERED"] = unbuffered
            self.assertEqual(self.raftkv("get", "a/big"), value)
            self.assertRegex(self.raftkv("set", "other", "1"), rb"\Arevision \d+\r\n\Z")
            watch = self.start("-m", "raftkv.cli", "watch", "a/small", f"--from-revision={revision}")
            self.assertEqual(watch.stdout.readline().split()[1:], [b"put", b"a/small", b"1"])

    def test_other_commands(self) -> None:
        """Each other command loads, or says in one line that it cannot work. So do the fixtures."""
        names = {name for section in COMMANDS.values() for name in section} - NOT_ON_WINDOWS
        self.python("-c", f"from raftkv.cli import main; [main.get_command(None, name) for name in {names}]")
        self.assertIn(b"leader", self.raftkv("status"))
        refused = ["lock l -- cmd", "elect e -- cmd", "get k -a unix:control.sock", *NOT_ON_WINDOWS]
        for line in refused:
            (error,) = self.raftkv(*line.split(), status=1).splitlines()
            self.assertIn(b"cannot work on Windows", error)
        (self.folder / "test_it.py").write_text("def test_a(raftkv_store): pass\ndef test_b(raftkv_cluster): pass\n")
        output = self.python("-m", "pytest", "-p", "raftkv.testing.pytest_plugin", "-rN", "test_it.py", status=1)
        self.assertEqual(output.count(b"cannot work on Windows"), 2, output)
