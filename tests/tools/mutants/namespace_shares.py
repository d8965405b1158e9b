"""Violations of the rules that keep one namespace or user from starving the others."""

from tests.tools.mutants.mutant import Edit, Mutant

HOLDINGS = "raftkv/kvstore/holdings.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
RATES = "raftkv/server/requests/write_rates.py"
COSTS = "raftkv/server/requests/write_costs.py"
LIMITS = "tests.unit.kvstore.test_write_limits"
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
    _mutant(
        "pending-keys-not-scanned",
        "The keys of pending writes count against max_scan_keys.",
        Edit(COSTS, "store.records.count(start, end) + len(pending)", "store.records.count(start, end)"),
        LIMITS,
    ),
    _mutant(
        "values-not-scanned",
        "Large values count against max_scan_keys.",
        Edit(COSTS, "visited, read = visited + work, read + work", "read += work"),
        LIMITS,
    ),
    _mutant(
        "range-delete-refused",
        "A namespace can always be emptied by one delete.",
        Edit(COSTS, "DELETE_RANGE and len(command) == 4):", "DELETE_RANGE and False):"),
        LIMITS,
    ),
    _mutant(
        "repeat-over-scan-limit",
        "The repeat of an applied transaction is not refused for its ranges.",
        Edit(COSTS, "is_repeat=is_repeat(store, command)", "is_repeat=False"),
        LIMITS,
    ),
    _mutant(
        "scans-not-in-rate",
        "Visited keys count against write_bytes_per_second.",
        Edit(COSTS, "(read if is_refused else visited)", "0"),
        LIMITS,
    ),
    _mutant(
        "rate-saves-up",
        "An idle namespace saves up the bytes of only one second.",
        Edit(COSTS, "min(balance.left + earned, rate) if", "min(balance.left, rate) + earned if"),
        LIMITS,
    ),
    _mutant(
        "debt-ends-leases",
        "A namespace with a debt can renew its leases.",
        Edit(COSTS, "<= 0 and not uses_allowance:", "<= 0:"),
        LIMITS,
    ),
    _mutant(
        "tenant-reads-in-one-turn",
        "The reads of a namespace with write limits are spread over turns.",
        Edit("raftkv/access/caller_access.py", "self.rights.turns.soon(partial(done, error))", "done(error)"),
        "tests.unit.ports.test_tenant_recipe",
    ),
)
