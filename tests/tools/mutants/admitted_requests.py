"""Violations of the rules by which a node admits its clients."""

from tests.tools.mutants.mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        name="refusal-without-barrier",
        rule="A node asks the leader before it refuses credentials.",
        reference="B77",
        edits=(
            Edit(
                "raftkv/access/authorizer.py",
                "(refusal is not None or self._needs_barrier(request))",
                "self._needs_barrier(request)",
            ),
        ),
        hints=("tests.unit.access.test_revocation",),
    ),
    Mutant(
        name="open-after-restart",
        rule="A node serves no stale reads before it has applied the accounts on its disk.",
        reference="B69",
        edits=(Edit("raftkv/access/local_accounts.py", "self.key_value.is_replaying_accounts() or ", ""),),
        hints=("tests.unit.access.test_revocation",),
    ),
    Mutant(
        name="open-while-joining",
        rule="A new node does not take the open past of its cluster for the present.",
        reference="B69",
        edits=(Edit("raftkv/access/local_accounts.py", 'not self.node.status()["last_index"]', "False"),),
        hints=("tests.unit.access.test_revocation",),
    ),
    Mutant(
        name="watch-keeps-its-right",
        rule="A change of the accounts ends the watches that lose their right.",
        reference="B79",
        edits=(
            Edit(
                "raftkv/access/authorizer.py",
                "self._local.tick()\n        self._local.check_guards()",
                "self._local.tick()",
            ),
        ),
        hints=("tests.unit.access.test_revocation",),
    ),
    Mutant(
        name="range-checked-at-its-start",
        rule="A read needs the right to its whole range.",
        reference="B68",
        edits=(
            Edit(
                "raftkv/access/caller_rights.py",
                "permissions.allows(right, self.namespace_name, start, end)",
                "permissions.allows_key(right, self.namespace_name, start)",
            ),
        ),
        hints=("tests.unit.access.test_route_rights",),
    ),
    Mutant(
        name="write-as-the-node",
        rule="A write carries its caller.",
        reference="B92",
        edits=(Edit("raftkv/access/caller_access.py", ", caller=self.rights.caller)", ")"),),
        hints=("tests.unit.access.test_route_rights",),
    ),
)
