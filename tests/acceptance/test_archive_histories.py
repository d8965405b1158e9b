"""Archives and backups of real clusters: one that is founded again, ordinary changes, and the manual's restore."""

import shutil
import subprocess
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from tests.functional.backup_test_case import BackupTestCase
from tests.functional.commands import run_here
from tests.functional.processes import RAFTKV, Node, environment, require_engine
from tests.support.released.programs import MixedClusterTestCase, released_program


class ArchiveTestCase(BackupTestCase, MixedClusterTestCase):
    """Three nodes that share an archive."""

    engine = "memory"

    def setUp(self) -> None:
        super().setUp()
        require_engine(self.engine)
        self.archive = self.folder / "archive"
        self.archive.mkdir()
        self.keys = 0

    def start_cluster(self, released: int = 0, **more: Any) -> list[Node]:
        self.cluster = self.make_mixed_cluster(released=released, archiveDir="archive", engine=self.engine, **more)
        return self.cluster

    def write(self, count: int, nodes: Sequence[Node] = ()) -> None:
        """Write new keys."""
        for _ in range(count):
            self.keys += 1
            node = (nodes or self.cluster)[0]
            self.wait_until(lambda node=node: node.set(f"key{self.keys}", "value").status == 200, "a write")

    def stop(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            self.assertEqual(node.stop(), 0, node.log())

    def start(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)

    def backup(self, file: str = "backup") -> str:
        self.facts(self.run_command("save", file, "-a", self.cluster[0].url, "--json"))
        return file

    def restore(self, *options: str, release: str | None = None, **more: Any) -> subprocess.CompletedProcess[str]:
        """Restore the archive for a new single node."""
        config = self.make_node(f"spare{len(self.nodes)}", **more).path.name
        arguments = ("snapshot", "restore", *options, "--archive", "archive", "--config", config, "--json")
        if release is None:
            return run_here(self.folder, *arguments)
        variables = environment(first_path=released_program(release))
        return subprocess.run([*RAFTKV, *arguments], cwd=self.folder, env=variables, capture_output=True, text=True)

    def archive_all(self) -> None:
        """Let each node archive all writes, and check that none has ever failed to."""
        self.assert_same_state(self.cluster)
        for node in self.cluster:
            answer = node.request("POST", "/v1/archive")
            self.assertEqual(answer.status, 200, answer.body)
            self.assertNotIn("cannot be archived", node.log())

    def assert_restored(self, *options: str, **more: Any) -> None:
        """Check that a restore has all keys."""
        self.assertEqual(self.facts(self.restore(*options, **more))["keys"], self.keys)

    def rotate(self) -> str:
        """Save a regular backup, and return the warnings."""
        done = self.run_command("rotate", "backups", "-a", self.cluster[0].url, "--leave-free=0", "--json")
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stderr


class FoundedAgainTests(ArchiveTestCase):
    """A cluster that is emptied after a trial."""

    def setUp(self) -> None:
        super().setUp()
        self.start_cluster(archiveInterval=0.5)
        self.write(60)
        self.archive_all()

    def empty(self) -> None:
        self.stop(self.cluster)
        for node in self.cluster:
            shutil.rmtree(node.data_dir)
        self.keys = 0

    def wait_for_alarms(self, *, raised: bool) -> None:
        for node in self.cluster:
            self.wait_until(lambda node=node: ("archive_failed" in node.status()["alarms"]) == raised, "the alarm", 20)

    def test_archive(self) -> None:
        """The nodes raise the alarm, resume when the folders are moved, and no restore has keys of the trial."""
        self.empty()
        self.start(self.cluster)
        self.write(10)
        backup = self.backup()
        self.write(20)
        refused = self.restore(backup)
        self.assertEqual(refused.returncode, 1, refused.stdout)
        self.assertIn("another history than the backup", refused.stderr)
        self.wait_for_alarms(raised=True)
        self.assertEqual(self.cluster[0].request("POST", "/v1/archive").status, 409)
        doctor = run_here(self.folder, "doctor", "-a", self.cluster[0].url)
        self.assertIn("move the old folders out of raft.archiveDir", " ".join(doctor.stdout.split()))

        folders = sorted(self.archive.glob("*/*"))
        for folder in folders:
            folder.rename(f"{folder}.old")
        self.wait_for_alarms(raised=False)
        self.assertEqual(self.leader(self.cluster).request("POST", "/v1/archive").status, 200)
        self.assert_restored(backup)
        self.assertIn("another history", self.restore().stderr)
        for folder in folders:
            shutil.rmtree(f"{folder}.old")
        self.assert_restored()

    def test_rotate(self) -> None:
        """The timer's command warns, also when the new cluster has more entries than the old one."""
        self.assertEqual(self.rotate() + self.rotate(), "")
        self.empty()
        self.start(self.cluster)
        for count in (0, 80):
            self.write(count)
            self.assertIn("has backups of another cluster", self.rotate())

    def test_restored_twice(self) -> None:
        """Each cluster that is restored from one backup has its own archive."""
        backup = self.backup()
        for count in (70, 30):
            self.empty()
            for node in self.cluster:
                self.facts(self.run_command("restore", backup, "--config", node.path.name, "--json"))
            self.start(self.cluster)
            self.keys = 60
            own = self.backup("of the restored cluster")
            self.write(count)
            self.archive_all()
            self.assert_restored(own)


class FoundedAgainWithEngineTests(FoundedAgainTests):
    engine = "rocksdb"


class OneHistoryTests(ArchiveTestCase):
    """Nothing that happens within one history causes an alarm, a warning or a refusal."""

    def assert_one_history(self, backup: str) -> None:
        self.write(3)
        self.archive_all()
        self.assertEqual(self.rotate(), "")
        self.assert_restored(backup)

    def test_changes_of_nodes(self) -> None:
        """Nodes are restarted, lag, start from an old copy, are repaired, and are all replaced; files are pruned."""
        nodes = self.start_cluster(archiveInterval=3600, logSegmentBytes=65536)
        self.write(5)
        backup = self.backup()
        self.assert_one_history(backup)

        node = next(each for each in nodes[1:] if each is not self.leader(nodes))
        self.stop([node])
        shutil.copytree(node.data_dir, self.folder / "copy", ignore=shutil.ignore_patterns("*.sock"))
        self.write(10)
        self.start([node])
        self.assert_one_history(backup)

        self.stop([node])
        shutil.rmtree(node.data_dir)
        (self.folder / "copy").rename(node.data_dir)
        self.start([node])
        self.assert_one_history(backup)

        node.kill()
        (segment,) = (path for path in (node.data_dir / "log").glob("*.segment") if b"key7" in path.read_bytes())
        segment.write_bytes(segment.read_bytes().replace(b"key7", b"KEY7"))
        self.start([node])
        self.assertIn("repair", node.log())
        self.assert_one_history(backup)

        self.stop([node])
        self.write(10)
        for other in set(nodes) - {node}:
            self.assertEqual(other.request("POST", "/v1/snapshots?compact=true").status, 200)
        self.start([node])
        self.assert_one_history(backup)

        for each in nodes:  # so quickly that the last one finds no present member in its last file
            each.kill()
            shutil.rmtree(each.data_dir)
            each.start()
            self.wait_ready(*nodes, limit_seconds=90)
        self.assert_one_history(backup)

        backup = self.backup("newer")
        for folder in self.archive.glob("*/*"):
            for path in sorted(folder.glob("*.entries"))[:-1]:
                path.unlink()
        self.stop(nodes)
        self.start(nodes)
        self.assert_one_history(backup)

    def test_replaced_id(self) -> None:
        """The history gets another id after files were written, and then a machine is replaced."""
        nodes = self.start_cluster(archiveInterval=3600)
        self.write(5)
        backup, first_id = self.backup(), nodes[0].status()["history_id"]
        self.assert_one_history(backup)
        self.stop(nodes)
        for node in nodes:
            (node.data_dir / "history").unlink()
        self.start(nodes[:2])
        shutil.rmtree(nodes[2].data_dir)
        nodes[2].start()
        self.wait_ready(*nodes, limit_seconds=90)
        self.assertNotEqual(nodes[2].status()["history_id"], first_id)
        self.assert_one_history(backup)
        self.assert_restored()

    def test_beside_a_release(self) -> None:
        """The last release and this program continue and restore each other's encrypted files, whichever leads."""
        self.assertEqual(run_here(self.folder, "keys", "create", "raftkv.keys").returncode, 0)
        encryption = {"keyFile": "raftkv.keys", "readableKeyNames": True}
        old, new, _ = self.start_cluster(released=3, archiveInterval=3600, encryption=encryption)
        self.write(5)
        backups = [self.backup("of the release")]
        self.archive_all()
        self.assert_restored(backups[0], encryption=encryption)
        self.restart_with(new, None)
        for leader in (old, new):
            self.make_leader(leader)
            self.write(3)
            self.archive_all()
            self.assertEqual(self.rotate(), "")
        for revision in (None, self.release, None):
            self.restart_with(old, revision)
            self.write(3)
            self.archive_all()
            self.assertEqual(self.rotate(), "")
            backups.append(self.backup(f"backup{len(backups)}"))
        facts = self.facts(self.run_command("status", backups[-1], "--key-file", "raftkv.keys", "--json"))
        self.assertEqual(facts["history_id"], old.status()["history_id"])
        self.write(3)
        self.archive_all()
        for options in ((), backups[:1], backups[-1:]):
            for release in (None, self.release):
                self.assert_restored(*options, release=release, encryption=encryption)


class OneHistoryWithEngineTests(OneHistoryTests):
    engine = "rocksdb"


class RecentMistakeTests(ArchiveTestCase):
    """The manual's steps after a mistake of a few seconds ago, with the default ``raft.archiveInterval``."""

    def setUp(self) -> None:
        super().setUp()
        self.start_cluster()
        self.write(40)
        self.backup()
        self.write(40)
        self.archive_all()
        self.write(20)
        time.sleep(0.01)
        self.options = ("backup", "--to-time", datetime.now(UTC).isoformat())
        time.sleep(0.01)
        self.assertEqual(self.cluster[0].request("DELETE", "/v1/kv/key1").status, 200)

    def test_stopped(self) -> None:
        """The restored cluster has every write before the mistake."""
        self.stop(self.cluster)
        nodes, _ = self.make_other_cluster(*self.options, "--archive", "archive")
        self.assertEqual([nodes[0].get(f"key{number}") for number in range(1, 101)], ["value"] * 100)

    def test_crashed(self) -> None:
        """The restore is refused, and has every write after a majority has run again."""
        for node in self.cluster:
            node.kill()
        refused = self.restore(*self.options)
        self.assertEqual(refused.returncode, 1, refused.stdout)
        self.assertIn("omit --to-time to restore revision 80", refused.stderr)
        self.start(self.cluster[1:])
        self.stop(self.cluster[1:])
        self.assert_restored(*self.options)


class RestoredClusterTests(ArchiveTestCase):
    """A restored cluster meets 0.10.0, and a node of an earlier attempt."""

    def setUp(self) -> None:
        super().setUp()
        self.start_cluster()
        self.write(5)
        self.backup()
        self.stop(self.cluster)
        shutil.rmtree(self.archive)
        self.archive.mkdir()
        self.restore_in_place(self.cluster)
        self.start(self.cluster)
        self.write(5)

    def restore_in_place(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            shutil.rmtree(node.data_dir)
            self.facts(self.run_command("restore", "backup", "--config", node.path.name, "--json"))

    def assert_refused(self, node: Node) -> None:
        before = len(node.log())
        node.start(first_path=released_program("0.10.0"))
        self.wait_until(lambda: not node.is_running, "the refusal")
        self.assertIn("unknown format version 4", node.log()[before:])

    def test_release_refuses(self) -> None:
        """0.10.0 refuses the data after a crash, and the archive; nothing is lost."""
        self.archive_all()
        node = next(each for each in self.cluster[1:] if each is not self.leader(self.cluster))
        node.kill()
        self.assert_refused(node)
        variables = environment(first_path=released_program("0.10.0"))
        for command in (
            ("recover", str(node.data_dir), "--force-new-cluster", "--node-id", node.name, "--yes"),
            ("snapshot", "restore", "--archive", "archive", "--config", self.make_node("spare").path.name),
        ):
            done = subprocess.run([*RAFTKV, *command], cwd=self.folder, env=variables, capture_output=True, text=True)
            self.assertEqual(done.returncode, 1, done.stdout)
            self.assertIn("unknown format version 4", done.stderr)
        self.start([node])
        self.assert_same_state(self.cluster)

    def test_node_of_the_first_attempt(self) -> None:
        """A node that the second restore has missed has its cluster id, but adds no write of the first attempt."""
        self.assert_same_state(self.cluster)
        self.stop(self.cluster)
        *restored, missed = self.cluster
        self.restore_in_place(restored)
        self.start(restored)
        missed.start()
        self.assertEqual([restored[0].get(key) for key in ("key5", "key6")], ["value", None])
        self.wait_until(lambda: "other_history" in (missed.status() or {}).get("alarms", ()), "the alarm")


class RestoredClusterWithEngineTests(RestoredClusterTests):
    engine = "rocksdb"
