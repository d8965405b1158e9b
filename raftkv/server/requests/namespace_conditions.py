"""The conditions on changes of namespaces, which the leader checks before the log.

The state machine cannot: existing entries keep their effect, and it knows no condition for a namespace. The result is
the same, since a write is authorized only after all earlier changes of the accounts are applied.
"""

from typing import Final

from raftkv.interfaces import Command, Result
from raftkv.kvstore.account_commands import CHANGED_MEANWHILE, condition_of
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.commands import ACCOUNT_CONFLICT, SET_NAMESPACE

_STORED_LENGTH: Final = 4
_NAMED_ROLES: Final = 10


def namespace_conflict(accounts: Accounts, command: Command) -> Result | None:
    """Return the result that refuses a ``SET_NAMESPACE``; ``None`` if it may be proposed."""
    _, name, quotas, _, *expected = command
    namespace = accounts.namespace(name)
    if expected and expected != [condition_of(namespace)]:
        return (ACCOUNT_CONFLICT, CHANGED_MEANWHILE)
    if quotas is not None or namespace is None:
        return None
    # A grant has only the name, so it would apply to the next namespace of that name.
    roles = [role.name for role in accounts.roles() if any(grant.namespace == name for grant in role.grants)]
    if not roles:
        return None
    named = ", ".join(roles[:_NAMED_ROLES])
    return (ACCOUNT_CONFLICT, f"roles have rights in the namespace {name}; first remove these rights from {named}")


def without_condition(command: Command) -> Command:
    """Return any command in the form that the log has."""
    return command[:_STORED_LENGTH] if command[0] == SET_NAMESPACE else command
