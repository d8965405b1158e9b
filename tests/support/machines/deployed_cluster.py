"""A cluster of ``raftkv deploy`` on containers, an application that writes to it, and what must hold after each job."""

import json
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.functional.manual_commands import blocks
from tests.support.bundles import bundle
from tests.support.machines.containers import MachinesTestCase, wait_until
from tests.support.machines.machine_image import program_layer

CURL = "curl -sS --unix-socket /var/lib/raftkv/control.sock"
_EMPTY_DISK = "systemctl stop raftkv; find /var/lib/raftkv -mindepth 1 -delete; chown root: /var/lib/raftkv"


def commands(heading: str, page: str = "deployment.md") -> list[list[str]]:
    """Return the commands of each block in a section of the manual."""
    return [re.findall(r"(?m)^\$ (.*)", each) for each in blocks(page, heading, "console")]


class DeployedClusterTestCase(MachinesTestCase):
    """New machines have this checkout's program in store, unless a test removes :attr:`layers`.

    :ivar new: the path of its bundle.
    :ivar acknowledged: the keys that the cluster must have.
    :ivar failed_calls: of the application.
    """

    def setUp(self) -> None:
        super().setUp()
        self.new = bundle().path
        self.layers = [program_layer(bundle())]
        self.acknowledged: set[str] = set()
        self.failed_calls: list[str] = []
        self._writer = None
        self.addCleanup(self.stop_writing)

    @property
    def hosts(self) -> list[str]:
        return json.loads((self.folder / "cluster.json").read_text())["hosts"]

    def set_up(self, *hosts: str, path: Path | None = None) -> None:
        """Deploy a new cluster, and start the application."""
        self.boot(*hosts)
        self.shell(f"raftkv init {' '.join(hosts)}", f"raftkv deploy {path or self.new}")
        self.shell("raftkv token add app > app.token")
        self.write()

    def write(self) -> None:
        """Start the application again, with the present addresses and CA."""
        self.stop_writing()
        program = shlex.join([sys.executable, "-m", "tests.support.machines.writer"])
        self._writer = self.start(
            f'addresses=${{RAFTKV_ADDRESSES//,/ }}; unset "${{!RAFTKV_@}}"\n'
            f"exec {program} raftkv-cluster/ca.crt app.token $addresses > written.out 2> writer.out"
        )

    def stop_writing(self) -> None:
        if self._writer:
            self._writer.communicate("", 120)
            status, self._writer = self._writer.returncode, None
            self.assertEqual(status, 0, (self.home / "writer.out").read_text())
            self._read_acknowledgements()
            (self.home / "written.out").unlink()

    def _read_acknowledgements(self) -> None:
        path = self.home / "written.out"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        self.acknowledged.update(line for line in lines if line.startswith("written/"))
        self.failed_calls += [line for line in lines if line.startswith("failed") and line not in self.failed_calls]

    def back_up(self) -> set[str]:
        """Save ``backup.snapshot``, and return the keys that it must have."""
        self._read_acknowledgements()
        self.shell("raftkv snapshot save backup.snapshot")
        return set(self.acknowledged)

    def set_settings(self, text: str) -> None:
        self.note(f"settings.yaml:\n{text}")
        (self.folder / "settings.yaml").write_text(text)

    def empty_disk(self, host: str) -> None:
        self.on(host, _EMPTY_DISK)

    def processes(self, hosts: Sequence[str] = ()) -> list[str]:
        return [self.on(host, "systemctl show --value -p InvocationID raftkv") for host in hosts or self.hosts]

    def status_of(self, host: str, path: str = "status") -> dict:
        return json.loads(self.machines[host].run(f"{CURL} 'localhost/v1/{path}'")[1])

    def await_answer(self, host: str, text: str) -> None:
        wait_until(lambda: text in self.machines[host].run(f"{CURL} localhost/health/ready")[1], f"{text} on {host}")

    def leftovers(self, host: str) -> list[str]:
        """Return the files of runs that have ended, and programs that are incomplete or were never used."""
        paths = "/var/tmp/raftkv-* /opt/raftkv-programs/*.unused /opt/raftkv-programs/.partial"
        return self.on(host, f"ls -d {paths} 2>/dev/null || true").split()

    def keys_on(self, host: str) -> set[str]:
        """Return the application's keys, as one node reads them."""
        return {each["key"] for each in self.status_of(host, "kv?prefix=written/&keys_only=true")["kvs"]}

    def assert_one_cluster(self) -> None:
        """Check that exactly the folder's hosts vote in one cluster, that each has all data, and the folder's files."""
        self._read_acknowledgements()
        hosts = self.hosts
        self.assertEqual(len({self.status_of(host)["history_id"] for host in hosts}), 1)
        for host in hosts:
            members = self.status_of(host, "cluster")["members"]
            self.assertEqual({each["id"]: each["role"] for each in members}, dict.fromkeys(hosts, "voter"))
            self.assertEqual(self.acknowledged - self.keys_on(host), set(), host)
            for name, path in {"node.yaml": "", "tls.crt": "tls", "ca.crt": "tls", "crl.pem": "tls"}.items():
                wanted, found = self.folder / host / name, self.machines[host].disk / "etc/raftkv" / path / name
                self.assertEqual(found.exists() and found.read_text(), wanted.exists() and wanted.read_text(), found)
            self.assertTrue((self.machines[host].disk / "etc/raftkv/has-data").exists(), host)
            unused = json.loads(self.machines[host].run(f"{CURL} -X POST localhost/v1/reload")[1])
            self.assertEqual({*unused["applied"], *unused["restart"]} - {"raft.peers", "raft.join"}, set(), host)
