"""The recipe that copies backups to S3, with rclone as the client and as a local server."""

import os
import re
import shutil
import socket
import subprocess
import sys

from raftkv.client.sync import KVClient
from tests.functional.cluster_test_case import metrics_of
from tests.functional.commands import CommandTestCase
from tests.functional.manual_commands import PRELUDE, blocks, guide
from tests.functional.processes import ROOT, environment, free_port

RCLONE = ROOT / ".components" / "rclone" / "bin" / "rclone"
SECTION = ("backup.md", "Copies in S3")


class S3Tests(CommandTestCase):
    """One node, whose machine has the files of the manual."""

    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node("new1")
        self.node.start()
        self.wait_ready(self.node)
        self.port, self.bucket = free_port(), self.folder / "storage" / "raftkv-backups"
        self.bucket.mkdir(parents=True)
        self.variables = {
            "PYTHON": sys.executable,
            "PATH": f"{RCLONE.parent}{os.pathsep}{os.environ['PATH']}",
            "RAFTKV_ADDRESSES": self.node.url,
            "RCLONE_RETRIES": "1",
            "RCLONE_LOW_LEVEL_RETRIES": "1",
            "RCLONE_CACHE_DIR": "cache",
        }
        config, unit = blocks(*SECTION, "ini")
        upload, self.download = blocks(*SECTION, "sh")
        self.config, count = re.subn(r"(?m)^endpoint = .*", f"endpoint = http://127.0.0.1:{self.port}", config)
        self.assertEqual(count, 1)
        self.assertIn("\nregion = ", config)  # this server accepts any, but AWS only that of the bucket
        (self.folder / "rclone.conf").write_text(self.config)
        (self.folder / "upload-backups").write_text(self.localized(upload))
        (self.upload,) = re.findall("ExecStartPost=(.*)", unit)

    def localized(self, text: str) -> str:
        text = text.replace("/etc/raftkv/", "./").replace("/var/lib/raftkv-backups", "backups")
        return text.replace("/var/lib/raftkv", os.path.relpath(self.node.data_dir, self.folder))

    def type(self, commands: str, *, status: int = 0) -> str:
        done = self.raftkv(PRELUDE + self.localized(commands), command=("bash", "-c"))
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout

    def start_server(self) -> None:
        options = ("--config=", f"--addr=127.0.0.1:{self.port}", "--auth-key=ACCESS_KEY,SECRET_KEY", "--quiet")
        command = [RCLONE, "serve", "s3", *options, "storage"]
        server = subprocess.Popen(command, cwd=self.folder, env=environment(self.variables))
        self.addCleanup(lambda: (server.kill(), server.wait()))

        def listens() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        self.wait_until(listens, "the server to listen")

    def back_up(self, value: str, *, status: int) -> None:
        """Save and upload a backup as the unit does; the metric of the alert must agree with the exit status."""
        self.node.set("key", value)
        self.type(f"raftkv snapshot rotate backups --leave-free=0\n{self.upload}", status=status)
        (failed_at,) = re.findall(r"(?m)^raftkv_failed_backup_timestamp_seconds (.*)", metrics_of(self.node))
        self.assertEqual(float(failed_at) > 0, bool(status))

    def test_round_trip(self) -> None:
        """Failed uploads are noticed and made up for, and the bucket alone suffices for a restore."""
        self.back_up("while the server is down", status=1)
        self.start_server()
        (self.folder / "rclone.conf").write_text(self.config.replace("SECRET_KEY", "outdated"))
        self.back_up("with a wrong key", status=1)
        (self.folder / "rclone.conf").write_text(self.config)
        self.back_up("last", status=0)
        names = sorted(path.name for path in (self.folder / "backups").glob("*.snapshot"))
        self.assertEqual((len(names), sorted(path.name for path in self.bucket.glob("*/*"))), (3, names))

        client = self.enterContext(KVClient([self.node.url]))
        late = client.lock("late", ttl=3)
        late.acquire()
        self.node.kill()
        for folder in (self.node.data_dir, self.folder / "backups"):
            shutil.rmtree(folder)
        newest = f"{os.uname().nodename}/{names[-1]}"
        self.assertRegex(self.type(re.sub(r"node1/\S+", newest, self.download)), f"(?s){newest}.*the backup is valid")
        (restore,) = guide("backup.md", "Restoring a backup")
        self.assertIn("wait for the longest one", self.type(restore))
        self.wait_until(lambda: late.lost, "the holder of a lock that the backup lacks to give it up", 10)
        self.node.start()
        self.wait_ready(self.node)
        self.assertEqual(self.type("raftkv get key"), "last")
