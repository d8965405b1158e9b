"""The units at a boot and under faults, in containers with systemd. ``make systemd`` tests ``MemoryMax``."""

from tests.support.bundles import bundle
from tests.support.machines.containers import HOSTS, MachinesTestCase, wait_until
from tests.support.machines.deployed_cluster import CURL, commands
from tests.support.machines.machine_image import program_layer

NODE, *OTHERS = HOSTS[:3]
CONFIG = "/etc/raftkv/node.yaml"
ENABLE = "systemctl enable --now --no-block raftkv raftkv-backup.timer"
IS_READY = f"{CURL} --fail localhost/health/ready"
_, (ALIAS, STATUS) = commands("Use the cluster")


class UnitsTestCase(MachinesTestCase):
    """Most commands run on the machine ``NODE``."""

    def set_up(self, *hosts: str) -> None:
        self.layers = [program_layer(bundle())]
        self.boot(*hosts)
        self.shell(f"raftkv init {' '.join(hosts)}")
        for host in hosts:
            self.shell(f"scp -r raftkv-cluster/{host} {bundle().path} {host}:")
            self.install(host)

    def install(self, host: str) -> None:
        """Install the service, and do not start it."""
        self.on(host, f"sh /home/ops/{host}/install.sh --no-start /home/ops/*.tar.gz")

    def on_node(self, *lines: str, status: int = 0) -> str:
        return self.on(NODE, "cd /home/ops; set -o pipefail; shopt -s expand_aliases", ALIAS, *lines, status=status)

    def unit(self, name: str) -> str:
        """Return a property of the node's unit."""
        return self.on(NODE, f"systemctl show --value -p {name} raftkv")

    def wait_for(self, command: str, host: str = NODE) -> None:
        wait_until(lambda: self.machines[host].run(f"sleep 1; {command}")[0] == 0, command)


class ClusterTests(UnitsTestCase):
    """One node of three."""

    def test_cluster(self) -> None:
        """A node is installed, restarted and booted."""
        self.set_up(NODE, *OTHERS)
        self.check_first_start()
        for host in OTHERS:
            self.on(host, ENABLE)
        for host in (NODE, *OTHERS):
            self.wait_for(IS_READY, host)
        self.check_commands()
        self.check_restart()
        self.check_boot()

    def assert_started_alone(self) -> None:
        self.assertEqual(self.unit("ActiveState"), "active")
        self.assertIn("not ready", self.unit("StatusText"))

    def use_certificate(self, folder: str) -> None:
        self.on_node(f"cp {folder}/{{ca.crt,tls.*}} /etc/raftkv/tls/")

    def check_first_start(self) -> None:
        """Without the other machines, the start ends, a reload works, and a backup fails with a reason."""
        self.on_node(ENABLE, "timeout 90 systemctl start raftkv")
        self.assert_started_alone()
        self.on_node(f"echo 'unknown: 1' >> {CONFIG}")
        self.on_node("systemctl reload raftkv", status=1)
        self.on_node(f"sed -i '$c audit.file: /var/log/raftkv/audit.log' {CONFIG}", "systemctl reload raftkv")
        self.wait_for("journalctl -u raftkv | grep 'applied: audit.file'")
        self.on_node("timeout 180 systemctl start raftkv-backup", status=1)
        self.wait_for("journalctl -u raftkv-backup | grep 'the node has not started yet'")

    def check_commands(self) -> None:
        """The manual's commands reach a node with TLS and logins, and the node can write its audit file."""
        self.assertIn("node3", self.on_node(STATUS))
        self.assertIn("applied: no change", self.on_node("raftkv reload"))
        self.on_node(*commands("The final check", "production.md")[0])
        anonymous = f"curl -sS --cacert raftkv-cluster/ca.crt https://{NODE}:8080/v1/kv/a"
        self.assertIn("unauthenticated", self.shell(anonymous))
        self.wait_for("test -s /var/log/raftkv/audit.log")

    def check_restart(self) -> None:
        """A restart with a wrong certificate does not succeed until that is replaced. The journal has the warning."""
        self.shell(f"raftkv init {NODE} --dir foreign-cluster", f"scp -r foreign-cluster/{NODE} {NODE}:foreign")
        self.use_certificate("foreign")
        self.on_node("timeout 40 systemctl restart raftkv", status=124)
        self.assertEqual(self.unit("ActiveState"), "activating")
        self.assertEqual(self.unit("NRestarts"), "0")
        self.assertIn("not ready", self.unit("StatusText"))
        warnings = self.on_node("journalctl -t raftkv -p warning -o cat")
        self.assertRegex(warnings, r"(?m)^\[\S+#warn\] .*certificate")
        self.assertNotIn("#info]", warnings)
        self.use_certificate(NODE)
        self.on_node("raftkv reload", "timeout 90 systemctl start raftkv", IS_READY)

    def check_boot(self) -> None:
        """A boot ends without the other machines, and a backup waits for them."""
        for host in (NODE, *OTHERS):
            self.machines[host].shut_down()
        self.boot(NODE)
        self.assertEqual(self.on_node("timeout 90 systemctl is-system-running --wait"), "running")
        self.assert_started_alone()
        self.on_node("rm -f /var/lib/raftkv-backups/*", "systemctl start --no-block raftkv-backup", "sleep 15")
        self.boot(OTHERS[0])
        self.wait_for(IS_READY)
        self.wait_for("ls /var/lib/raftkv-backups/*.snapshot")


class SingleNodeTests(UnitsTestCase):
    """A cluster of one."""

    def test_node(self) -> None:
        """A node runs in its sandbox, is restored, and hangs."""
        self.set_up(NODE)
        self.on_node(ENABLE, "timeout 60 systemctl start raftkv", "raftkv set k v")
        self.check_sandbox()
        self.check_restore()
        self.check_failures()

    def check_sandbox(self) -> None:
        """The sandbox is in force. In a container, systemd silently omits the parts that it cannot set up."""
        pid = self.unit("MainPID")
        self.assertIn("Read-only", self.on_node(f"nsenter --mount --target {pid} touch /etc/raftkv/new", status=1))
        self.on_node(f"grep -P '^CapBnd:\\t0+$' /proc/{pid}/status", f"grep -P '^NoNewPrivs:\\t1' /proc/{pid}/status")
        of_container, of_node = self.on_node(f"grep -hoP 'Seccomp_filters:\\t\\K.*' /proc/{{1,{pid}}}/status").split()
        self.assertGreater(int(of_node), int(of_container))

    def check_restore(self) -> None:
        """A backup of the supplied job is restored in a new installation."""
        self.on_node("systemctl is-active raftkv-backup.timer", "systemctl start raftkv-backup")
        self.on_node("cp $(ls /var/lib/raftkv-backups/*.snapshot | tail -1) backup.snapshot", "raftkv set k mistake")
        self.on_node("systemctl disable --now raftkv raftkv-backup.timer", "userdel raftkv")
        self.on_node("rm -r /var/lib/raftkv* /var/log/raftkv /run/raftkv /etc/raftkv")
        self.install(NODE)
        self.on_node(f"raftkv snapshot restore - --config {CONFIG} < backup.snapshot", ENABLE)
        self.wait_for(IS_READY)
        self.assertEqual(self.on_node("raftkv get k"), "v")

    def check_failures(self) -> None:
        """The watchdog restarts a node that hangs. The journal shows where it hung, and why a start is refused."""
        self.on_node(f"mv {CONFIG} saved.yaml", f"mkfifo -m 644 {CONFIG}", "systemctl kill -s HUP raftkv", "sleep 3")
        self.on_node(f"mv saved.yaml {CONFIG}")  # the node still waits for the pipe, as for a disk that hangs
        self.wait_for("[ $(systemctl show --value -p NRestarts raftkv) = 1 ]")
        self.wait_for(IS_READY)
        self.assertRegex(self.on_node("journalctl -u raftkv"), r"(?s)Watchdog timeout.* in load_config")
        self.assertEqual(self.on_node("raftkv get k"), "v")
        self.on_node(f"echo 'misspelt: 1' >> {CONFIG}", "timeout 60 systemctl restart raftkv", status=1)
        self.wait_for("journalctl -u raftkv -p err | grep misspelt")
