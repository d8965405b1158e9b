"""Runs the ``raftkv`` command for tests."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import chdir
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from raftkv.cli import main
from tests.functional.processes import RAFTKV, FunctionalTestCase, environment

_AT_TERMINAL = """
import fcntl, signal, termios
from raftkv.cli import main
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
main()
"""


def run_here(
    folder: Path, *arguments: str, variables: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a command in the main thread of this process, which saves a second, and return what a process would."""
    with chdir(folder):
        done = CliRunner().invoke(main, arguments, env=variables, catch_exceptions=False)
    return subprocess.CompletedProcess(
        arguments, done.exit_code, *map(os.fsdecode, (done.stdout_bytes, done.stderr_bytes))
    )


class CommandTestCase(FunctionalTestCase):
    """A test that runs commands.

    :cvar variables: more environment variables of the commands.
    """

    variables: Mapping[str, str] = {}

    def start_node(self) -> None:
        """Start one node, and make it the one that the commands use."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.variables = {"RAFTKV_ADDRESSES": node.url}

    def raftkv(
        self,
        *arguments: str | bytes,
        data: str | None = None,
        variables: Mapping[str, str] | None = None,
        command: Sequence[str] = RAFTKV,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end.

        :param data: its standard input.
        """
        return subprocess.run(
            [*command, *arguments],
            cwd=self.folder,
            env=environment({**self.variables, **(variables or {})}),
            input=data or "",
            capture_output=True,
            text=True,
            errors="surrogateescape",
            timeout=60,
            check=False,
        )

    def expect(self, output: str, *arguments: str, status: int = 0) -> None:
        """Run a command in this process; check its exit status and output, of standard error if the status is not 0."""
        done = run_here(self.folder, *arguments, variables=self.variables)
        self.assertEqual((done.returncode, done.stderr if status else done.stdout), (status, output), done)

    def call(self, line: str, *, status: int = 0, data: str | bytes | None = None, **variables: str | None) -> str:
        """Run a command in this process, which is much faster; check its exit status, and return all its output."""
        done = CliRunner().invoke(
            main, shlex.split(line), data, {**self.variables, **variables}, catch_exceptions=False
        )
        self.assertEqual(done.exit_code, status, f"{line}: {done.output}")
        return done.output

    def documents(self, line: str, **more: Any) -> list[Any]:
        """Likewise with ``--json``; return the documents."""
        return [json.loads(each) for each in self.call(f"{line} --json", **more).splitlines()]

    def spawn(self, *arguments: str, command: Sequence[str] = RAFTKV, stdin: int = subprocess.DEVNULL) -> Any:
        """Start a command without a terminal, with all its output in ``stdout``. It is killed after the test."""
        process = subprocess.Popen(
            [*command, *arguments],
            cwd=self.folder,
            env=environment(self.variables),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.kill)
        return process

    def spawn_at_terminal(self, *arguments: str) -> tuple[Any, int]:
        """Likewise with a terminal as its input; also return the descriptor to type into."""
        keyboard, terminal = os.openpty()
        self.addCleanup(os.close, keyboard)
        self.addCleanup(os.close, terminal)
        return self.spawn(*arguments, command=(sys.executable, "-c", _AT_TERMINAL), stdin=terminal), keyboard
