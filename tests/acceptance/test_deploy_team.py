"""Two people and a job without secrets share a cluster's folder in git, while an application writes."""

import shlex

from tests.functional.processes import RAFTKV
from tests.support.bundles import bundle
from tests.support.machines.containers import HOSTS
from tests.support.machines.deployed_cluster import DeployedClusterTestCase
from tests.support.machines.machine_image import program_layer
from tests.support.released.programs import WITH_SECRETS_IN_JOBS, released_program

A, B, C = HOSTS[:3]
KEYS = "raftkv-cluster/raftkv.keys"
SETTINGS = "encryption.keyFile: /etc/raftkv/raftkv.keys\n\nlimits.maxLeases: 500\n\nlimits.maxWatchers: 500\n"
PUSH = ("git add raftkv-cluster", "git commit -qm change", "git pull -q", "git push -q")
PACK = "find . -name tls.key -o -name raftkv.keys -o -name accounts.yaml | tar -czf ../secrets.tar.gz -T -"
UNPACK = "tar -xzf ../secrets.tar.gz -C raftkv-cluster"


def edit(name: str, value: int) -> str:
    return f"sed -i 's/{name}: .*/{name}: {value}/' raftkv-cluster/settings.yaml"


class TeamTests(DeployedClusterTestCase):
    """The operator's copy is the usual folder."""

    def set_up_team(self, raftkv: str, program: object) -> None:
        """Deploy a cluster with a key file that does not encrypt yet, push its folder, and pack its secrets."""
        self.boot(A, B, C)
        (self.home / ".gitconfig").write_text(
            "[user]\nname=test\nemail=test@example.org\n[init]\ndefaultBranch=main\n[pull]\nrebase=false\n"
        )
        self.shell(f"{raftkv} init {A} {B} {C}", f"raftkv keys create {KEYS}", f"raftkv keys use none {KEYS}")
        self.set_settings(SETTINGS)
        self.shell(f"{raftkv} deploy {program}")
        self.shell("raftkv token add app > app.token", f"(cd raftkv-cluster; {PACK})")
        self.shell("git init -q", "git init -q --bare origin", *PUSH[:2], "git remote add origin origin")
        self.shell("git push -qu origin main")
        self.write()

    def job(self, *lines: str, status: int = 0) -> str:
        """Run some commands in a new clone, by default ``raftkv deploy``. They must change no tracked file."""
        self.shell("rm -rf job", "git clone -q origin job")
        output = self.shell("cd job", *(lines or ["raftkv deploy"]), status=status)
        self.assertEqual(self.shell("git -C job status --porcelain"), "")
        return output

    def assert_settled(self) -> None:
        """Check that the machines have what is pushed, and all writes."""
        self.shell("git pull -q", "raftkv init")
        self.assert_one_cluster()

    def assert_active_key(self, name: str) -> None:
        self.assertEqual({self.status_of(host)["encryption"]["active"] for host in self.hosts}, {name})

    def test_life(self) -> None:
        """No call fails, and no write is lost outside the restore."""
        self.set_up_team("raftkv", self.new)
        self.shell("git clone -q origin colleague", "cp raftkv-cluster/ca.key colleague/raftkv-cluster")
        self.shell("cd colleague", UNPACK, "raftkv init")
        for step in (self.change_settings, self.renew, self.rotate_key, self.replace_machine):
            step()
            self.assert_settled()
        self.assertEqual(self.failed_calls, [])

        saved = self.back_up()
        self.stop_writing()
        restore = "raftkv deploy --yes --restore"
        self.assertIn("this run needs", self.job(f"{restore} ../backup.snapshot", status=1))
        self.shell(f"{restore} backup.snapshot")
        self.acknowledged = saved
        self.assertIn("newer copy of the folder", self.job(status=1))
        self.shell(edit("maxLeases", 900), *PUSH)
        self.write()
        self.job()
        self.assert_settled()

    def change_settings(self) -> None:
        self.shell(edit("maxLeases", 600), *PUSH)
        self.assertIn("limits.maxLeases (500 -> 600)", self.job())
        self.shell("mv job outdated", "git revert --no-edit HEAD", "git push -q")
        self.assertIn("limits.maxLeases (600 -> 500)", self.job())
        self.assertIn("limits.maxLeases: 500 ", self.shell("cd outdated", "raftkv deploy", status=1))

        restarting = r"printf '\nraft.snapshotInterval: 20s\n' >> raftkv-cluster/settings.yaml"
        self.shell("cd colleague", edit("maxWatchers", 700), "raftkv deploy")
        self.shell(edit("maxLeases", 800), *PUSH)
        self.assertIn("limits.maxWatchers: 700 ", self.job(status=1))
        self.shell("cd colleague", restarting, *PUSH)
        self.assertIn("restart: limits.maxLeases (500 -> 800)", self.job())

    def renew(self) -> None:
        self.shell("cd colleague", "raftkv certs renew --days 366", "raftkv init", *PUSH)
        self.assertIn("reload: tls.crt", self.job())

    def rotate_key(self) -> None:
        self.shell(f"raftkv keys use k1 {KEYS}", "raftkv deploy", *PUSH)
        self.assertIn("raftkv.keys is outdated", self.job(UNPACK, "raftkv deploy", status=1))
        self.assertIn("raftkv.keys is outdated", self.shell("cd colleague", "git pull -q", "raftkv deploy", status=1))
        self.assert_active_key("k1")
        self.shell("cd colleague", f"cp ../{KEYS} {KEYS}", "raftkv init", f"raftkv keys add {KEYS}", "raftkv deploy")
        self.shell("cd colleague", f"raftkv keys use k2 {KEYS}", "raftkv deploy", *PUSH, f"cp {KEYS} ../{KEYS}")
        self.assertIn("No machine needs a change", self.job())
        self.assert_active_key("k2")

    def replace_machine(self) -> None:
        self.destroy(B)
        self.boot(B)
        self.assertIn(f"{B}: this run needs tls.key", self.job(status=1))
        self.shell("raftkv deploy")
        self.empty_disk(C)
        self.assertIn("join the cluster", self.job())

    def test_move_from_0_13(self) -> None:
        """A cluster with the job of that release moves to this one and back, and no call fails."""
        released = bundle(WITH_SECRETS_IN_JOBS)
        self.layers.append(program_layer(released))
        old = f"PYTHONPATH={released_program(WITH_SECRETS_IN_JOBS, paths=())} {shlex.join(RAFTKV)}"
        self.set_up_team(old, released.path)
        self.shell(edit("maxLeases", 600), f"{old} init", *PUSH)
        self.job(UNPACK, f"{old} deploy")

        self.assertIn("is from an earlier release", self.job(UNPACK, "raftkv deploy", status=1))
        self.shell(self.shell("raftkv init").splitlines()[-1], edit("maxLeases", 700), *PUSH)
        self.assertIn("expected JSON", self.job(UNPACK, f"{old} deploy", status=1))
        self.assertIn("limits.maxLeases (600 -> 700)", self.job(UNPACK, "raftkv deploy"))
        for value, program in enumerate((bundle(), released), 800):
            self.shell(f"raftkv deploy {program.path}", edit("maxLeases", value), *PUSH)
            self.assertIn(f"-> {value})", self.job())
            self.assertEqual({self.on(host, "basename $(readlink /opt/raftkv)") for host in self.hosts}, {program.id})
            self.assert_settled()
        self.assertEqual(self.failed_calls, [])
