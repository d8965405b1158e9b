"""The feature levels of the replicated format, and the level that each command needs.

A cluster uses the format of the lowest level that suffices. The state machine has the level in use, see
:func:`raftkv.kvstore.commands.set_feature_level`. At level 0, entries, snapshots and digests are those of revision
61d546c. Programs with a lower level cannot apply the entries of a higher one, so the leader raises the level only if
every member supports it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from raftkv.kvstore.command_table import ROWS, SINGLE_KEY_CODES
from raftkv.kvstore.commands import (
    ADD_TOKEN,
    ANY,
    COMPLETE,
    FENCED,
    INCREMENT,
    PUT,
    RANGE,
    SESSION,
    SET_FEATURE_LEVEL,
    SET_NAMESPACE,
    SET_ROLE,
    SET_USER,
    TXN,
    Command,
    Operation,
)
from raftkv.kvstore.namespaces import ETCD_NAMESPACE, SHARE_FIELDS, WRITE_LIMIT_FIELDS, is_binary_key

ACCOUNTS_LEVEL: Final = 2  #: accounts, namespaces, and the authors of writes
ENCRYPTION_LEVEL: Final = 3  #: encrypted snapshot files
TENANCY_LEVEL: Final = 4  #: the commands and fields that revision ad3ab6f lacks, most of them for shared clusters
NAMES_LEVEL: Final = 5  #: names of users and roles that are not a :data:`PLAIN_NAME`
ETCD_NAMESPACE_LEVEL: Final = 6  #: the field ``etcd_namespace`` of a user
BOUNDS_LEVEL: Final = 7  #: a limit for the bytes of the answers that sessions keep; the write limits of a namespace
HIGHEST_LEVEL: Final = 7  #: the highest level that this program implements
ANNOUNCED_LEVEL: Final = 7  #: the highest level that nodes announce: one that is complete

PLAIN_NAME: Final = re.compile(r"[a-z0-9._-]{1,64}")  #: of a namespace; below level 5, also of a user or role


def level_of(command: Command) -> int:
    """Return the feature level that a well-formed command needs: that of its row, or of the values that it has.

    :raises ValueError: its code is unknown.
    """
    code = command[0]
    if code in (SESSION, FENCED):
        return level_of(command[4])
    if code in SINGLE_KEY_CODES and not command[2].isascii() and is_binary_key(command[2]):
        return TENANCY_LEVEL  # also to read or delete it: an older leader would refuse the whole forwarded write
    row = ROWS[code]
    level = row.level
    for place, field_level in row.field_levels:
        if place < len(command) and field_level > level:
            level = field_level
    if code == TXN:
        for _, _, key, end, _ in command[2]:
            if end is None and not key.isascii() and is_binary_key(key):
                return TENANCY_LEVEL
        return max((level, *map(_level_of_operation, (*command[3], *command[4]))))
    if code == PUT and command[3] is None:
        return max(level, 1)
    if code == SET_NAMESPACE and any(field in WRITE_LIMIT_FIELDS for field, _ in command[2] or ()):
        return BOUNDS_LEVEL
    if code == SET_NAMESPACE and any(field in SHARE_FIELDS for field, _ in command[2] or ()):
        return TENANCY_LEVEL
    if code == SET_USER and ETCD_NAMESPACE in dict(command[2] or ()):
        return ETCD_NAMESPACE_LEVEL
    if code in (SET_USER, SET_ROLE, ADD_TOKEN) and not all(map(PLAIN_NAME.fullmatch, _account_names(command))):
        return NAMES_LEVEL  # an older leader would refuse the command, and so could not even remove the account
    if code == SET_USER and has_common_name(dict(command[2] or ()).get("certificates", ())):
        return TENANCY_LEVEL
    return max(level, int(command[1])) if code == SET_FEATURE_LEVEL else level


def has_common_name(certificates: Iterable[str]) -> bool:
    """Return whether a user's ``certificates`` have a common name, which programs below level 4 would ignore."""
    return any(name.startswith("cn:") for name in certificates)


def _account_names(command: Command) -> Iterable[str]:
    """Return the users and roles that a command names."""
    if command[0] == ADD_TOKEN:
        _, _, _, roles, *_ = command
        return roles or ()
    code, name, fields, *_ = command
    return (name, *dict(fields or ()).get("roles", ())) if code == SET_USER else (name,)


def _level_of_operation(operation: Operation) -> int:
    code = operation[0]
    if code == PUT:
        if len(operation) == 4 and operation[3] is not None and operation[2].isascii():  # as in bulk loads
            return 0
        needs_level_1 = len(operation) > 4 and operation[4] != ANY
    else:
        needs_level_1 = code == INCREMENT or (code == RANGE and bool(operation[5] & COMPLETE))
    return level_of(operation) or int(needs_level_1)
