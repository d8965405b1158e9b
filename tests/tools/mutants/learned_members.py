"""Violations of the rules by which clients use the addresses of members."""

from tests.tools.mutants.mutant import Edit, Mutant

ROUTE = "raftkv/client/routing/route.py"
HINTS = ("tests.unit.client.test_members",)

MUTANTS = (
    Mutant(
        name="unchecked-member-is-used",
        rule="Calls use a member's address only after a check has reached it.",
        reference="our design",
        edits=(Edit(ROUTE, "if each in self._proven and each not in given", "if each not in given"),),
        hints=HINTS,
    ),
    Mutant(
        name="member-of-other-history-is-used",
        rule="A member's address has to show the client's history.",
        reference="our design",
        edits=(Edit(ROUTE, "if history != self.history:  #", "if False:  #"),),
        hints=HINTS,
    ),
    Mutant(
        name="former-address-introduces-history",
        rule="A given address whose member has left has to show the client's history.",
        reference="our design",
        edits=(Edit(ROUTE, " and address not in self._former\n", "\n"),),
        hints=HINTS,
    ),
    Mutant(
        name="removed-node-counts-as-renamed",
        rule="An address that has left the list stays given only if it shows the node of a listed address.",
        reference="our design",
        edits=(Edit(ROUTE, "self._checked_nodes.get(address) not in members", "address not in self._checked_nodes"),),
        hints=HINTS,
    ),
    Mutant(
        name="renamed-node-is-not-asked-again",
        rule="What the addresses have shown counts only until the list of members changes.",
        reference="our design",
        edits=(Edit(ROUTE, "self._checked_nodes.clear()", "pass"),),
        hints=HINTS,
    ),
    Mutant(
        name="removed-node-passes-for-its-successor",
        rule="The ID of a node counts only with the present list of members.",
        reference="our design",
        edits=(Edit("raftkv/client/sending/address_checks.py", " if is_current else None", ""),),
        hints=HINTS,
    ),
    Mutant(
        name="starting-client-checks-members",
        rule="A client's first check of the members does not compete with the start of other clients.",
        reference="our design",
        edits=(Edit(ROUTE, "= _FIRST_CHECK_SECONDS", "= _LATER_CHECK_SECONDS"),),
        hints=HINTS,
    ),
    Mutant(
        name="change-of-members-waits-for-first-check",
        rule="A client checks the members soon after they have changed, also just after its start.",
        reference="our design",
        edits=(Edit(ROUTE, "self._planned + 1", "self._planned + 60"),),
        hints=HINTS,
    ),
    Mutant(
        name="check-of-member-logs-in",
        rule="The native client's check of a member's address has no credentials.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/client/native/leader_connector.py",
                "if node else None)\n        connection.close()",
                'if node else None)\n        connection.call("login", self._login_arguments(), lambda _: None)',
            ),
        ),
        hints=HINTS,
    ),
    Mutant(
        name="first-read-is-not-compared",
        rule="With the addresses of two clusters of one, the first read is refused.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/client/sending/http_call.py",
                "if not core.route.comparison.is_checked(",
                "if operation.is_write and not core.route.comparison.is_checked(",
            ),
        ),
        hints=("tests.unit.client.test_named_cluster",),
    ),
)
