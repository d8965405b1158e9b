"""The keys of a running node: which ones its files need, and their replacement by a reload."""

import threading
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from raftkv.errors import ConfigurationError, KeyUnavailable
from raftkv.interfaces import IDisk
from raftkv.persistence.data_directory import SNAPSHOT_FOLDER, Meta, mark_encrypted
from raftkv.persistence.file_access import NoRoomForFile
from raftkv.persistence.file_cipher import Keyring, no_random_bytes
from raftkv.persistence.key_file import NO_KEY, MasterKeys
from raftkv.persistence.segmented_log import LOG_FOLDER


class NodeKeyring(Keyring):
    """The keyring of one data directory, for all threads. Only one thread holds and reports the keys of a folder.

    It raises the format version in ``meta`` before the first encrypted file exists, and lowers it after the last one.
    """

    def __init__(self, keys: MasterKeys | None = None, random_bytes: Callable[[int], bytes] = no_random_bytes) -> None:
        super().__init__(keys, random_bytes)
        self._disk: IDisk | None = None
        self._is_marked = False
        self._used: dict[str, frozenset[str]] = {}  # by folder
        self._lock = threading.RLock()  # for keys and their use; never held while the disk works
        self._meta_lock = threading.Lock()

    def attach(self, disk: IDisk, meta: Meta) -> None:
        """Begin to keep track of a directory, before its files are read. The log must be the last to report."""
        self._disk, self._used = disk, {}
        self._is_marked = meta.is_encrypted

    # -- for the threads that write files ----------------------------------------------------------------------------

    @property
    def tracks_files(self) -> bool:
        return bool(self.keys.path) or self._is_marked

    def hold(self, folder: str, key_id: str | None = None) -> str:
        with self._lock:
            key_id = key_id or self.keys.active
            if key_id != NO_KEY and key_id not in self.keys.by_id:
                raise KeyUnavailable(f"the key {key_id} has been removed")
            self._used[folder] = self._used.get(folder, frozenset()) | {key_id}
        if key_id != NO_KEY:
            with self._meta_lock:
                self._mark(is_encrypted=True)
        return key_id

    def report(self, folder: str, key_ids: Iterable[str]) -> None:
        found = frozenset(key_ids)
        with self._meta_lock:
            with self._lock:
                used = {**self._used, folder: found}
            if used.keys() >= {LOG_FOLDER, SNAPSHOT_FOLDER} and {self.keys.active}.union(*used.values()) == {NO_KEY}:
                try:
                    self._mark(is_encrypted=False)
                except NoRoomForFile:
                    found |= self._used.get(folder, frozenset())  # still in use, until the next report
            with self._lock:
                self._used[folder] = found

    def _mark(self, *, is_encrypted: bool) -> None:
        if self._disk is not None and is_encrypted != self._is_marked:
            mark_encrypted(self._disk, is_encrypted=is_encrypted)
            self._is_marked = is_encrypted

    # -- for the reactor ---------------------------------------------------------------------------------------------

    @property
    def in_use(self) -> frozenset[str]:
        """The keys of all files, with ``NO_KEY`` for unencrypted ones."""
        with self._lock:
            return frozenset().union(*self._used.values())

    def encrypts(self) -> bool:
        """Return whether new files are encrypted."""
        return self.keys.active != NO_KEY

    @property
    def is_rotating(self) -> bool:
        return bool(self.in_use - {self.keys.active})

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        raised = {"encryption_key": self.lacks_key, "encryption_delayed": self.is_delayed}
        return [name for name, is_raised in raised.items() if is_raised]

    def status(self) -> dict[str, Any]:
        """Return the ids of the keys, as a JSON object."""
        return {"active": self.keys.active, "known": list(self.keys.by_id), "in_use": sorted(self.in_use)}

    def prepare(self, keys: MasterKeys) -> Callable[[], None]:
        """Check the keys of a reload, and return the function that puts them in force.

        :raises raftkv.errors.ConfigurationError: the node could not read its files with them.
        """
        if lost := self._lost_with(keys):
            problem = f"is missing or different in {keys.path}" if keys.path else "needs this setting"
            raise ConfigurationError(
                f"encryption.keyFile: files of this node are encrypted with the key {min(lost)}, which {problem}; "
                "keep it until in_use of /v1/status does not list it"
            )

        def apply() -> None:
            with self._lock:  # another thread may have begun a file since the check
                self.keys = replace(keys, by_id={**keys.by_id, **self._lost_with(keys)})
            self.lacks_key = False

        return apply

    def _lost_with(self, keys: MasterKeys) -> dict[str, bytes]:
        in_use = self.in_use
        return {name: key for name, key in self.keys.by_id.items() if name in in_use and keys.by_id.get(name) != key}
