"""The commands for keys, their history, transactions, leases and exports."""

import json
import os
import sys

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase
from tests.functional.processes import RAFTKV, free_port


class KeyCommandTests(CommandTestCase):
    """Commands that read and write keys, on one node."""

    def setUp(self) -> None:
        super().setUp()
        self.start_node()

    def test_values(self) -> None:
        """A value can begin with a dash, come from a file, and end with a time to live; misspelt options are errors."""
        self.expect("revision 1\n", "set", "temperature", "-5")
        self.expect("-5", "get", "temperature")
        (self.folder / "raw").write_bytes(b"a\0\xff")
        self.expect("revision 2\n", "set", "raw", "--file", "raw")
        self.expect("a\0\udcff", "get", "raw")
        self.expect("revision 3\n", "set", "--ttl", "2h", "--", "--ttl", "text")
        listed = self.raftkv("ls", "--long", "--json").stdout.splitlines()
        self.assertEqual([json.loads(line).get("lease") for line in listed], [1, None, None])
        done = self.raftkv("set", "k", "--tll", "5")
        self.assertEqual(done.returncode, 2)
        self.assertIn("No such option '--tll'. Did you mean '--ttl'?", done.stderr)

    def test_conditions(self) -> None:
        """A write whose condition does not hold ends with status 3, and changes nothing."""
        self.expect("revision 1\n", "set", "k", "1", "--if-absent")
        self.expect("revision 2\n", "set", "k", "2", "--if-revision", "1")
        changed = "the condition does not hold: the key was last changed at revision 2"
        missing = "the condition does not hold: the key does not exist"
        self.expect(f"Error: {changed}\n", "set", "k", "3", "--if-absent", status=3)
        self.expect(f"Error: {changed}\n", "delete", "k", "--if-revision", "1", status=3)
        self.expect(f"Error: {missing}\n", "set", "other", "3", "--if-exists", status=3)
        done = self.raftkv("delete", "other", "--if-exists", "--json")
        error = {"code": "precondition_failed", "message": missing, "outcome": "not_applied"}
        self.assertEqual((done.returncode, json.loads(done.stderr)), (3, {"error": error, "mod_revision": 0}))
        self.expect("2", "get", "k")

    def test_many_keys(self) -> None:
        """Keys are listed by folder or prefix, and read and deleted by prefix."""
        for key in ("config", "config/port", "config/tls/cert", "configure"):
            self.call(f"set {key} 'of {key}'")
        self.expect("config\nconfig/\nconfigure\n", "ls")
        self.expect("config/port\nconfig/tls/\n", "ls", "config")
        self.expect("config/port\nconfig/tls/cert\n", "ls", "config", "-r")
        self.expect("configure\nconfig/\n", "ls", "config", "--prefix", "--reverse", "--limit", "2")
        self.expect("configure\n", "ls", "configure")
        self.expect("3\n", "ls", "--count", "--revision", "3")
        self.expect("config/port\tof config/port\nconfig/tls/cert\tof config/tls/cert\n", "get", "config/", "--prefix")
        self.expect("2 keys deleted, revision 5\n", "delete", "--prefix", "config/")
        advice = f"Error: add --yes to delete all 2 keys of the cluster at {self.nodes[0].url}\n"
        self.expect(advice, "delete", "--prefix", "", status=1)
        self.expect("2 keys deleted, revision 6\n", "delete", "--prefix", "", "--yes")
        self.expect("of config", "get", "config", "--revision", "5")

    def test_question(self) -> None:
        """The question before all keys are deleted names the namespace, and the address that has answered."""
        self.call("set a 1")
        url = self.nodes[0].url
        addresses = f"127.0.0.1:{free_port()},{url}"
        process, keyboard = self.spawn_at_terminal("delete", "--prefix", "", "--namespace=default", "-a", addresses)
        os.write(keyboard, b"n\n")
        self.assertIn(f"Delete all 1 key of the namespace default of the cluster at {url}? ", process.stdout.read())
        self.expect("1", "get", "a")

    def test_delete_in_parts(self) -> None:
        """A prefix is deleted in several revisions, with its binary keys, and without its neighbours."""
        with KVClient(self.variables["RAFTKV_ADDRESSES"]) as client:
            client.put_many(dict.fromkeys((b"a.", b"a/\xfe", b"a0", *(b"a/%d" % n for n in range(2100))), b""))
            revision = client.page(limit=1).revision + 3
        self.expect(f"2,101 keys deleted, revision {revision}\n", "delete", "--prefix", "--in-parts", "a/")
        self.expect(f"0 keys deleted, revision {revision}\n", "delete", "--prefix", "--in-parts", "a/")
        self.expect("a.\na0\n", "ls", "-r")
        self.assertIn("--in-parts needs --prefix", self.raftkv("delete", "--in-parts", "a.").stderr)

    def test_get_is_light(self) -> None:
        """``get`` imports neither the client library nor Twisted, which would take most of its time."""
        self.call("set k v")
        done = self.raftkv("get", "k", command=(sys.executable, "-X", "importtime", "-m", "raftkv.cli"))
        self.assertEqual(done.stdout, "v")
        self.assertNotRegex(done.stderr, r"(?m) (twisted|raftkv.client|raftkv.errors|rich|ssl|yaml)$")

    def test_transactions_and_leases(self) -> None:
        """A transaction comes from options, etcdctl's text or JSON, and can use leases, counters and locks."""
        self.assertEqual(self.call("lease grant 1h"), "1\n")
        create = "txn --if 'missing(a)' --then 'set a x --lease 1' --then 'incr n 7' --else 'get a' --else 'get none'"
        self.assertEqual(self.call(create), "succeeded, revision 1\nn\t7\n")
        self.assertEqual(self.call(create, status=3), "a condition does not hold, revision 1\na\tx\n")
        self.assertEqual(self.call("incr n -9"), "-2\n")
        self.assertEqual(
            self.call("txn", data='mod("a") > "0"\n\nget "" --prefix\n'), "succeeded, revision 2\na\tx\nn\t-2\n"
        )
        self.assertIn("success[0]", self.call("txn", data='{"success": [{"op": "sing"}]}', status=1))
        self.assertEqual(self.documents("txn --then 'del n' --lock l=1", status=3)[0]["error"]["code"], "lock_not_held")
        self.assertRegex(self.call("lease show 1"), r"^lease 1: .* of 3600 s left, 1 key\na\n$")
        self.assertRegex(self.call("lease list"), r"\n +1 +3600 +[\d.]+ +1\n$")
        self.assertEqual(self.call("lease keep-alive 1 --once"), "lease 1 renewed for 3600 s\n")
        self.assertEqual(self.call("lease revoke 1"), "1 key deleted, revision 3\n")
        self.assertEqual(self.documents("lease keep-alive 1", status=1)[0]["error"]["code"], "lease_not_found")

    def test_history(self) -> None:
        """``history`` and ``watch`` print the same changes; after a compaction, the history starts with old values."""
        for line in ("set a/1 old", "set a/2 '\x1b[2J\n'", "delete a/2", "set b other", "set a/1 new"):
            self.call(line)
        changes = "1\tput\ta/1\told\n2\tput\ta/2\t\\x1b[2J\\n\n3\tdelete\ta/2\n5\tput\ta/1\tnew\n"
        watch = "watch a/ --prefix --from-revision 1 --limit 4"
        self.assertEqual((self.call("history a/ --prefix"), self.call(watch)), (changes, changes))
        self.assertEqual(self.documents("history a/ --prefix"), self.documents(watch))
        self.assertEqual(self.call("history a/2 --limit 1"), "3\tdelete\ta/2\n")
        script = 'echo "$RAFTKV_WATCH_KEY $(cat)"; test $RAFTKV_WATCH_REVISION = 1 || exit 9'
        done = self.raftkv("watch", "a/1", "--from-revision=1", "--", "sh", "-c", script)
        self.assertEqual((done.returncode, done.stdout), (9, "a/1 old\na/1 new\n"))
        self.assertIn("Expected one KEY", self.call("watch a true", status=2))
        for keep in (2, 4, 100):
            self.assertEqual(self.call(f"compact --keep {keep}"), "the history begins at revision 4\n")
        self.assertEqual([each["kv"]["value"] for each in self.documents("history a/ --prefix")], ["old", "new"])
        for command in ("history", "watch"):
            self.assertEqual(self.documents(f"{command} a/1 --from-revision 1", status=1)[0]["compact_revision"], 4)

    def test_export_and_import(self) -> None:
        """An export restores any bytes, also after Windows has saved it; a failed export keeps the previous file."""
        path = self.folder / "keys.jsonl"
        self.call("set é/raw", data=b"\xff\0\n")
        self.call("set é/text", data="a\u2028b")
        self.call("set other 1")
        before = self.call("get é/ --prefix")
        self.assertEqual(self.call(f"export é/ -o {path}"), "2 keys exported\n")
        self.call(f"export -o {path} --revision 99", status=1)
        text = path.read_text()
        self.assertEqual((text, list(self.folder.glob("keys*"))), (self.call("export é/"), [path]))
        for encoding in ("utf-8", "utf-8-sig"):
            self.call("delete é/ --prefix")
            path.write_text(text, encoding, newline="\r\n")
            self.assertEqual(self.call(f"import {path}"), "2 keys imported\n")
            self.assertEqual(self.call("get é/ --prefix"), before)
        path.write_text(text)
        appending = ("sh", "-c", '"$@" >> "$0"', str(path.resolve()), *RAFTKV)
        self.assertEqual(self.spawn("export", "é/", "-o", "/dev/stdout", command=appending).wait(30), 0)
        self.assertEqual(path.read_text(), text + self.call("export é/"))
        of_etcd = {"header": {"revision": 3}, "kvs": [{"key": "ZS8x", "value": "aGk="}, {"key": "ZS8y"}]}
        self.assertEqual(self.raftkv("import", data=json.dumps(of_etcd)).stdout, "2 keys imported\n")
        self.assertEqual(self.call("get e/ --prefix"), "e/1\thi\ne/2\t\n")
        path.write_text(text + "nonsense\n")
        self.assertRegex(self.call(f"import {path}", status=1), "line 3: .* No key was changed")
