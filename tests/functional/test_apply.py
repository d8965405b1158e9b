"""``raftkv apply`` on real nodes: rights, namespaces and TLS, a large file, a restore, and the manual's test."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import CommandTestCase, run_here
from tests.functional.manual_commands import blocks, shop_account
from tests.functional.processes import RAFTKV, environment, require_package


def flags(value: str) -> str:
    """Return a file with 1,000 names."""
    return "".join(f"flag_{number}: {value}\n" for number in range(1000))


class AccountTests(CommandTestCase, ClosedNodeTestCase):
    """A closed cluster with TLS, and the account ``shop`` of ``docs/accounts.md``."""

    def start(self, *namespace: str) -> None:
        node = self.closed_node()
        if namespace:
            self.as_admin("namespace", "add", namespace[-1])
        role, user, token = shop_account()
        self.as_admin(*role.split(), *namespace)
        self.as_admin(*user.split())
        self.variables = {
            "RAFTKV_ADDRESSES": node.url,
            "RAFTKV_CA": str(self.certs.authority_path),
            "RAFTKV_TOKEN": self.as_admin(*token.split()).strip(),
        }

    def as_admin(self, *arguments: str) -> str:
        done = run_here(self.nodes[0].data_dir, *arguments, "-a", "unix:control.sock")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def grant_as_advised(self, line: str, grant: str) -> None:
        """Check that a command is refused and names a grant, and add that to the role."""
        self.assert_ends_with(self.call(line, data="a: 1", status=1), f" needs {grant}\n")
        self.as_admin("role", "set", "shop", *shlex.split(grant))

    def assert_ends_with(self, text: str, end: str) -> None:
        self.assertEqual(text[-len(end) :], end, text)

    def test_role_with_a_prefix(self) -> None:
        """The role suffices for a prefix below ``shop/``, also under a lock. For other prefixes, the advice helps."""
        self.start()
        done = self.raftkv("lock", "shop/deploy", "--", *RAFTKV, "apply", "-", "shop/settings/", data="a: 1")
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertEqual(self.call("get shop/settings/a"), "1")
        self.assertNotIn("refused shop", self.nodes[0].log())
        self.grant_as_advised("apply - shop/", "--grant-key read,write:shop.applied")
        self.call("apply - shop/", data="a: 1")
        self.grant_as_advised("apply - mail/ --lock job=1", "--grant-key read,write:mail.applied")
        self.grant_as_advised("apply - mail/ --lock job=1", "--grant read,write:mail/")
        self.grant_as_advised("apply - mail/ --lock job=1", "--grant-key lock:job")
        self.assertIn("is not held", self.call("apply - mail/ --lock job=1", data="a: 1", status=3))

    def test_namespace(self) -> None:
        """The keys and the record are in the namespace, and each advice names it. A dry run needs only to read."""
        self.start("--namespace", "eu")
        self.as_admin("role", "set", "shop", "--grant", "read:mail", "--namespace", "eu")
        line = "apply - mail/settings/ --namespace eu"
        self.call(f"{line} --dry-run", data="a: 1")
        self.grant_as_advised(line, "--grant read,write:mail/settings/ --namespace eu")
        self.grant_as_advised(line, "--grant-key read,write:mail/settings.applied --namespace eu")
        self.assertIn("\n1,000 changes, ", self.call(line, data=flags("on")))
        self.call(f"{line} --prune", data="a: 1")
        self.assertEqual(self.as_admin("ls", "-r", "--namespace", "eu"), "mail/settings.applied\nmail/settings/a\n")
        self.assertEqual(self.as_admin("ls", "-r"), "")
        self.call("set mail/settings/a 2 --namespace eu")
        self.assert_ends_with(self.call(line, data="{}", status=3), "raftkv delete mail/settings/a --namespace eu\n")


class LargeFileTests(CommandTestCase):
    def test_thousand_changes(self) -> None:
        """With default limits, each node adds, replaces and deletes 1,000 keys, each time in one revision."""
        self.variables = {"RAFTKV_ADDRESSES": "unix:control.sock"}  # over TCP, the command would go to the leader
        for node in self.make_cluster():
            for file, count in ((flags("on"), 1000), (flags("off"), 1000), ("{}", 0)):
                with chdir(node.data_dir):
                    (done,) = self.documents("apply - p/ --prune", data=file)
                    record, *keys = self.documents("get p --prefix")
                self.assertEqual(len(done["changes"]), 1000)
                self.assertEqual(len(json.loads(record["value"])["sha256"]), count)
                self.assertEqual([each["mod_revision"] for each in (record, *keys)], [done["revision"]] * (count + 1))


class RestoreTests(CommandTestCase):
    def test_restore(self) -> None:
        """A restored cluster knows which keys were applied, and which were changed in another way."""
        self.start_node()
        self.call("apply - p/", data="a: 1\nb: 1\nswitch: on")
        self.call("set p/switch off")
        self.call(f"snapshot save {self.folder}/backup")
        self.call("apply - p/ --force --prune", data="lost: 1")
        self.nodes[0].kill()
        node = self.make_node("restored")
        self.assertEqual(
            run_here(self.folder, "snapshot", "restore", "backup", "--config", str(node.path)).returncode, 0
        )
        node.start()
        self.wait_ready(node)
        self.variables = {"RAFTKV_ADDRESSES": node.url}
        self.assertIn("! p/switch: off -> on", self.call("apply - p/ --show-values", data="a: 2\nswitch: on", status=3))
        self.call("apply - p/ --prune", data="a: 2\nswitch: off")
        self.assertEqual(self.call("get p/ --prefix"), "p/a\t2\np/switch\toff\n")


_APPLICATION = """
from dataclasses import dataclass

@dataclass(frozen=True)
class Settings:
    page_size: int = 20
    payments: bool = False
    languages: tuple[str, ...] = ()

    def __post_init__(self):
        if self.page_size > 1000:
            raise ValueError("too large")
"""
_IN_EACH_FOLDER = """
from dataclasses import make_dataclass

import pytest

@pytest.fixture(autouse=True, params=["60", "5O", "5000", "payment", "large"])
def folder(request, monkeypatch):
    monkeypatch.chdir(request.param)
    if request.param == "large":
        fields = [(f"flag_{number}", bool, False) for number in range(1000)]
        monkeypatch.setattr(request.module, "Settings", make_dataclass("Settings", fields))
"""


class ManualTests(CommandTestCase):
    def test_validation(self) -> None:
        """The manual's test accepts its file and one of 1,000 names, but no typo, value out of range or wrong name."""
        require_package("pytest")
        (file,), (test,) = (blocks("commands.md", "Keys from a file", language) for language in ("yaml", "python"))
        (self.folder / "pytest.ini").write_text("[pytest]\nraftkv_session = true\n")
        (self.folder / "shop.py").write_text(_APPLICATION)
        (self.folder / "test_shop.py").write_text(test)
        (self.folder / "conftest.py").write_text(_IN_EACH_FOLDER)
        for old, new in (("50", "60"), ("50", "5O"), ("50", "5000"), ("payments", "payment")):
            (self.folder / new).mkdir()
            (self.folder / new / "settings.yaml").write_text(file.replace(old, new))
        (self.folder / "large").mkdir()
        (self.folder / "large" / "settings.yaml").write_text(flags("on"))
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-v"],
            cwd=self.folder,
            env=environment({"PATH": str(Path(sys.executable).parent), "COLUMNS": "200"}),
            capture_output=True,
            text=True,
            timeout=self.timeout,
            check=False,
        )
        self.assertIn("[60] PASSED", done.stdout)
        self.assertIn("[large] PASSED", done.stdout)
        self.assertEqual(re.findall(r"FAILED \S+\[(\w+)\] - ", done.stdout), ["5O", "5000", "payment"], done.stdout)
        for cause in ("page_size: found '5O'", "ValueError: too large", "'payment': 'there is no such"):
            self.assertIn(cause, done.stdout)
