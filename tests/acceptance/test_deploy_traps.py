"""What can go wrong with ``raftkv deploy`` and ``install.sh``, on machines with systemd."""

import json
import re
import shlex
import signal
import sys
from pathlib import Path

from raftkv.cli.bundle.bundle_file import pack
from tests.support.bundles import bundle, unpack, wheel
from tests.support.machines.containers import HOSTS, wait_until
from tests.support.machines.deployed_cluster import DeployedClusterTestCase, commands
from tests.support.machines.machine_image import PASSWORD, WITH_PIP, program_layer
from tests.support.released.programs import released_program

A, B, C = HOSTS[:3]
CONFIG = "/etc/raftkv/node.yaml"
CHECKSUMS = "find /etc/raftkv /etc/systemd/system -type f ! -name installed.json -exec sha256sum {} + | sort"


class TrapTestCase(DeployedClusterTestCase):
    """A cluster on which a test also calls the script itself."""

    def install(self, host: str, folder: str = "", arguments: str = "", status: int = 0) -> str:
        """Run the script of a folder, by default the host's own, and return its output."""
        self.shell(f"ssh {host} rm -rf given", f"scp -r {folder or f'raftkv-cluster/{host}'} {host}:given")
        return self.shell(f"ssh {host} sudo sh given/install.sh {arguments}", status=status)

    def assert_refused(self, message: str, command: str = "raftkv deploy") -> str:
        """Check that a command fails with a message, and changes no running machine."""
        hosts = [host for host, each in self.machines.items() if each.is_on]

        def state() -> list[str]:
            return [self.on(host, f"{CHECKSUMS} 2>&1 || true") for host in hosts] + self.processes(hosts)

        before, output = state(), self.shell(command, status=1)
        self.assertIn(message, output)
        self.assertEqual(state(), before)
        return output


class MemberTests(TrapTestCase):
    """Changes of the hosts."""

    def test_early_revocation(self) -> None:
        """Of two voters, one gets the list that revokes the other only after the removal. The pause is announced."""
        self.set_up(A, B)
        self.set_settings("raft.snapshotInterval: 20s")
        self.assertIn("THE CLUSTER PAUSES", self.shell("raftkv deploy"))
        self.shell(f"raftkv init --retire {B}")
        self.assertIn(f"raftkv member remove {B}", self.install(A, status=1))
        self.on(A, "test ! -e /etc/raftkv/tls/crl.pem")
        self.shell("raftkv set k v", "raftkv deploy")
        self.assert_one_cluster()

    def test_move_of_a_single_node(self) -> None:
        """A cluster of one cannot be moved in one step, by the command or by the script. It can in two."""
        self.set_up(A)
        self.boot(B)
        self.shell(f"raftkv init {B} --retire {A}")
        self.assert_refused("keep a host with the data")
        self.assertIn("second, empty cluster", self.install(B, status=1))
        self.shell(f"raftkv init {A}", "raftkv deploy", f"raftkv init --retire {A}", "raftkv deploy")
        self.assert_one_cluster()

    def test_removed_by_hand(self) -> None:
        """A removed node is skipped with both choices, and joins again when it is emptied."""
        self.set_up(A, B, C)
        self.shell(f"raftkv member remove {C} --yes")
        wait_until(lambda: not self.machines[C].run("test -e /var/lib/raftkv/removed")[0], "the removal")
        self.assertIn(f"raftkv init --retire {C}", self.assert_refused(f"raftkv deploy --empty {C}"))
        self.assert_refused(f"cannot lose {B}", f"raftkv deploy --empty {B}")
        self.shell(f"raftkv deploy --empty {C}")
        self.assert_one_cluster()

    def test_lost_disks(self) -> None:
        """A lost majority is named. Neither systemd nor the command starts an empty cluster unasked."""
        self.set_up(A, B, C)
        self.stop_writing()
        self.empty_disk(A)
        self.empty_disk(B)
        self.assertIn("the majority is lost", self.shell("raftkv deploy", status=1))
        self.empty_disk(C)
        self.assert_refused("--new-cluster")
        for host in (A, B, C):
            self.on(host, "systemctl start --no-block raftkv")
        for host in (A, B, C):
            self.await_answer(host, "bootstraps no empty cluster")
        self.assert_refused("--new-cluster")
        for host in (A, B, C):
            self.on(host, "rm /etc/raftkv/has-data")
        for host in (A, B, C):
            self.await_answer(host, '"ready"')
        self.assert_refused("were all disks replaced?")
        self.shell("raftkv deploy --new-cluster --yes", "raftkv deploy")
        self.acknowledged = set()
        self.assert_one_cluster()

    def test_lost_disks_without_the_command(self) -> None:
        """After one pass of the script alone, one emptied node joins again, but three start no cluster."""
        self.boot(A, B, C)
        self.shell(f"raftkv init {A} {B} {C}")
        for host in (A, B, C):
            self.shell(f"scp {self.new} {host}:")
            self.install(host, arguments="'*.tar.gz'")
        self.shell("raftkv set k v")
        self.on(C, "test -e /etc/raftkv/has-data")
        self.empty_disk(C)
        self.on(C, "systemctl start --no-block raftkv")
        self.await_answer(C, '"ready"')
        self.assertEqual(self.shell(f"raftkv get k -a {C}"), "v")
        self.assertEqual(self.install(B, arguments="'*.tar.gz'"), "unchanged")
        self.on(B, "test -e /etc/raftkv/has-data")
        for host in (A, B, C):
            self.empty_disk(host)
        for host in (A, B, C):
            self.on(host, "systemctl start --no-block raftkv")
        self.await_answer(C, "bootstraps no empty cluster")
        self.shell(f"raftkv set k empty -a {A} --timeout 10s", status=1)
        self.assert_refused("--new-cluster")

    def test_lost_disk_of_a_single_node(self) -> None:
        """It does not start empty, except with ``--new-cluster``."""
        self.set_up(A)
        self.stop_writing()
        self.empty_disk(A)
        self.on(A, "systemctl start raftkv", status=1)
        wait_until(lambda: "--new-cluster" in self.on(A, "journalctl -u raftkv -o cat"), "the message")
        self.shell("raftkv deploy --new-cluster --yes")
        self.acknowledged = set()
        self.assert_one_cluster()

    def test_copy_during_a_restore(self) -> None:
        """Another copy of the folder does not end the wait."""
        self.set_up(A)
        self.stop_writing()
        self.back_up()
        self.shell("cp -r raftkv-cluster copy")
        with self.start("exec raftkv deploy --restore backup.snapshot --yes --wait 900") as process:
            self.addCleanup(process.kill)
            self.assertTrue(any(line.startswith(f"{A}: wait 900") for line in process.stdout))
            try:
                self.assert_refused("newer copy of the folder", "raftkv deploy --dir copy")
            finally:
                process.send_signal(signal.SIGINT)
                process.communicate("", 900)
        self.assertRegex(self.shell("raftkv deploy --restore backup.snapshot --yes"), r"revision \d+, file of 2")
        self.assert_one_cluster()

    def test_interrupted_restore(self) -> None:
        """A damaged backup stops no node. Only a restore continues a failed one. A machine can miss it."""
        self.set_up(A, B, C)
        self.stop_writing()
        self.back_up()
        self.shell("head -c 300 backup.snapshot > cut.snapshot")
        self.assert_refused("cut.snapshot", "raftkv deploy --restore cut.snapshot --yes")
        restore = "raftkv deploy --restore backup.snapshot --yes"
        self.machines[C].switch_off()
        self.assertIn("/missing", self.shell(f"{restore} --restore-option=--archive=/missing", status=1))
        self.assert_refused("a restore was interrupted")
        self.assertIn("wait 1 s", self.shell(f"{restore} --wait 1s", status=1))
        self.boot(C)
        self.assertIn("different clusters", self.shell("raftkv deploy", status=1))
        self.shell(f"raftkv deploy --empty {C}")
        self.assert_one_cluster()


class FolderTests(TrapTestCase):
    """The folder and the files on the machines."""

    def test_stale_folders(self) -> None:
        """An old copy undoes no member, setting, renewal or revocation. Foreign folders are refused."""
        self.set_up(A)
        self.boot(B, C)
        self.shell(
            "cp -r raftkv-cluster stale", f"raftkv init {B} {C}", "raftkv deploy", f"raftkv init --dir other {A}"
        )
        self.assert_refused("newer copy of the folder", "raftkv deploy --dir stale")
        self.assert_refused("voters that the folder lacks", "raftkv deploy --dir stale --adopt")
        self.shell("cp -r raftkv-cluster copy", "raftkv certs user bob", "raftkv certs revoke bob")
        self.shell("sleep 1", "raftkv certs renew --days 366")
        self.assertEqual(self.install(A).splitlines()[-1], "changed")
        self.assertEqual(self.install(A).splitlines()[-1], "unchanged")
        before = self.on(A, CHECKSUMS)
        older = self.install(A, f"copy/{A}", status=1)
        self.assertIn("tls.crt is newer", older)
        self.assertIn("crl.pem revokes more", older)
        self.assertIn("newer copy", self.install(A, f"stale/{A}", status=1))
        self.assertIn("another node", self.install(A, f"raftkv-cluster/{B}", status=1))
        self.assertIn("another cluster", self.install(A, f"other/{A}", status=1))
        self.assertEqual(self.on(A, CHECKSUMS), before)

        self.shell("rm -r copy", "raftkv deploy", "cp -r raftkv-cluster copy")
        self.set_settings("limits.maxLeases: 500")
        self.shell("raftkv deploy", "rm -r raftkv-cluster", "mv copy raftkv-cluster")
        self.assert_refused("limits.maxLeases: 500   # the folder has none")
        self.shell("raftkv deploy --adopt")
        self.assert_one_cluster()

    def test_settings_with_files(self) -> None:
        """The key, the engine and odd paths reach a replaced machine. No key is dropped or shown."""
        self.set_up(A, B, C)
        settings = "encryption: {keyFile: /etc/raftkv/raftkv.keys, readableKeyNames: true}\nraft.engine: lmdb\n"
        archive = '/srv/a\'b "c" %h;`touch x`'
        self.set_settings(f"{settings}raft.archiveDir: {json.dumps(archive)}\nraft.archiveInterval: 1s")
        self.assert_refused("raftkv keys create")
        output = self.shell("raftkv keys create raftkv-cluster/raftkv.keys", "raftkv deploy")
        self.assertNotIn((self.folder / "raftkv.keys").read_text().split()[1], output)
        self.destroy(B)
        self.boot(B)
        self.shell("raftkv deploy")
        status = self.status_of(B)
        self.assertEqual(status["engine"]["name"], "lmdb")
        self.assertEqual(status["encryption"]["active"], "k1")
        wait_until(lambda: self.on(B, f"find {shlex.quote(archive)} -type f"), "a file in the archive")

        self.on(A, "/opt/raftkv/bin/raftkv keys add /etc/raftkv/raftkv.keys")
        self.assert_refused("has the key k2")
        (self.folder / "raftkv.keys").write_text(self.on(A, "cat /etc/raftkv/raftkv.keys") + "\n")
        self.shell("raftkv deploy", "raftkv keys use k2 raftkv-cluster/raftkv.keys", "raftkv deploy")
        self.assertEqual(self.status_of(C)["encryption"]["active"], "k2")

        for host in self.hosts:
            self.on(host, "mkdir /srv/of-root")
        self.set_settings(f"{settings}raft.archiveDir: /srv/of-root\nraft.archiveInterval: 1s")
        self.assertIn("has the alarm archive_failed", self.shell("raftkv deploy"))
        self.stop_writing()
        self.back_up()
        self.shell("raftkv deploy --restore backup.snapshot --yes")
        self.assert_one_cluster()

    def test_ports(self) -> None:
        """New ports of Raft and RPC fail no call. The plan says that a new HTTP port concerns the clients."""
        self.set_up(A, B, C)
        self.set_settings("rpcAddr: ':9081'\nraft.bindAddr: ':9082'\n")
        self.empty_disk(C)
        self.shell("raftkv deploy")
        self.assert_one_cluster()
        self.assertEqual(self.failed_calls, [])
        self.stop_writing()
        self.set_settings("httpAddr: ':9080'")
        self.assertIn('rpcAddr (":9081" -> ":8081"); CLIENTS NEED', self.shell("raftkv deploy"))
        self.assertIn(":9080", self.shell("raftkv status"))
        self.assert_one_cluster()


class TakeoverTests(TrapTestCase):
    """A folder and machines of 0.11.0."""

    def test_grown_cluster(self) -> None:
        """No key and no edit is lost, and afterwards the first host can be replaced."""
        self.layers.append(program_layer(first := bundle("0.11.0")))
        self.boot(A, B, C)
        for host in (A, B, C):  # in place of pip
            self.on(host, f"cp -a /opt/raftkv-programs/{first.id} /opt/raftkv")
        old = f"PYTHONPATH={released_program('0.11.0', paths=())} {sys.executable} -m raftkv.cli"
        for hosts in ([A], [B, C]):
            self.shell(f"{old} init {' '.join(hosts)}")
            for host in hosts:
                self.shell(f"echo 'limits.maxLeases: 500  # mine' >> raftkv-cluster/{host}/node.yaml")
                self.shell(f"scp -r raftkv-cluster/{host} {host}:", f"ssh {host} sudo sh {host}/install.sh")
        self.shell("raftkv token add app > app.token", "raftkv keys create first.keys")
        self.write()
        keys = (self.home / "first.keys").read_text()
        for host in (A, B, C):
            self.on(host, f"printf %s '{keys}' | install -m 600 -o raftkv /dev/stdin /etc/raftkv/my.keys")
            self.on(host, rf"printf 'encryption.keyFile: /etc/raftkv/my.keys\nauth.sessionTTL: 2h\n' >> {CONFIG}")
            self.on(host, "systemctl restart raftkv")
        self.on(B, "echo Nice=1 >> /etc/systemd/system/raftkv-backup.service")
        keys_before = self.shell("sha256sum raftkv-cluster/ca.key raftkv-cluster/*/*.key")

        output = self.assert_refused('encryption.keyFile: "/etc/raftkv/my.keys"')
        self.assertIn("auth.sessionTTL: 2h", output)
        self.assertIn("+Nice=1", output)
        self.assertNotIn("maxLeases", output)
        self.assertIn("undo it in the file", output)
        self.assertIn("run: raftkv init", output)
        self.on(B, "sed -i /Nice=1/d /etc/systemd/system/raftkv-backup.service")
        self.shell("raftkv init")
        edits = "auth.sessionTTL: 7200\nencryption.keyFile: /etc/raftkv/my.keys\n"
        self.set_settings((self.folder / "settings.yaml").read_text() + edits)
        (self.folder / "raftkv.keys").write_text(keys)
        before = self.processes()
        self.assertIn(f"delete /home/ops/{A}/tls.key", self.shell("raftkv deploy"))
        self.assertEqual(self.processes(), before)
        self.assertEqual(self.on(A, "cat /etc/raftkv/my.keys"), keys.strip())
        self.assertEqual(self.shell("sha256sum raftkv-cluster/ca.key raftkv-cluster/*/*.key"), keys_before)
        self.assertIn("# mine", (self.folder / "0.11.0" / A / "node.yaml").read_text())
        self.assertIn("maxLeases: 500", self.on(A, f"cat {CONFIG}"))

        self.empty_disk(A)
        self.on(A, "systemctl start raftkv")  # with its old file, it would bootstrap a second cluster
        self.assert_refused("skips a release from 0.11.0", f"raftkv deploy {self.new}")
        self.shell(f"raftkv deploy {bundle('0.12.0').path}", f"raftkv deploy {first.path}")
        self.assert_one_cluster()

        self.stop_writing()
        for host in (A, B, C):
            self.on(host, "systemctl stop raftkv")
        self.shell(f"raftkv deploy {self.new}")
        self.assert_one_cluster()


class FailureTests(TrapTestCase):
    """Changes that fail."""

    def broken_bundle(self) -> Path:
        """Return a bundle with the version of the present one, whose node ends at its start."""
        root = unpack(bundle(), self.home / "broken")
        (root / "bundle.txt").unlink()
        next(root.glob("lib/*/site-packages/raftkv/cli/run_command.py")).write_text("raise SystemExit('broken')")
        return pack(root, bundle().version, bundle().architecture, self.home).path

    def test_unusable_bundles(self) -> None:
        """A damaged file and a full disk leave the node as it was, and nothing behind. So does a killed run."""
        self.layers = []
        self.boot(A)
        self.on(A, "mkdir /opt/raftkv-programs", "mount -t tmpfs -o size=600m none /opt/raftkv-programs")
        self.shell(f"raftkv init {A}")
        with self.start(f"exec raftkv deploy {self.new}") as process:
            self.assertTrue(any("unpacking" in line for line in process.stdout))
            wait_until(lambda: self.on(A, "ls /opt/raftkv-programs/.partial || true").count("lib"), "the unpacking")
            self.on(A, "kill -9 $(grep -las 'raftkv-[dp]' /proc/[0-9]*/cmdline | cut -d/ -f3 | grep -vx $$) || true")
            process.communicate("", 900)
        self.assertEqual(len(self.leftovers(A)), 2)
        self.shell(f"raftkv deploy {self.new}", "raftkv set k v")
        self.assertEqual(self.leftovers(A), [])

        other = bundle(WITH_PIP).path
        self.shell(f"head -c 30000000 {other} > cut.tar.gz")
        self.assert_refused("is damaged", "raftkv deploy cut.tar.gz")
        self.on(A, "mount -o remount,size=300m /opt/raftkv-programs")
        self.assert_refused("/opt/raftkv-programs has", f"raftkv deploy {other}")
        self.on(A, "mount -t tmpfs -o size=40m none /var/tmp")
        self.assert_refused("/var/tmp has 40 MiB of free space", f"raftkv deploy {other}")
        self.assertEqual(self.leftovers(A), [])
        self.assertEqual(self.on(A, "ls /opt/raftkv-programs"), bundle().id)
        self.assertIn("No machine needs a change", self.shell("raftkv deploy"))

    def test_damaged_programs(self) -> None:
        """Their machines are skipped. The bundle repairs a running node, and a stopped one whose Python is broken."""
        self.set_up(A, B, C)
        self.on(A, "rm /opt/raftkv/lib/*/site-packages/twisted/internet/tcp.py")
        self.on(B, "echo 'raise SystemExit' >> /opt/raftkv/lib/python3.??/json/decoder.py")
        output = self.assert_refused("twisted/internet/tcp.py")
        self.assertIn("json/decoder.py; to repair it", output)
        self.on(B, "systemctl stop raftkv")
        before = self.processes([C])
        self.shell(f"raftkv deploy {self.new}")
        self.assertEqual(self.processes([C]), before)
        for host in (A, B):
            self.on(host, "cd /opt/raftkv", "sha256sum --check --quiet SHA256SUMS")
            self.assertEqual(self.on(host, "ls /opt/raftkv-programs"), f"{bundle().id}-2")
        self.assertIn("No machine needs a change", self.shell("raftkv deploy"))
        self.assertIn(f"{A}, {B} and {C}: bundle {bundle().id}, Python", self.shell(f"ssh {A} sudo raftkv status"))
        self.assertIn("use its user or root", self.shell(f"ssh {A} raftkv status", status=1))
        self.assert_one_cluster()
        self.assertEqual(self.failed_calls, [])

    def test_failed_changes(self) -> None:
        """A program or a setting with which the first node fails is undone there, and reaches no other node."""
        self.set_up(A, B, C)
        files = [self.on(host, CHECKSUMS, "readlink /opt/raftkv") for host in self.hosts]
        for settings, arguments, reason, restarts in (
            ("", self.broken_bundle(), "broken", 1),
            ("httpAddr: ':22'", "", ":22", 1),
            ("tls.nodeName: '{id}.other.example'", "", "refused its files", 0),
        ):
            self.set_settings(settings)
            before = self.processes()
            output = self.shell(f"raftkv deploy {arguments}", status=1)
            self.assertRegex(output, rf"(?s)Error: .*{reason}.*The change is undone\.")
            self.assertEqual(len(re.findall(r"(?m)^node\d.example +differs +(follower|leader)", output)), 3)
            self.assertEqual([self.on(host, CHECKSUMS, "readlink /opt/raftkv") for host in self.hosts], files)
            self.assertEqual(len(set(before) - set(self.processes())), restarts)
        self.set_settings("")
        self.assertIn("No machine needs a change", self.shell("raftkv deploy"))
        self.assert_one_cluster()
        self.assertEqual(self.failed_calls, [])

    def test_restart_beside_a_dead_machine(self) -> None:
        """No node restarts while the cluster needs it, but one reloads. The script finishes if ssh is killed."""
        self.set_up(A, B, C)
        self.machines[C].switch_off()
        self.set_settings("limits.maxLeases: 500")
        self.assertRegex(self.shell("raftkv deploy", status=1), r"node1.example +equal")
        self.set_settings("raft.snapshotInterval: 20s")
        self.assert_refused("the cluster cannot lose")
        self.boot(C)
        self.shell(f"scp -r raftkv-cluster/{A} {A}:given")
        with self.start(f"exec ssh {A} sudo sh given/install.sh") as ssh:
            self.assertEqual(ssh.stdout.readline(), "updated node.yaml\n")
            ssh.send_signal(signal.SIGKILL)
        self.assertEqual(self.install(A).splitlines()[-1], "unchanged")
        self.shell("raftkv deploy")
        self.assert_one_cluster()


class MachineTests(TrapTestCase):
    """Machines that are not a fresh Debian with an open sudo."""

    def test_ssh_and_sudo(self) -> None:
        """One password serves all machines, and is not shown. A changed host key is reported, and not accepted."""
        self.log_in_as("asked")
        self.boot(A, B, C)
        self.on(B, "echo 'asked ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/open")
        self.shell(f"raftkv init {A} {B} {C}")
        self.assertIn("sudo has failed", self.shell(f"raftkv deploy {self.new}", given="wrong\n", status=1))
        self.assertNotIn(PASSWORD, self.shell(f"raftkv deploy {self.new}", given=f"{PASSWORD}\n"))
        self.assert_one_cluster()
        self.on(C, "rm /etc/ssh/ssh_host_*", "ssh-keygen -A", "systemctl restart ssh")
        self.assertIn("Host key verification failed", self.shell("raftkv deploy", given=f"{PASSWORD}\n", status=1))
        self.assertEqual(self.on(A, "find /var/tmp /home -name 'tls.*'"), "")

    def test_habits_of_the_user(self) -> None:
        """A slow bastion, a command for logins, a long ``TMPDIR`` and a home that root cannot enter do no harm."""
        self.boot(A)
        self.on(A, "mount -t tmpfs -o noexec none /var/tmp")
        # Without these capabilities, root is refused as by NFS with root_squash.
        without = "-dac_override,-dac_read_search"
        squashed = f'[ "$(/bin/pwd)" = / ] || exec setpriv --bounding-set={without} /usr/bin/find "$@"'
        self.on(A, f"printf '#!/bin/sh\\n%s\\nexec /usr/bin/find \"$@\"\\n' '{squashed}' > /usr/local/bin/find")
        self.on(A, "chmod +x /usr/local/bin/find", "chmod 700 /home/ops")
        self.on(A, "mount --bind -o ro /usr/local /usr/local")
        self.assertIn("Permission denied", self.shell(f"ssh {A} sudo find /srv", status=1))
        self.add_program("bastion", "sleep 12; exec ssh -oProxyCommand=none -oRemoteCommand=none -W localhost:22 $1")
        with (self.home / "ssh_config").open("a") as config:
            config.write("ProxyCommand bastion %h\nRemoteCommand tmux new -A -s main\n")
        temporary = self.home / f"with a space and {'long' * 20}"
        temporary.mkdir()
        self.shell(f"raftkv init {A}", f"TMPDIR='{temporary}' raftkv deploy {self.new}")
        self.assert_one_cluster()

    def test_without_sudo(self) -> None:
        """The error says so at once. root needs no sudo, and a removal lets another cluster use the machine."""
        self.boot(A)
        self.on(A, "mv /usr/bin/sudo /root", "cp -r /home/ops/.ssh /root")
        self.shell(f"raftkv init {A}", f"raftkv init {A} --dir first")
        self.assertIn("sudo is missing", self.shell(f"raftkv deploy {self.new}", status=1))
        self.log_in_as("root")
        self.shell(f"raftkv deploy {self.new} --dir first")
        self.assert_refused("see 'Remove raftkv'", f"raftkv deploy {self.new}")
        self.on(A, *(line.removeprefix("sudo ") for line in commands("Remove raftkv")[0]))
        self.shell(f"raftkv deploy {self.new}")
        self.assert_one_cluster()

    def test_broken_machines(self) -> None:
        """A machine that cannot run the script can be retired, and damaged data does not prevent a restore."""
        self.set_up(A, B)
        self.on(B, "mount -t tmpfs -o ro none /var/tmp")
        self.assertIn("cannot be disabled", self.shell(f"raftkv init --retire {B}", "raftkv deploy"))
        self.stop_writing()
        self.back_up()
        self.on(A, "systemctl stop raftkv", ": > /var/lib/raftkv/meta")
        self.assert_refused("--restore")
        self.shell("raftkv deploy --restore backup.snapshot --yes")
        self.assert_one_cluster()

    def test_restore_beside_a_running_node(self) -> None:
        """A mistyped password does not leave the old cluster running. A login script does not expose the key."""
        self.set_up(A)
        self.stop_writing()
        self.back_up()
        self.on(A, "/opt/raftkv/bin/raftkv keys create /etc/raftkv/k", "sed -i '1i printf hello' /home/ops/.bashrc")
        self.set_settings("encryption.keyFile: /etc/raftkv/k")
        self.assertNotIn(self.on(A, "cat /etc/raftkv/k").split()[1], self.shell("raftkv deploy --dry-run"))
        self.set_settings("")
        self.on(A, "echo 'ops ALL=(ALL) ALL' > /etc/sudoers.d/stricter")
        self.boot(B)
        self.shell(f"raftkv init {B} --retire {A}")
        restore = "echo mistyped | raftkv deploy --restore backup.snapshot --yes"
        self.assert_refused(f"cannot be stopped on {A}", restore)
        self.on(A, "systemctl disable --now raftkv")
        self.shell(restore)
        self.assert_one_cluster()

    def test_edits_on_the_machine(self) -> None:
        """A renewed ``http.key`` stays. A value that the node has not loaded is in the plan, though no file differs."""
        self.set_up(A)
        self.shell(f"cd raftkv-cluster/{A}; cp tls.crt http.crt; cp tls.key http.key; cd ../..", "raftkv deploy")
        self.on(A, "echo >> /etc/raftkv/tls/http.key")
        self.assert_refused("http.key was edited")
        self.on(A, "sed -i '$d' /etc/raftkv/tls/http.key")
        self.set_settings("auth.sessionTTL: 1h")
        self.shell(f"rm raftkv-cluster/{A}/http.*", "raftkv init")
        self.on(A, f"cat > {CONFIG} <<'END'\n{(self.folder / A / 'node.yaml').read_text()}END")
        self.assertIn("restart if the node does not use these values yet", self.shell("raftkv deploy"))
        self.on(
            A, "test ! -e /etc/raftkv/tls/http.key", "cmp /etc/raftkv/tls/http.key.before-* /etc/raftkv/tls/tls.key"
        )
        self.assert_one_cluster()
        self.on(A, f"sed -i s,/var/lib/raftkv,/var/lib/raftkv/, {CONFIG}")
        self.shell("raftkv deploy")
        self.on(A, f"sed -i s,/var/lib/raftkv,/data, {CONFIG}")
        self.assert_refused("move or mount its data")

    def test_script_alone(self) -> None:
        """The script needs only a bundle, uses an existing group, and takes an address."""
        self.layers = []
        self.boot(A)
        self.on(A, "groupadd --system raftkv")
        self.on(A, "mkdir -p /opt/raftkv/bin", "ln -s /usr/bin/python3 /opt/raftkv/bin/python")  # of a failed attempt
        address = self.network.addresses["node1"]
        self.shell(f"raftkv init {address}", f"scp {self.new} {wheel()} {A}:")
        folder = f"raftkv-cluster/{address}"
        self.assertIn("give the path of its file from 'raftkv bundle'", self.install(A, folder, status=1))
        self.assertIn("no file of 'raftkv bundle'", self.install(A, folder, "'*.whl'", status=1))
        self.assertEqual(self.install(A, folder, "'*.tar.gz'").splitlines()[-1], "changed")
        self.assertEqual(self.install(A, folder, "'*.tar.gz'"), "unchanged")
        self.shell("raftkv set k v")

        self.on(A, f"echo 'auth.sessionTTL: 1h' >> {CONFIG}")
        self.assertIn("auth.sessionTTL: 1h", self.install(A, folder, status=1))
        self.set_settings("auth:\n  sessionTTL: 60m")
        self.shell("raftkv init")
        self.assertIn("a restart is needed for auth.sessionTTL", self.install(A, folder))
        self.assertEqual(self.shell("raftkv get k"), "v")
