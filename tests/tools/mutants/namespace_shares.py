"""Violations of the rules that keep one namespace or user from starving the others."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

HOLDINGS = "raftkv/kvstore/holdings.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RATES = "raftkv/server/requests/write_rates.py"
PORTS = "tests.unit.ports.test_shares"
QUOTAS = "tests.unit.kvstore.test_shares"


def _mutant(name: str, rule: str, edit: Edit, hint: str) -> Mutant:
    return Mutant(name=name, rule=rule, reference="our design", edits=(edit,), hints=(hint,))


MUTANTS = (
    _mutant(
        "no-reserve",
        "A namespace has a reserve beyond the limits of the cluster.",
        Edit(HOLDINGS, "if held < reserve:", "if False:"),
        PORTS,
    ),
    _mutant(
        "replacement-keeps-lease",
        "A key is replaced at the limit only if that ends its lease.",
        Edit("raftkv/kvstore/leases.py", "self.key_count(number) == 1", "True"),
        PORTS,
    ),
    _mutant(
        "reader-keeps-session",
        "A transaction that only reads creates no session.",
        Edit("raftkv/server/requests/write_batches.py", "and only_reads(innermost(command))", "and False"),
        "tests.unit.ports.test_request_rules",
    ),
    _mutant(
        "one-lease-uses-up-allowance",
        "A lease that is renewed in a loop does not use up the allowance of the others.",
        Edit(RATES, "self._paused_until[subject] = now + pause_seconds", "pass"),
        PORTS,
    ),
    _mutant(
        "waiting-write-counted-twice",
        "A write that waits for a transfer of leadership counts once against a rate.",
        Edit(
            "raftkv/server/requests/proposals.py",
            "(), None\n            self._authorization.uncount(write)",
            "(), None",
        ),
        PORTS,
    ),
    _mutant(
        "transaction-exceeds-lease-quota",
        "The counters of a transaction count against max_leases.",
        Edit("raftkv/kvstore/quotas.py", "if leases > leases_before and", "if False and"),
        QUOTAS,
    ),
    _mutant(
        "restored-lease-in-default",
        "A restored lease counts in its namespace.",
        Edit("raftkv/kvstore/leases.py", "digest.DigestedTable(self._owner_changed)", "digest.DigestedTable()"),
        QUOTAS,
    ),
)
