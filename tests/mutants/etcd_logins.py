"""Violations of the rules for the tokens of etcd's logins."""

from __future__ import annotations

from tests.mutants.mutant import Edit, Mutant

LEADER = "raftkv/server/requests/write_authorization.py"
TESTS = ("tests.etcd.test_etcd_logins",)

MUTANTS = (
    Mutant(
        name="use-of-a-token-forgotten",
        rule="The token of an etcd login lasts while it is used.",
        reference="our design",
        edits=(Edit("raftkv/access/caller_rights.py", "if self.has_etcd_login:", "if False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="stream-is-no-use",
        rule="An open stream keeps its token alive.",
        reference="our design",
        edits=(Edit("raftkv/access/token_renewals.py", "self._check_streams()", "pass"),),
        hints=TESTS,
    ),
    Mutant(
        name="renewal-shortens-a-token",
        rule="A late renewal does not move the end of a token back.",
        reference="our design",
        edits=(Edit(LEADER, "command[4] > token.expires_ms", "True"),),
        hints=TESTS,
    ),
    Mutant(
        name="renewal-for-a-disabled-user",
        rule="Only a valid token is renewed.",
        reference="our design",
        edits=(Edit(LEADER, "token if accounts.permissions_of(caller) else None", "token"),),
        hints=TESTS,
    ),
)
