"""Runs the commands of the page "How raftkv is tested"."""

import re
import shlex
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT

#: Almost any change of a node changes the events and faults of a seed.
_VARIABLE = r"(?<=faults: ).*|[\d.]+(?= (simulated|seconds|events|terms|committed))"


class EvidencePageTests(SynchronousTestCase):
    def test_commands(self):
        """Each command prints what the page shows, except for its omissions and the figures of a run."""
        commands = list(commands_of((ROOT / "docs/how-it-is-tested.md").read_text().splitlines()))
        self.assertEqual(len(commands), 2)
        for command in commands:
            _, *arguments = shlex.split(command.text)
            printed = subprocess.check_output([sys.executable, *arguments], cwd=ROOT, text=True, timeout=600)
            shown = re.sub(_VARIABLE, "…", "\n".join(command.output))
            pattern = re.escape(shown).replace("…", ".*")
            self.assertRegex(printed, rf"(?s)\A{pattern}\n\Z")
