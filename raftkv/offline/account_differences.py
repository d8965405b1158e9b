"""Compares a file of accounts with those of a cluster, for ``raftkv auth apply``."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftkv.kvstore.account_documents import password_fingerprint
from raftkv.kvstore.accounts import OPEN_ANONYMOUS
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.rights import BUILT_IN_ROLES
from raftkv.offline.accounts_file import SECTIONS

Sections = Mapping[str, Mapping[str, dict[str, Any]]]  #: documents of the HTTP API, by section and name

_BUILT_IN: Final = {"namespaces": {DEFAULT_NAMESPACE}, "roles": {*BUILT_IN_ROLES}, "users": {OPEN_ANONYMOUS.name}}


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountDifference:
    """An account that has to be created or changed.

    :ivar document: from the file.
    :ivar fields: the old and the new value of each field that differs; for a password only words.
    """

    kind: str
    name: str
    is_new: bool
    document: dict[str, Any]
    fields: dict[str, tuple[Any, Any]]

    def facts(self) -> dict[str, Any]:
        """Return it for JSON."""
        fields = {field: {"old": old, "new": new} for field, (old, new) in self.fields.items()}
        return {self.kind: self.name, "created": self.is_new, "fields": fields}

    def text(self, *, dry_run: bool) -> str:
        """Return a line for the account, and one for each field."""
        lines = [f"{self.kind} {self.name} {'would be ' if dry_run else ''}{'created' if self.is_new else 'changed'}"]
        for field, (old, new) in self.fields.items():
            lines.append(f"  {field}: {'' if self.is_new else f'{json.dumps(old)} -> '}{json.dumps(new)}")
        return "\n".join(lines)


def differences(wanted: Sections, present: Sections, fingerprints: Mapping[str, str]) -> list[AccountDifference]:
    """Return the accounts of a file that differ, in its order.

    :param fingerprints: of the password hashes in the cluster, by user.
    """
    found = []
    for section, documents in wanted.items():
        for name, document in documents.items():
            old = present[section].get(name)
            fields = _differing_fields(section, name, old or {}, document, fingerprints.get(name))
            if fields or old is None:
                kind, is_new = section.removesuffix("s"), old is None
                found.append(AccountDifference(kind=kind, name=name, is_new=is_new, document=document, fields=fields))
    return found


def _differing_fields(
    section: str, name: str, old: Mapping[str, Any], new: Mapping[str, Any], fingerprint: str | None
) -> dict[str, tuple[Any, Any]]:
    command_of = SECTIONS[section]
    fields: dict[str, tuple[Any, Any]] = {}
    # A role is replaced. Other accounts keep the fields that the file lacks.
    for field in ("grants", "cluster") if section == "roles" else new.keys() - {"name"}:
        before, after = old.get(field), new.get(field)
        if field == "password_hash":
            if password_fingerprint(after or "") != fingerprint:
                fields["password"] = ("old" if fingerprint else None, "new" if after else None)
        # The commands are equal for all spellings of a value, such as null and 0.
        elif command_of(name, {field: before}) != command_of(name, {field: after}):
            fields[field] = (before, after)
    return dict(sorted(fields.items()))


def absent_accounts(wanted: Sections, present: Sections) -> dict[str, list[str]]:
    """Return the names of the cluster's accounts that a file lacks, by section, without the built-in ones."""
    absent = {section: present[section].keys() - wanted[section].keys() - _BUILT_IN[section] for section in present}
    return {section: sorted(names) for section, names in absent.items() if names}
