"""The steps that the commands print with a new cluster, whose state lacks the last writes of the old one.

They are the same for a restore, a recovery and a migration; ``docs/backup.md`` explains them.
"""

from __future__ import annotations

from typing import Final

from raftkv.offline.backup_restore import REVISION_MARGIN

BEFORE_START: Final = (
    "If the new cluster replaces an old one, do this before you start it:\n"
    "  1. Stop all nodes of the old cluster, and make sure that none starts again with its old data.\n"
    "  2. If clients use locks, elections or semaphores, then wait for their longest time to live.\n"
    "     Otherwise a lock can have two holders."
)


def authentication(*, is_open: bool) -> str:
    """Return whether the new cluster is open: older data may be from before ``raftkv auth close``."""
    return "it is open: clients need no credentials" if is_open else "it is closed: clients need credentials"


def after_start(margin: int) -> str:
    """Return the later steps for a cluster whose revision was raised by ``margin``."""
    return (
        "Tokens, passwords and users that are newer than this data are gone, and revoked ones work again.\n"
        "Before clients connect, repeat those changes, and close the cluster if it was closed. Then save a backup.\n"
        "If you later restore any backup that was saved before now, use a larger --bump-revision,\n"
        f"such as {margin + REVISION_MARGIN}; otherwise revisions, tokens and lease ids repeat."
    )
