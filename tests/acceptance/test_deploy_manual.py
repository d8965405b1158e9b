"""The commands of ``docs/deployment.md`` as printed, on machines with systemd, while an application writes."""

from __future__ import annotations

import json
import re
import shutil

from tests.functional.manual_commands import blocks
from tests.support.machines.containers import HOSTS, wait_until
from tests.support.machines.deployed_cluster import DeployedClusterTestCase, commands


class ManualTests(DeployedClusterTestCase):
    """One cluster for its whole life, since each procedure has to work after the others."""

    def test_life(self) -> None:
        """No acknowledged write is lost, and no call fails outside a restore."""
        for check in (
            self.install,
            self.change_setting,
            self.replace,
            self.add_and_retire,
            self.renew,
            self.replace_ca,
        ):
            check()
            self.assert_one_cluster()
        self.go_back_and_upgrade()
        self.assertEqual(self.failed_calls, [])
        self.assertGreater(len(self.acknowledged), 100)
        for check in (self.restore, self.recover, self.restore_elsewhere):
            check()
            self.assert_one_cluster()

    def install(self) -> None:
        """The cluster is closed, saves a backup, and is scraped. pip really installs the first three machines."""
        layers, self.layers = self.layers, []
        self.boot(*HOSTS[:3])
        self.layers = layers
        shutil.copytree(self.new.parent, self.home / "wheel")
        (_, _, *installation), (*first_steps, prometheus) = commands("Installation")
        self.shell(*installation, *first_steps, "cp raftkv-cluster/app.token .")
        self.write()
        self.scraper = self.start(f"exec {prometheus} 2> prometheus.out")
        self.addCleanup(self.scraper.communicate)
        self.addCleanup(self.scraper.kill)
        self.await_query("count(raftkv_ready == 1) == 3 and max(raftkv_last_backup_timestamp_seconds) > 0")
        first_use, on_a_node = commands("Use the cluster")
        self.assertRegex(self.shell(*first_use), r"revision \d+$")
        self.assertIn("can lose a node: yes", self.on(HOSTS[0], "shopt -s expand_aliases", *on_a_node))
        anonymous = "curl -sS --cacert raftkv-cluster/ca.crt https://node1.example:8080/v1/kv/greeting"
        self.assertIn("unauthenticated", self.shell(anonymous))
        for host in HOSTS[:3]:
            units = "raftkv raftkv-backup.timer"
            self.on(host, f"systemctl is-enabled {units}", "systemctl is-active raftkv-backup.timer")
            self.assertEqual(self.on(host, "find / -xdev -name tls.key -o -name ca.key"), "/etc/raftkv/tls/tls.key")
        self.assertIn("No machine needs a change", self.shell("raftkv deploy"))

    def await_query(self, expression: str) -> None:
        query = f"curl -sS localhost:9091/api/v1/query --data-urlencode 'query={expression}'"
        wait_until(lambda: '"value"' in self.shell("sleep 2", query, status=None), expression)

    def change_setting(self) -> None:
        """These settings need no restart, and a dry run changes nothing."""
        self.set_settings(blocks("deployment.md", "Change a setting", "yaml")[0])
        before = self.processes(), self.shell("find raftkv-cluster -type f -exec sha256sum {} +")
        plan = json.loads(self.shell("raftkv deploy --dry-run --json"))["plan"]
        self.assertIn({"hosts": [HOSTS[2]], "action": "reload: audit.file, audit.level, raft.leaderPriority"}, plan)
        self.assertEqual(self.shell("find raftkv-cluster -type f -exec sha256sum {} +"), before[1])
        self.on(HOSTS[0], "grep audit /etc/raftkv/node.yaml", status=1)
        self.shell(*commands("Change a setting")[0])
        self.assertEqual(self.processes(), before[0])

    def replace(self) -> None:
        """A new machine and a new disk get the data and the settings. A dead machine is skipped."""
        self.destroy(HOSTS[0])
        self.assertRegex(self.shell("raftkv deploy", status=1), r"(?m)^node1.example +not reached")
        self.boot(HOSTS[0])
        self.shell("raftkv deploy", "raftkv set k v -a node1.example")
        self.on(HOSTS[0], "test -e /var/log/raftkv/audit.log")
        self.empty_disk(HOSTS[1])
        self.shell("raftkv deploy")

    def add_and_retire(self) -> None:
        """No old node restarts. The retired one stops for good, and its certificate is refused."""
        add, retire = commands("Add or replace a machine")
        self.boot(HOSTS[3])
        before = self.processes(HOSTS[1:3])
        self.shell("cp -r raftkv-cluster/node1.example retired", *add)
        self.scraper.send_signal(1)
        self.await_query("count(raftkv_ready == 1) == 4")
        self.shell(*retire)
        self.assertEqual(self.processes(HOSTS[1:3]), before)
        self.assertEqual(
            self.on(HOSTS[0], "systemctl is-enabled raftkv raftkv-backup.timer", status=1), "disabled\ndisabled"
        )
        revoked = "curl -sS --fail --cacert retired/ca.crt --cert retired/tls.crt --key retired/tls.key"
        self.shell(f"! {revoked} https://node2.example:8080/health/live")

    def renew(self) -> None:
        before = self.processes()
        self.shell(*commands("Renew the certificates", "security.md")[0])
        expiry = json.loads(self.shell("raftkv certs show --dir raftkv-cluster/node2.example --json"))["certificates"][
            -1
        ]
        self.assertIn(expiry["expires"], self.shell("raftkv certs show node2.example:8080 --json"))
        self.assertEqual(self.processes(), before)

    def replace_ca(self) -> None:
        """It works without the old key, and with a revocation list of the old CA. No stage can be skipped."""
        before = self.processes()
        self.shell("cp -r raftkv-cluster before", "rm raftkv-cluster/ca.key")
        stages = commands("Replace the CA", "security.md")
        for (change, deploy), following in zip(stages, [*stages[1:], None], strict=True):
            self.shell(change)
            if following:
                self.assertIn("first run: raftkv deploy", self.shell(following[0], status=1))
            self.shell(deploy, "raftkv get k")
            self.write()
        self.shell("raftkv get k --cert before/users/admin.crt --key before/users/admin.key --timeout 3s", status=1)
        self.assertEqual(self.processes(), before)

    def go_back_and_upgrade(self) -> None:
        """Each node restarts once for each wheel, the leader last."""
        (upgrade,) = commands("Upgrade the nodes", "rolling-upgrades.md")
        folder = self.home / upgrade[-1].split()[-1].partition("/")[0]
        for wheel in (self.old, self.new):
            shutil.rmtree(folder, ignore_errors=True)
            shutil.copytree(wheel.parent, folder)
            leader = self.status_of(self.hosts[0])["leader"]
            restarted = re.findall(r"(?m)^(\S+): starting the node", self.shell(*upgrade))
            self.assertCountEqual(restarted, self.hosts)
            self.assertEqual(restarted[-1], leader)
            for host in self.hosts:
                self.on(host, "ls /opt/raftkv/lib/*/site-packages/raftkv/cli/deploy", status=2 * (wheel == self.old))
            self.assert_one_cluster()

    def restore(self) -> None:
        """A pulled backup is restored only after a confirmation, and the old data stays."""
        (token,), (pull,) = commands("Backups")
        self.stop_writing()
        self.shell(
            token, "cp raftkv-cluster/ca.crt .", 'unset "${!RAFTKV_@}"', pull, "cp backups/*.snapshot backup.snapshot"
        )
        self.shell("raftkv set k mistake")
        (restore,), _ = commands("Restore")
        self.shell(restore, given="n\n", status=1)
        self.assertEqual(self.shell("raftkv get k"), "mistake")
        self.shell(restore, given="y\n")
        self.assertEqual(self.shell("raftkv get k"), "v")
        for host in self.hosts:
            self.on(host, "test -s /var/lib/raftkv/old-data-*/meta")
        self.write()

    def recover(self) -> None:
        """After the loss of two disks, the survivor's data is the cluster's."""
        self.stop_writing()
        self.assert_one_cluster()
        self.empty_disk(HOSTS[1])
        self.empty_disk(HOSTS[3])
        self.assertIn("the majority is lost", self.shell("raftkv deploy", status=1))
        for command in commands("Lost majority")[0]:
            self.shell(command, given="y\n")

    def restore_elsewhere(self) -> None:
        """The old cluster stops, and the application's token and CA stay valid."""
        (restore,), (new_hosts,) = commands("Restore")
        saved = self.back_up()
        self.boot(*HOSTS[4:7])
        self.destroy(HOSTS[1])
        self.assertIn("keep a host with the data", self.shell(new_hosts, "raftkv deploy", status=1))
        self.assertIn("node2.example: ssh", self.shell(restore, given="y\n"))
        self.acknowledged = saved
        for host in HOSTS[2:4]:
            self.on(host, "systemctl is-enabled raftkv || systemctl is-active raftkv", status=3)
        self.assertEqual(self.shell("raftkv get k --ca ca.crt --token-file app.token"), "v")
