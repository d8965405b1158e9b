"""Runs the manual's command that prunes an archive."""

import shlex
import shutil
import subprocess
from pathlib import Path

from tests.functional.backup_test_case import BackupTestCase
from tests.functional.commands import run_here
from tests.functional.manual_commands import blocks
from tests.functional.processes import RAFTKV, Node, environment

CLUSTER_ID = "ab" * 16
INDEX = 5_000_000_010  # needs more than 32 bits
FACTS = f"archive folder   {CLUSTER_ID}\nindex            {INDEX}\nrevision         9000000000"


class PruningTests(BackupTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.archive = self.folder / "the archive"
        self.archive.mkdir()

    def prune(
        self, *, archive: str = "the archive", backup: str = "old backup", program: str = f'{shlex.join(RAFTKV)} "$@"'
    ) -> set[Path]:
        """Run the command with other paths, and return the deleted files.

        :param program: the body of the shell's function ``raftkv``.
        """
        (block,) = blocks("backup.md", "Pruning the archive", "sh")
        paths, command = block.split("\n", 1)
        self.assertRegex(paths, r"^archive=\S+ backup=\S+$")
        script = f"raftkv() {{ {program}; }}\narchive={shlex.quote(archive)} backup={shlex.quote(backup)}\n{command}"
        before = set(self.archive.rglob("*"))
        subprocess.run(["sh", "-c", script], cwd=self.folder, env=environment(), capture_output=True, timeout=100)
        return before - set(self.archive.rglob("*"))

    def make_files(self, folder: str, *lasts: int, suffix: str = ".entries") -> list[Path]:
        """Create empty files whose names end with these indexes."""
        (self.archive / folder).mkdir(parents=True, exist_ok=True)
        paths = [self.archive / folder / f"{last - 1:020d}-{last:020d}-{'0' * 32}{suffix}" for last in lasts]
        for path in paths:
            path.touch()
        return paths

    def test_selection(self) -> None:
        """Only files of entries of the backup's cluster are deleted that end before its index and are not the last."""
        running = self.make_files(f"{CLUSTER_ID}/node 1", 9, INDEX - 1, INDEX, INDEX + 1, INDEX + 9)
        gone = self.make_files(f"{CLUSTER_ID}/gone", 2, 4)
        self.make_files(f"{CLUSTER_ID}/gone", 2, 6, suffix=".entries.copy")
        self.make_files(f"{'cd' * 16}/node 1", 2, 4)
        for name in (f"{1:020d}-{1:020d}.snapshot", f"{5:020d}.tmp", "1-2-my notes.entries"):
            (gone[0].parent / name).touch()
        self.assertEqual(self.prune(program=f"echo '{FACTS}'"), {*running[:2], gone[0]})

    def test_without_valid_facts(self) -> None:
        """Nothing is deleted if the command fails, if it prints no valid index or id, or if a path is empty."""
        self.make_files(f"{CLUSTER_ID}/node1", 2, 4)
        self.make_files(CLUSTER_ID, 2, 4)
        for program in (
            f"echo '{FACTS}'; false",
            "true",
            *(f"echo '{FACTS.replace(str(INDEX), index)}'" for index in ("", "none", "-1", "0", "9 9")),
            *(f"echo '{FACTS.replace(CLUSTER_ID, cluster_id)}'" for cluster_id in ("", ".", "*")),
        ):
            self.assertEqual(self.prune(program=program), set(), program)
        self.assertEqual(self.prune(program=f"echo '{FACTS}'", archive=""), set())

    def write_files(self, node: Node, *keys: str) -> None:
        """Write keys, and archive each in a file of its own."""
        for key in keys:
            self.assertEqual(node.set(key, "value").status, 200)
            self.assertEqual(node.request("POST", "/v1/archive").status, 200)

    def restored_keys(self, name: str) -> int:
        """Restore the backup with the archive, and return the number of keys."""
        options = ("--config", self.make_node(name).path.name, "--archive", "the archive", "--json")
        return self.facts(self.run_command("restore", "old backup", *options))["keys"]

    def test_restored_cluster(self) -> None:
        """The folder of a restored cluster is pruned, and not that of another attempt."""
        node = self.make_node(archiveDir="the archive", archiveInterval=3600)
        node.start()
        self.wait_ready(node)
        self.facts(self.run_command("save", "first", "--address", node.url, "--json"))
        for _ in range(2):
            self.assertEqual(node.stop(), 0)
            others = set(self.archive.rglob("*.entries"))
            shutil.rmtree(node.data_dir)
            self.facts(self.run_command("restore", "first", "--config", node.path.name, "--json"))
            node.start()
            self.wait_ready(node)
            self.write_files(node, "a", "b", "c")
        self.facts(self.run_command("save", "old backup", "--address", node.url, "--json"))
        *earlier, _ = sorted(set(self.archive.rglob("*.entries")) - others)
        self.assertEqual(self.prune(), set(earlier))
        self.assertEqual(self.restored_keys("spare"), 3)

    def test_real_node(self) -> None:
        """After pruning, the node continues its archive and the backup is restored; the audit trail is refused."""
        node = self.make_node(archiveDir="the archive", archiveInterval=3600)
        node.start()
        self.wait_ready(node)
        self.write_files(node, "a", "b", "c")
        node.set("d", "value")  # the backup is newer than all files
        self.facts(self.run_command("save", "old backup", "--address", node.url, "--json"))
        *earlier, newest = sorted(self.archive.rglob("*.entries"))

        whole = (self.folder / "old backup").read_bytes()
        (self.folder / "damaged").write_bytes(whole[:-100] + bytes([whole[-100] ^ 1]) + whole[-99:])
        for backup in ("damaged", "missing", ""):
            self.assertEqual(self.prune(backup=backup), set(), backup)
        self.assertEqual(self.prune(), set(earlier))
        self.assertEqual(self.restored_keys("first"), 4)

        self.assertEqual(node.stop(), 0)
        node.start()
        self.wait_ready(node)
        self.write_files(node, "e", "f")
        ranges = [[int(part) for part in path.name.split("-")[:2]] for path in sorted(newest.parent.iterdir())]
        self.assertEqual(min(newest.parent.iterdir()), newest)
        self.assertEqual([first for first, _ in ranges[1:]], [last + 1 for _, last in ranges[:-1]])
        self.assertEqual(node.status()["alarms"], [])
        self.assertEqual(self.restored_keys("second"), 6)

        for command in (("audit",), ("snapshot", "restore", "--config", self.make_node("third").path.name)):
            done = run_here(self.folder, *command, "--archive", "the archive")
            self.assertEqual(done.returncode, 1)
            self.assertIn("does not begin with entry 1", done.stderr)
