"""What holds for every command."""

import json

import click
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import _GUESSES, main
from raftkv.cli.argument_parsing import InputFile
from tests.unit.cli.command_tree import commands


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
        """A misspelt or guessed command, or one of etcdctl, gets a suggestion."""
        guessed = {"backup": "snapshot save", "auth enable": "auth close", "token revoke": "token remove"}
        for typed, meant in {"put": "set", "wacth": "watch", "compaction": "compact", **guessed}.items():
            done = CliRunner().invoke(main, [*typed.split(), "argument"])
            self.assertEqual(done.exit_code, 2)
            self.assertIn(f"No such command '{typed}'. Did you mean '{meant}'?", done.stderr)

    def test_guesses(self) -> None:
        """No guess hides a command, and each suggestion is one."""
        existing = {" ".join(words) for words, _ in commands()}
        self.assertEqual((existing & {*_GUESSES}, {*_GUESSES.values()} - existing), (set(), {"--version"}))


class DashTests(SynchronousTestCase):
    """``-`` in place of a file."""

    def test_every_file(self) -> None:
        """Every parameter for a file has a type that knows the dash, or belongs to a command that handles it."""
        handled = {"keys create", "keys add", "keys use", "snapshot save", "snapshot status", "snapshot restore"}
        handled = {(name, "file") for name in (*handled, "set")}
        handled |= {("bundle", "source")}  # refused: a wheel needs its name
        handled |= {("export", "output"), ("run", "logfile"), ("cluster", "configs")}
        handled |= {("snapshot to-etcd", "file"), ("snapshot to-etcd", "output")}
        handled |= {("deploy", "program"), ("deploy", "backup")}  # refused: each machine reads the file again
        for words, command in commands():
            for parameter in command.params:
                kind = parameter.type
                if parameter.metavar == "FILE" or (isinstance(kind, click.Path) and kind.file_okay):
                    is_handled = (
                        isinstance(kind, InputFile | click.File) or (" ".join(words), parameter.name) in handled
                    )
                    self.assertTrue(is_handled, (words, parameter.name))

    def test_configuration(self) -> None:
        """A configuration is read from standard input."""
        done = CliRunner().invoke(main, ["config", "check", "-"], input="raft: {nodeID: n, dataDir: d}\nnonsense: 1\n")
        self.assertIn("line 2", done.output)

    def test_keys(self) -> None:
        """The commands for key files work in a pipe, and print nothing but the keys there."""
        text = ""
        for words in ("create -", "add -", "use k2 -"):
            text = CliRunner().invoke(main, ["keys", *words.split()], input=text).stdout
        self.assertEqual([line.split()[0] for line in text.splitlines()], ["k2", "k1"])

    def test_twice(self) -> None:
        """If a token has used up standard input, the value is not taken for empty."""
        done = CliRunner().invoke(main, ["set", "--token-file", "-", "key", "-a", "unix:none"], input="rkv_token\n")
        self.assertEqual(done.exit_code, 2)
        self.assertIn("needed twice", done.stderr)
