"""The steps that the commands print with a new cluster, whose state lacks the last writes of the old one.

They are the same for a restore, a recovery and a migration; ``docs/backup.md`` explains them.
"""

from textwrap import indent
from typing import Final

from raftkv.kvstore.commands import DEFAULT_LOCK_TTL_MS

_STOP_FIRST: Final = (
    "If the new cluster replaces an old one, do this before you start it:\n"
    "  1. Stop all nodes of the old cluster, and make sure that none starts again with its old data.\n"
)
SLOW_HOLDERS: Final = (
    f"A lock with a time to live above {DEFAULT_LOCK_TTL_MS // 1000} s can get a second holder if the first one\n"
    "is paused, cut off or refused a login, uses lease=, or is no Python client of 0.13.0 or later."
)
BEFORE_START: Final = (
    f"{_STOP_FIRST}"
    f"  2. {indent(SLOW_HOLDERS, '     ').lstrip()}\n"
    "     If there are such locks, wait for the longest one."
)
BEFORE_START_OF_ETCD: Final = (
    f"{_STOP_FIRST}"
    "  2. If clients use locks or elections, then wait for their longest time to live.\n"
    "     Otherwise a lock can have two holders."
)
AFTER_START: Final = (
    "Tokens, passwords and users that are newer than this data are gone, and revoked ones work again.\n"
    "Before clients connect, repeat those changes, and close the cluster if it was closed. Then save a backup."
)


def authentication(*, is_open: bool) -> str:
    """Return whether the new cluster is open: older data may be from before ``raftkv auth close``."""
    return "it is open: clients need no credentials" if is_open else "it is closed: clients need credentials"
