"""Huge inputs: wrong ones are refused before they fill the memory, and valid ones are read in pieces."""

import json
import tracemalloc
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main, txn_command
from raftkv.cli.import_dumps import Dump
from raftkv.config.config_file import check_file
from raftkv.errors import ConfigurationError
from raftkv.offline.accounts_file import read_accounts_file
from raftkv.offline.etcd_accounts import read_passwords
from tests import marks

MIB = 2**20


class HugeFileTests(SynchronousTestCase):
    def setUp(self):
        self.path = Path(self.mktemp()).resolve()
        self.addCleanup(self.path.unlink)
        self.nowhere = f"--address=unix:{self.path}.none"

    def write_huge(self, beginning):
        with self.path.open("wb") as file:
            file.write(beginning)
            file.truncate(200 * MIB)

    def error_of(self, *arguments):
        """Return the one line with which a command fails; the file is also its standard input."""
        with self.path.open("rb") as file:
            done = CliRunner().invoke(main, [*map(str, arguments)], input=file)
            self.assertLess(file.tell(), 70 * MIB, arguments)
        self.assertEqual((done.exit_code, done.stderr.count("\n")), (1, 1), (arguments, done.exception))
        return done.stderr

    @marks.long
    def test_read_whole(self):
        """Each command that needs an input whole stops at the limit, and names it."""
        self.write_huge(b"")
        for command in (
            *(("set", "k", self.nowhere, *more) for more in ((), ("--file", self.path))),
            *(("txn", self.nowhere, *more) for more in ((), (self.path,))),
            *(("auth", "apply", self.nowhere, name) for name in ("-", self.path)),
            ("import", self.nowhere, self.path),
            ("user", "hash"),
            ("mirror", "--from-auth", self.path),
        ):
            self.assertIn("more than 64 MiB", self.error_of(*command))
        self.assertIn("more than 64 MiB", str(check_file(str(self.path)).mistakes[0]))
        self.assertIn("more than 64 MiB", str(self.assertRaises(ConfigurationError, read_passwords, str(self.path))))
        self.write_huge(b"RKVSNAP")
        self.assertIn("a backup of raftkv", str(check_file(str(self.path)).mistakes[0]))

    def peak_bytes(self, action):
        tracemalloc.start()
        try:
            action()
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    def test_wrong_dump(self):
        """A file that only begins like a dump is refused at its first mistake."""
        beginnings = (b"[INFO] started", b"[2026-01-01] started", b'{"header":{},"kvs":[', "a log\n".encode("utf-16"))
        self.write_huge(beginnings[0])
        self.error_of("import", self.nowhere, self.path)  # imports the modules
        for beginning in beginnings:
            self.write_huge(beginning)
            self.assertLess(self.peak_bytes(lambda: self.error_of("import", self.nowhere, self.path)), 5 * MIB)

    @marks.long
    def test_valid_dump(self):
        """No format of a dump is kept in memory."""
        records = [{"key": "a2V5", "flags": 0, "value": "////" * 5000}] * 300
        lines = "".join(json.dumps({"key": "k", "value": each["value"]}) + "\n" for each in records)
        for text, encoding in (
            (json.dumps({"header": {}, "kvs": records}), "utf-8"),
            (json.dumps(records), "utf-8-sig"),
            (lines, "utf-8"),
        ):
            self.path.write_text(text, encoding)

            def read():
                with self.path.open("rb") as file:
                    dump = Dump(file)
                    dump.check(lambda *_: None, allow_empty=False, allow_partial=False)
                    self.assertEqual(sum(1 for _ in dump.lines(lambda *_: None)), len(records))

            self.assertLess(self.peak_bytes(read), 4 * MIB)

    def test_wrong_yaml(self):
        """A long log, or JSON of another program, is not parsed as settings or accounts."""
        for text in ("12:00 started\n" * 100_000, json.dumps({"users": [{"id": "#1" * 500}] * 1200})):
            self.path.write_text(text)
            self.assertIn("more than 1 MiB", str(check_file(str(self.path)).mistakes[0]))
            self.assertIn("more than 1 MiB", str(self.assertRaises(ConfigurationError, read_accounts_file, self.path)))

    @marks.long
    def test_valid_yaml(self):
        """Comments do not count against that limit, and a file of accounts may exceed it."""
        self.path.write_text(f"  # {'x' * 1000}\n" * 1100 + "raft: {nodeID: n1, dataDir: data}")
        self.assertEqual(check_file(str(self.path)).mistakes, ())
        role = {"grants": [{"prefix": "p" * 4000, "rights": ["read"]}]}
        self.path.write_text(json.dumps({"roles": {f"r{number}": role for number in range(270)}}))
        self.assertEqual(len(read_accounts_file(self.path)["roles"]), 270)

    def test_out_of_memory(self):
        """If an input within the limit still exhausts the memory, the error is one line."""

        def parse(data):
            raise MemoryError

        self.patch(txn_command, "parse_transaction", parse)
        self.path.write_text("set a 1")
        self.assertIn("out of memory", self.error_of("txn", self.nowhere))
