"""A cluster that 0.12.0 has installed with pip moves to bundles, and goes back, while an application writes."""

import re
import shlex

from tests.functional.processes import RAFTKV
from tests.support.bundles import bundle, wheel
from tests.support.machines.containers import HOSTS, wait_until
from tests.support.machines.deployed_cluster import DeployedClusterTestCase
from tests.support.machines.machine_image import WITH_PIP
from tests.support.released.programs import released_program

A, B, C = HOSTS[:3]


class MoveTests(DeployedClusterTestCase):
    """The first three machines have Python and pip."""

    has_python = True

    def programs(self) -> list[str]:
        return [self.on(host, "basename $(readlink /opt/raftkv)") for host in self.hosts]

    def assert_rolls_out(self, path: object, program_id: str) -> str:
        leader = self.status_of(A)["leader"]
        output = self.shell(f"raftkv deploy {path}")
        restarted = re.findall(r"(?m)^(\S+): starting the node", output)
        self.assertCountEqual(restarted, self.hosts)
        self.assertEqual(restarted[-1], leader)
        self.assertEqual(self.programs(), [program_id] * 3)
        self.assert_one_cluster()
        return output

    def set_up_with_pip(self) -> None:
        self.boot(A, B, C)
        old = f"PYTHONPATH={released_program(WITH_PIP, paths=())} {shlex.join(RAFTKV)}"
        self.shell(f"{old} init {A} {B} {C}", f"{old} deploy {wheel(WITH_PIP)}")
        self.shell("raftkv token add app > app.token")
        self.write()

    def start_with_empty_disks(self) -> None:
        """Check that neither the nodes nor the command then start an empty cluster."""
        for host in self.hosts:
            self.empty_disk(host)
        for host in self.hosts:
            self.on(host, "systemctl start --no-block raftkv")
        for host in self.hosts:
            self.await_answer(host, "bootstraps no empty cluster")
        self.assertIn("--new-cluster", self.shell("raftkv deploy", status=1))

    def test_lost_disks(self) -> None:
        """The move protects emptied nodes too. They take a backup of 0.12.0, or start a new cluster if asked."""
        self.set_up_with_pip()
        wait_until(lambda: len(self.keys_on(A)) > 1, "some writes")
        saved = self.back_up()
        self.assert_rolls_out(self.new, bundle().id)
        self.stop_writing()

        self.start_with_empty_disks()
        self.shell("raftkv deploy --restore backup.snapshot --yes")
        self.acknowledged = saved
        self.assert_one_cluster()

        self.start_with_empty_disks()
        self.shell("raftkv deploy --new-cluster --yes")
        self.acknowledged = set()
        self.assert_one_cluster()
        self.assertEqual(self.keys_on(A), set())

    def test_move(self) -> None:
        """No node restarts until a program is given. Then each does so once, and no write fails or is lost."""
        self.layers = []
        self.set_up_with_pip()
        (environment,), before = set(self.programs()), self.processes()
        self.set_settings("limits.maxLeases: 500")
        self.assertNotIn("fetching", self.shell("raftkv deploy"))
        self.assertEqual(self.processes(), before)
        self.assert_one_cluster()

        self.has_python = False
        self.destroy(C)
        self.boot(C)
        self.shell("raftkv deploy")
        self.assertEqual(self.programs(), [environment, environment, bundle(WITH_PIP).id])
        self.assertIn("No machine needs a change", self.shell("raftkv deploy"))
        self.assertEqual(self.processes()[:2], before[:2])

        self.assertIn(f"0.12.0 ({environment}) -> ", self.assert_rolls_out(self.new, bundle().id))
        for host in (A, B):
            self.on(host, "rm -r /opt/python /usr/local/bin/python* /usr/bin/python*")
        output = self.assert_rolls_out(f"raftkv-cluster/wheels/{environment}/*.whl", bundle(WITH_PIP).id)
        self.assertCountEqual(re.findall(r"(?m)^(\S+): unpacking", output), [A, B])
        self.assertNotIn("sending", self.assert_rolls_out(self.new, bundle().id))
        self.assertEqual(self.failed_calls, [])
        self.assertGreater(len(self.acknowledged), 100)
