"""The commands that the dashboard shows for a folder, in several shells."""

from __future__ import annotations

import shutil
from unittest import SkipTest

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
