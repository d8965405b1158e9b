"""The commands of ``docs/deployment.md`` as printed, on machines with systemd, while an application writes."""

import json
import re
import shutil

from tests.functional.manual_commands import blocks
from tests.support.bundles import bundle, copy_source, wheel
from tests.support.machines.containers import HOSTS, wait_until
from tests.support.machines.deployed_cluster import DeployedClusterTestCase, commands
from tests.support.machines.machine_image import WITH_PIP


class ManualTests(DeployedClusterTestCase):
    """One cluster for its whole life, since each procedure has to work after the others."""

    def test_life(self) -> None:
        """No acknowledged write is lost, and no call fails outside a restore."""
        for check in (
            self.install,
            self.change_setting,
            self.change_engine,
            self.deploy_from_git,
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
        """The cluster is closed, saves a backup, and is scraped. The first three machines are bare."""
        layers, self.layers = self.layers, []
        self.boot(*HOSTS[:3])
        self.layers = layers
        for host in HOSTS[:3]:
            self.assertEqual(self.on(host, "find / -xdev -name 'python*' -path '*/bin/*'", "ip route list default"), "")
        copy_source(self.home / "raftkv")
        (_, *installation), (*first_steps, prometheus) = commands("Installation")
        output = self.shell(*installation, *first_steps, "cp raftkv-cluster/app.token .")
        self.assertCountEqual(re.findall(r"(?m)^(\S+): unpacking", output), HOSTS[:3])
        self.assertIn("sending raftkv-", output)
        self.write()
        self.scraper = self.start(f"exec {prometheus} 2> prometheus.out")
        self.addCleanup(self.scraper.communicate)
        self.addCleanup(self.scraper.kill)
        self.await_query("count(raftkv_ready == 1) == 3 and max(raftkv_last_backup_timestamp_seconds) > 0")
        first_use, on_a_node = commands("Use the cluster")
        self.assertRegex(self.shell(*first_use), r"revision \d+$")
        self.assertIn("can lose a node: yes", self.on(HOSTS[0], *on_a_node))
        anonymous = "curl -sS --cacert raftkv-cluster/ca.crt https://node1.example:8080/v1/kv/greeting"
        self.assertIn("unauthenticated", self.shell(anonymous))
        for host in HOSTS[:3]:
            units = "raftkv raftkv-backup.timer"
            self.on(host, f"systemctl is-enabled {units}", "systemctl is-active raftkv-backup.timer")
            self.assertEqual(self.on(host, "find / -xdev -name tls.key -o -name ca.key"), "/etc/raftkv/tls/tls.key")
            self.assertEqual(self.leftovers(host), [])
        self.on(HOSTS[0], "ls /opt/raftkv/lib/*/site-packages/raftkv/server/__pycache__/node.*.pyc")
        checksum = "cd /opt/raftkv; find . -type f -exec sha256sum {} + | sort | sha256sum"
        self.assertEqual(len({self.on(host, checksum) for host in HOSTS[:3]}), 1)
        self.assertIn("No machine needs a change", self.shell(installation[-1]))

    def await_query(self, expression: str) -> None:
        query = f"curl -sS localhost:9091/api/v1/query --data-urlencode 'query={expression}'"
        wait_until(lambda: '"value"' in self.shell("sleep 2", query, status=None), expression)

    def change_setting(self) -> None:
        """These settings need no restart, and a dry run changes nothing."""
        self.set_settings(blocks("deployment.md", "Change a setting", "yaml")[0])
        before = self.processes(), self.shell("find raftkv-cluster -type f -exec sha256sum {} +")
        plan = json.loads(self.shell("raftkv deploy --dry-run --json"))["plan"]
        (action,) = [row["action"] for row in plan if row["hosts"] == [HOSTS[2]]]
        self.assertRegex(action, r"^reload: audit.file .*, audit.level .*, raft.leaderPriority \(not set -> 10\)$")
        self.assertEqual(self.shell("find raftkv-cluster -type f -exec sha256sum {} +"), before[1])
        self.on(HOSTS[0], "grep audit /etc/raftkv/node.yaml", status=1)
        self.assertNotIn("sending", self.shell(*commands("Change a setting")[0]))
        self.assertEqual(self.processes(), before[0])

    def add_settings(self, text: str) -> None:
        self.set_settings(text + (self.folder / "settings.yaml").read_text())

    def change_engine(self) -> None:
        """The nodes run with RocksDB, a worker and encryption from here on. Then all restart on request."""
        self.add_settings("raft.engine: rocksdb\nhttpWorkers: 1\n")
        self.add_settings("encryption: {keyFile: /etc/raftkv/raftkv.keys, readableKeyNames: true}\n")
        self.shell("raftkv keys create raftkv-cluster/raftkv.keys", "raftkv deploy")
        before = self.processes()
        self.shell("raftkv deploy --restart")
        self.assertEqual(set(before) & set(self.processes()), set())
        for host in self.hosts:
            self.assertEqual(self.status_of(host)["engine"]["name"], "rocksdb")
            self.assertIn("worker", self.on(host, "systemctl status --full --lines=0 raftkv"))

    def deploy_from_git(self) -> None:
        """Two fresh clones deploy a committed setting, with neither a secret nor a bundle."""
        workflow, *_ = blocks("deployment.md", "The folder in git and CI", "yaml")
        commit = "git -c user.name=test -c user.email=test@example.org commit -qam cluster"
        self.shell("git init -q", "git add raftkv-cluster", commit)
        self.add_settings("limits.maxLeases: 500\n")
        self.shell(commit)
        for name, expected in (("first", "limits.maxLeases (not set -> 500)"), ("second", "No machine needs a change")):
            output = self.shell(f"git clone -q . {name}", f"cd {name}", workflow.partition("run: ")[2])
            self.assertIn(expected, output)
            self.assertEqual(self.shell(f"git -C {name} status --porcelain raftkv-cluster"), "")
        self.shell("raftkv init")  # the files with which the machines are compared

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
        self.assertIn("see 'Remove raftkv'", self.shell(*retire))
        self.assertEqual(self.processes(HOSTS[1:3]), before)
        self.assertEqual(
            self.on(HOSTS[0], "systemctl is-enabled raftkv raftkv-backup.timer", status=1), "disabled\ndisabled"
        )
        revoked = "curl -sS --fail --cacert retired/ca.crt --cert retired/tls.crt --key retired/tls.key"
        self.shell(f"! {revoked} https://node2.example:8080/health/live")
        self.on(HOSTS[0], *commands("Remove raftkv")[0])
        self.assertEqual(self.on(HOSTS[0], "find /etc /opt /var /usr/local -name '*raftkv*' ! -name 'stamp-*'"), "")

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
        for revision in (WITH_PIP, ""):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            wheel(revision).copy_into(folder)
            leader = self.status_of(self.hosts[0])["leader"]
            restarted = re.findall(r"(?m)^(\S+): starting the node", self.shell(*upgrade))
            self.assertCountEqual(restarted, self.hosts)
            self.assertEqual(restarted[-1], leader)
            for host in self.hosts:
                self.assertEqual(self.on(host, "basename $(readlink /opt/raftkv)"), bundle(revision).id)
            self.assert_one_cluster()

    def restore(self) -> None:
        """A pulled backup is restored only after a confirmation, and the old data stays."""
        (token,), (pull,) = commands("Backups")
        self.stop_writing()
        self.shell(
            token, "cp raftkv-cluster/ca.crt .", 'unset "${!RAFTKV_@}"', pull, "cp backups/*.snapshot backup.snapshot"
        )
        self.shell("raftkv set k mistake")
        (restore,), (fetch,), _ = commands("Restore")
        self.on(HOSTS[1], "systemctl start raftkv-backup")
        self.shell(
            "mkdir own", "cd own", fetch, "raftkv snapshot status backup.snapshot --key-file ../raftkv-cluster/*.keys"
        )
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
            option = " --key-file /etc/raftkv/raftkv.keys" if " recover " in command else ""
            self.shell(command + option, given="y\n")

    def restore_elsewhere(self) -> None:
        """The old cluster stops, and the application's token and CA stay valid."""
        (restore,), _, (new_hosts,) = commands("Restore")
        saved = self.back_up()
        self.boot(*HOSTS[4:7])
        self.destroy(HOSTS[1])
        self.assertIn("keep a host with the data", self.shell(new_hosts, "raftkv deploy", status=1))
        self.assertIn("node2.example: ssh", self.shell(restore, given="y\n"))
        self.acknowledged = saved
        for host in HOSTS[2:4]:
            self.on(host, "systemctl is-enabled raftkv || systemctl is-active raftkv", status=3)
        self.assertEqual(self.shell("raftkv get k --ca ca.crt --token-file app.token"), "v")
