"""Checks the types in the manual's examples, with the default settings that a reader has."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.functional.processes import ROOT, environment

# Except the copies of example files, which are checked as files, and whose names may clash.
_BLOCK = re.compile(r"(?<!-->\n)^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
_ERROR = re.compile(r"([\w.]+:\d+)[:\d]*(?::| -) error")  # its file and line, in the format of each checker
_SKETCHES = ("architecture.md",)  # pages whose code is not meant to run
_FRAMEWORKS = ("celery-types", "django-stubs", "fastapi")
#: The reader's own module, which the hooks for gunicorn import.
_JOBS = "from raftkv.client.sync import KVClient\nmailer = KVClient.from_env().election('mailer').run(print)\n"
#: Likewise for the test of a file of settings.
_SHOP = "from dataclasses import dataclass\n@dataclass\nclass Settings:\n    page_size: int = 20\n"
#: Results have their types, and the clients' objects fit protocols and can be extended.
_INFERRED = """
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass
from typing import Protocol, assert_type

import raftkv.client
from raftkv.client import aio, sync

@dataclass
class Settings:
    size: int = 20

async def read(blocking: sync.KVClient, asynchronous: aio.KVClient, twisted: raftkv.client.KVClient) -> None:
    assert_type(blocking.settings("", Settings).start().current.size, int)
    assert_type((await asynchronous.settings("", Settings).start()).current.size, int)
    assert_type((await twisted.settings("", Settings).start()).current.size, int)
    with blocking.settings("", Settings) as first:
        assert_type(first, sync.LiveSettings[Settings])
    async with asynchronous.settings("", Settings) as second, twisted.settings("", Settings) as third:
        assert_type(second, aio.LiveSettings[Settings])
        assert_type(third, raftkv.client.LiveSettings[Settings])

async def call(blocking: sync.KVClient, asynchronous: aio.KVClient, native: raftkv.client.NativeClient) -> None:
    assert_type(blocking.get("k"), str | None)
    assert_type(await native.get_bytes("k"), bytes | None)
    with closing(blocking), ExitStack() as stack:
        assert_type(stack.enter_context(blocking.lease(5)), sync.Lease)
    async with AsyncExitStack() as other:
        assert_type(await other.enter_async_context(asynchronous.watch(key="k")), aio.Watch)

def share(blocking: sync.KVClient, asynchronous: aio.KVClient, twisted: raftkv.client.KVClient) -> None:
    def by_name(site: str, leadership: sync.Leadership) -> None: ...
    async def by_name_async(site: str, leadership: object) -> None: ...
    async def by_number_async(partition: int, leadership: object) -> None: ...
    assert_type(blocking.share("a/", ["b"], by_name), sync.Candidate)
    assert_type(asynchronous.share("a/", {"b"}, by_name_async), aio.Candidate)
    assert_type(asynchronous.share("a/", 2, by_number_async), aio.Candidate)
    assert_type(twisted.share("a/", ("b",), by_name_async), raftkv.client.Candidate)
    assert_type(twisted.share("a/", 2, by_number_async), raftkv.client.Candidate)

class Reader(Protocol):
    def get(self, key: str) -> str | None: ...

class Extended(sync.KVClient):
    def close(self) -> None:
        super().close()
        sync.KVClient.close(self)

reader: Reader = Extended("localhost:8080")
"""
#: Each indented line has a mistake.
_WRONG = """
from raftkv.client import KVClient, NativeClient, aio, sync

async def by_name(site: str, leadership: object) -> None: ...
async def by_number(partition: int, leadership: object) -> None: ...

async def call(blocking: sync.KVClient, asynchronous: aio.KVClient, twisted: KVClient, native: NativeClient) -> None:
    blocking.set("k", 1)
    blocking.set("k")
    blocking.get("k", timout=1)
    blocking.get("k").upper()
    blocking.lease("long")
    blocking.lease(5).start("now")
    await asynchronous.set("k", 1)
    await asynchronous.lease(5).start("now")
    await twisted.set("k", 1)
    await twisted.lease(5).start("now")
    blocking.share("a/", 64, by_name)
    blocking.share("a/", ["b"], by_number)
    asynchronous.share("a/", 64, by_name)
    twisted.share("a/", 64, by_name)
    await native.set("k", 1)
    native.keys(prefix=1)
"""


def code_of(page: str) -> str:
    """Return the Python blocks of a page, each on the lines that it has there."""
    parts = _BLOCK.split(page)
    return "".join(part if place % 2 else "\n" * (part.count("\n") + 1) for place, part in enumerate(parts))


class ExampleTypeTests(SynchronousTestCase):
    """The files of ``docs/examples``, and one file for each page."""

    def test_checkers(self) -> None:
        """mypy, pyright and ty each report all deliberate mistakes, and nothing else."""
        folder = Path(self.mktemp()).resolve()
        examples = shutil.copytree(ROOT / "docs" / "examples", folder / "examples")
        for page in (ROOT / "README.md", *(ROOT / "docs").glob("*.md")):
            if page.name not in _SKETCHES and (code := code_of(page.read_text())).strip():
                (examples / f"page_{page.stem.replace('-', '_')}.py").write_text(code)
        (examples / "jobs.py").write_text(_JOBS)
        (examples / "shop.py").write_text(_SHOP)
        (examples / "inferred.py").write_text(_INFERRED)
        (examples / "wrong.py").write_text(_WRONG)
        mistakes = {f"wrong.py:{number}" for number, line in enumerate(_WRONG.split("\n"), 1) if line.startswith(" ")}
        self.assertIn("client.transaction(", (examples / "page_python_client.py").read_text())
        packages = str(folder / "packages")
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--target", packages]
        subprocess.run([*pip, *_FRAMEWORKS], check=True)
        subprocess.run(["npm", "install", "--silent", "--prefix", folder, "pyright@1.1"], check=True)
        (folder / "mypy.ini").write_text("[mypy]\n[mypy-apscheduler.*,gevent.*]\nignore_missing_imports = true\n")
        (examples / "ty.toml").touch()  # or the checkout would count as the project
        for command in (
            [sys.executable, "-m", "mypy", f"--config-file={folder / 'mypy.ini'}", "--check-untyped-defs", "."],
            [folder / "node_modules/.bin/pyright", "--pythonpath", sys.executable, "."],
            [sys.executable, "-m", "ty", "check", "--python", sys.executable, "--output-format=concise", "."],
        ):
            variables = environment(first_path=packages)
            done = subprocess.run(command, cwd=examples, env=variables, capture_output=True, text=True, check=False)
            self.assertEqual(set(_ERROR.findall(done.stdout)), mistakes, f"{command}\n{done.stdout}{done.stderr}")
