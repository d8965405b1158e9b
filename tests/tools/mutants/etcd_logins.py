"""Violations of the rules for logins and accounts in etcd's API."""

from tests.tools.mutants.mutant import Edit, Mutant

LEADER = "raftkv/server/requests/write_authorization.py"
TESTS = ("tests.unit.etcd.test_etcd_logins",)
ACCOUNTS = "raftkv/kvstore/accounts.py"
ACCOUNT_TESTS = ("tests.unit.etcd.test_etcd_accounts",)

MUTANTS = (
    Mutant(
        name="use-of-a-token-forgotten",
        rule="The token of an etcd login lasts while it is used.",
        reference="our design",
        edits=(
            Edit("raftkv/access/caller_rights.py", "self._local.renewals.note_use(self.caller.token, now_ms)", "pass"),
        ),
        hints=TESTS,
    ),
    Mutant(
        name="stream-is-no-use",
        rule="An open stream keeps its token alive.",
        reference="our design",
        edits=(Edit("raftkv/access/token_renewals.py", "clear()\n            self._check_streams()", "clear()"),),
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
    Mutant(
        name="first-administrator-without-certificate",
        rule="Without the setting, the first administrator needs a certificate.",
        reference="B91",
        edits=(Edit("raftkv/access/authorizer.py", "bool(peer.user_names) or peer.has_member_certificate", "True"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="second-administrator-by-certificate",
        rule="A certificate creates only the first administrator.",
        reference="B91",
        edits=(Edit(ACCOUNTS, "or not self.administrators()", "or True"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="setup-of-a-closed-cluster",
        rule="The leader lets clients without the right manage accounts only in an open cluster.",
        reference="B91",
        edits=(Edit(ACCOUNTS, "may_set_up = self.is_open and", "may_set_up = True and"),),
        hints=ACCOUNT_TESTS,
    ),
    Mutant(
        name="permission-overwritten",
        rule="Simultaneous changes of a role through etcd's API keep each other's effect.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/account_changes.py", "if expected and expected !=", "if False and expected !="),),
        hints=ACCOUNT_TESTS,
    ),
)
