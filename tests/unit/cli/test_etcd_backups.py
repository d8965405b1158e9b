"""``raftkv snapshot status`` and ``restore`` with the files that etcdctl saves."""

import json
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.etcd.snapshot_envelope import padding
from raftkv.kvstore.commands import pack_batch, put
from raftkv.offline.archive_replay import StoredFile, read_snapshot
from raftkv.persistence.disk import LocalDisk
from tests.unit.offline.etcd_files import EtcdDatabase, with_checksum

HASH = "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$aGFzaGhhc2g"


class EtcdBackupTests(SynchronousTestCase):
    """A database of etcd, and nodes of a new cluster."""

    def setUp(self):
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir()
        self.database = EtcdDatabase()
        self.database.put(b"a", b"first")
        self.database.put(b"a", b"second")

    def run_command(self, *arguments, image=None, status=0):
        (self.folder / "backup").write_bytes(image or with_checksum(self.database.image()))
        done = CliRunner().invoke(main, ["snapshot", arguments[0], str(self.folder / "backup"), *arguments[1:]])
        self.assertEqual(done.exit_code, status, f"{done.output}{done.exception!r}")
        return done

    def restore(self, *options, name="n1", settings="", **more):
        path = self.folder / f"{name}.yaml"
        peers = "{n1: 'n1:8082', n2: 'n2:8082'}"
        raft = f"nodeID: {name}, dataDir: {self.folder / name}, peers: {peers}, advertisedAddr: '{name}:8082'"
        path.write_text(f"raft: {{{raft}}}\n{settings}")
        return self.run_command("restore", "--config", str(path), *options, **more)

    def snapshot_file(self, name="n1"):
        (path,) = (self.folder / name / "snapshots").glob("*.snapshot")
        return path

    def store(self, name="n1"):
        path = self.snapshot_file(name)
        return read_snapshot(StoredFile(disk=LocalDisk(path.parent), file=path.name), lambda *_: None)[1]

    def test_binary_key(self):
        """A key that is not UTF-8 is restored."""
        self.database.put(b"a\xfd", b"v")
        self.restore()
        store = self.store()
        self.assertEqual(store.get(b"a\xfd")[0], b"v")

    def test_keys_and_leases(self):
        """Records and leases keep their numbers, and all nodes get the same cluster id."""
        self.database.grant(2**62, 60)
        self.database.put(b"leased", lease=2**62)
        self.database.put(b"orphan", lease=5)
        first, second = (json.loads(self.restore("--json", name=name).stdout) for name in ("n1", "n2"))
        self.assertEqual(first["cluster_id"], second["cluster_id"])
        self.assertEqual((first["keys"], first["restored_revision"], first["closed"]), (3, 5, False))
        store = self.store()
        self.assertEqual([store.get(key) for key in (b"a", b"leased")], [*self.database.records.values()][:2])
        self.assertEqual((store.get(b"orphan")[4], store.lease_keys(2**62, limit=9)), (0, [b"leased"]))
        self.assertEqual(store.next_deadline_ms, 60_000)
        store.apply(store.applied_index + 1, pack_batch(0, 0, [put(b"a", b"third")]))
        self.assertEqual(store.get(b"a"), (b"third", 2, 1_000_000_006, 3, 0))

    def test_status(self):
        """The status counts the content, and warns about a missing checksum and keys that cannot be stored."""
        self.database.put(b"\xffkey")
        self.database.enable_authentication()
        done = self.run_command("status", "--json", image=self.database.image())
        expected = {"format": "etcd", "revision": 4, "keys": 2, "users": 1, "closed": True, "unsupported": 1}
        self.assertEqual({name: json.loads(done.stdout)[name] for name in expected}, expected)
        self.assertRegex(done.stderr, r"(?s)no checksum.*key '\\xffkey'")

    def test_damaged(self):
        """A damaged file is one line of error, and not even the data directory is created."""
        done = self.restore(image=with_checksum(self.database.image()).replace(b"second", b"secont"), status=1)
        self.assertRegex(done.stderr, r"^Error: \S+backup: at offset \d+: the file is damaged.*\n$")
        self.assertFalse((self.folder / "n1").exists())

    def test_unsupported_keys(self):
        """Keys that cannot be stored are named. They prevent the restore, unless a flag skips them."""
        self.database.grant(-3, 60)
        for key, value, lease in ((b"\xffa", b"", 0), (b"k" * 5000, b"", 0), (b"big", bytes(2000), 0), (b"n", b"", -3)):
            self.database.put(key, value, lease)
        settings, names = "limits: {maxValueBytes: 1KiB}", r"(?s)'big'.*maxValueBytes.*'kkk.*maxKeyBytes.*'n'.*'\\xffa'"
        self.assertRegex(self.restore(settings=settings, status=1).stderr, names)
        self.assertFalse((self.folder / "n1").exists())
        self.assertRegex(self.restore("--skip-unsupported", settings=settings).stderr, names)
        self.assertEqual((self.store().key_count, self.store().lease_count), (1, 0))

    def test_open(self):
        """Without authentication in etcd, the restore warns that the cluster is open, unless it needs certificates."""
        self.database.add_user(b"prepared")
        self.assertIn("open to all clients", self.restore().stderr)
        self.assertTrue(self.store().accounts.is_open)
        self.assertNotIn(
            "open to", self.restore(name="n2", settings="tls: {dir: certs, requireClientCert: true}").stderr
        )

    def test_accounts(self):
        """A closed etcd gives a closed cluster with the same rights, and the users without a password are named."""
        self.database.add_role(b"app", (0, b"one", b""), (2, b"app/", b"app0"), (1, b"x", b"\0"), (2, b"c", b"b"))
        self.database.add_role(b"reader", (0, b"\0", b"\0"))
        self.database.add_user(b"app", b"app")
        self.database.add_user(b"reader", b"reader")
        self.database.enable_authentication()
        self.assertRegex(self.restore().stderr, "cannot log in: app, reader, root.*n1/control.sock")
        accounts = self.store().accounts
        self.assertEqual((accounts.is_open, [user.name for user in accounts.administrators()]), (False, ["root"]))
        app, reader = (accounts.permissions(accounts.user(name).number) for name in ("app", "reader"))
        keys = (b"app/1", b"app0", b"b", b"c", b"one", b"one1", b"zz")
        self.assertEqual([key for key in keys if app.allows_key("read", "default", key)], [b"app/1", b"one"])
        self.assertEqual([key for key in keys if app.allows_key("write", "default", key)], [b"app/1", b"zz"])
        self.assertEqual([reader.allows(right, "default", b"", b"") for right in ("read", "write")], [True, False])

    def test_names_of_etcd(self):
        """Names that are usual in etcd are restored."""
        self.database.add_role(b"Readers", (0, b"one", b""))
        self.database.add_user(b"system:apiserver", b"Readers")
        self.restore()
        store = self.store()
        self.assertEqual(store.accounts.user("system:apiserver").roles, ("Readers",))

    def test_built_in_names(self):
        """Roles and users with the names of built-in ones are unsupported, and skipping them grants nothing."""
        for name in (b"admin", b"all", b"app", b"<b>"):
            self.database.add_role(name, (0, b"one", b""))
        self.database.add_user(b"app", b"<b>", b"admin", b"all")
        self.database.add_user(b"anonymous", b"app")
        self.database.enable_authentication()
        self.assertRegex(self.restore(status=1).stderr, "(?s)role '<b>'.*role 'admin'.*role 'all'.*user 'anonymous'")
        self.restore("--skip-unsupported")
        self.assertEqual([self.store().accounts.user(name).roles for name in ("app", "anonymous")], [(), ()])

    def test_initial_accounts(self):
        """``auth.initial`` closes the cluster and gives passwords to imported users, which keep their roles."""
        self.database.add_role(b"app", (0, b"one", b""))
        self.database.add_user(b"app", b"app")
        path = self.folder / "accounts.yaml"
        users = {"root": {"roles": ["admin"], "password_hash": HASH}, "app": {"password_hash": HASH}}
        path.write_text(json.dumps({"users": users}))
        self.assertEqual(self.restore(settings=f"auth: {{initial: {path}}}").stderr, "")
        accounts = self.store().accounts
        self.assertEqual((accounts.is_open, accounts.user("app")[2:4]), (False, (("app",), HASH)))

    def test_archive(self):
        """An archive cannot continue a snapshot of etcd."""
        self.assertIn("snapshot of etcd", self.restore("--archive", str(self.folder), status=2).stderr)

    def test_padded_snapshot(self):
        """What etcdctl has saved from raftkv is restored, unless any part of it is damaged or missing."""
        self.restore()
        snapshot = self.snapshot_file().read_bytes()
        image = with_checksum(snapshot + padding(len(snapshot)))
        self.assertEqual(json.loads(self.run_command("status", "--json", image=image).stdout)["keys"], 1)
        for offset in (30, len(snapshot) - 1, len(snapshot), *range(len(image) - 48, len(image), 7)):
            self.run_command(
                "status", image=image[:offset] + bytes([image[offset] ^ 1]) + image[offset + 1 :], status=1
            )
        self.run_command("status", image=image[:-32], status=1)
        self.restore(name="n2", image=image)
        self.assertEqual(self.store("n2").get(b"a"), self.database.records[b"a"])
