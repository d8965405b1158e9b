"""``raftkv apply``, on a store in memory."""

import difflib
import json
from contextlib import nullcontext
from dataclasses import dataclass, field
from datetime import date, time
from typing import ClassVar

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.client_calls import ClusterCalls
from raftkv.errors import AnswerNotKept, NoLeader, OutcomeUnknown
from raftkv.testing import MemoryStore
from tests import marks
from tests.functional.processes import require_package
from tests.support.released.catalogue import RELEASED


def numbered(count, value="1"):
    return "".join(f"key{number:04}: {value}\n" for number in range(count))


class ApplyTestCase(SynchronousTestCase):
    def setUp(self):
        self.store = MemoryStore()
        self.client = self.store.client()
        self.addCleanup(self.client.close)
        self.patch(ClusterCalls, "client", lambda calls, **more: nullcontext(self.client))

    def run_command(self, *arguments, text=None, status=0):
        done = CliRunner().invoke(main, arguments, text, catch_exceptions=False, color=True)
        self.assertEqual(done.exit_code, status, done.output[-2000:])
        return done.output

    def apply(self, text, *options, prefix="p/", status=0, usual=("--prune", "--show-values")):
        """Return the output. After an error, check that the command has written nothing."""
        before = self.revision()
        output = self.run_command("apply", "-", prefix, *usual, *options, text=text, status=status)
        if status or "--dry-run" in options:
            self.assertEqual(self.revision(), before)
        return output

    def revision(self):
        return self.client.page(prefix="none").revision

    def content(self, prefix="p/"):
        return {record.key.removeprefix(prefix): record.text for record in self.client.range(prefix=prefix)}


class DefaultTests(ApplyTestCase):
    def test_second_file(self):
        """Without --prune, a file that lacks applied keys writes nothing, also with --force; a dry run lists them."""
        self.apply("size: 20\npayments: off", usual=())
        for options in ((), ("--force",), ("--keep",)):
            self.assertIn("--prune", self.apply("size: 50", *options, usual=(), status=3))
        self.assertEqual(self.apply("size: 50", "--dry-run", usual=()), "- p/payments\n~ p/size\n2 changes, dry run\n")
        self.apply("size: 50", usual=("--prune",))
        self.assertEqual(self.content(), {"size": "50"})

    def test_nothing_to_delete(self):
        """A key that has left the file and is gone already needs no --prune."""
        self.apply("a: 1\nb: 1", usual=())
        self.client.delete("p/b")
        self.apply("a: 2", usual=())

    def test_values_in_a_pipe(self):
        """Neither the stored value nor that of the file is printed, in a refusal or in JSON."""
        self.client.set("p/password", "stored-secret")
        for options, status in (((), 3), (("--json",), 3), (("--json", "--force", "--dry-run"), 0), (("--force",), 0)):
            output = self.apply("password: new-secret", *options, usual=(), status=status)
            self.assertIn("p/password", output)
            self.assertNotIn("secret", output)


class ChangeTests(ApplyTestCase):
    def test_one_revision(self):
        """All changes and the record have one revision, and an unchanged key is not written."""
        self.apply("same: 1\nsize: 20\nold: 1")
        output = self.apply("same: 1\nsize: 50\nlanguages: [de, no]")
        diff = '+ p/languages: (none) -> ["de", "no"]\n- p/old: 1 -> (none)\n~ p/size: 20 -> 50\n'
        self.assertEqual(output, diff + "3 changes, revision 2\n")
        revisions = {record.key: record.mod_revision for record in self.client.range()}
        self.assertEqual(revisions, {"p.applied": 2, "p/languages": 2, "p/same": 1, "p/size": 2})

    def test_unchanged_file(self):
        """The same values write nothing, in any order or format."""
        self.apply("a: 1\nb: [x, {k: 1.0}]")
        self.assertEqual(self.apply('{"b":["x",{"k":1.0}],"a":1}'), "0 changes, revision 1\n")
        self.assertEqual(self.apply("{}", prefix="q/"), "0 changes, revision 1\n")
        self.assertEqual(self.revision(), 1)

    def test_similar_names(self):
        """A delete affects no key with a longer name, and no other prefix."""
        self.apply("x: 1", prefix="p2/")
        self.apply("foo: 1\nfoo_v2: 2\nfoo/below: 3")
        self.apply("foo_v2: 2\nfoo/below: 3")
        self.assertEqual(self.content(), {"foo_v2": "2", "foo/below": "3"})
        self.assertEqual(self.content("p2/"), {"x": "1"})

    def test_other_keys(self):
        """A key that was not in the previous file is only listed, even with --force and an empty map."""
        self.apply("a: 1\nb: 1")
        self.apply("a: 1")
        self.client.put_many({"p/b": "1", b"p/\xfd": "1"})
        listed = "? p/b: not from the file, kept\n? p/\\xfd: not from the file, kept\n"
        self.assertEqual(self.apply("{}", "--force"), f"- p/a: 1 -> (none)\n{listed}1 change, revision 4\n")
        self.assertEqual(self.client.count(prefix="p/"), 2)

    def test_many_other_keys(self):
        """Only the first hundred other keys are listed."""
        self.client.put_many({f"p/{number}": "" for number in range(102)})
        lines = self.apply("a: 1").splitlines()
        self.assertEqual(lines[100:-1], ["? p/97: not from the file, kept", "? and 2 more keys"])

    def test_dry_run(self):
        """A dry run has the diff and the status of a real one."""
        self.apply("a: 1")
        self.assertEqual(self.apply("a: 2", "--dry-run"), "~ p/a: 1 -> 2\n1 change, dry run\n")
        self.client.set("p/a", "3")
        self.assertEqual(self.apply("a: 2", "--dry-run", status=3), self.apply("a: 2", status=3))
        self.assertEqual(self.apply("a: 2", "--dry-run", "--force"), "! p/a: 3 -> 2\n1 change, dry run\n")

    def test_bad_input(self):
        """A wrong prefix, or a mistake at the end of the file, writes nothing."""
        for prefix in ("p", ""):
            self.assertIn("must end with a slash", self.apply("a: 1", prefix=prefix, status=2))
        self.assertIn("line 2", self.apply("a: 1\nb:", status=1))

    def test_lock(self):
        """With --lock, it writes only while the lock is held."""
        with self.client.lock("deploy") as lock:
            option = f"--lock=deploy={lock.token}"
            self.apply("a: 1", option)
        self.assertIn("is not held", self.apply("a: 2", option, status=3))


class ConflictTests(ApplyTestCase):
    def test_changed_key(self):
        """A manual change blocks all changes, until --force."""
        self.apply("payments: on")
        self.client.set("p/payments", "off")
        output = self.apply("payments: on\nsize: 1", status=3)
        self.assertRegex(output, r"^! p/payments: off -> on\n\+ p/size: \(none\) -> 1\nError: 1 key \(!\).*--force\n$")
        self.apply("payments: on\nsize: 1", "--force")
        self.assertEqual(self.content(), {"payments": "on", "size": "1"})

    def test_deleted_key(self):
        """A manual delete is a conflict, until the key leaves the file."""
        self.apply("a: 1")
        self.client.delete("p/a")
        self.assertIn("! p/a: (none) -> 1\n", self.apply("a: 1", status=3))
        self.assertEqual(self.apply("{}"), "0 changes, 1 key adopted, revision 3\n")

    def test_adopted_value(self):
        """A value that the file has adopted counts as applied."""
        self.apply("a: on")
        self.client.set("p/a", "off")
        self.assertEqual(self.apply("a: off"), "0 changes, 1 key adopted, revision 3\n")
        self.assertEqual(self.client.get_record("p/a").mod_revision, 2)
        self.assertIn("~ p/a: off -> on\n", self.apply("a: on"))

    def test_first_apply(self):
        """It keeps existing keys, adopts equal values, and refuses others."""
        self.client.put_many({"p/equal": "1", "p/differs": "1", "p/other": "1"})
        output = self.apply("equal: 1\ndiffers: 2", status=3)
        self.assertIn("! p/differs: 1 -> 2\n", output)
        self.assertIn("before this first apply", output)
        self.apply("equal: 1")
        self.apply("{}")
        self.assertEqual(self.content(), {"differs": "1", "other": "1"})

    def test_key_has_left_the_file(self):
        """The error advises a command for that key alone, and never --force."""
        self.apply("a b: 1\nc: 1")
        self.client.put_many({"p/a b": "2", "p/c": "2"})
        for text in ("c: 1", "c: 2"):
            output = self.apply(text, status=3)
            self.assertIn("raftkv delete 'p/a b'\n", output)
            self.assertNotIn("--force", output)
        self.run_command("delete", "p/a b")
        self.apply("c: 2")
        self.assertEqual(self.content(), {"c": "2"})

    def test_advice_names_the_cluster(self):
        """The advised delete goes to the cluster of the typed options, and not to that of the environment."""
        self.apply("a: 1")
        self.client.set("p/a", "2")
        output = self.apply("{}", "-a", "one:1", "-a", "two:2", status=3)
        self.assertIn("raftkv delete p/a --address one:1 --address two:2\n", output)

    def test_lease(self):
        """A key with a lease is a conflict even with the file's value, and --force makes it permanent."""
        self.apply("a: 1")
        self.client.set("p/a", "1", ttl=60)
        for text in ("a: 1", "a: 2", "{}"):
            output = self.apply(text, status=3)
            self.assertIn("! p/a (has a lease): 1 -> ", output)
            self.assertNotIn("edit the file", output)
        self.apply("a: 1", "--force")
        self.store.advance(100)
        self.assertEqual(self.content(), {"a": "1"})

    def test_lease_beside_a_removed_key(self):
        """Each of the two conflicts gets the advice that ends it."""
        self.apply("{a: 1, b: 1}")
        self.client.set("p/a", "1", ttl=60)
        self.client.set("p/b", "2")
        output = self.apply("a: 1", status=3)
        self.assertIn("--force removes a key's lease", output)
        self.assertIn("raftkv delete p/b\n", output)


class KeepTests(ApplyTestCase):
    """``--keep``, after an operator has turned payments off."""

    def setUp(self):
        super().setUp()
        self.apply("payments: on\nsize: 60")
        self.client.set("p/payments", "off")

    def test_other_keys(self):
        """A deploy and its rollback leave the switch, and a run without the option still reports it."""
        output = self.apply("payments: on\nsize: 50", "--keep")
        diff = "~ p/size: 60 -> 50\n= p/payments: changed in another way, kept\n"
        self.assertEqual(output, diff + "1 change, 1 key kept, revision 3\n")
        self.apply("payments: on\nsize: 60", "--keep")
        self.assertEqual(self.content(), {"payments": "off", "size": "60"})
        self.assertEqual(self.client.get_record("p/payments").mod_revision, 2)
        self.assertIn("! p/payments: off -> on\n", self.apply("payments: on\nsize: 60", status=3))

    def test_switch_back(self):
        """After the operator has restored the applied value, the file can change that key again."""
        self.apply("payments: on\nsize: 50", "--keep")
        self.client.set("p/payments", "on")
        self.assertEqual(self.apply("payments: new\nsize: 50"), "~ p/payments: on -> new\n1 change, revision 5\n")

    def test_nothing_to_write(self):
        """An unchanged file writes nothing, and neither does a dry run."""
        self.assertIn("\n0 changes, 1 key kept, revision 2\n", self.apply("payments: on\nsize: 60", "--keep"))
        self.assertIn("\n1 change, 1 key kept, dry run\n", self.apply("{}", "--keep", "--dry-run"))
        self.assertEqual(self.revision(), 2)

    def test_deleted_key(self):
        """A key that was deleted in another way stays deleted."""
        self.client.delete("p/payments")
        self.assertIn("= p/payments: ", self.apply("payments: on\nsize: 50", "--keep"))
        self.assertEqual(self.content(), {"size": "50"})

    def test_lease(self):
        """A key keeps its lease, also if it has the applied value."""
        self.client.set("p/payments", "on", ttl=60)
        self.assertIn("= p/payments: has a lease, kept\n", self.apply("payments: on\nsize: 50", "--keep"))
        self.store.advance(100)
        self.assertEqual(self.content(), {"size": "50"})

    def test_name_has_left_the_file(self):
        """The key stays and leaves the record, even without other changes. A rollback does not overwrite it."""
        self.assertIn("= p/payments: ", self.apply("size: 60", "--keep"))
        self.assertEqual(self.apply("size: 60"), "? p/payments: not from the file, kept\n0 changes, revision 3\n")
        self.assertIn("! p/payments: off -> on\n", self.apply("payments: on\nsize: 60", "--keep", status=3))

    def test_file_changes_the_key(self):
        """That is a conflict. The advice is not --force, which would also reset the kept keys."""
        self.client.set("p/size", "70")
        output = self.apply("payments: on\nsize: 50", "--keep", status=3)
        self.assertRegex(output, r"^! p/size: 70 -> 50\n= p/payments: .*\nError: 1 key \(!\).*edit the file")
        self.assertNotIn("--force", output)

    def test_first_apply(self):
        """An existing value that differs from the first file is a conflict."""
        self.client.set("q/a", "1")
        self.assertIn("! q/a: 1 -> 2\n", self.apply("a: 2", "--keep", prefix="q/", status=3))

    def test_advice(self):
        """A conflict advises the option first if the command would succeed with it, and otherwise not at all."""
        for text in ("payments: on\nsize: 50", "size: 50"):
            self.assertIn("nothing was written; use --keep", self.apply(text, status=3))
        self.client.set("p/size", "70")
        self.assertNotIn("--keep", self.apply("payments: on\nsize: 50", status=3))

    def test_json(self):
        """The kept keys are listed apart from the changes."""
        document = json.loads(self.apply("payments: on\nsize: 50", "--keep", "--json"))
        changed = {"key": "p/size", "action": "replace", "old": "60", "new": "50", "conflict": False}
        self.assertEqual(document["changes"], [changed])
        kept = {"key": "p/payments", "action": "replace", "old": "off", "new": "on", "conflict": True}
        self.assertEqual(document["kept"], [kept])

    def test_force(self):
        """The two options exclude each other."""
        self.assertIn("either --keep or --force", self.apply("{}", "--keep", "--force", status=2))


class RaceTests(ApplyTestCase):
    def before(self, method, *actions):
        """Run an action before each of the next calls of a method of the client."""
        original, pending = getattr(self.client, method), list(actions)

        def call(**arguments):
            if pending:
                pending.pop(0)()
            return original(**arguments)

        self.patch(self.client, method, call)

    def race(self, text, *options, status=0):
        return self.run_command("apply", "-", "p/", "--prune", "--show-values", *options, text=text, status=status)

    def test_racing_write(self):
        """A write between the read and the transaction survives a change, a delete or an addition of its key."""
        for text, key in (("a: 2", "a"), ("{}", "a"), ("a: 1\nb: 2", "b")):
            self.apply("a: 1", "--force")
            self.before("transaction", lambda key=key: self.client.set(f"p/{key}", "manual"))
            self.assertIn(f"! p/{key}: manual -> ", self.race(text, status=3))
            self.assertEqual(self.content()[key], "manual")

    def test_racing_write_of_unchanged_key(self):
        """Such a write survives too, and is a conflict for the next apply."""
        self.apply("a: 1\nb: 1")
        self.before("transaction", lambda: self.client.set("p/b", "manual"))
        self.race("a: 2\nb: 1")
        self.assertEqual(self.content(), {"a": "2", "b": "manual"})
        self.assertIn("! p/b: manual -> 1", self.apply("a: 2\nb: 1", status=3))

    def test_racing_write_with_keep(self):
        """A write between the read and the transaction is kept if the file deletes its key, and else a conflict."""
        self.apply("a: 1\nb: 1")
        self.before("transaction", lambda: self.client.set("p/a", "manual"))
        self.assertIn("= p/a: ", self.race("b: 2", "--keep"))
        self.before("transaction", lambda: self.client.set("p/b", "manual"))
        self.race("b: 3", "--keep", status=3)
        self.assertEqual(self.content(), {"a": "manual", "b": "manual"})

    def test_racing_apply(self):
        """The later of two applies deletes the keys of the earlier one, and prints only what it has written."""
        self.before("transaction", lambda: self.apply("other: 1"))
        self.assertEqual(self.race("a: 1"), "+ p/a: (none) -> 1\n- p/other: 1 -> (none)\n2 changes, revision 2\n")
        self.assertEqual(self.content(), {"a": "1"})

    def test_apply_between_the_reads(self):
        """The keys of another apply are no conflict, since they are read at the revision of the record."""
        self.apply("a: 1")
        self.before("range", lambda: self.apply("a: 2"))
        self.assertEqual(self.race("a: 3"), "~ p/a: 2 -> 3\n1 change, revision 3\n")

    def test_compaction_between_the_reads(self):
        """It starts again."""
        self.apply("a: 1")
        self.before("range", lambda: self.client.compact(self.client.set("x", "").revision))
        self.assertEqual(self.race("a: 2"), "~ p/a: 1 -> 2\n1 change, revision 3\n")

    def test_attempts(self):
        """It makes ten attempts."""
        self.apply("a: 1")
        self.before("transaction", *[lambda: self.client.set("p/a", "1")] * 19)
        self.assertIn("each of 10 attempts", self.race("a: 2", status=3))
        self.assertEqual(self.content(), {"a": "1"})
        self.race("a: 2")
        self.assertEqual(self.content(), {"a": "2"})

    def test_failed_read(self):
        """A read without a leader is not taken for an empty prefix."""

        def fail():
            raise NoLeader

        self.apply("a: 1\nb: 1")
        for method in ("page", "range"):
            self.before(method, fail)
            self.assertRegex(self.race("a: 2", "--force", status=1), "^Error: no leader")
            self.assertEqual(self.content(), {"a": "1", "b": "1"})

    def lose_response(self, error):
        original = self.client.transaction

        def transaction(**arguments):
            original(**arguments)
            raise error

        self.patch(self.client, "transaction", transaction)

    def test_unknown_outcome(self):
        """The error advises a repeat, which writes nothing twice."""
        self.lose_response(OutcomeUnknown())
        error = json.loads(self.race("a: 1", "--json", status=1))["error"]
        self.assertEqual(error["outcome"], "unknown")
        self.assertIn("safe to repeat", error["message"])
        self.assertEqual(self.apply("a: 1"), "0 changes, revision 1\n")

    def test_answer_not_kept(self):
        """It has succeeded if a retry finds that the transaction's large result is gone."""
        self.lose_response(AnswerNotKept(1))
        self.assertEqual(self.apply("a: 1"), "+ p/a: (none) -> 1\n1 change, revision 1\n")


class OutputTests(ApplyTestCase):
    def test_json(self):
        """A result and a refusal have the changes."""
        self.apply("a: 1\nb: 1")
        self.client.set("p/other", "")
        changes = [
            {"key": "p/a", "action": "delete", "old": "1", "conflict": False},
            {"key": "p/c", "action": "add", "new": "", "conflict": False},
        ]
        rest = {"adopted": 0, "others": [{"key": "p/other"}], "other_count": 1, "revision": 3, "dry_run": False}
        self.assertEqual(json.loads(self.apply("b: 1\nc: ''", "--json")), {"changes": changes, "kept": [], **rest})
        self.client.set("p/b", b"\xff")
        refusal = json.loads(self.apply("b: 1\nc: ''", "--json", status=3))
        self.assertEqual(
            refusal["changes"],
            [{"key": "p/b", "action": "replace", "old_base64": "/w==", "new": "1", "conflict": True}],
        )
        self.assertEqual(refusal["error"]["code"], "conflict")

    def test_control_characters(self):
        """No name or value reaches the terminal as a control character."""
        name, long = "\x1b[2J\n\u202e", "\x1b]0;x\x07\n" * 20
        outputs = [self.apply(json.dumps({name: name, "long": long}))]
        self.client.put_many({f"p/{name}": b"\x9b\r", f"p/other{name}": ""})
        outputs += [self.apply(json.dumps({"long": long + name}), *more, status=3) for more in ((), ("--json",))]
        outputs.append(self.apply(json.dumps({"long": long}), "--keep"))
        for output in outputs:
            self.assertTrue(output.replace("\n", "").isprintable(), output)
        self.assertIn("+ p/\\x1b[2J\\n\\u202e: (none) -> \\x1b[2J\\n\\u202e\n", outputs[0])

    def test_white_space(self):
        """An empty value, and white space around a value, are visible."""
        self.apply("a: ''")
        self.assertIn('~ p/a: "" -> "1 "\n', self.apply("a: '1 '"))

    def test_long_values(self):
        """Of a long list or text, only the surroundings of each difference are printed."""
        hosts = [f"host{number}" for number in range(50)]
        self.apply(json.dumps({"list": hosts, "text": "\n".join(hosts)}))
        hosts[0] = hosts[30] = "new"
        lines = self.apply(json.dumps({"list": hosts, "text": "\n".join(hosts[:-1])})).splitlines()
        expected = ["~ p/list:", '- ["host0",', '+ ["new",', '"host1",', '"host2",', "...", '"host28",', '"host29",']
        self.assertEqual([line.strip() for line in lines[:10]], [*expected, '- "host30",', '+ "new",'])
        self.assertEqual(lines[-4:-1], ["    - host48\\n", "    - host49", "    + host48"])

    def compared_sizes(self):
        """Return a list that gets the number of parts in each call of ``difflib``."""
        sizes, diff = [], difflib.unified_diff
        self.patch(difflib, "unified_diff", lambda a, b, **more: sizes.append(len(a) + len(b)) or diff(a, b, **more))
        return sizes

    def test_many_edits(self):
        """A long list with an edit in each row is shown whole, since its diff would take quadratic time."""
        sizes = self.compared_sizes()
        for rate in (0, 1):
            output = self.apply(json.dumps({"list": [{"id": row, "rate": row + rate} for row in range(600)]}))
        self.assertEqual(sizes, [])
        self.assertIn('"rate": 599}] -> [{"id": 0, "rate": 1}', output)

    def test_few_edits(self):
        """The diff stays short for one edit in a list of any length, and for distant edits in a long one."""
        for length, edited in (12_000, [6000]), (3000, [0, 2999]):
            rows = list(range(length))
            self.apply(json.dumps({"list": rows}))
            for index in edited:
                rows[index] = -1
            self.assertEqual(len(self.apply(json.dumps({"list": rows})).splitlines()), 8 if len(edited) == 1 else 11)

    def test_no_diff_for_json(self):
        """``--json`` prints no diff, and so computes none."""
        sizes = self.compared_sizes()
        for first in (0, 1):
            self.apply(json.dumps({"list": list(range(first, 50))}), "--json")
        self.assertEqual(sizes, [])


@marks.long
class LimitTests(ApplyTestCase):
    def test_operations(self):
        """The node accepts 1,023 changes. For one more, both ways out are named, and the second one works."""
        output = self.apply(numbered(1024), status=1)
        self.assertRegex(output, "Error: 1,024 changes.*limits.maxTransactionOperations.*the same file in steps")
        self.apply(numbered(1023))
        self.apply(numbered(1024))
        self.assertEqual(len(self.content()), 1024)

    def test_bytes(self):
        """The error names the limit of a transaction, or the key with a value that is too large."""
        output = self.apply(numbered(2, "x" * 900_000), status=1)
        self.assertRegex(output.splitlines()[-1], "limits.maxTransactionBytes.*the same file in steps")
        output = self.apply(f"a: 1\nb: {'x' * 1_600_000}", status=1)
        self.assertRegex(output.splitlines()[-1], r"^Error: p/b: .*limits.maxValueBytes allows \d+$")

    def test_other_refusal(self):
        """A refusal for another reason gets no advice about limits."""
        output = self.apply("a: 1", "--lock=deploy=0", status=1)
        self.assertRegex(output.splitlines()[-1], "^Error: token: found 0, expected an integer from 1$")

    def test_large_file(self):
        """A file of 5,000 stored keys can have three changes, within the default limits."""
        self.client.put_many({f"p/key{number:04}": "1" for number in range(5000)})
        self.assertIn("0 changes, 5,000 keys adopted", self.apply(numbered(5000)))
        output = self.apply(numbered(4999).replace("key0007: 1", "key0007: 2") + "new: 1")
        self.assertRegex(output, r"^~ p/key0007: .*\n- p/key4999: .*\n\+ p/new: .*\n3 changes, revision \d+\n$")


class RecordTests(ApplyTestCase):
    """The key beside the prefix, and the sample of its format."""

    SAMPLE = RELEASED / "applied_keys.jsonl"
    FILE = 'page_size: 50\nlanguages: [de, no]\nmail/größe: {limit: 1.10, to: ~, text: "ä\\n"}\nproxy: ~\n'

    def test_format(self):
        """An apply stores the same bytes as in the sample."""
        self.apply(self.FILE, prefix="shop/settings/")
        sample = {each["key"]: each["value"] for each in map(json.loads, self.SAMPLE.read_bytes().splitlines())}
        self.assertEqual(self.content(""), sample)

    def test_sample(self):
        """After an import of the sample, its keys count as applied."""
        self.client.set("earlier", "")
        self.run_command("import", str(self.SAMPLE))
        self.assertEqual(self.apply(self.FILE, prefix="shop/settings/"), "0 changes, revision 2\n")
        self.apply("page_size: 60", prefix="shop/settings/")
        self.assertEqual(self.content("shop/settings/"), {"page_size": "60"})

    def test_export_and_import(self):
        """With the record, the next apply continues as before. Without it, that changes and deletes nothing."""
        self.apply("a: 1\nb: 1")
        whole, only_keys = self.run_command("export", "p"), self.run_command("export", "p/")
        self.client.delete_prefix("p")
        self.run_command("import", text=only_keys)
        self.assertIn("! p/a: 1 -> 2\n? p/b", self.apply("a: 2", status=3))
        self.run_command("import", text=whole)
        self.apply("a: 2")
        self.assertEqual(self.content(), {"a": "2"})

    def test_foreign_content(self):
        """Other content in that key is never replaced."""
        for content in (
            "",
            b"\xff",
            "yes",
            "[]",
            "{}",
            '{"sha256": []}',
            '{"sha256": {"a": 1}}',
            '{"sha256":{},"x":1}',
        ):
            self.client.set("p.applied", content)
            self.assertIn("'p.applied'", self.apply("a: 1", "--force", status=1))


class SettingsTests(ApplyTestCase):
    """The values as ``client.settings`` reads them."""

    FILE = """
country: NO
version: 1.10
postcode: 01234
payments: off
size: 50
proxy: ~
languages: [de, no, "1"]
start: 2026-01-02
opens: 12:30
banner: |
  Dear customer,
  welcome: # 1
primary: &primary {host: db1, port: 5432, tls: true, since: 2026-01-02, note: }
replicas:
  - <<: *primary
    host: no
"""
    EXPECTED: ClassVar = {
        "country": "NO",
        "version": "1.10",
        "postcode": "01234",
        "payments": False,
        "size": 50,
        "proxy": None,
        "languages": ["de", "no", "1"],
        "banner": "Dear customer,\nwelcome: # 1\n",
    }

    def read(self, model):
        self.apply(self.FILE)
        with self.client.settings("p/", model, start_within=None) as settings:
            self.assertEqual(settings.ignored, {})
            return settings.current

    def test_dataclass(self):
        """Each field gets the value that a reader of the file expects."""

        @dataclass
        class Settings:
            country: str = ""
            version: str = ""
            postcode: str = ""
            payments: bool = True
            size: int = 0
            proxy: str | None = ""
            languages: list[str] = field(default_factory=list)
            start: str = ""
            opens: str = ""
            banner: str = ""
            primary: dict | None = None
            replicas: tuple[dict, ...] = ()

        primary = {"host": "db1", "port": 5432, "tls": True, "since": "2026-01-02", "note": None}
        more = {"start": "2026-01-02", "opens": "12:30", "primary": primary, "replicas": ({**primary, "host": "no"},)}
        self.assertEqual(self.read(Settings), Settings(**self.EXPECTED, **more))

    @marks.long
    def test_pydantic(self):
        """Likewise with dates and nested models, also if the model is strict."""
        require_package("pydantic")
        from pydantic import create_model

        for strict in (False, True):
            config = {"__config__": {"strict": strict}}
            database = create_model("Database", host=str, port=int, tls=bool, since=date, note=str | None, **config)
            kinds = dict.fromkeys(("country", "version", "postcode", "banner"), str)
            kinds |= {"payments": bool, "size": int, "proxy": str | None, "languages": list[str], "start": date}
            kinds |= {"opens": time, "primary": database, "replicas": list[database]}
            model = create_model("Settings", **{name: (kind, "unset") for name, kind in kinds.items()}, **config)
            primary = {"host": "db1", "port": 5432, "tls": True, "since": date(2026, 1, 2), "note": None}
            more = {"start": date(2026, 1, 2), "opens": time(12, 30), "primary": primary}
            more["replicas"] = [{**primary, "host": "no"}]
            self.assertEqual(self.read(model).model_dump(), {**self.EXPECTED, **more})
