"""The commands that the dashboard shows for a folder, in several shells and with a long history."""

import asyncio
import shutil
from unittest import SkipTest

from raftkv.client.aio import KVClient
from tests.functional.dashboard_folders import AWKWARD_NAMES, FolderTestCase


class ShellTests(FolderTestCase):
    """Each shell with each awkward name."""

    def check_shell(self, shell: str) -> None:
        if shutil.which(shell) is None:
            raise SkipTest(f"{shell} is not installed")
        for name in AWKWARD_NAMES:
            self.check_commands(shell, name)

    def test_sh(self) -> None:
        """The commands work in sh."""
        self.check_shell("sh")

    def test_bash(self) -> None:
        """The commands work in bash."""
        self.check_shell("bash")

    def test_zsh(self) -> None:
        """The commands work in zsh."""
        self.check_shell("zsh")

    def test_fish(self) -> None:
        """The commands work in fish."""
        self.check_shell("fish")


class LongHistoryTests(FolderTestCase):
    """A store with 95,000 revisions."""

    async def write_often(self) -> None:
        async with KVClient(self.node.url, namespace="shop", timeout=120) as client:
            for _ in range(190):
                await asyncio.gather(*(client.set("k", "often") for _ in range(500)))

    def test_undo(self) -> None:
        """The deletes of a key and of a large folder can be undone, at once and after a reload."""
        values = {f"a/{number}": "" for number in range(2003)}
        self.put({**values, "early/1": ""})
        self.administer("DELETE", "/ns/shop/v1/kv/early/1")
        asyncio.run(self.write_often())
        self.go("folder", "early/", "1 key that is still missing")
        for view, name, before, after in (
            ("keys", "k", "5 bytes", "Last value"),
            ("folder", "a/", "2,003 keys", "at least 2,000 keys that are still missing"),
        ):
            self.go(view, name, before)
            self.click("Delete")
            self.see("is deleted for all clients")
            self.click("Delete")
            self.see(after)
            self.go(view, name, after)
        self.run_command()
        self.assertEqual(self.administer("GET", "/ns/shop/v1/kv?prefix=a/&count_only=true")["count"], 2003)
