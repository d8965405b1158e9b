"""``raftkv export`` is ended by a signal while it waits for a node."""

import os
import select
import signal
import socket
import subprocess

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase, run_here
from tests.functional.processes import RAFTKV, environment


class InterruptedExportTests(CommandTestCase):
    def test_signals(self) -> None:
        """``import`` refuses what has arrived through a pipe, and changes no key."""
        self.start_node()
        (node,) = self.nodes
        with KVClient([node.url]) as client:
            client.import_lines(f'{{"key": "k{number}", "value": "1"}}' for number in range(9000))
        for number in (signal.SIGTERM, signal.SIGKILL):
            command, variables = [*RAFTKV, "export", "--timeout=60"], environment(self.variables)
            with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as export:
                output = os.read(export.stdout.fileno(), 1)  # the pipe holds less than all keys
                node.signal(signal.SIGSTOP)
                while select.select([export.stdout], [], [], 0.5)[0] and (more := export.stdout.read1()):
                    output += more
                export.send_signal(number)
                output += export.stdout.read()
                node.signal(signal.SIGCONT)
            (self.folder / "keys.jsonl").write_bytes(output)
            done = run_here(self.folder, "import", "keys.jsonl", variables=self.variables)
            self.assertEqual(done.returncode, 1, done.stdout)
            self.assertRegex(done.stderr, "the input is incomplete.*No key was changed")

    def test_before_first_key(self) -> None:
        """An export whose terminal is closed while it waits for the first page is not taken for one of no keys."""
        server = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        server.settimeout(60)
        self.addCleanup(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_DFL))  # as without nohup
        command = [*RAFTKV, "export", "--timeout=60", f"--address=127.0.0.1:{server.getsockname()[1]}"]
        with subprocess.Popen(command, env=environment({}), stdout=subprocess.PIPE) as export, server.accept()[0]:
            export.send_signal(signal.SIGHUP)
            (self.folder / "keys.jsonl").write_bytes(export.stdout.read())
        done = run_here(self.folder, "import", "keys.jsonl", command[-1])
        self.assertEqual(done.returncode, 1, done.stdout)
        self.assertIn("the input is incomplete", done.stderr)
