"""Violations of the rules by which workers share partitions."""

from tests.tools.mutants.mutant import Edit, Mutant

ASSIGNMENT = "raftkv/client/recipes/assignment.py"
SHARE_PROGRAM = "raftkv/client/recipes/share_program.py"


def _mutant(name: str, rule: str, edit: Edit, test: str = "test_share") -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(f"tests.unit.client.{test}",))


MUTANTS = (
    _mutant(
        "partition-without-fence",
        "The writes of a partition's function are fenced.",
        Edit(
            SHARE_PROGRAM, "            scope.enter()\n            return self._work(", "            return self._work("
        ),
    ),
    _mutant(
        "uneven-shares",
        "Shares differ by at most one.",
        Edit(ASSIGNMENT, "sizes[taker] > 1", "sizes[taker] > 2"),
        "test_assignment",
    ),
    _mutant(
        "oldest-worker-gives",
        "The oldest workers keep the larger shares, so that a partition returns to its worker after a failure.",
        Edit(ASSIGNMENT, "reversed(group.counts)", "group.counts"),
        "test_assignment",
    ),
    _mutant(
        "pending-claim-is-free",
        "A worker counts its pending claims as won.",
        Edit(SHARE_PROGRAM, "holders.setdefault(name, me)", "pass"),
    ),
    _mutant(
        "lost-release-keeps-partition",
        "A partition whose release was lost is claimed and released again.",
        Edit(SHARE_PROGRAM, "(*orphans, *plan)", "plan"),
    ),
    _mutant(
        "failing-worker-never-rests",
        "A worker that keeps failing gives up those partitions.",
        Edit(SHARE_PROGRAM, "len(times) == _FAILURES", "False"),
    ),
    _mutant(
        "loss-of-a-worker-is-silent",
        "A loss that only the cache has shown is reported to the functions, and ends the keepalives.",
        Edit(SHARE_PROGRAM, "self._keeper.lose()", "pass"),
    ),
)
