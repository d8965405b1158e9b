"""Takes the snapshot that replaces the files with another encryption key than the active one, or with none."""

from collections.abc import Callable
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.interfaces import IBackups
from raftkv.persistence.file_cipher import Keyring
from raftkv.server.snapshots.snapshotter import Snapshotter

_FIRST_PAUSE_SECONDS: Final = 10.0  # meanwhile the other nodes are reloaded, which may need this snapshot
_LONGEST_PAUSE_SECONDS: Final = 3600.0


class KeyRotation:
    """A participant of the driver.

    A download, a lagging archive or a lack of space can keep old files for long. So the pause between two snapshots
    doubles.

    :param seconds: a monotonic clock.
    """

    _log = Logger()

    def __init__(
        self, keyring: Keyring, snapshotter: Snapshotter, backups: IBackups, seconds: Callable[[], float]
    ) -> None:
        self._keyring = keyring
        self._snapshotter = snapshotter
        self._backups = backups
        self._seconds = seconds
        self._key_id = keyring.keys.active
        self._pause_seconds = _FIRST_PAUSE_SECONDS
        self._since_seconds = seconds()
        self._is_taking = False

    def tick(self) -> None:
        """Take a snapshot if that is due."""
        keyring, snapshotter, now = self._keyring, self._snapshotter, self._seconds()
        if not keyring.is_rotating or keyring.keys.active != self._key_id:
            self._key_id, self._since_seconds, self._pause_seconds = keyring.keys.active, now, _FIRST_PAUSE_SECONDS
        elif self._is_taking:
            self._since_seconds = now
        elif now >= self._since_seconds + self._pause_seconds and snapshotter.can_take and not snapshotter.is_replaying:
            self._is_taking, self._since_seconds = True, now
            self._pause_seconds = min(2 * self._pause_seconds, _LONGEST_PAUSE_SECONDS)
            self._backups.take("stale").addErrback(self._postponed).addBoth(self._ended)

    def _postponed(self, failure: Failure) -> None:
        if failure.check(RaftKVError):
            self._log.info("files with another encryption key are replaced later: {reason}", reason=failure.value)
        else:
            self._log.failure("files with another encryption key cannot be replaced", failure)

    def _ended(self, _: object) -> None:
        self._is_taking = False
