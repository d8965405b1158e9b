"""The guides of the manual, one after the other on one cluster."""

import json
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

from raftkv.cli.local_configs import local_configs
from tests.functional.canaries import PASSWORD
from tests.functional.commands import CommandTestCase
from tests.functional.manual_commands import PRELUDE, guide
from tests.functional.processes import environment, free_port


class GuideTests(CommandTestCase):
    """A user who follows the manual with the cluster of the quick start."""

    timeout = 900

    def test_one_cluster(self) -> None:
        """Quick start, TLS and login, encryption, backup, a mistaken delete, a replaced node, and a restore."""
        data = self.folder / "raftkv-data"
        port_for = cache(lambda _: f":{free_port()}")  # the default ports may be another test's
        for path in map(Path, local_configs(data, 3)):
            path.write_text(re.sub(r':\d+(?=")', lambda port: port_for(port[0]), path.read_text()))
        self.variables = {"PYTHON": sys.executable, "TYPED": PASSWORD, "XDG_CONFIG_HOME": str(self.folder / "home")}

        start, *commands = guide("quickstart.md", "A cluster on this machine")
        self.start_cluster(start)
        self.type(*commands)
        self.stop_cluster()

        start_with_tls, *commands = guide("security.md", "In five minutes")
        self.start_cluster(start_with_tls)
        self.variables["RAFTKV_CA"] = self.type(*commands, 'echo "$RAFTKV_CA"').splitlines()[-1]

        self.type(*guide("encryption.md", "Turn it on", "Rotate the key"))
        self.assertIn("node1, node2 and node3 have the key k2", self.type("raftkv doctor || true"))

        (self.folder / "backup.snapshot").unlink()
        save, check = guide("backup.md", "Saving a backup")
        self.assertIn("the backup is valid", self.type(save, f"{check} --key-file raftkv.keys"))

        self.type(*guide("troubleshooting.md", "Mistaken writes"))
        self.assertEqual(self.type("raftkv get greeting"), "hello")
        self.type("raftkv set later value")

        self.stop_cluster()
        shutil.rmtree(data / "node3")
        self.start_cluster(start)
        self.wait_until(self.all_vote, "the new node to vote", 90)
        self.assertEqual(self.type("raftkv get later -a unix:raftkv-data/node3/control.sock"), "value")

        self.stop_cluster()
        (restore,) = guide("backup.md", "Restoring a backup")
        for name in ("node1", "node2", "node3"):
            shutil.rmtree(data / name)
            self.type(restore.replace("new1.yaml", f"raftkv-data/{name}.yaml"))
        self.start_cluster(start)
        self.assertEqual(self.type("raftkv ls").split(), ["greeting"])
        self.assertEqual(self.type("raftkv get greeting"), "hello")
        self.assertIn("the cluster is closed; you are alice", self.type("raftkv auth status"))
        self.assertIn("node1, node2 and node3 have the key k2", self.type("raftkv doctor || true"))

    def start_cluster(self, command: str) -> None:
        """Run ``raftkv cluster``, and use the addresses that it prints."""
        self.cluster, said = self.spawn(*command.split()[1:]), ""
        self.addCleanup(lambda process=self.cluster: (process.terminate(), process.wait(90)))
        while "Ctrl-C" not in said:
            line = self.cluster.stdout.readline()
            self.assertTrue(line, said)
            said += line
        self.variables = {**self.variables, "RAFTKV_ADDRESSES": re.findall(r"RAFTKV_ADDRESSES=(\S+)", said)[0]}

    def stop_cluster(self) -> None:
        """End ``raftkv cluster``."""
        self.cluster.terminate()
        self.assertEqual(self.cluster.wait(90), 0)

    def type(self, *commands: str) -> str:
        """Run commands in one shell, and return their output; they must succeed."""
        port = self.variables["RAFTKV_ADDRESSES"].rpartition(":")[2]
        done = subprocess.run(
            ["bash", "-c", PRELUDE + "\n".join(commands).replace(":8080", f":{port}")],
            cwd=self.folder,
            env=environment(self.variables),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
        return done.stdout

    def all_vote(self) -> bool:
        """Return whether the cluster has three healthy voters."""
        members = json.loads(self.type("raftkv member list --json"))["members"]
        return [(each["role"], each["healthy"], each["promoting"]) for each in members] == [("voter", True, False)] * 3
