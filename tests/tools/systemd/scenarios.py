"""The units at a boot and under faults. Time limits are on the guest's clock."""

from __future__ import annotations

import atexit
import json
import re
import shlex
import shutil
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

import yaml
from twisted.trial.unittest import SynchronousTestCase

from tests.acceptance.container_image import run_in_root
from tests.functional.manual_commands import blocks
from tests.tools.systemd.virtual_machine import CLONE, VirtualMachine, make_root, pack

PROGRAM = "/opt/raftkv/bin/raftkv"
CONFIG = "/etc/raftkv/node.yaml"
CURL = "curl -sS --unix-socket /var/lib/raftkv/control.sock"
FOLDER = "raftkv-cluster/node1.example"
ENABLE = "systemctl enable --now --no-block raftkv raftkv-backup.timer"
SINGLE = {"raft": {"nodeID": "node1", "dataDir": "/var/lib/raftkv"}}


def commands(page: str, heading: str) -> list[list[str]]:
    """Return the commands of each block in a section, with their continued lines."""
    texts = (block.replace("\n> ", "\0") for block in blocks(page, heading, "console"))
    return [[each.replace("\0", "\n") for each in re.findall(r"(?m)^[#$] (.*)", text)] for text in texts]


#: The first block runs on the host with chroot, since the guest cannot download packages.
PREPARATION = commands("deployment.md", "Installation")[0][:-1]
_, (ALIAS, STATUS) = commands("deployment.md", "Use the cluster")
PRELUDE = "cd /root; export HOME=/root PATH=$PATH:/root/.local/bin"


@cache
def image() -> Path:
    """Return the image of a machine with the cluster's files. It has the program in store, to save emulated time."""
    folder = Path(tempfile.mkdtemp(prefix="raftkv-guest-"))
    atexit.register(shutil.rmtree, folder)
    make_root(root := folder / "root")
    steps = [
        PRELUDE,
        f"export PIP_CONSTRAINT={CLONE}/constraints.txt",
        "python3 -m compileall -q /usr/lib/python3.11",
        *PREPARATION,
        f"{PREPARATION[-1]} --dir foreign-cluster",
        "program=/opt/raftkv-programs/$(sha256sum wheel/*.whl | cut -c-16)",
        "python3 -m venv $program && $program/bin/pip install --quiet wheel/*.whl",
        "echo 127.0.0.1 localhost node1.example node2.example node3.example > /etc/hosts",
        ": > /etc/resolv.conf",
    ]
    run_in_root(root, " && ".join(steps))
    pack(root, folder / "disk")
    return folder / "disk"


class MachineTestCase(SynchronousTestCase):
    """A test with a new machine.

    :cvar prelude: precedes all commands.
    """

    prelude = f"{PRELUDE}\n{ALIAS}"

    def setUp(self) -> None:
        folder = Path(self.mktemp()).resolve()
        folder.mkdir()
        self.machine = VirtualMachine(image(), folder)
        self.addCleanup(self.machine.close)
        self.assertEqual(self.shell("systemctl is-system-running --wait; ls /sys/class/net"), "running\nlo")

    def shell(self, *lines: str, status: int = 0) -> str:
        """Run commands, check their status, and return their output."""
        found, output = self.machine.run("\n".join([self.prelude, *lines]))
        if found != status:
            self.fail(f"status {found} of {lines}\n{output}\n{self.machine.run('journalctl -n 60')[1]}")
        return output.strip()

    def write(self, path: str, text: str) -> None:
        self.shell(f"printf %s {shlex.quote(text)} | install -D -m 644 /dev/stdin {path}")

    def install(self, config: dict[str, Any]) -> None:
        """Install the service, and do not start it."""
        self.write(f"{FOLDER}/node.yaml", yaml.safe_dump(config))
        self.shell(f"sh {FOLDER}/install.sh --no-start wheel/*.whl")

    def edit_unit(self, *options: str) -> None:
        self.write("/etc/systemd/system/raftkv.service.d/override.conf", "\n".join(["[Service]", *options]))
        self.shell("systemctl daemon-reload")

    def unit(self, name: str) -> str:
        """Return a property of the node's unit."""
        return self.shell(f"systemctl show --value -p {name} raftkv")

    def wait_for(self, command: str) -> None:
        self.shell(f"for _ in $(seq 90); do {command} >/dev/null 2>&1 && exit; sleep 2; done; {command}")

    def wait_ready(self) -> None:
        self.wait_for(f"{CURL} --fail localhost/health/ready")

    def assert_start_hangs(self, verb: str) -> None:
        self.shell(f"timeout 40 systemctl {verb} raftkv", status=124)
        self.assertEqual((self.unit("ActiveState"), self.unit("NRestarts")), ("activating", "0"))
        self.assertIn("not ready", self.unit("StatusText"))


class ClusterTests(MachineTestCase):
    """One node of three under systemd. The other two run on the same machine, with other ports."""

    def setUp(self) -> None:
        super().setUp()
        text = self.shell(f"cat {FOLDER}/node.yaml")
        config = yaml.safe_load(re.sub(r"node([23])\.example:80", r"node\1.example:8\1", text))
        self.install(config)
        for n in "23":
            raft = {"nodeID": f"node{n}.example", "bindAddr": f":8{n}82", "advertisedAddr": f"node{n}.example:8{n}82"}
            own = {"httpAddr": f":8{n}80", "rpcAddr": f":8{n}81", "tls": {"dir": f"raftkv-cluster/node{n}.example"}}
            own["raft"] = config["raft"] | raft | {"dataDir": f"data{n}"}
            self.write(f"node{n}.yaml", yaml.safe_dump(config | own))

    def start_others(self, numbers: str) -> None:
        self.shell(*(f"systemd-run --same-dir --unit node{n} {PROGRAM} run node{n}.yaml" for n in numbers))
        for n in numbers:
            self.wait_for(f"curl -sS --fail --unix-socket data{n}/control.sock localhost/health/ready")
        self.wait_ready()

    def assert_started_alone(self) -> None:
        self.assertEqual(self.unit("ActiveState"), "active")
        self.assertIn("not ready", self.unit("StatusText"))

    def use_certificate(self, folder: str) -> None:
        self.shell(f"cp {folder}/node1.example/{{ca.crt,tls.*}} /etc/raftkv/tls/")

    def test_cluster(self) -> None:
        """A node is installed, restarted and booted. The steps share a machine, since a boot is slow."""
        self.check_first_start()
        self.start_others("23")
        self.check_commands()
        self.check_restart()
        self.machine.reboot()
        self.check_boot()

    def check_first_start(self) -> None:
        """Without the other machines, the start ends, a reload works, and a backup fails with a reason."""
        self.shell(ENABLE, "timeout 60 systemctl start raftkv")
        self.assert_started_alone()
        self.shell(f"echo 'unknown: 1' >> {CONFIG}", "systemctl reload raftkv", status=1)
        self.shell(f"sed -i '$c audit.file: /var/log/raftkv/audit.log' {CONFIG}", "systemctl reload raftkv")
        self.assertIn("applied: audit.file", self.shell("journalctl -u raftkv"))
        self.shell("timeout 180 systemctl start raftkv-backup", status=1)
        self.assertIn("the node has not started yet", self.shell("journalctl -u raftkv-backup"))

    def check_commands(self) -> None:
        """The manual's commands reach a node with TLS and logins, and the node can write its audit file."""
        self.assertIn("node3", self.shell(STATUS))
        self.assertIn("applied: no change", self.shell("raftkv reload"))
        self.shell(*commands("production.md", "The final check")[0])
        self.assertIn(
            "unauthenticated", self.shell("curl -sS --cacert raftkv-cluster/ca.crt https://localhost:8080/v1/kv/a")
        )
        self.wait_for("test -s /var/log/raftkv/audit.log")

    def check_restart(self) -> None:
        """A restart with a wrong certificate does not succeed until that is replaced. The journal has the warning."""
        self.use_certificate("foreign-cluster")
        self.assert_start_hangs("restart")
        warnings = self.shell("journalctl -t raftkv -p warning -o cat")
        self.assertRegex(warnings, r"(?m)^\[\S+#warn\] .*certificate")
        self.assertNotIn("#info]", warnings)
        self.use_certificate("raftkv-cluster")
        self.shell("raftkv reload", "timeout 90 systemctl start raftkv", f"{CURL} --fail localhost/health/ready")

    def check_boot(self) -> None:
        """A boot ends without the other machines, and a backup waits for them."""
        self.assertEqual(self.shell("timeout 90 systemctl is-system-running --wait"), "running")
        self.assert_started_alone()
        self.shell("rm -f /var/lib/raftkv-backups/*", "systemctl start --no-block raftkv-backup", "sleep 15")
        self.start_others("2")
        self.wait_for("ls /var/lib/raftkv-backups/*.snapshot")


class SingleNodeTests(MachineTestCase):
    """A cluster of one."""

    def test_node(self) -> None:
        """A node is restored, hangs, and runs short of memory."""
        self.install(SINGLE)
        self.shell(ENABLE, "timeout 60 systemctl start raftkv", "raftkv set k v")
        self.check_restore()
        self.check_failures()
        self.check_memory()

    def check_restore(self) -> None:
        """A backup of the supplied job is restored in a new installation."""
        self.shell("systemctl is-active raftkv-backup.timer", "systemctl start raftkv-backup")
        self.shell("cp -p $(ls /var/lib/raftkv-backups/*.snapshot | tail -1) backup.snapshot", "raftkv set k mistake")
        self.shell("systemctl disable --now raftkv raftkv-backup.timer", "userdel raftkv")
        self.shell("rm -r /var/lib/raftkv* /var/log/raftkv /run/raftkv /etc/raftkv")
        self.install(SINGLE)
        self.shell(f"raftkv snapshot restore - --config {CONFIG} < backup.snapshot", ENABLE)
        self.wait_ready()
        self.assertEqual(self.shell("raftkv get k"), "v")

    def check_failures(self) -> None:
        """The watchdog restarts a node that hangs. The journal shows where it hung, and why a start is refused."""
        self.shell(f"mv {CONFIG} saved.yaml", f"mkfifo -m 644 {CONFIG}", "systemctl kill -s HUP raftkv", "sleep 3")
        self.shell(f"mv saved.yaml {CONFIG}")  # the node still waits for the pipe, as for a disk that hangs
        self.wait_for("[ $(systemctl show --value -p NRestarts raftkv) = 1 ]")
        self.wait_ready()
        self.assertRegex(self.shell("journalctl -u raftkv"), r"(?s)Watchdog timeout.* in load_config")
        self.assertEqual(self.shell("raftkv get k"), "v")
        self.shell(f"echo 'misspelt: 1' >> {CONFIG}", "timeout 60 systemctl restart raftkv", status=1)
        self.assertIn("misspelt", self.shell("journalctl -u raftkv -p err"))
        self.shell(f"sed -i /misspelt/d {CONFIG}", "systemctl stop raftkv")

    def check_memory(self) -> None:
        """Under MemoryMax, writes are refused before the kernel kills the node, also after a crash, until a delete."""
        self.edit_unit("MemoryMax=128M")
        self.shell("timeout 60 systemctl start raftkv", "head -c 1000000 /dev/urandom > value")
        put = f"{CURL} --fail-with-body -T value"
        responses = self.shell(f"{put} --fail-early 'localhost/v1/kv/fill/[1-200]'", status=22)
        self.assertRegex(responses, r'(?s)"fill/20".*"disk_full".*memory')
        status = json.loads(self.shell(f"{CURL} localhost/v1/status"))
        self.assertEqual(status["machine"]["memory_limit_bytes"], 128 * 1024 * 1024)
        self.assertIn("memory_nearly_full", status["alarms"])  # memory_full can end when buffers are freed
        self.assertIn("memory", self.shell("raftkv doctor | grep -v '^ok'", status=1))
        self.shell("systemctl start raftkv-backup", "systemctl kill -s KILL raftkv", "sleep 5")
        self.wait_ready()
        self.shell("raftkv get fill/20 | cmp - value")
        self.assertIn("disk_full", self.shell(f"{put} --fail-early 'localhost/v1/kv/fill/more[1-200]'", status=22))
        self.shell("raftkv delete --prefix fill/", "raftkv compact --keep 1")
        self.wait_for(f"{put} localhost/v1/kv/again")
        self.assertEqual(self.shell("grep oom_kill /proc/vmstat"), "oom_kill 0")
