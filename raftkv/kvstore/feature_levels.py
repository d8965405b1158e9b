"""The feature levels of the replicated format, and the level that each command needs.

A cluster uses the format of the lowest level that suffices. The state machine has the level in use, see
:func:`raftkv.kvstore.commands.set_feature_level`. At level 0, entries, snapshots and digests are those of revision
61d546c. Programs with a lower level cannot apply the entries of a higher one, so the leader raises the level only if
every member supports it.
"""

from __future__ import annotations

from typing import Final

from raftkv.kvstore.commands import (
    ACCOUNT_CODES,
    ANY,
    COMPLETE,
    DELETE_RANGE,
    FENCED,
    GET,
    GRANT,
    INCREMENT,
    PUT,
    RANGE,
    SESSION,
    SET_ALARM,
    SET_FEATURE_LEVEL,
    TXN,
    Command,
    Operation,
)

ACCOUNTS_LEVEL: Final = 2  #: accounts, namespaces, and the authors of writes
ENCRYPTION_LEVEL: Final = 3  #: encrypted snapshot files
STORAGE_LEVEL: Final = 4  #: the first one that revision ad3ab6f does not support
HIGHEST_LEVEL: Final = 4  #: the highest level that this program implements
ANNOUNCED_LEVEL: Final = 4  #: the highest level that nodes announce: one that is complete

_LENGTHS: Final = {GRANT: 3, INCREMENT: 4, DELETE_RANGE: 4}  # of these commands at level 0


def level_of(command: Command) -> int:
    """Return the feature level that a well-formed command needs."""
    code = command[0]
    if code in (SESSION, FENCED):
        return level_of(command[4])
    if code == PUT:
        return int(command[3] is None)
    if code == TXN:
        return int(len(command) > 5 or any(map(_needs_level_1, (*command[3], *command[4]))))
    if code in ACCOUNT_CODES:
        return ACCOUNTS_LEVEL
    if code == SET_FEATURE_LEVEL:
        return max(int(command[1]), 1)
    return int(code == SET_ALARM or len(command) > _LENGTHS.get(code, len(command)))


def _needs_level_1(operation: Operation) -> bool:
    code = operation[0]
    if code == PUT:
        return operation[3] is None or (len(operation) > 4 and operation[4] != ANY)
    if code == GET:
        return False
    if code == RANGE:
        return bool(operation[5] & COMPLETE)
    return code == INCREMENT or level_of(operation) > 0
