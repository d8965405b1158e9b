"""``raftkv snapshot to-etcd``, read back by our own reader. ``tests/acceptance/test_way_back.py`` uses real etcd."""

import json
import os
import tracemalloc
from contextlib import ExitStack
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.cli.key_file_commands import keyring_of
from raftkv.kvstore import commands
from raftkv.kvstore.account_commands import add_token, set_namespace, set_open, set_role, set_user
from raftkv.kvstore.rights import Grant
from raftkv.offline import etcd_export
from raftkv.offline.archive_replay import StoredFile
from raftkv.offline.etcd_snapshot import open_etcd_snapshot
from raftkv.persistence.disk import LocalDisk
from tests import marks
from tests.support.served_cluster import cheap_hash
from tests.unit.offline.backups import BCRYPT_HASH, apply, random_store, write_backup


class ToEtcdTests(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir()
        self.backup, self.output = self.folder / "backup", self.folder / "etcd.db"
        self.store = random_store(0, 0)

    def change(self, *batch):
        apply(self.store, *batch)
        write_backup(self.store, self.backup)

    def convert(self, *options, status=0, passwords=None):
        options += ("--passwords", "-") if passwords else ()
        done = CliRunner().invoke(
            main, ["snapshot", "to-etcd", str(self.backup), str(self.output), *options], passwords
        )
        self.assertEqual(done.exit_code, status, f"{done.output}{done.exception!r}")
        return done

    def refusal(self, *options, **more):
        text = self.convert(*options, status=1, **more).stderr
        self.assertEqual([*self.folder.glob("etcd*")], [])
        return text

    def written(self):
        self.addCleanup((stack := ExitStack()).close)
        place = StoredFile(disk=LocalDisk(self.folder), file=self.output.name)
        return stack.enter_context(open_etcd_snapshot(place, lambda *_: None))

    def test_precautions(self):
        """The output names the steps before etcd's start."""
        write_backup(random_store(1, 1), self.backup)
        self.assertRegex(self.convert().stdout, "(?s)it is open: .*wait for their longest time to live")

    def test_random_stores(self):
        """The private file has the records, the revision and the leases of the backup, and a checksum."""
        for writes in (0, 1, 2, 3, 10, 600):
            write_backup(store := random_store(writes, writes), self.backup)
            self.assertEqual(json.loads(self.convert("--json").stdout)["keys"], len(store))
            written = self.written()
            self.assertEqual([*written.records("")], [*store.scan(b"", b"\xff", 10**6)])
            self.assertEqual((written.revision, written.has_checksum), (max(store.revision, 1), True))
            self.assertEqual(
                written.leases, {each.lease: (each.ttl_ms + 999) // 1000 for each in store.leases(limit=9)}
            )
        self.assertEqual(self.output.stat().st_mode & 0o777, 0o600)

    @marks.long
    def test_memory(self):
        """Neither the values, nor the keys of leases, nor the history stay in memory."""
        self.change(commands.grant(1000, 7))
        self.convert()  # imports the modules
        self.change(*[commands.put(b"%30000d" % number, bytes(30_000), lease=7) for number in range(500)] * 2)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.convert()
        self.assertLess(tracemalloc.get_traced_memory()[1], 8_000_000)

    def test_unsupported(self):
        """Other namespaces, quotas and locks are named, and only a flag leaves them out."""
        self.change(set_namespace("team"), set_namespace("default", max_keys=9), commands.put(b"a", b"1"))
        self.change(
            commands.lock(b"job", ttl_ms=500), commands.put(self.store.accounts.namespace("team").key(b"b"), b"")
        )
        names = r"(?s)quotas.*namespace 'team' \(keys: 1\).*lock 'job'"
        self.assertRegex(self.refusal(), names)
        self.assertRegex(self.refusal("--without-accounts"), names)
        self.assertRegex(self.convert("--skip-unsupported").stderr, names)
        self.assertEqual(([*dict(self.written().records(""))], self.written().revision), ([b"a"], self.store.revision))

    def test_namespace(self):
        """The file of a namespace has its keys, leases and users, and no trace of another tenant."""
        self.change(commands.set_feature_level(7), set_user("root", roles=["admin"], certificates=["cn:root"]))
        self.change(set_open(False), commands.put(b"k", b"stranger"), commands.grant(9000, 7))
        for name, lease in (("team", 80), ("stranger", 90)):
            role = set_role(name, [Grant(name, b"k", b"l", ("read",)), Grant("default", b"x", b"y", ("read",))])
            self.change(set_namespace(name), role, set_user(name, roles=[name], etcd_namespace=name))
            namespace = self.store.accounts.namespace(name)
            key, gone = namespace.key(b"k"), namespace.key(name.encode())
            batch = [commands.grant(9000, lease), commands.put(key, name.encode(), lease=lease)]
            batch += [commands.put(gone, b""), commands.delete(gone)]
            authors = [((0, "", "", namespace.number, False), len(batch))]
            self.store.apply(self.store.applied_index + 1, commands.pack_batch(0, 0, batch, authors))
        self.change()
        self.assertIn("(default, stranger, team), got 'typo'", self.refusal("--namespace", "typo"))
        self.assertIn("user 'team', who has an etcd_namespace", self.refusal())
        self.assertEqual(json.loads(self.convert("--namespace", "team", "--json").stdout)["keys"], 1)
        written, key = self.written(), self.store.accounts.namespace("team").key(b"k")
        self.assertEqual(([*written.records("")], written.leases), ([(b"k", self.store.get(key))], {80: 9}))
        self.assertEqual([each.name for each in written.users], [b"root", b"team"])
        self.assertEqual([each.key for each in written.roles[1].permissions], [b"k"])
        self.assertNotIn(b"stranger", self.output.read_bytes())

        self.output.unlink()
        self.change(set_namespace("team", max_keys=9), commands.lock(key, ttl_ms=9), commands.lock(b"x", ttl_ms=9))
        self.assertIn("the quotas of the namespace 'team'\n  the lock 'k'\nLeave", self.refusal("--namespace", "team"))

    def test_closed(self):
        """A closed cluster stays closed and needs an administrator's password, unless a flag opens it."""
        self.change(set_user("a:b", roles=["admin"], password_hash=cheap_hash()), set_open(False))
        self.assertIn("password of the user 'a:b'", self.refusal())
        self.assertIn("no administrator (a:b) could log in", self.refusal("--skip-unsupported"))
        self.assertIn("got 'typo'", self.refusal(passwords=f"typo:{BCRYPT_HASH}"))
        self.assertNotIn("secret", self.refusal(passwords="a:b:secret"))
        self.assertIn("added the user 'root'", self.convert(passwords=f"a:b:{BCRYPT_HASH}\r\n\n").stderr)
        self.assertEqual((self.written().is_closed, self.written().users[0].password), (True, BCRYPT_HASH.encode()))
        self.assertIn("authentication is off", self.convert("--without-accounts").stderr)
        self.assertEqual((self.written().is_closed, self.written().users), (False, []))

    def test_user_root(self):
        """etcd needs an administrator with this name. No other user or certificate becomes that administrator."""
        self.change(set_user("boss", roles=["admin"], certificates=["cn:boss"]), set_user("root"), set_open(False))
        self.assertIn("user 'root', which would have all rights", self.refusal())
        self.assertIn("got 'root'", self.refusal("--skip-unsupported", passwords=f"root:{BCRYPT_HASH}"))
        self.change(set_user("web", certificates=["cn:root"]))
        self.assertIn("cn:root of the user 'web'", self.refusal("--skip-unsupported"))
        self.change(set_user("web", certificates=[]), set_user("root", roles=["admin"]))
        self.assertEqual(self.convert(passwords=f"root:{BCRYPT_HASH}").stderr, "")

    def test_no_new_rights(self):
        """Accounts that would have more rights in etcd are left out, and every loss is named."""
        grants = [Grant("default", b"a", b"b", ("read", "lock")), Grant("team", b"", b"", ("write",))]
        self.change(
            *(set_role("root"), set_role("app", grants, ["monitor"]), set_user("off", roles=["admin"], disabled=True)),
            set_user("boss", roles=["admin"], certificates=["cn:Chief"]),
            set_user("web", roles=["root", "app"], certificates=["cn:boss", "dns:web"]),
            set_user("anonymous", roles=["app"]),
        )
        self.change(add_token(bytes(32), self.store.accounts.user("web").number))
        names = "(?s)'app': monitor, lock.*role 'root'.*user 'boss'.*user 'off'.*tokens, certificates.*'anonymous'"
        self.assertRegex(self.convert("--skip-unsupported").stderr, names)
        written = self.written()
        roles = {user.name: [*user.roles] for user in written.users}
        self.assertEqual(roles, {b"Chief": [b"root"], b"boss": [b"app"], b"root": [b"root"], b"web": [b"app"]})
        self.assertEqual([(one.permType, one.key) for one in written.roles[0].permissions], [(0, b"a")])

    def test_encrypted(self):
        """An encrypted backup needs its key."""
        keys = str(self.folder / "keys")
        CliRunner().invoke(main, ["keys", "create", keys])
        write_backup(store := random_store(1, 5), self.backup, keyring=keyring_of(keys))
        self.assertIn("key", self.refusal())
        self.convert("--key-file", keys)
        self.assertEqual(self.written().key_count, len(store))

    def test_wrong_files(self):
        """A damaged backup or one of etcd gives no file, and the backup itself is not replaced."""
        write_backup(random_store(1, 5), self.backup)
        self.convert()
        image, converted = self.backup.read_bytes(), self.output.read_bytes()
        self.output.unlink()
        for content, text in ((image[:999] + b"damage" + image[1005:], "at offset"), (converted, "etcdutl")):
            self.backup.write_bytes(content)
            self.assertIn(text, self.refusal())
        self.output = self.backup
        self.convert(status=2)

    def test_full_disk(self):
        """A full temporary folder is reported as that, and not as damage."""
        if not os.path.exists("/dev/full"):
            self.skipTest("this system has no /dev/full")
        self.change(commands.put(b"a", b"1"))
        self.patch(etcd_export, "TemporaryFile", lambda: Path("/dev/full").open("w+b"))  # noqa: SIM115  # it is closed
        self.assertIn("TMPDIR", self.refusal())
