"""What scripts pass on: folders that ``ls`` has printed, variables that are empty, and pipes."""

from __future__ import annotations

import json
import os
import threading

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import ClusterCalls
from raftkv.file_kinds import read_input
from raftkv.testing import MemoryStore


class StoreTestCase(SynchronousTestCase):
    def setUp(self):
        store = MemoryStore()
        self.patch(ClusterCalls, "client", lambda calls: store.client())
        self.client = store.client()
        self.addCleanup(self.client.close)

    def raftkv(self, *arguments, **variables):
        done = CliRunner().invoke(main, arguments, env=variables, catch_exceptions=False)
        self.assertEqual(done.exit_code, 0, done.output)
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
        """A transaction that deletes the empty prefix warns, and deletes all keys."""
        self.client.set("k", "v")
        self.assertIn("deletes all keys", self.raftkv("txn", "--then", "delete '' --prefix").stderr)
        self.assertEqual(self.client.count(), 0)

    def test_other_prefixes(self):
        """Reading the empty prefix, and deleting another one, print no warning."""
        self.assertEqual(self.raftkv("txn", "--then", "get '' --prefix", "--then", "delete a --prefix").stderr, "")

    def test_empty_lock(self):
        """An empty ``--lock`` warns, with ``--json`` in JSON, and the write has no lock."""
        self.assertIn("warning: --lock is empty", self.raftkv("set", "k", "1", "--lock", "").stderr)
        self.assertIn("--lock", json.loads(self.raftkv("set", "k", "2", "--lock", "", "--json").stderr)["warning"])
        self.assertEqual(self.client.get("k"), "2")

    def test_empty_variable(self):
        """An empty ``RAFTKV_LOCK`` means no lock, without a warning."""
        self.assertEqual(self.raftkv("set", "k", "v", RAFTKV_LOCK="").stderr, "")


class InputTests(SynchronousTestCase):
    def test_non_blocking_pipe(self):
        """A pause of the writer is not the end of the input, also if the parent has made the pipe non-blocking."""
        reading, writing = os.pipe()
        os.set_blocking(reading, False)
        os.write(writing, b"a: 1\n")
        writer = threading.Timer(0.05, lambda: (os.write(writing, b"b: 2\n"), os.close(writing)))
        with open(reading, "rb") as file:
            writer.start()
            data = read_input(file, "-")
            writer.join()
        self.assertEqual(data, b"a: 1\nb: 2\n")
