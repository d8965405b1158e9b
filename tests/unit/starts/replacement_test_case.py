"""The base class for tests that replace simulated machines."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.cluster_checks import check_cluster
from tests.unit.starts.machines import NAMES, Machines, config_of


class ReplacementTestCase(SynchronousTestCase):
    """Unless a test changes it, the source lists the running nodes."""

    def begin(self, size: int = 3, **settings: Any) -> Machines:
        """Found a cluster of three, and let it grow."""
        machines = self.machines = Machines(0)
        self.settings = settings
        machines.listed = lambda: machines.running
        machines.start(*(config_of(name, "discovery", **settings) for name in NAMES))
        machines.settle()
        self.join(*(f"n{number}" for number in range(4, size + 1)))
        machines.run(7 if size >= 5 else 0)  # until the followers count it as grown
        return machines

    def join(self, *names: str, **changes: Any) -> None:
        self.machines.start(*(config_of(name, "discovery", **self.settings | changes) for name in names))
        self.wait(lambda: self.voters() >= set(names))

    def wait(self, condition: Any) -> None:
        self.assertTrue(self.machines.run(40, condition), f"{self.members()}; {self.machines}")

    def leader(self) -> Any:
        self.assertTrue(self.machines.run(10, self.machines.leader), "no leader")
        return self.machines.node(self.machines.leader())

    def members(self) -> dict[str, str]:
        members = self.leader().local_cluster()["members"]
        return {each["id"]: "former" if each.get("former") else each["role"] for each in members}

    def voters(self) -> set[str]:
        return {name for name, role in self.members().items() if role == "voter"}

    def wait_until_replaced(self) -> None:
        self.wait(lambda: self.voters() == set(self.machines.running))

    def assert_voters_stay(self, count: int) -> None:
        self.assertFalse(self.machines.run(6, lambda: len(self.voters()) != count), self.members())

    def doctor(self) -> list[str]:
        running = {name: each.node.status() for name, each in self.machines.running.items()}
        findings = check_cluster(self.leader().local_cluster(), dict.fromkeys(self.members()) | running)
        return [f"{each.message} -> {each.advice}" for each in findings if each.result != "ok"]
