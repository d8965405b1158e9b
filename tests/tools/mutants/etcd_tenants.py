"""Violations of the rules that separate the tenants of etcd's API."""

from tests.tools.mutants.mutant import Edit, Mutant


def _mutant(name: str, rule: str, path: str, old: str, new: str) -> Mutant:
    edits = (Edit(f"raftkv/{path}", old, new),)
    return Mutant(
        name=name, rule=rule, reference="our design", edits=edits, hints=("tests.unit.etcd.test_etcd_tenants",)
    )


MUTANTS = (
    _mutant(
        "count-of-another-tenant",
        "A remembered count belongs to one namespace.",
        "etcd/sorted_ranges.py",
        "rights.namespace.number if",
        "0 if",
    ),
    _mutant(
        "call-in-the-former-namespace",
        "A call has no rights after its user got another namespace.",
        "kvstore/accounts.py",
        "if self.has_moved(caller):",
        "if False:",
    ),
    _mutant(
        "stream-outlives-a-move",
        "Another namespace ends even an idle stream.",
        "access/caller_access.py",
        "    end(refusal)",
        "    pass",
    ),
    _mutant(
        "namespace-of-a-replayed-past",
        "A restarted node applies its accounts before it chooses a namespace.",
        "access/authorizer.py",
        "return request.namespace is None and",
        "return False and",
    ),
    _mutant(
        "lock-request-withdrawn-in-default",
        "A cancelled lock request leaves the queue of its own namespace.",
        "etcd/lock_service.py",
        ", namespace=namespace)",
        ")",
    ),
    _mutant(
        "opened-with-tenants",
        "A cluster with tenants stays closed.",
        "kvstore/account_changes.py",
        "if self._accounts.is_open and (tenants",
        "if False and (tenants",
    ),
)
