"""When ``raftkv deploy`` plans to start a cluster. A stand-in for ssh reports the state of the machines."""

from raftkv.cli.deploy.cluster_folder import ClusterFolder, locked
from raftkv.cli.deploy.deployment import Deployment, NewCluster
from raftkv.cli.deploy.folder_program import Builder
from raftkv.cli.deploy.machine.installer import Difference
from raftkv.cli.deploy.ssh_machines import Unreachable
from raftkv.cli.failures import Failure
from tests.unit.cli.init_folder import InitTestCase

EMPTY = NewCluster(backup=None, options=(), wait_seconds=0)


def machine(cluster_id: str = "") -> dict:
    """Return the survey of a machine with a stopped node, and perhaps with data."""
    lists = {name: [] for name in ("problems", "files", "unconfirmed")} | {"settings": {}}
    return {
        "difference": Difference(**lists, is_other_program=False, needs_restart=False, is_pending=False),
        "stored": {"cluster_id": cluster_id, "history_id": "h", "former_cluster_id": ""} if cluster_id else None,
        **dict.fromkeys(("is_foreign", "is_damaged", "is_marked", "is_removed", "is_running", "is_enabled"), False),
        **dict.fromkeys(("edition", "config"), ""),
        "program_id": "p",
        "version": "1",
        "has_program": True,
        "status": {},
        "cluster": {},
        "key_copies": [],
    }


class Machines:
    """Answers each survey, or fails."""

    def __init__(self, surveys: dict[str, dict | Failure], running: set[str]) -> None:
        self._surveys = surveys
        self.may_run_node = running.__contains__

    def connect(self, host: str) -> str:
        return "x86_64"

    def check(self, host: str, script: bytes, *, repairs: bool) -> None:
        pass

    def request(self, host: str, files: object, request: object) -> dict:
        if isinstance(found := self._surveys[host], Failure):
            raise found
        return found


class PlanTests(InitTestCase):
    """A folder with the hosts ``a`` and ``b``."""

    def setUp(self) -> None:
        super().setUp()
        self.raftkv("init", "a", "b")
        self.running: set[str] = set()

    def deployment(self, *, known: str = "", **surveys: dict | Failure) -> Deployment:
        """Return a connected run. ``known`` is the cluster that an earlier one has found."""
        folder = ClusterFolder(self.folder)
        folder.record.cluster_id, folder.record.has_started = known, bool(known)
        deployment = Deployment(folder, Machines(surveys, self.running))
        deployment.connect((), Builder(self.home, None))
        return deployment

    def assert_no_plan(self, message: str, deployment: Deployment) -> None:
        self.assertIn(message, self.assertRaises(Failure, deployment.plan, (), adopts=False).message)

    def test_folder_in_use(self) -> None:
        """No command changes a folder that another run uses."""
        with locked(self.folder):
            self.assert_refused("is using", "c")
            self.assert_refused("is using", command="deploy")

    def test_empty_machines(self) -> None:
        """They start a cluster only if the folder has never had one."""
        self.assertEqual(self.deployment(a=machine(), b=machine()).plan((), adopts=False)[-1].text, "start the cluster")
        self.assert_no_plan("has the cluster's data", self.deployment(known="x", a=machine(), b=machine()))

    def test_other_cluster(self) -> None:
        """Only the folder's cluster is kept, and only if no machine has another one."""
        self.assertTrue(self.deployment(known="x", a=machine("x"), b=machine("x")).plan((), adopts=False))
        self.assert_no_plan("were all disks replaced?", self.deployment(known="x", a=machine("y"), b=machine("y")))
        self.assert_no_plan("different clusters", self.deployment(known="x", a=machine("x"), b=machine("y")))

    def test_old_node_that_cannot_be_stopped(self) -> None:
        """A broken machine prevents a new cluster while its node runs. One that does not answer never does."""
        self.raftkv("init", "--retire", "a")
        broken = Failure("no space left", "failed")
        self.assertTrue(self.deployment(a=broken, b=machine()).plan_new_cluster(EMPTY))
        self.running.add("a")
        self.assertTrue(self.deployment(a=Unreachable("a", ""), b=machine()).plan_new_cluster(EMPTY))
        error = self.assertRaises(Failure, self.deployment(a=broken, b=machine()).plan_new_cluster, EMPTY)
        self.assertIn("cannot be stopped on a", error.message)
