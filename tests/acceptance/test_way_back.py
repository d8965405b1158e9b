"""Real etcd checks, restores, serves and changes the files of ``raftkv snapshot to-etcd``."""

import json
import shutil
import subprocess
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_commands import set_open, set_role, set_user
from raftkv.kvstore.rights import Grant
from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import RAFTKV, Node, environment, etcd_program
from tests.unit.etcd.etcd_model import BY_NAME
from tests.unit.offline.backups import BCRYPT_HASH, apply, random_store, write_backup

LARGEST = {"key_bytes": 64 * 1024, "value_bytes": 4 * 1024**2}
MEMORY_KIB = 256 * 1024


class WayBackTests(EtcdctlTestCase):
    etcd_version = "3.5"
    timeout = 900

    def output_of(self, *command: str) -> str:
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stderr[-2000:])
        return done.stdout

    def snapshot_tool(self, *arguments: str) -> str:
        program = etcd_program("etcdutl" if self.etcd_version else "etcdctl", self.etcd_version)
        return self.output_of(program, "snapshot", *arguments)

    def checked_revision(self, file: Path) -> int:
        """``snapshot status`` runs bbolt's check of all pages."""
        return json.loads(self.snapshot_tool("status", str(file), "-w", "json"))["revision"]

    def moved(self, store: Store, *options: str) -> Node:
        """Return an etcd with the state of a store. The conversion has limited memory."""
        write_backup(store, self.folder / "backup")
        limited = ("bash", "-c", f'ulimit -d {MEMORY_KIB} && exec "$@"', "-")
        self.output_of(*limited, *RAFTKV, "snapshot", "to-etcd", "backup", "etcd.db", *options)
        self.assertEqual(self.checked_revision(self.folder / "etcd.db"), store.revision)
        self.snapshot_tool("restore", "etcd.db", "--data-dir", "data/etcd")
        for name in ("backup", "etcd.db"):
            (self.folder / name).unlink()
        return self.start_etcd("--heartbeat-interval=10", "--election-timeout=100")

    def check_store(self, store: Store) -> None:
        """Compare all records and leases. Then delete most keys, so that bbolt merges our pages, and check again."""
        etcd, records = self.moved(store), [*store.scan(b"", b"\xff", 10**9)]
        with closing(
            grpc.insecure_channel(f"127.0.0.1:{etcd.http_port}", [("grpc.max_receive_message_length", -1)])
        ) as channel:

            def call(name: str, **request: object) -> Any:
                method = BY_NAME[name]
                return channel.unary_unary(method.path, method.request.encode, method.response.decode)(request, 120)

            found = []
            for first in range(255):
                page = call("Range", key=bytes([first]), range_end=bytes([first + 1]))
                for each in page.kvs:
                    record = (each.value, each.create_revision, each.mod_revision, each.version, each.lease)
                    self.assertTrue(record == store.get(each.key), record[1:])
                    found.append(each.key)
            self.assertEqual((len(found), page.header.revision), (len(store), max(store.revision, 1)))
            self.assertEqual(len(call("LeaseLeases").leases), store.lease_count)
            for lease in store.leases(limit=9):
                shown = call("LeaseTimeToLive", ID=lease.lease, keys=True)
                self.assertEqual((shown.grantedTTL, len(shown.keys)), ((lease.ttl_ms + 999) // 1000, lease.keys))
            for key, (_, created, _, version, _) in records[:1]:
                call("Put", key=key)
                (changed,) = call("Range", key=key).kvs
                self.assertEqual((changed.create_revision, changed.version), (created, version + 1))
            call("DeleteRange", key=b"\x10", range_end=b"\0")
            revision = call("Put", key=b"last").header.revision
            call("Compact", revision=revision, physical=True)
        etcd.stop()
        self.assertEqual(self.checked_revision(etcd.data_dir / "member" / "snap" / "db"), revision)
        shutil.rmtree(etcd.data_dir)
        etcd.output.unlink()

    def test_random_stores(self) -> None:
        """From an empty store to a tree of three levels, etcd has equal records, revisions and leases."""
        for seed, writes in enumerate((0, 1, 3, 300)):
            self.check_store(random_store(seed, writes))
        self.check_store(random_store(5, 15_000, value_bytes=100))

    def test_gigabyte(self) -> None:
        """So it has for 1 GB, with the largest keys and values that the limits can allow."""
        store = random_store(6, 520, **LARGEST)
        self.assertGreater(store.usage(store.accounts.namespace("default"))[1], 10**9)
        self.check_store(store)

    def test_installed_etcd(self) -> None:
        """The same holds for the system's etcd, and for a cluster that has not changed since its restore."""
        self.etcd_version = None
        store = random_store(7, 300)
        store.begin_anew(10**9)
        self.check_store(store)

    def test_watches(self) -> None:
        """A watch from the last revision gets its deletion, and an earlier one learns that it has missed events."""
        apply(store := Store(), commands.put(b"a", b"1"), commands.put(b"b", b"2"), commands.delete(b"a"))
        etcd = self.moved(store)
        self.assertIn("compacted", self.etcdctl([etcd], "get", "a", "--rev=2"))
        self.assertIn("canceled", self.etcdctl([etcd], "watch", "a", "--rev=2"))
        _, output = self.start_etcdctl([etcd], "watch", "a", "--rev=3")
        self.wait_until(lambda: output().split() == ["DELETE", "a"], "the event")

    def test_closed(self) -> None:
        """etcd stays closed, its administrator logs in and sets passwords, users have their rights, and leases end."""
        apply(
            store := random_store(0, 0),
            set_role("web", [Grant("default", b"w", b"x", ("read", "write")), Grant("default", b"a", b"b", ("read",))]),
            *(set_user("Ops", roles=["web", "admin"]), set_user("app@example.org", roles=["web"]), set_open(False)),
            commands.put(b"a", b"1"),
        )
        (self.folder / "passwords").write_text(f"Ops:{BCRYPT_HASH}\n")
        ask = partial(self.etcdctl, [self.moved(store, "--passwords", "passwords")])
        app = "--user=app@example.org:new"
        self.assertIn("user name is empty", ask("get", "a"))
        self.assertIn("authentication failed", ask(app, "get", "a"))
        ask("--user=Ops:way back", "user", "passwd", "app@example.org", "--interactive=false", data="new\n")
        self.assertEqual((ask(app, "get", "a"), ask(app, "put", "w", "2")), ("a\n1\n", "OK\n"))
        self.assertIn("permission denied", ask(app, "put", "a", "2"))
        self.assertIn("authentication failed", ask("--user=root:any", "get", "a"))
        lease = ask(app, "lease", "grant", "5").split()[1]
        self.assertEqual(ask(app, "put", "w", "3", f"--lease={lease}"), "OK\n")
        self.wait_until(lambda: not ask(app, "get", "w"), "the end of the lease")
