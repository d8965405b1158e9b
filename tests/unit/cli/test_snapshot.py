"""``raftkv snapshot``: saving, checking and restoring backups."""

import contextlib
import fcntl
import http.server
import json
import os
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Mapping
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import backup_download, first_node, main
from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import set_open, set_user
from raftkv.kvstore.commands import pack_batch, put, set_feature_level
from raftkv.offline.backup_folder import BackupFolder
from raftkv.persistence.data_directory import load_meta
from raftkv.persistence.disk import LocalDisk
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo
from tests import marks
from tests.functional.processes import RAFTKV, environment

OLD = "ab" * 16
PEERS = {"n1": "h1:8082", "n2": "h2:8082"}


class SnapshotCommandTestCase(SynchronousTestCase):
    """A directory with a backup."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).resolve()
        self.folder.mkdir()
        self.file = self.folder / "backup"
        self.info = self.make_backup()

    def make_backup(
        self, cluster_id: str = OLD, *, last: int = 3, incarnation: str = "", closed: bool = False, **more: Any
    ) -> SnapshotInfo:
        """Write a snapshot as a node does, and copy it.

        :param more: for its directory.
        """
        disk = LocalDisk(self.folder / "node")
        disk.make_folder("snapshots")
        store = Store()
        for index in range(1, last + 1):
            store.apply(index, payload(index))
        if closed:
            last += 1
            store.apply(
                last,
                pack_batch(
                    9000,
                    9000,
                    [set_feature_level(7), set_user("boss", roles=["admin"], certificates=["cn:b"]), set_open(False)],
                ),
            )
        configuration = Configuration(
            members={"old": Member(id="old", incarnation=incarnation)}, voters=frozenset({"old"})
        )
        meta = SnapshotMeta(index=last, term=2, configuration=configuration, configuration_index=1)

        def refuse(error: BaseException) -> None:
            raise error

        writer = SnapshotDirectory(disk, cluster_id=cluster_id, unreadable=refuse, **more).create(meta, store.revision)
        for chunk in store.capture():
            writer.write(chunk)
        info = writer.commit()
        self.file.write_bytes((self.folder / "node" / "snapshots" / info.name).read_bytes())
        return info

    def run_command(self, *arguments: str, stdin: bytes | None = None) -> Result:
        """Run ``raftkv snapshot``."""
        return CliRunner().invoke(main, ["snapshot", *arguments], input=stdin)

    def config(self, name: str) -> str:
        """Write the configuration of a node of the new cluster; return its path."""
        path = self.folder / f"{name}.yaml"
        peers = ", ".join(f"{peer}: '{address}'" for peer, address in PEERS.items())
        path.write_text(
            f"raft: {{nodeID: {name}, dataDir: {self.folder}/data/{name}, peers: {{{peers}}}, "
            f"advertisedAddr: '{PEERS[name]}'}}\n"
        )
        return str(path)

    def assert_refused(self, done: Result, *parts: str) -> None:
        """Check that the command has failed with one line that contains these parts."""
        self.assertEqual(done.exit_code, 1, done.output)
        self.assertEqual(len(done.stderr.splitlines()), 1, done.stderr)
        for part in parts:
            self.assertIn(part, done.stderr)


def payload(index: int) -> bytes:
    """Return what entry ``index`` holds, made at second ``index`` of 2026-11-23."""
    return pack_batch(abs(index) * 1000, 1_795_392_000_000 + index * 1000, [put(b"k%d" % index, b"v")])


class StatusTests(SnapshotCommandTestCase):
    """``raftkv snapshot status``."""

    def test_text(self) -> None:
        """The backup is verified and described as text."""
        done = self.run_command("status", str(self.file))
        self.assertEqual(done.exit_code, 0, done.output)
        for part in (OLD, "revision         3", "keys             3", self.info.digest, "the backup is valid"):
            self.assertIn(part, done.output)

    def test_json(self) -> None:
        """``--json`` prints one object."""
        value = json.loads(self.run_command("status", str(self.file), "--json").output)
        expected = {"cluster_id": OLD, "index": 3, "term": 2, "revision": 3, "voters": ["old"]}
        self.assertEqual({name: value[name] for name in expected}, expected)
        self.assertEqual((value["checksum"], value["bytes"]), (self.info.digest, self.info.size_bytes))

    def test_damaged(self) -> None:
        """Flipped bits, truncated files and other files are errors with the file and offset."""
        image = self.file.read_bytes()
        for offset in range(0, len(image), 7):
            self.file.write_bytes(image[:offset] + bytes((image[offset] ^ 4,)) + image[offset + 1 :])
            self.assert_refused(self.run_command("status", str(self.file)), str(self.file), "at offset")
        self.file.write_bytes(image[:-1])
        self.assert_refused(self.run_command("status", str(self.file)), "the end of the snapshot is missing")
        self.file.write_bytes(b"something else, and long enough for a head")
        self.assert_refused(self.run_command("status", str(self.file)), "this is not a snapshot file")
        self.assert_refused(self.run_command("status", str(self.folder / "none")), "No such file")

    def test_standard_input(self) -> None:
        """``-`` is standard input, and errors name it."""
        image = self.file.read_bytes()
        self.assertEqual(json.loads(self.run_command("status", "-", "--json", stdin=image).output)["keys"], 3)
        for part in (image[:-1], b""):
            self.assert_refused(self.run_command("status", "-", stdin=part), "standard input: at offset")


class RestoreTests(SnapshotCommandTestCase):
    """``raftkv snapshot restore``."""

    def test_interrupted(self) -> None:
        """Only if ``meta`` is missing, the refusal of a used directory names an interrupted restore."""
        command = "restore", str(self.file), "--config", self.config("n1")
        self.assertEqual(self.run_command(*command).exit_code, 0)
        self.assertNotIn("was interrupted", self.run_command(*command).stderr)
        (self.folder / "data/n1/meta").unlink()
        self.assert_refused(self.run_command(*command), "if a restore was interrupted")

    def test_each_node(self) -> None:
        """The directories of all nodes have the same new cluster id and a later revision."""
        told = []
        for name in PEERS:
            done = self.run_command("restore", str(self.file), "--config", self.config(name), "--json")
            self.assertEqual(done.exit_code, 0, done.output)
            told.append(json.loads(done.output))
            meta = load_meta(LocalDisk(self.folder / "data" / name))
            assert meta is not None
            self.assertEqual((meta.node_id, meta.former_cluster_id), (name, OLD))
            self.assertEqual(meta.cluster_id, told[-1]["cluster_id"])
        self.assertEqual(len({each["cluster_id"] for each in told}), 1)
        self.assertEqual((told[0]["restored_revision"], told[0]["revision"]), (3, 1_000_000_003))
        self.assertEqual((told[0]["members"], told[0]["keys"]), (["n1", "n2"], 3))

    def test_standard_input(self) -> None:
        """A backup from standard input gives the same cluster as its file."""
        piped = self.run_command("restore", "-", "--config", self.config("n1"), "--json", stdin=self.file.read_bytes())
        named = self.run_command("restore", str(self.file), "--config", self.config("n2"), "--json")
        self.assertEqual(json.loads(piped.output)["cluster_id"], json.loads(named.output)["cluster_id"])

    def test_directory_of_the_node(self) -> None:
        """The directory is the one that the node will use, with ~ expanded, or an existing one named ~."""
        self.patch(os, "environ", {**os.environ, "HOME": str(self.folder.absolute() / "home")})
        self.addCleanup(os.chdir, os.getcwd())
        file, folder = str(self.file.absolute()), self.folder.absolute()
        os.chdir(folder)
        config = Path("n1.yaml")
        config.write_text("raft: {nodeID: n1, dataDir: ~/data}")
        self.assertEqual(self.run_command("restore", file, "--config", str(config)).exit_code, 0)
        self.assertTrue((folder / "home" / "data" / "meta").exists())
        Path("~/data").mkdir(parents=True)
        done = self.run_command("restore", file, "--config", str(config))
        self.assertIn(f"Warning: raft.dataDir: the existing directory {folder}/~/data is used", done.stderr)
        self.assertTrue((folder / "~" / "data" / "meta").exists())

    def test_in_words(self) -> None:
        """The output says what was restored and what to do next."""
        done = self.run_command("restore", str(self.file), "--config", self.config("n1"), "--bump-revision", "50")
        for part in ("n1", "3 keys as of revision 3", "revision 53", "start all nodes", "save a backup"):
            self.assertIn(part, done.output)
        self.assertRegex(done.output, "(?s)above 10 s.*wait for the longest one.*start all nodes")

    def test_open_or_closed(self) -> None:
        """The restore says whether the new cluster is open, also in JSON, and so does the status of the backup."""
        for closed, text in ((False, "it is open: clients need no"), (True, "it is closed: clients need")):
            self.make_backup(closed=closed)
            self.assertIn(text, self.run_command("restore", str(self.file), "--config", self.config("n1")).output)
            for command in (("restore", "--config", self.config("n2")), ("status",)):
                self.assertIs(json.loads(self.run_command(*command, str(self.file), "--json").output)["closed"], closed)
            shutil.rmtree(self.folder / "data")

    def test_lost_changes_of_accounts(self) -> None:
        """The output says that newer credentials are gone, that revoked ones return, and when to repair that."""
        done = self.run_command("restore", str(self.file), "--config", self.config("n1"))
        self.assertRegex(
            done.output, "newer than this data are gone, and revoked ones work again.\nBefore clients connect"
        )

    def test_in_words_alone(self) -> None:
        """The output for a cluster of one does not ask to restore other members."""
        config = self.folder / "spare.yaml"
        config.write_text(f"raft: {{nodeID: spare, dataDir: {self.folder}/spare}}")
        done = self.run_command("restore", str(self.file), "--config", str(config))
        self.assertIn("Start the node.", done.output)
        self.assertNotIn("other members", done.output)

    def archive(self) -> str:
        """Archive two entries after the backup; return the directory."""
        (self.folder / "archive").mkdir()
        writer = ArchiveFolder(LocalDisk(self.folder / "archive"), cluster_id=OLD, node_id="old").begin(
            first_index=4, previous_term=2
        )
        writer.write([Entry(index=i, term=2, kind=EntryKind.COMMANDS, payload=payload(i)) for i in (4, 5)])
        writer.commit()
        return str(self.folder / "archive")

    def test_point_in_time(self) -> None:
        """Archived entries are replayed up to a revision, a time, or their end."""
        archive = self.archive()
        for options, revision, last in (
            (("--to-revision", "4"), 4, "2026-11-23T00:00:04.000Z"),
            (("--to-time", "2026-11-23T01:00:04.999+01:00"), 4, "2026-11-23T00:00:04.000Z"),
            ((), 5, "2026-11-23T00:00:05.000Z"),
        ):
            config = self.config("n1")
            done = self.run_command(
                "restore", str(self.file), "--config", config, "--archive", archive, *options, "--json"
            )
            value = json.loads(done.output)
            self.assertEqual((value["restored_revision"], value["last_replayed"]), (revision, last))
            (self.folder / "data").rename(self.folder / f"data of {options}")
        done = self.run_command("restore", str(self.file), "--config", self.config("n1"), "--archive", archive)
        self.assertIn("2 entries replayed, the last of 2026-11-23T00:00:05.000Z", done.output)

    def test_time_after_the_archive(self) -> None:
        """A time that the archive does not reach is refused with its last time and revision, and the remedy."""
        options = ("--config", self.config("n1"), "--archive", self.archive(), "--to-time")
        for last in (3, 5, 7):  # the backup is older than the archive's end, at it, and newer
            self.make_backup(last=last)
            done = self.run_command("restore", str(self.file), *options, "2026-11-23T00:00:05.001Z")
            self.assert_refused(
                done, "ends at 2026-11-23T00:00:05.000Z", f"omit --to-time to restore revision {max(last, 5)}"
            )
        self.make_backup()
        self.assertIn(
            "as of revision 5", self.run_command("restore", str(self.file), *options, "2026-11-23T00:00:05Z").output
        )

    def test_no_command_replayed(self) -> None:
        """If only a new leader's entry is replayed, the output names no time."""
        archive = self.folder / "archive"
        archive.mkdir()
        writer = ArchiveFolder(LocalDisk(archive), cluster_id=OLD, node_id="old").begin(first_index=4, previous_term=2)
        writer.write([Entry(index=4, term=3, kind=EntryKind.NOOP, payload=b"")])
        writer.commit()
        done = self.run_command("restore", str(self.file), "--config", self.config("n1"), "--archive", str(archive))
        self.assertIn("as of revision 3, 1 entry replayed\n", done.output)

    def test_wrong_clock(self) -> None:
        """A time is refused if the leader's clock has jumped around it; small differences and other times are not."""
        for number, (seconds, expected) in enumerate(
            (
                ((4, 7205, 6, 7, 20), "revision 4 or 7"),
                ((4, 7205, 20), "revision 4 or 5"),
                ((4, -7195, -7180, 30), "revision 4 or 6"),
                ((4, -7195, 6, 20), "as of revision 6"),
                ((4, 20, 7221, 22), "as of revision 4"),
                ((4, 11, 10, 20), "as of revision 4"),
            )
        ):
            archive = self.folder / f"archive{number}"
            archive.mkdir()
            writer = ArchiveFolder(LocalDisk(archive), cluster_id=OLD, node_id="old").begin(
                first_index=4, previous_term=2
            )
            writer.write(
                [
                    Entry(index=i, term=2, kind=EntryKind.COMMANDS, payload=payload(at))
                    for i, at in enumerate(seconds, 4)
                ]
            )
            writer.commit()
            options = ("--config", self.config("n1"), "--archive", str(archive), "--to-time", "2026-11-23T00:00:10Z")
            done = self.run_command("restore", str(self.file), *options)
            self.assertIn(expected, done.output)
            self.assertEqual(done.exit_code, int(" or " in expected))
            shutil.rmtree(self.folder / "data", ignore_errors=True)

    def test_refused(self) -> None:
        """Errors are one line, and leave no directory that could start."""
        config, file = self.config("n1"), str(self.file)
        archive = self.archive()
        self.assert_refused(
            self.run_command("restore", file, "--config", config, "--archive", archive, "--to-revision", "6"),
            "revision 6 is not in the archive",
        )
        self.assert_refused(self.run_command("restore", "--config", config, "--archive", archive), "choose a snapshot")
        self.assert_refused(self.run_command("restore", file, "--config", str(self.folder / "none")), "none")
        self.file.write_bytes(self.file.read_bytes()[:-10])
        self.assert_refused(self.run_command("restore", file, "--config", config), "at offset")
        self.assertIsNone(load_meta(LocalDisk(self.folder / "data" / "n1")))
        self.make_backup()
        self.assertEqual(self.run_command("restore", file, "--config", config).exit_code, 0)
        self.assert_refused(self.run_command("restore", file, "--config", config), "is not empty")

    def test_options_that_contradict(self) -> None:
        """Contradicting options are refused."""
        config, file = self.config("n1"), str(self.file)
        for options in (
            (file, "--to-revision", "4"),
            (file, "--to-time", "2026-11-23T00:00:00Z"),
            (),
            (file, "--archive", str(self.folder), "--to-revision", "4", "--to-time", "2026-11-23T00:00:00Z"),
            (file, "--archive", str(self.folder), "--to-time", "yesterday"),
            (file, "--archive", str(self.folder), "--to-time", "2026-11-23T00:00:00"),
            (file, "--bump-revision", "0"),
        ):
            self.assertEqual(self.run_command("restore", "--config", config, *options).exit_code, 2, options)


class DownloadTestCase(SnapshotCommandTestCase):
    """A node with various responses."""

    def setUp(self) -> None:
        super().setUp()
        self.image = self.file.read_bytes()
        self.file.unlink()
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        self.url = f"http://127.0.0.1:{server.server_port}"
        _Handler.asked = []
        _Handler.reports = []
        _Handler.script = []
        _Handler.progress = []
        _Handler.is_written.set()
        self.addCleanup(_Handler.is_written.set)

    def answer(
        self, status: int = 200, body: bytes | None = None, *, length: int | None = None, **headers: str
    ) -> None:
        """Set the next response of the node."""
        body = self.image if body is None else body
        said = {
            "Content-Length": str(len(body) if length is None else length),
            "ETag": '"x"',
            "X-Raft-Snapshot-Bytes": str(self.info.size_bytes),
            "X-Raft-Snapshot-Checksum": self.info.digest,
            "X-Raft-Snapshot-Index": "3",
            "X-Raft-Snapshot-Term": "2",
            "X-Raft-Snapshot-Revision": "3",
        }
        said.update({name.replace("_", "-"): value for name, value in headers.items()})
        _Handler.script.append((status, said, body))


class RotateTests(DownloadTestCase):
    """``raftkv snapshot rotate`` on a volume with four backups, and room for half of another."""

    def setUp(self) -> None:
        super().setUp()
        self.volume = self.folder / "volume"
        self.volume.mkdir()
        self.old = [self.volume / f"2001010{day}T000000Z.snapshot" for day in range(1, 5)]
        for path in self.old:
            path.write_bytes(self.image)
        self.capacity = 4.5
        self.patch(shutil, "disk_usage", self.usage)

    def usage(self, path: object) -> tuple[int, int, int]:
        total, used = int(self.capacity * len(self.image)), sum(each.stat().st_size for each in self.volume.iterdir())
        return total, used, total - used

    def rotate(self, *more: str) -> Result:
        self.answer()
        return self.run_command("rotate", str(self.volume), "--address", self.url, "--leave-free=0", *more)

    def assert_left(self, *places: int) -> None:
        self.assertEqual([path for path in self.old if path.exists()], [self.old[place] for place in places])

    def test_full_volume(self) -> None:
        """Incomplete files and the oldest backup make room; files with other names stay."""
        (self.volume / "20010105T000000Z.snapshot.partial").write_bytes(self.image[:100])
        (self.volume / "before-upgrade.snapshot").touch()
        facts = json.loads(self.rotate("--json").stdout)
        self.assertEqual(facts["deleted"], ["20010105T000000Z.snapshot.partial", self.old[0].name])
        self.assertEqual((Path(facts["file"]).read_bytes(), _Handler.reports), (self.image, ["saved=true"]))

    def test_other_cluster(self) -> None:
        """A backup of another cluster stays, and causes a warning. A damaged one does neither."""
        self.make_backup("cd" * 16)
        shutil.copy(self.file, self.old[0])
        done = self.rotate("--json")
        self.assertIn(f"another cluster ({'cd' * 16}) than this one ({OLD})", done.stderr)
        self.assertEqual(json.loads(done.stdout)["deleted"], [self.old[1].name])
        self.old[0].write_bytes(b"damaged".ljust(len(self.image)))
        self.assertNotIn("Warning", self.rotate().stderr)
        self.assert_left(2, 3)

    def assert_kept_after(self, places: tuple[int, ...], **old: Any) -> None:
        """Check which four backups of a cluster remain after many runs, beside three new ones."""
        self.capacity = 100
        self.make_backup(**old)
        for path in self.old:
            shutil.copy(self.file, path)
        for _ in range(5):
            self.assertEqual(self.rotate("--keep=3").exit_code, 0)
        self.assert_left(*places)
        self.assertEqual(len([*self.volume.glob("*.snapshot")]), len(places) + 3)

    def test_lost_cluster(self) -> None:
        """The last two backups of an earlier history stay, whatever shows it; a replaced id begins no history."""
        self.info = self.make_backup(incarnation="a", history_id=lambda: "own")
        self.image = self.file.read_bytes()
        self.assert_kept_after((2, 3), cluster_id="cd" * 16)
        self.assert_kept_after((2, 3), last=4)
        self.assert_kept_after((2, 3), last=2, incarnation="b", history_id=lambda: "lost")
        self.assert_kept_after((2, 3), last=2, incarnation="b")
        self.assert_kept_after((), last=2, incarnation="a", history_id=lambda: "replaced")

    def test_higher_index(self) -> None:
        """A backup with the same cluster id and more entries than the new one causes the warning, also without ids."""
        self.make_backup(last=4)
        shutil.copy(self.file, self.old[2])
        self.assertIn(f"another cluster with the same id, the last in {self.old[2].name}", self.rotate().stderr)

    def test_other_history(self) -> None:
        """A backup of another history causes the warning. One with a replaced id, other machines or no id does not."""
        self.capacity = 100
        self.info = self.make_backup(incarnation="a", history_id=lambda: "own")
        self.image = self.file.read_bytes()
        for history_id, incarnation, warns in (("own", "b", False), ("replaced", "a", False), ("other", "c", True)):
            self.make_backup(last=2, incarnation=incarnation, history_id=partial(str, history_id))
            shutil.copy(self.file, self.old[0])
            done = self.rotate()
            self.assertEqual(done.exit_code, 0, done.output)
            self.assertEqual("Warning" in done.stderr, warns, history_id)

    def test_share_stays_free(self) -> None:
        """Backups leave a share of the file system to the data."""
        self.capacity = 5.5
        self.assertEqual(self.rotate("--leave-free=20").exit_code, 0)
        self.assert_left(1, 2, 3)

    def test_other_files_take_the_share(self) -> None:
        """A new backup replaces one old one, even if that is a little smaller."""
        self.capacity = 100
        (self.volume / "other").write_bytes(self.image * 82)
        self.old[0].write_bytes(self.image[:-10])
        self.assertEqual(self.rotate("--leave-free=20").exit_code, 0)
        self.assert_left(1, 2, 3)

    def test_growing_store(self) -> None:
        """Backups that keep growing do not fill the disk after other files have taken a little of the share."""
        self.capacity = 100
        others, size_bytes = self.volume / "other", len(self.image) * 2
        for _ in range(70):
            size_bytes += size_bytes // 75
            others.write_bytes(bytes(size_bytes * 4))
            backups = BackupFolder(str(self.volume), free_percent=20)
            backups.make_room(size_bytes)
            Path(backups.next_path(datetime(2002, 1, 1, tzinfo=UTC))).write_bytes(bytes(size_bytes))
            backups.keep(28)
            total, _, free = self.usage(self.volume)
            self.assertGreater(free / total, 0.19)
        self.assertGreater(len([*self.volume.glob("2002*")]), 4)

    def test_share_stops_growth(self) -> None:
        """A backup that has no older one to replace does not take the share."""
        for path in self.old[1:]:
            path.unlink()
        self.assertIn("70 % of the file system stay free", self.rotate("--leave-free=70").stderr)
        self.assertEqual(sorted(self.volume.glob("2*")), self.old[:1])

    def test_no_node_sends_a_backup(self) -> None:
        """Nothing is deleted on a full volume if there is no new backup."""
        self.answer(503)
        self.assertEqual(self.rotate("--leave-free=20").exit_code, 1)
        self.assert_left(0, 1, 2, 3)

    def test_deleting_would_not_help(self) -> None:
        """The run fails and reports that, and deletes nothing, if the new backup would not fit afterwards."""
        for path in self.old[:2]:
            path.write_bytes(b"small")
        self.capacity = 2.5
        done = self.rotate()
        self.assertEqual((done.exit_code, _Handler.reports), (1, ["saved=false"]))
        self.assertIn("the last 2 backups are kept", done.stderr)
        self.assert_left(0, 1, 2, 3)

    def test_last_valid_backups_stay(self) -> None:
        """A damaged backup makes room, rather than one of the last two that are undamaged."""
        for path in self.old[2:]:
            path.write_bytes(self.image[:100] + b"?" + self.image[101:])
        self.assertEqual(self.rotate().exit_code, 0)
        self.assert_left(0, 1, 3)

    def test_number(self) -> None:
        """With enough space, backups are deleted only beyond their number and after a success, whatever their age."""
        self.capacity = 100
        self.answer(503)
        self.assertEqual(self.rotate("--keep=2").exit_code, 1)
        self.assert_left(0, 1, 2, 3)
        self.assertEqual(self.rotate("--keep=4").exit_code, 0)
        self.assert_left(1, 2, 3)

    def test_clock_was_ahead(self) -> None:
        """A backup with a name from the future does not pass for the newest one."""
        self.old[3].rename(self.volume / "29990101T000000Z.snapshot")
        self.assertIn("29990101T000001Z.snapshot: revision 3", self.rotate().stdout)

    def test_two_runs(self) -> None:
        """A second run deletes nothing while the first one writes."""
        with open(self.volume / ".lock", "wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assert_refused(self.rotate(), "another backup is being saved there")
        self.assert_left(0, 1, 2, 3)


class SaveTests(DownloadTestCase):
    """``raftkv snapshot save``."""

    def save(self, *more: str) -> Result:
        """Save from this node."""
        return self.run_command("save", str(self.file), "--address", self.url, *more)

    def assert_nothing_left(self) -> None:
        """Check that there is no complete or partial file."""
        self.assertEqual(sorted(path.name for path in self.folder.iterdir()), ["node"])

    def test_private(self) -> None:
        """Only its owner can read a backup, whatever the umask."""
        self.addCleanup(os.umask, os.umask(0o022))
        self.answer()
        self.save()
        self.assertEqual(self.file.stat().st_mode & 0o777, 0o600)

    @marks.long
    def test_terminated(self) -> None:
        """SIGTERM leaves no incomplete file."""
        _Handler.is_written.clear()
        _Handler.progress = list(range(1000))
        self.answer()
        with subprocess.Popen([*RAFTKV, "snapshot", "save", self.file, "-a", self.url], env=environment({})) as saving:
            while not _Handler.asked and saving.poll() is None:
                time.sleep(0.01)
            saving.terminate()
        self.assert_nothing_left()
        self.assertEqual(saving.returncode, 143)

    def test_read_back(self) -> None:
        """The file is verified by reading it from the disk; if that fails, it does not get its name."""
        self.patch(os, "posix_fadvise", lambda descriptor, *_: os.pwrite(descriptor, b"?", 100))
        self.answer()
        self.assert_refused(self.save(), "the disk returned other data than was written")
        self.assert_nothing_left()

    def test_saved(self) -> None:
        """A complete download gets its name and is described."""
        self.answer()
        done = self.save()
        self.assertEqual(done.exit_code, 0, done.output)
        self.assertEqual(self.file.read_bytes(), self.image)
        self.assertIn(
            f"revision 3, entry 3 of term 2, {len(self.image)} bytes, checksum {self.info.digest}", done.output
        )
        self.assertEqual(_Handler.asked[0][0], "/v1/snapshots/latest?fresh=true&consistency=linearizable")
        self.answer()
        self.assertEqual(json.loads(self.save("--json", "--consistency", "stale").output)["revision"], 3)
        self.assertEqual(_Handler.asked[1][0], "/v1/snapshots/latest?fresh=true&consistency=stale")

    def test_resumed(self) -> None:
        """An interrupted download is resumed if the node still has the snapshot."""
        self.answer(body=self.image[:100], length=len(self.image))
        self.answer(206, self.image[100:200], length=len(self.image) - 100)
        self.answer(206, self.image[200:])
        self.assertEqual(self.save().exit_code, 0)
        self.assertEqual(self.file.read_bytes(), self.image)
        again = _Handler.asked[1:]
        self.assertEqual(
            [(path, h["range"], h["if-range"]) for path, h in again],
            [
                ("/v1/snapshots/latest", "bytes=100-", '"x"'),
                ("/v1/snapshots/latest", "bytes=200-", '"x"'),
            ],
        )

    def stream(self, *more: str) -> Result:
        """Save to standard output."""
        return self.run_command("save", "-", "--address", self.url, *more)

    def test_standard_output(self) -> None:
        """With ``-``, standard output has the backup and nothing else, also after an interruption."""
        self.answer(body=self.image[:100], length=len(self.image))
        self.answer(206, self.image[100:])
        done = self.stream("--json")
        self.assertEqual((done.exit_code, done.stdout_bytes), (0, self.image))
        self.assertEqual(json.loads(done.stderr)["checksum"], self.info.digest)
        self.assertFalse(os.path.exists("-"))

    def test_damaged_stream(self) -> None:
        """A stream with a wrong byte lacks its end."""
        self.answer(body=self.image[:100] + b"?" + self.image[101:])
        done = self.stream()
        self.assert_refused(done, "the checksums differ")
        self.assertLess(len(done.stdout_bytes), len(self.image))

    def test_stream_has_one_file(self) -> None:
        """A stream is continued neither with another snapshot nor from another node."""
        for status in (200, 503):
            self.answer(body=self.image[:100], length=len(self.image))
            self.answer(status)
            done = self.stream("--address", self.url + "/")
            self.assertEqual(done.exit_code, 1)
            self.assertTrue(self.image[:100].startswith(done.stdout_bytes))

    def test_named_pipe(self) -> None:
        """A named pipe gets the backup, and is not replaced by a file."""
        os.mkfifo(self.file)
        with open(os.open(self.file, os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
            self.answer()
            self.assertEqual((self.save().exit_code, pipe.read()), (0, self.image))
        self.assertTrue(self.file.is_fifo())

    def test_file_descriptor(self) -> None:
        """The path of a file descriptor gets the backup, also if that is a regular file."""
        with self.file.open("wb") as file:
            self.answer()
            done = self.run_command("save", f"/dev/fd/{file.fileno()}", "--address", self.url)
        self.assertEqual((done.exit_code, self.file.read_bytes()), (0, self.image))

    def wait_for_snapshot(self, progress: list[int]) -> Result:
        """Save from a node that responds after it has reported these sizes. Each report takes 40 s of the timeout."""
        self.patch(backup_download, "_POLL_SECONDS", 0.001)
        self.patch(backup_download, "time", SimpleNamespace(monotonic=lambda: 40.0 * len(_Handler.asked)))
        _Handler.progress = progress
        _Handler.is_written.clear()
        self.answer()
        return self.save()

    def test_waits_for_progress(self) -> None:
        """The timeout does not end while the node writes its snapshot."""
        self.assertEqual(self.wait_for_snapshot(list(range(10))).exit_code, 0)

    def test_no_progress(self) -> None:
        """It ends if the snapshot stops growing."""
        self.assert_refused(self.wait_for_snapshot([5] * 10), "timed out")

    def test_begun_anew(self) -> None:
        """If the node has another snapshot by then, that is downloaded from its beginning."""
        self.answer(body=b"x" * 100, length=len(self.image), ETag='"y"')
        self.answer()
        self.assertEqual(self.save().exit_code, 0)
        self.assertEqual(self.file.read_bytes(), self.image)

    def test_changed_on_the_way(self) -> None:
        """A changed byte is detected, and no file is left."""
        self.answer(body=self.image[:150] + b"\0\1" + self.image[152:])
        self.assert_refused(self.save(), "the checksums differ")
        self.assert_nothing_left()
        self.answer(X_Raft_Snapshot_Checksum="00" * 16)
        self.assert_refused(self.save(), "the checksums differ")

    def test_refused(self) -> None:
        """An error of the node is reported, no partial file is left, and an existing file is kept."""
        self.file.write_bytes(b"an older backup")
        self.answer(503, b'{"error":{"code":"no_leader","message":"nobody leads","outcome":"not_applied"}}\n')
        self.assert_refused(self.save(), "nobody leads")
        self.answer(404, b"gone")
        self.assert_refused(self.save(), "HTTP status 404")
        self.answer(200, b"hello", X_Raft_Snapshot_Bytes="many")
        self.assert_refused(self.save(), "not a response of a raftkv node")
        self.assertEqual(self.file.read_bytes(), b"an older backup")
        self.file.unlink()
        self.assert_nothing_left()

    def test_next_node(self) -> None:
        """If a node cannot be reached or refuses, the next one is used."""
        self.answer()
        refusing = socket.socket()
        self.addCleanup(refusing.close)
        refusing.bind(("127.0.0.1", 0))
        down = f"127.0.0.1:{refusing.getsockname()[1]}"
        done = self.run_command("save", str(self.file), "-a", down, "-a", self.url)
        self.assertEqual(done.exit_code, 0, done.output)
        self.assert_refused(self.run_command("save", str(self.file), "-a", down), down)
        self.assert_refused(self.run_command("save", str(self.file), "-a", "ftp://h"), "not the address of a node")

    def test_host_without_an_answer(self) -> None:
        """A host that accepts no connection delays the command by a few seconds, not by ``--timeout``."""
        self.patch(first_node, "_CONNECT_SECONDS", 0.2)
        self.answer()
        with socket.socket() as full, ExitStack() as waiting:
            full.bind(("127.0.0.1", 0))
            full.listen(0)
            for _ in range(3):  # more than the system queues, so that further connections get no response
                other = waiting.enter_context(socket.socket())
                other.setblocking(False)
                other.connect_ex(full.getsockname())
            address = f"http://127.0.0.1:{full.getsockname()[1]}"
            done = self.run_command("save", str(self.file), "-a", f"{address},{self.url}")
        self.assertEqual(done.exit_code, 0, done.output)

    def test_keeps_breaking(self) -> None:
        """A download that is interrupted repeatedly fails."""
        for _ in range(5):
            self.answer(body=self.image[:50], length=len(self.image))
        self.assert_refused(self.save(), "lost the connection after 50 bytes")
        self.assert_nothing_left()

    def test_no_such_folder(self) -> None:
        """A file that cannot be created is reported before the download."""
        self.assert_refused(self.run_command("save", str(self.folder / "none" / "f"), "-a", self.url), "No such file")
        self.assertEqual(_Handler.asked, [])


class _Handler(http.server.BaseHTTPRequestHandler):
    """Sends the responses of a test."""

    asked: ClassVar[list[tuple[str, dict[str, str]]]] = []
    reports: ClassVar[list[str]] = []
    script: ClassVar[list[tuple[int, Mapping[str, str], bytes]]] = []
    progress: ClassVar[list[int]] = []  # the written bytes to report; the script continues after the last one
    is_written: ClassVar[threading.Event] = threading.Event()

    def do_POST(self) -> None:
        self.reports.append(self.path.partition("?")[2])
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Raft-Node: n1\r\n\r\n")

    def do_GET(self) -> None:
        if self.path.startswith("/health/"):  # the comparison of several addresses
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nX-Raft-Node: n1\r\n\r\n")
            return
        self.asked.append((self.path, {name.lower(): value for name, value in self.headers.items()}))
        if self.path.endswith("/progress"):
            figures = {
                "index": 1,
                "written_bytes": self.progress.pop() if self.progress else len(self.asked),
                "previous_bytes": None,
            }
            body = json.dumps(figures).encode()
            status, headers = 200, {"Content-Length": str(len(body)), "X-Raft-Node": "n1"}
            if not self.progress:
                self.is_written.set()
        else:
            status, headers, body = self.script.pop(0)
            self.is_written.wait()
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        with contextlib.suppress(ConnectionError):  # the command was terminated
            self.end_headers()
            self.wfile.write(body)
        self.close_connection = True

    def log_message(self, *arguments: Any) -> None:
        """Log nothing."""
