"""What holds for every command."""

from __future__ import annotations

import json
from collections.abc import Iterator

import click
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main


def commands(command: click.Command = main, *words: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield all groups and commands, each after the words that call it."""
    yield words, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None
            yield from commands(found, *words, name)


class AllCommandsTests(SynchronousTestCase):
    """The whole tree of commands."""

    def test_json(self) -> None:
        """Every command has ``--json``, and then reports wrong arguments as JSON."""
        for words, command in commands():
            if not isinstance(command, click.Group):
                self.assertIn(["--json"], [parameter.opts for parameter in command.params], words)
                done = CliRunner().invoke(main, [*words, "--json", "--nonsense"])
                self.assertEqual((done.exit_code, json.loads(done.stderr)["error"]["code"]), (2, "usage"), words)

    def test_help(self) -> None:
        """The help lists every command with a complete sentence."""
        for words, command in commands():
            if isinstance(command, click.Group):
                text = CliRunner().invoke(main, [*words, "--help"]).output.partition("Options:")[2]
                self.assertNotIn("...\n", text)
                for name in command.list_commands(click.Context(command)):
                    self.assertIn(f"\n  {name} ", text)

    def test_suggestions(self) -> None:
        """A misspelt command, or one of etcdctl, gets a suggestion."""
        for typed, meant in {"put": "set", "wacth": "watch", "compaction": "compact"}.items():
            self.assertIn(f"Did you mean '{meant}'?", CliRunner().invoke(main, [typed]).stderr)
