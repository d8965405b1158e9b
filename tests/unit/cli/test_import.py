"""``raftkv import`` checks its whole input before it changes a key."""

import json
import select
from base64 import b64encode
from contextlib import nullcontext
from itertools import permutations, product
from pathlib import Path
from types import SimpleNamespace

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import ClusterCalls
from raftkv.cli.export_output import ExportOutput
from raftkv.client import Delete, Put
from raftkv.errors import BadRequest, NoLeader
from raftkv.testing.memory_store import MemoryStore


def encoded(text):
    return b64encode(text.encode()).decode()


def lines(*records):
    return "".join(json.dumps(record) + "\n" for record in records)


def indented(*records):
    return "".join(json.dumps(record, indent=2) + "\n" for record in records)


def of_etcd(*records, **more):
    return json.dumps({"header": {"revision": 3}, "kvs": list(records), "count": len(records), **more})


OF_ETCD = {"key": encoded("app/db"), "create_revision": 2, "mod_revision": 2, "version": 1, "value": encoded("new")}
OF_CONSUL = {"key": "app/db", "flags": 0, "value": encoded("new")}
KEY_ONLY = {name: value for name, value in OF_ETCD.items() if name != "value"}


class ImportTests(SynchronousTestCase):
    """Dumps as people make them, into a store that has ``app/db``."""

    def setUp(self):
        self.client = MemoryStore().client()
        self.addCleanup(self.client.close)
        self.client.set("app/db", "old")
        self.settings = {}
        self.patch(ClusterCalls, "client", lambda calls, **more: self.settings.update(more) or nullcontext(self.client))

    def run_import(self, text, *options):
        dump = Path(self.mktemp())
        dump.write_bytes(text.encode() if isinstance(text, str) else text)
        return CliRunner().invoke(main, ["import", str(dump), *options])

    def content(self):
        return {record["key"]: record["value"] for record in map(json.loads, self.client.export_lines())}

    def test_if_absent(self):
        """With --if-absent, an existing key keeps its record and is reported; the others are set."""
        before = self.client.get_record("app/db")
        text = lines({"key": "a", "value": "1"}, {"key": "app/db", "value": "new"}, {"key": "z", "value": "2"})
        result = self.run_import(text, "--if-absent")
        self.assertEqual(result.output, "2 keys imported\n1 key existed already, and stayed unchanged:\n  app/db\n")
        self.assertEqual(self.content(), {"a": "1", "app/db": "old", "z": "2"})
        self.assertEqual(self.client.get_record("app/db"), before)
        repeated = json.loads(self.run_import(text, "--if-absent", "--json").output)
        self.assertEqual(repeated, {"imported": 0, "existing": ["a", "app/db", "z"]})

    def test_if_absent_with_many_keys(self):
        """With --if-absent, leased keys can be left out, and the report names only the first existing keys."""
        records = [{"key": f"k{number:03}", "value": "1"} for number in range(300)]
        text = lines(*records, {"key": "leased", "value": "", "lease": 4})
        self.assertIn("300 keys imported, 1 with", self.run_import(text, "--if-absent", "--skip-leased").output)
        report = self.run_import(text, "--if-absent", "--skip-leased").output
        self.assertIn("300 keys existed already", report)
        self.assertTrue(report.endswith("  k009\n  ...\n"), report)

    def test_if_absent_with_refused_key(self):
        """With --if-absent, the error names the key that the nodes refuse."""
        result = self.run_import(lines({"key": "a", "value": ""}, {"key": "b", "value": "x" * 2**21}), "--if-absent")
        self.assertEqual(result.exit_code, 1)
        self.assertIn("key 'b'", result.output)

    def test_export_of_delete(self):
        """An export with --deleted-at has the last values of the keys that this revision deleted, and no others."""
        self.client.put_many({"p/a": "a", b"p/b\xff": "b", "p/bz": "kept", "p/c": "later", "p/é": "e", "q": "q"})
        deleted = self.client.transaction(success=[*map(Delete, ("p/a", b"p/b\xff", "p/é", "q")), Put("p/0", "")])
        self.client.delete("p/c")
        options = ["export", "p/", "--deleted-at", str(deleted.revision)]
        exported = CliRunner().invoke(main, options).output
        self.assertEqual([json.loads(line)["value"] for line in exported.splitlines()], ["a", "b", "e"])
        self.assertEqual(CliRunner().invoke(main, [*options, "--revision", "1"]).exit_code, 2)

    def test_slow_cluster(self):
        """A longer --timeout also gives each attempt more time, so that a slow cluster does not get each part again."""
        for options, seconds in (((), 4), (("--timeout", "5"), 4), (("--timeout", "100"), 40)):
            self.assertEqual(self.run_import(lines({"key": "a", "value": "1"}), *options).exit_code, 0)
            self.assertEqual(self.settings, {"attempt_timeout": seconds})

    def test_refused(self):
        """An incomplete dump, or one of a similar format, is refused by name, and no key is changed."""
        whole = lines(*({"key": f"k{number}", "value": "1"} for number in range(300)))
        for text, name in (
            (of_etcd(KEY_ONLY), "--keys-only"),
            (of_etcd(count=7), "--count-only"),
            (of_etcd(OF_ETCD)[:-9], "whole"),
            (of_etcd(OF_ETCD) + "\n" + of_etcd(OF_ETCD), "line 2"),
            (json.dumps({"header": {}, "deleted": 1, "prev_kvs": [OF_ETCD]}), "etcdctl get"),
            (of_etcd(OF_ETCD, {**OF_ETCD, "key": "?"}), "record 2: key_base64"),
            (of_etcd({**OF_ETCD, "key": "?"}, OF_ETCD)[:-1], "whole"),
            (lines(KEY_ONLY), "without values"),
            (lines(OF_CONSUL), "consul kv export"),
            (json.dumps([{"key": "app/db", "value": "text"}]), "another format"),
            (json.dumps({"app/db": "new"}), "JSON map; use 'raftkv apply"),
            (json.dumps({"app/db": "new"}, indent=2), "For a map, use 'raftkv apply"),
            ("app/db: new\n", "YAML map; use 'raftkv apply"),
            ("# settings\r\n\r\n---\r\ndb:\r\n  host: new\r\n", "YAML map; use 'raftkv apply"),
            (json.dumps({"kvs": [{"key": "app/db", "value": "new"}], "count": 1}), "HTTP API"),
            ("# settings\nDB=new\n", ".env"),
            ("export DB=new\n", ".env"),
            ("# settings\ndb-host=new\n", ".env"),
            ("größe: 1\n", "YAML map"),
            ("-----BEGIN CERTIFICATE-----\nMIIB\n", "line 1"),
            ("---\n- key: app/db\n", "line 1"),
            (whole[:-5], "line 300"),
            (lines({"key": "new/\\xfd", "key_base64": "cWEv/Q==", "value": "1"}), "differs from key_base64"),
            (indented({"key": "a", "value": "1"}, {"key": "b", "value": 1}), "record 2: value"),
            (indented({"key": "a", "value": "1"}, {"key": "b", "value": "1"})[:-3], "line 7"),
            (indented(OF_CONSUL), "consul kv export"),
        ):
            done = self.run_import(text)
            self.assertEqual((done.exit_code, self.content()), (1, {"app/db": "old"}), text[:99])
            self.assertIn(name, done.stderr)
            self.assertIn("No key was changed", done.stderr)

    def test_warned(self):
        """A dump that may be meant as it is gets a warning, also in JSON."""
        for text, name in (
            (lines(OF_ETCD), "etcdctl"),
            (indented(OF_ETCD), "etcdctl"),
            (lines({"key": "app/db", "value": encoded("two\nlines")}), "consul kv export"),
            (json.dumps([{**OF_CONSUL, "flags": 42}]), "flags"),
        ):
            done = self.run_import(text)
            self.assertEqual(done.stdout, "1 key imported\n")
            self.assertIn(name, done.stderr)
            (warning,) = json.loads(self.run_import(text, "--json").stdout)["warnings"]
            self.assertIn(name, warning)

    def test_accepted(self):
        """The dumps of raftkv, etcdctl and Consul need no remark, however they are indented and encoded."""
        for text in (
            lines({"key": "app/db", "value": "new"}),
            indented({"key": "app/db", "value": "first"}, {"key": "app/db", "value": "new"}),
            indented({"create_revision": 2, "key": "app/db", "value": "new"}),
            of_etcd(OF_ETCD),
            json.dumps(json.loads(of_etcd(OF_ETCD)), indent=2),
            json.dumps([OF_CONSUL], indent="\t"),
        ):
            for encoding in ("utf-8", "utf-8-sig"):
                self.client.delete("app/db")
                done = self.run_import(text.replace("\n", "\r\n").encode(encoding))
                self.assertEqual((done.stderr, self.content()), ("", {"app/db": "new"}), text)

    def test_skip_leased(self):
        """On request, keys that had a lease are left out and counted, in each format."""
        for text in (
            of_etcd(OF_ETCD, {"key": encoded("leased"), "lease": 7587871}),
            lines({"key": "app/db", "value": "new"}, {"key": "leased", "value": "1", "lease": 5}),
        ):
            self.client.delete("app/db")
            done = self.run_import(text, "--skip-leased")
            self.assertEqual(done.output, "1 key imported, 1 with a lease left out\n")
            self.assertEqual(self.content(), {"app/db": "new"})

    def test_values_that_look_like_fields(self):
        """Text inside a value is not taken for a lease or for the mark of a failed export."""
        done = self.run_import(lines({"key": "true", "value": '{"lease": 5}{"incomplete_export":true}'}))
        self.assertEqual((done.stdout, done.stderr), ("1 key imported\n", ""))

    def test_unusual_json(self):
        """In a document as in lines, NaN and lone surrogates are refused, and integers beyond 64 bits are accepted."""
        record = {"key": "app/db", "value": "\0\u2028\x7f😀 null"}
        for text in (
            of_etcd({**OF_ETCD, "lease": float("nan")}),
            indented({**record, "version": [float("inf")]}),
            indented({**record, "value": "\ud800"}),
            json.dumps([{**OF_CONSUL, "key": "\udcff"}]),
        ):
            done = self.run_import(text)
            self.assertEqual((done.exit_code, self.content()), (1, {"app/db": "old"}), text)
            self.assertRegex(done.stderr, "(line|record) 1: .*expected one JSON object")
        done = self.run_import(indented(record, {"key": "leased", "value": "", "lease": 2**64}), "--skip-leased")
        self.assertEqual(done.output, "1 key imported, 1 with a lease left out\n")
        self.assertEqual(self.content(), {"app/db": record["value"]})

    def test_order_of_fields(self):
        """etcdctl's dump is recognized in any order of its fields, as after ``jq -Sc``."""
        for fields in permutations(json.loads(of_etcd(OF_ETCD, more=False)).items()):
            self.assertEqual(self.run_import(json.dumps(dict(fields))).output, "1 key imported\n")

    def test_needs_option(self):
        """No input at all, one page, and keys that would lose their expiry are refused, with the option for them."""
        for text, option, value in (
            ("", "--allow-empty", "old"),
            (of_etcd(OF_ETCD, count=7, more=True), "--partial", "new"),
            (of_etcd({**OF_ETCD, "lease": 7587871}), "--skip-leased", "old"),
            (lines({"key": "app/db", "value": "new", "lease": 5}), "--without-expiry", "new"),
        ):
            self.client.set("app/db", "old")
            done = self.run_import(text)
            self.assertEqual(done.exit_code, 1)
            self.assertIn(option, done.stderr)
            self.assertEqual(self.content(), {"app/db": "old"})
            self.assertEqual(self.run_import(text, option).exit_code, 0)
            self.assertEqual(self.content(), {"app/db": value})

    def test_expiry_in_python(self):
        """``import_lines`` stops at a key that would lose its expiry, unless a keyword says what to do with it."""
        self.client.set("session", "1", ttl=60)
        exported = [*self.client.export_lines()]
        self.client.delete("session")
        error = self.assertRaises(BadRequest, self.client.import_lines, exported)
        self.assertRegex(str(error), "^line 2: .*skip_leased")
        self.assertEqual(self.client.import_lines(exported, skip_leased=True), 1)
        self.assertIsNone(self.client.get("session"))
        self.assertEqual(self.client.import_lines(exported, without_expiry=True), 2)

    def test_empty_values(self):
        """With a flag, keys of etcd that really have no values are imported."""
        self.run_import(of_etcd(KEY_ONLY), "--allow-empty")
        self.assertEqual(self.content(), {"app/db": ""})

    def assert_incomplete(self, text):
        done = self.run_import(text)
        self.assertEqual((done.exit_code, self.content()), (1, {"app/db": "old"}), text[-99:])
        self.assertIn("the input is incomplete", done.stderr)

    def test_failed_export(self):
        """What a failed or terminated export has printed is refused, also if that was before its first key."""
        for error, count in product((NoLeader("no leader"), KeyboardInterrupt(), SystemExit(143)), (0, 1, 500)):

            def export_lines(error=error, count=count, **options):
                yield from [lines({"key": "app/db", "value": "new"})] * count
                raise error

            failing = self.patch(self.client, "export_lines", export_lines)
            exported = CliRunner().invoke(main, ["export"])
            failing.restore()
            self.assertNotEqual(exported.exit_code, 0)
            self.assert_incomplete(exported.stdout)

    def test_failed_export_of_earlier_release(self):
        """That has whole lines, and a mark after them."""
        self.assert_incomplete(lines({"key": "app/db", "value": "new"}) + '{"incomplete_export":true}\n')

    def test_killed_export(self):
        """An export may be killed after any write. Only the last one ends a record, whatever the sizes of the lines."""
        writes = []
        file = SimpleNamespace(write=writes.append, flush=lambda: None)
        for size in (*range(60), *range(select.PIPE_BUF - 30, select.PIPE_BUF), 3 * select.PIPE_BUF):
            writes.clear()
            records = [lines({"key": "a", "value": "x" * size}).encode()] * 300
            with ExportOutput(file) as output:
                for record in records:
                    output.write(record)
            self.assertEqual(b"".join(writes), b"".join(records))
            self.assertLessEqual(max(map(len, writes)), select.PIPE_BUF)
            self.assertEqual([each for each in writes[:-1] if each.endswith((b"}", b"\n"))], [])
