"""What scripts pass on: folders that ``ls`` has printed, variables that are empty, and pipes."""

import io
import os
import sys
import threading
from pathlib import Path

import click
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import ClusterCalls
from raftkv.cli.import_dumps import opened_dump
from raftkv.client import DeleteRange
from raftkv.common.file_kinds import read_input
from raftkv.errors import BadRequest
from raftkv.offline.backup_stream import spooled
from raftkv.testing import MemoryStore


class StoreTestCase(SynchronousTestCase):
    def setUp(self):
        store = MemoryStore()
        self.patch(ClusterCalls, "client", lambda calls: store.client())
        self.client = store.client()
        self.addCleanup(self.client.close)

    def raftkv(self, *arguments, status=0, **variables):
        done = CliRunner().invoke(main, arguments, env=variables, catch_exceptions=False)
        self.assertEqual(done.exit_code, status, done.output)
        return done


class FolderTests(StoreTestCase):
    def keys_below(self, folder):
        """Descend into each printed folder, and return the values of the keys."""
        for line in self.raftkv("ls", "--values", "--", folder).stdout.split("\n")[:-1]:
            name, is_key, value = line.partition("\t")
            self.assertTrue(is_key or len(name) > len(folder), f"{folder!r} lists {name!r}")
            yield from [value] if is_key else self.keys_below(name)

    def test_printed_folders(self):
        """A script that descends into each printed folder finds each key once."""
        keys = ["cfg//db/host", "cfg///x", "cfg/keep", "/a", "//b", "-x/k", "C:\\temp/k", "tab\there/new\nline/k"]
        keys += ["no\xa0break/k", "a/\udcff/\udcfe/k", "a/\\d/\t/k"]
        self.client.put_many({key: str(number) for number, key in enumerate(keys)})
        self.assertEqual(sorted(map(int, self.keys_below(""))), list(range(len(keys))))

    def test_typed_folders(self):
        """The final slash is optional, and a backslash in a folder that exists is no escape."""
        self.client.put_many(dict.fromkeys(["a/k", "a\t/tab", "a\\t/backslash"], ""))
        for folder, output in {"a": "a/k\n", "a/": "a/k\n", "a\\t/": "a\\t/backslash\n", "a\\n/": ""}.items():
            self.assertEqual(self.raftkv("ls", folder).output, output)


class EmptyVariableTests(StoreTestCase):
    def test_empty_prefix(self):
        """A transaction that deletes the empty prefix is refused, and names the command that deletes all keys."""
        self.client.set("k", "v")
        self.assertIn("--prefix --yes", self.raftkv("txn", "--then", "delete '' --prefix", status=2).stderr)
        self.assertEqual(self.client.count(), 1)
        self.raftkv("delete", "", "--prefix", "--yes")
        self.assertEqual(self.client.count(), 0)

    def test_empty_prefix_in_python(self):
        """So are an empty prefix and a lone empty start in the client."""
        self.client.put_many({"\0": "v", "a": "v", "k": "v"})
        for call in (
            lambda: self.client.delete_prefix(""),
            lambda: self.client.delete_range(start=b""),
            lambda: self.client.delete_range(start="a", all_keys=True),
            lambda: self.client.transaction(success=[DeleteRange(prefix="")]),
            lambda: self.client.transaction(failure=[DeleteRange(start="")]),
        ):
            self.assertIn("all_keys", str(self.assertRaises(BadRequest, call)))
        self.assertEqual(self.client.transaction(success=[DeleteRange(all_keys=True)]).results[0].deleted, 3)

    def test_empty_start_with_an_end(self):
        """The client and the node refuse it. Without a start, the delete begins at the first key."""
        self.client.put_many({"a": "v", "logs/1": "v", "logs/2": "v"})
        request, delete = self.client.request, {"op": "delete", "end": "logs/2"}
        for call in (
            lambda: self.client.delete_range(start="", end="logs/2"),
            lambda: self.client.transaction(success=[DeleteRange(start=b"", end="logs/2")]),
            lambda: request("DELETE", "/v1/kv", query={"start": "", "end": "logs/2"}),
            lambda: request("POST", "/v1/txn", {"success": [{**delete, "start": ""}]}),
            lambda: request("POST", "/v1/txn", {"success": [{**delete, "start_base64": ""}]}),
        ):
            self.assertRegex(str(self.assertRaises(BadRequest, call)), "start: .*empty; .*leave it out")
        self.assertEqual(self.client.delete_range(end="b").deleted, 1)
        self.assertEqual(self.client.transaction(success=[DeleteRange(end="logs/2")]).results[0].deleted, 1)

    def test_empty_prefix_over_http(self):
        """The node refuses them too."""
        self.client.set("k", "v")
        for name in ("prefix", "start"):
            self.assertRaises(BadRequest, self.client.request, "DELETE", "/v1/kv", query={name: ""})
            error = self.assertRaises(
                BadRequest, self.client.request, "POST", "/v1/txn", {"success": [{"op": "delete", name: ""}]}
            )
            self.assertIn("all_keys", str(error))
        for other in ("key", "prefix"):
            both = {"op": "delete", "all_keys": True, other: "k"}
            self.assertRaises(BadRequest, self.client.request, "POST", "/v1/txn", {"success": [both]})
        self.assertEqual(self.client.count(), 1)

    def test_other_prefixes(self):
        """Reading the empty prefix, and deleting another one, print no warning."""
        self.assertEqual(self.raftkv("txn", "--then", "get '' --prefix", "--then", "delete a --prefix").stderr, "")

    def test_empty_lock(self):
        """An empty ``--lock`` is refused."""
        self.assertIn("omit the option", self.raftkv("set", "k", "1", "--lock", "", status=2).stderr)
        self.assertIsNone(self.client.get("k"))

    def test_empty_variable(self):
        """An empty ``RAFTKV_LOCK`` means no lock, without a warning."""
        self.assertEqual(self.raftkv("set", "k", "v", RAFTKV_LOCK="").stderr, "")


class NumberTests(StoreTestCase):
    def test_order_of_numbers(self):
        """A bare number is not ordered as text; a quoted one is, and equality takes both."""
        self.client.set("balance", "9")
        refusal = self.raftkv("txn", "--if", "value(balance) > 50", "--then", "incr balance -50", status=2)
        self.assertIn("by their bytes", refusal.stderr)
        self.assertEqual(self.client.get("balance"), "9")
        self.raftkv("txn", "--if", "value(balance) > '50'", "--if", "value(balance) = 9", "--if", "value(balance) < a")


class InputTests(SynchronousTestCase):
    """A pause of the writer is not the end of the input, also if the parent has made it non-blocking."""

    def with_pause(self, first, second, *, is_terminal=False):
        writing, reading = os.openpty() if is_terminal else reversed(os.pipe())
        os.set_blocking(reading, False)
        os.write(writing, first)

        def finish():
            os.write(writing, second)
            if is_terminal and not has_ended.wait(10):  # end a reader that has missed its Ctrl-D
                os.write(writing, b"too late\n")
                has_ended.wait(1)
            os.close(writing)

        has_ended, writer = threading.Event(), threading.Timer(0.05, finish)
        file = open(reading, "rb")  # noqa: SIM115 # closed after the writer has ended
        self.addCleanup(file.close)
        self.addCleanup(writer.join)
        self.addCleanup(has_ended.set)
        writer.start()
        return file

    def test_pipe(self):
        """A value or a file is read to its end."""
        self.assertEqual(read_input(self.with_pause(b"a: 1\n", b"b: 2\n"), "-"), b"a: 1\nb: 2\n")

    def test_terminal(self):
        """So it is from a terminal, where one Ctrl-D suffices, also if it arrives with the last line."""
        file = self.with_pause(b"a: 1\n", b"b: 2\n\x04", is_terminal=True)
        self.assertEqual(read_input(file, "-"), b"a: 1\nb: 2\n")

    def test_line(self):
        """A password is read to the end of its line, and no further."""
        for first, second in ((b"", b"secret\nvalue"), (b"sec", b"ret\nvalue"), (b"secret", b"\nvalue")):
            file = self.with_pause(first, second)
            self.assertEqual(read_input(file, "-", one_line=True), b"secret\n")
            self.assertEqual(read_input(file, "-"), b"value")

    def test_dump(self):
        """An import has all records."""
        lines = [b'{"key":"a","value":"1"}\n', b'{"key":"b","value":"2"}\n']
        with opened_dump(self.with_pause(*lines)) as dump:
            self.assertEqual(list(dump.lines(lambda *done: None)), lines)

    def test_backup(self):
        """The copy of a backup is complete."""
        with spooled(self.with_pause(b"head", b"tail"), "-") as path:
            self.assertEqual(Path(path).read_bytes(), b"headtail")


class ClosedInputTests(StoreTestCase):
    def setUp(self):
        super().setUp()
        self.patch(sys, "stdin", None)

    def test_needed(self):
        """A command that needs a closed standard input says so."""
        for arguments in (["set", "k"], ["txn"], ["import"], ["apply", "-", "p/"]):
            error = self.assertRaises(click.UsageError, main, arguments, standalone_mode=False)
            self.assertIn("Standard input is closed", error.message)
            sys.stdin = None

    def test_not_needed(self):
        """Other commands work."""
        self.patch(sys, "stdout", io.StringIO())
        main(["set", "k", "v"], standalone_mode=False)
        self.assertEqual(self.client.get("k"), "v")
