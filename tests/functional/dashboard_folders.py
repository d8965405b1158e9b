"""A test case for the dashboard's folders, which runs the commands that the page shows."""

import os
import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import quote

from tests.functional.dashboard_user import DashboardTestCase
from tests.functional.processes import environment

LIMIT = 60  #: of the operations in a transaction
AWKWARD_NAMES = (
    "-it's \\' \"$(echo x)\" `y` !z #&|.*[a]^$ \\1 %s {a,b} ~\\",
    "line\n\ttab\x7f\u202e\u00a0%d'\\",
    "größe 🙂",
    "bin\udcfd",
)


class FolderTestCase(DashboardTestCase):
    """A page of the namespace ``shop``, in an open cluster.

    :ivar variables: of the shell that runs the commands.
    """

    has_tls = False

    def setUp(self) -> None:
        super().setUp()
        self.variables: dict[str, str] = {}
        self.node = self.make_node(tls=self.has_tls, limits={"maxTransactionOperations": LIMIT})
        self.node.start()
        self.wait_ready(self.node)
        self.administer("PUT", "/v1/namespaces/shop", {})
        self.open(self.node).show(1280, 800)

    def put(self, values: Mapping[str, str]) -> None:
        """Set keys; a binary name has surrogates."""
        puts = [{"op": "put", "key_base64": b64encode(os.fsencode(k)).decode(), "value": v} for k, v in values.items()]
        step = 1 if sum(map(len, values.values())) > 1_000_000 else LIMIT
        for first in range(0, len(puts), step):
            self.administer("POST", "/ns/shop/v1/txn", {"success": puts[first : first + step]})

    def stored(self) -> dict[str, str]:
        """Return all values by name."""
        return {
            os.fsdecode(b64decode(record["key_base64"])) if "key_base64" in record else record["key"]: record["value"]
            for record in self.administer("GET", "/ns/shop/v1/kv")["kvs"]
        }

    def go(self, view: str, name: str, *texts: str) -> None:
        """Open a folder or a key, and wait for some texts."""
        self.browser.run("location.hash = 'locks@shop'")
        self.wait_for("document.title.startsWith('Locks')")
        self.browser.run(f"location.hash = {f'{view}@shop/{quote(os.fsencode(name))}'!r}")
        self.see(*texts)

    def copy(self, target: str) -> None:
        """Copy the folder or key of the page."""
        self.click("Copy")
        self.fill("Name of the copy", target)
        self.click("Copy")

    def run_command(self, command: str | None = None, shell: str = "sh") -> str:
        """Run a command in a shell, by default the one on the page; return its remarks."""
        command = command or self.browser.run("document.querySelector('.command').innerText")
        path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
        done = subprocess.run(
            [shell, "-c", command],
            cwd=self.folder,
            env=environment({**self.variables, "PATH": path}),
            capture_output=True,
            timeout=120,
        )
        self.assertEqual(done.returncode, 0, (shell, command, done.stderr))
        return done.stderr.decode()

    def check_commands(self, shell: str, name: str) -> None:
        """Check that the commands on the page copy a folder with a name, and bring it back."""
        values = {f"{name}/{number}": f'"key":"{name}/' if name.isascii() else "" for number in range(LIMIT + 1)}
        values[f"{name}/bin\udcfe"] = values.pop(f"{name}/0")
        self.put({**values, f"{name}0": "beside it"})
        expected = self.stored()
        self.administer(
            "POST",
            "/ns/shop/set",
            {"key_base64": b64encode(os.fsencode(f"{name}/x")).decode(), "value": "", "ttl": 900},
        )
        self.go("folder", f"{name}/", f"{LIMIT + 2} keys")
        target = "".join(filter(str.isprintable, f"{name} copy/"))
        self.copy(target)
        self.see("Nothing was copied", "limits.maxTransactionOperations", "raftkv export")
        self.assertEqual(len(self.stored()), len(expected) + 1)
        self.put({f"{target}1": "set since"})
        self.assertIn("1 key existed already", self.run_command(shell=shell))
        expected |= {target + key.removeprefix(f"{name}/"): value for key, value in values.items()}
        expected[f"{target}1"] = "set since"
        self.click("Cancel", "Discard")
        self.wait_for("!document.querySelector('dialog')")
        self.click("Delete")
        self.see(f"with {LIMIT + 2} keys")
        self.click("Delete")
        self.see(f"{LIMIT + 2} keys were deleted", "0 keys", f"{LIMIT + 1} keys that are still missing")
        self.assertEqual(self.stored().keys(), expected.keys() - values.keys())
        self.run_command(shell=shell)
        self.assertEqual(self.stored(), expected)
        for prefix in (name, target):
            self.administer("DELETE", f"/ns/shop/v1/kv?prefix={quote(os.fsencode(prefix))}")
