"""An operator who does the jobs of ``raftkv deploy`` in random order, while machines die and runs are interrupted."""

import os
import random
import signal
import subprocess
from contextlib import suppress

from tests.support.bundles import bundle
from tests.support.machines.containers import HOSTS, wait_until
from tests.support.machines.deployed_cluster import CURL, DeployedClusterTestCase
from tests.support.machines.machine_image import program_layer
from tests.support.released.catalogue import NEWEST_RELEASE

_SETTINGS = {
    "audit.file": ("/var/log/raftkv/audit.log", "/srv/audit/all.log"),
    "audit.level": ("writes", "all"),
    "limits.maxLeases": (500, 600),
    "raft.snapshotInterval": ("20s", "40s"),
    "raft.archiveDir": ("/srv/archive",),
    "raft.bindAddr": ('":8082"', '":9082"'),
    "rpcAddr": ('":8081"', '":9081"'),
    "raft.engine": ("lmdb", "rocksdb", "memory"),
    "encryption.keyFile": ("/etc/raftkv/raftkv.keys",),
}


class RandomJobsTestCase(DeployedClusterTestCase):
    """The seed decides the jobs and the faults. The timing is the machine's."""

    def run_seed(self, seed: int, jobs: int) -> None:
        """Do some jobs, and then restore a backup on new disks."""
        self.random = random.Random(seed)
        self.old = bundle(NEWEST_RELEASE).path
        self.layers.append(program_layer(bundle(NEWEST_RELEASE)))
        self.settings: dict[str, object] = {"encryption.readableKeyNames": "true"}
        self.program = self.random.choice((self.new, self.old))
        self.stages = ["trust", "switch", "finish"]
        self.set_up(*HOSTS[: self.random.choice((1, 3, 3))], path=self.program)
        self.shell("raftkv keys create raftkv-cluster/raftkv.keys")
        kinds = (self.change_program, self.change_setting, self.change_setting, self.replace_machine, self.add_hosts)
        kinds += (self.retire_host, self.renew, self.replace_authority, self.replace_authority, self.restore)
        kinds += (self.restart,)
        for number in range(jobs):
            job = self.random.choice(kinds)
            self.note(f"\n== job {number + 1}: {job.__name__}")
            job()
            self.write()
            self.assert_one_cluster()
            if len(self.hosts) >= 3:
                self.check_new_disk(self.random.choice(self.hosts))
        self.note("\n== the last restore")
        saved = self.back_up()
        self.stop_writing()
        for host in self.hosts:
            self.empty_disk(host)
        self.assertIn("no host of the folder", self.shell("raftkv deploy", status=1))
        self.shell("raftkv deploy --restore backup.snapshot --yes")
        self.acknowledged = saved
        self.assertTrue(saved)
        self.assert_one_cluster()

    def check_new_disk(self, host: str) -> None:
        """A node with an empty disk joins again, even if systemd starts it before the next run of the command."""
        self.empty_disk(host)
        self.on(host, "systemctl start --no-block raftkv")

        def votes() -> bool:
            is_ready = not self.machines[host].run(f"{CURL} --fail localhost/health/ready")[0]
            return is_ready and all(each["role"] == "voter" for each in self.status_of(host, "cluster")["members"])

        wait_until(votes, f"{host} to vote")
        self.assert_one_cluster()

    def deploy(self, arguments: str = "") -> None:
        """Run the command, perhaps with a fault, and repeat it."""
        fault = self.random.choice(("none", "dead", "interrupt", "interrupt", "power"))
        victim, lines = self.random.choice(self.hosts), self.random.randrange(1, 4 * len(self.hosts))
        stop = self.random.choice((signal.SIGINT, signal.SIGKILL))
        self.note(f"fault: {fault}, {victim}, after {lines} lines, {stop.name}")
        if fault == "dead":
            self.machines[victim].switch_off()
            self.assertIn(f"warning: {victim}: ssh", self.shell(f"raftkv deploy {arguments}", status=1))
            self.boot(victim)
            if "--restore" in arguments:  # it has missed the restore, if there was one
                self.shell(f"raftkv deploy --empty {victim}", status=None)
        elif fault in ("interrupt", "power"):
            with self.start(f"exec raftkv deploy {arguments}") as process:
                for line in process.stdout:
                    self.note(line.rstrip())
                    lines -= line.partition(": ")[0].endswith(".example")
                    if not lines:
                        break
                if fault == "power":
                    self.machines[victim].switch_off()
                    self.boot(victim)
                else:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, stop)
                    self._end_connections()
                self.note(output := process.communicate("", 900)[0])
                self.assertNotIn("Traceback", output)
        self.shell(f"raftkv deploy {arguments}")
        for host in self.hosts:
            self.assertEqual(self.leftovers(host), [], host)

    def _end_connections(self) -> None:
        """Kill the processes of ssh that have left the command's process group."""
        found = subprocess.check_output(["ip", "netns", "pids", self.network.wrapper("laptop")[-1]], text=True)
        for pid in found.split():
            with suppress(OSError), open(f"/proc/{pid}/comm") as name:
                if name.read() == "ssh\n":
                    os.kill(int(pid), signal.SIGKILL)

    def _new_hosts(self, count: int) -> list[str]:
        """Return hosts that are not in the folder. Their machines are new, also if they had the name before."""
        hosts = self.random.sample([each for each in HOSTS if each not in self.hosts], count)
        self._replace(*hosts)
        return hosts

    def _replace(self, *hosts: str) -> None:
        """Boot new machines. Some have no program in store, so that faults also meet the transfer of a bundle."""
        self.destroy(*filter(self.machines.__contains__, hosts))
        stored = self.layers
        for host in hosts:
            self.layers = [] if self.random.random() < 0.3 else stored
            self.boot(host)
        self.layers = stored

    def change_program(self) -> None:
        self.program = self.old if self.program == self.new else self.new
        self.deploy(str(self.program))

    def restart(self) -> None:
        before = self.processes()
        self.deploy("--restart")
        self.assertEqual(set(before) & set(self.processes()), set())

    def change_setting(self) -> None:
        for key in self.random.sample(sorted(_SETTINGS), 2):
            self.settings[key] = self.random.choice(_SETTINGS[key])
        own = f"hosts:\n  {self.random.choice(self.hosts)}:\n    raft.leaderPriority: {self.random.choice((10, 90))}\n"
        self.set_settings("".join(f"{key}: {value}\n" for key, value in self.settings.items()) + own)
        self.deploy()

    def replace_machine(self) -> None:
        if len(self.hosts) < 3:
            return self.add_hosts()
        self.random.choice((self._replace, self.empty_disk))(self.random.choice(self.hosts))
        return self.deploy()

    def add_hosts(self) -> None:
        if len(self.hosts) > 3:
            return self.retire_host()
        self.shell(f"raftkv init {' '.join(self._new_hosts(self.random.choice((1, 2))))}")
        return self.deploy()

    def retire_host(self) -> None:
        if len(self.hosts) < 2:
            return self.add_hosts()
        host = self.random.choice(self.hosts)
        added = self._new_hosts(self.random.choice((0, 1)))
        if len(self.hosts) > 2 and self.random.random() < 0.5:
            self.destroy(host)
        self.shell(f"raftkv init {' '.join(added)} --retire {host}")
        self.deploy()
        if host in self.machines:
            self.assertEqual(
                self.on(host, "systemctl is-enabled raftkv || systemctl is-active raftkv", status=3),
                "disabled\ninactive",
            )
            self.destroy(host)
        return None

    def renew(self) -> None:
        self.shell("raftkv certs renew --days 366")
        self.deploy()

    def replace_authority(self) -> None:
        self.stages.append(stage := self.stages.pop(0))
        self.shell(f"raftkv certs replace-ca {stage}")
        self.deploy()

    def restore(self) -> None:
        saved = self.back_up()
        self.stop_writing()
        old = self.hosts
        if self.random.random() < 0.5:
            added = self._new_hosts(self.random.choice((1, 3)))
            self.shell(f"raftkv init {' '.join(added)} --retire {' --retire '.join(old)}")
            self.destroy(*self.random.sample(old, self.random.randrange(len(old) + 1)))
        self.deploy("--restore backup.snapshot --yes")
        self.acknowledged = saved
        for host in set(old).difference(self.hosts).intersection(self.machines):
            self.on(host, "systemctl is-active raftkv", status=3)
            self.destroy(host)
