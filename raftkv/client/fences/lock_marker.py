"""Shows the processes that outlive the command of ``raftkv lock`` whether it has ended well.

``raftkv lock`` names a temporary file in a variable, and removes it only after a confirmed release. The file is not
empty while that release is under way. ``docs/decisions/clients.md`` has the reasons.
"""

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from raftkv.client.model import Fence

MARKER_VARIABLE: Final = "RAFTKV_LOCK_MARKER"


def marker_text(token: int, path: str) -> str:
    """Return the variable's value. It differs in a container or on a machine whose folder has never had the file."""
    folder = os.stat(os.path.dirname(path))
    return f"{token}:{socket.gethostname()}:{folder.st_dev}:{folder.st_ino} {path}"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandFence(Fence):
    """The lock in ``RAFTKV_LOCK``, if the program has not asked for it.

    :ivar marker: empty if there is none.
    """

    marker: str

    @classmethod
    def of(cls, fence: Fence, variables: Mapping[str, str]) -> CommandFence:
        """Add the marker that the variables name."""
        return cls(name=fence.name, token=fence.token, marker=variables.get(MARKER_VARIABLE, ""))

    def has_ended_well(self) -> bool | None:
        """Return whether the command has succeeded with the lock held; ``None`` during the release."""
        path = self.marker.partition(" ")[2]
        try:
            if marker_text(self.token, path) != self.marker:
                return False
        except OSError:
            return False
        try:
            return None if os.stat(path).st_size else False
        except OSError as error:
            return isinstance(error, FileNotFoundError)
