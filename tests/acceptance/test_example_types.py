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
_SKETCHES = ("architecture.md",)  # pages whose code is not meant to run
_FRAMEWORKS = ("celery-types", "django-stubs", "fastapi")
#: The reader's own module, which the hooks for gunicorn import.
_JOBS = "from raftkv.client.sync import KVClient\nmailer = KVClient.from_env().election('mailer').run(print)\n"
#: Likewise for the test of a file of settings.
_SHOP = "from dataclasses import dataclass\n@dataclass\nclass Settings:\n    page_size: int = 20\n"
#: Each flavour's settings have the type of their class.
_INFERRED = """
from dataclasses import dataclass
from typing import assert_type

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
"""


def code_of(page: str) -> str:
    """Return the Python blocks of a page, each on the lines that it has there."""
    parts = _BLOCK.split(page)
    return "".join(part if place % 2 else "\n" * (part.count("\n") + 1) for place, part in enumerate(parts))


class ExampleTypeTests(SynchronousTestCase):
    """The files of ``docs/examples``, and one file for each page."""

    def test_checkers(self) -> None:
        """Neither mypy nor pyright reports an error."""
        folder = Path(self.mktemp()).resolve()
        examples = shutil.copytree(ROOT / "docs" / "examples", folder / "examples")
        for page in (ROOT / "README.md", *(ROOT / "docs").glob("*.md")):
            if page.name not in _SKETCHES and (code := code_of(page.read_text())).strip():
                (examples / f"page_{page.stem.replace('-', '_')}.py").write_text(code)
        (examples / "jobs.py").write_text(_JOBS)
        (examples / "shop.py").write_text(_SHOP)
        (examples / "inferred.py").write_text(_INFERRED)
        self.assertIn("client.transaction(", (examples / "page_python_client.py").read_text())
        packages = str(folder / "packages")
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--target", packages]
        subprocess.run([*pip, *_FRAMEWORKS], check=True)
        subprocess.run(["npm", "install", "--silent", "--prefix", folder, "pyright@1.1"], check=True)
        (folder / "mypy.ini").write_text("[mypy]\n[mypy-apscheduler.*,gevent.*]\nignore_missing_imports = true\n")
        findings = ""
        for command in (
            [sys.executable, "-m", "mypy", f"--config-file={folder / 'mypy.ini'}", "--check-untyped-defs", "."],
            [folder / "node_modules/.bin/pyright", "--pythonpath", sys.executable, "."],
        ):
            variables = environment(first_path=packages)
            done = subprocess.run(command, cwd=examples, env=variables, capture_output=True, text=True, check=False)
            findings += done.stdout + done.stderr if done.returncode else ""
        if findings:
            self.fail(findings)
