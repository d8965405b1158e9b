"""The engine's part of a data directory: finds the newest state, and changes the engine by way of a snapshot.

``meta`` has the engine's format version from before the first commit until the last one is removed, so that programs
without that engine refuse the directory. A change that a crash interrupts is repeated by the next start.
"""

import sys
import time
from collections.abc import Iterable
from functools import partial
from typing import Final

from raftkv.engine.commit_files import export_snapshot, read_commit, temporary_file
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.job_process import write_probes
from raftkv.engine.sealed_engine import SealedEngine, table_key_id
from raftkv.errors import ConfigurationError, CorruptData, NoRoom, SnapshotFailed, StorageError
from raftkv.interfaces import IDisk
from raftkv.kvstore import Restorer, SnapshotError
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL
from raftkv.persistence.data_directory import (
    COMMIT_FOLDER,
    ENGINE_FOLDER,
    SNAPSHOT_FOLDER,
    Meta,
    load_existing_meta,
    store_meta,
)
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.own_files import STATE_FILES, TABLES, own_names
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, discard
from raftkv.snapshot.snapshot_format import decode_head

_PROBES: Final = ("probe-1", "probe-2")
_PROBE_SECONDS: Final = 60.0


def load_engine(name: str, root: str, **limits: int) -> StorageEngine:
    """Return the engine ``rocksdb`` or ``lmdb`` for a data directory.

    :param limits: of RocksDB's cache and files; LMDB has one file, which the operating system caches.
    :raises raftkv.errors.ConfigurationError: its package, which is optional, cannot be imported.
    """
    try:
        if name == "lmdb":
            from raftkv.engine.lmdb_engine import LmdbEngine

            return LmdbEngine(root)
        from raftkv.engine.rocksdb_engine import RocksEngine
    except ImportError as error:
        package = "rocksdict" if name == "rocksdb" else name
        advice = f"If it is missing: pip install 'raftkv[{name}]'"
        if name == "rocksdb" and sys.version_info >= (3, 15):
            advice = "It has no wheels for Python 3.15. Use a bundle, the image, or Python 3.14 with 'raftkv[rocksdb]'"
        raise ConfigurationError(
            f"raft.engine: {name} needs the package {package}, which cannot be imported: {error}. {advice}"
        ) from error
    return RocksEngine(root, **limits)


def check_host(engine: StorageEngine) -> None:
    """Try what each commit needs: a child process, locks, mapped files and hard links. The directory must be locked.

    :raises raftkv.errors.ConfigurationError: one of them fails, other than for lack of disk space.
    """
    end = time.monotonic() + _PROBE_SECONDS

    def remove_probes() -> None:
        for name in _PROBES:
            engine.remove(name)

    try:
        with storage_errors("create", f"{engine.disk.root}/{ENGINE_FOLDER}"):
            engine.disk.make_folder(ENGINE_FOLDER)
        remove_probes()  # of a start that was killed
        engine.run(partial(write_probes, list(_PROBES)), lambda: time.monotonic() > end)
    except NoRoom:
        pass  # a node with a full disk has to start, so that keys can be deleted
    except (SnapshotFailed, StorageError) as error:
        raise ConfigurationError(
            f"raft.engine: a trial commit has failed: {error}; expected that {sys.executable or 'Python'} can run as a "
            "child process, and a local file system with hard links"
        ) from error
    finally:
        remove_probes()


class SavedStates:
    """The snapshots and the commits of a data directory; a node without an engine has no commits."""

    def __init__(self, disk: IDisk, snapshots: SnapshotDirectory) -> None:
        self._disk = disk
        self.keyring = snapshots.keyring
        self.snapshots = snapshots
        self.commits = snapshots.beside(COMMIT_FOLDER)
        self.newest_folder = snapshots  #: of the last result of :meth:`newest`

    def newest(self) -> SnapshotInfo | None:
        """Return the newest valid commit, or a newer snapshot. Older snapshots are not verified, which takes long."""
        commit, snapshot = self.commits.newest(), None
        if commit is None or any(info.name > commit.name for info in self.snapshots.list()):
            snapshot = self.snapshots.newest()
        is_commit = commit is not None and (snapshot is None or snapshot.name <= commit.name)
        self.newest_folder = self.commits if is_commit else self.snapshots
        return commit if is_commit else snapshot

    def newest_meta(self) -> SnapshotMeta | None:
        """Return index, term and configuration of :meth:`newest`."""
        info = self.newest()
        return None if info is None else info.meta

    def may_have_accounts(self, newest: SnapshotMeta) -> bool:
        """Return whether the result of :meth:`newest_meta` may have users."""
        reader, restorer = self.newest_folder.open_at(newest), Restorer()
        try:
            if decode_head(reader.head).is_without_users:
                return False
            restorer.feed(next(reader.chunks(), b""))  # for old data, only the level can show it
        except SnapshotError:
            return True  # the restore reports it
        finally:
            reader.close()
        return restorer.header is None or restorer.header.feature_level >= ACCOUNTS_LEVEL

    def unused_tables(self) -> list[str]:
        """Return the tables that no readable commit names.

        :raises raftkv.errors.KeyUnavailable: the key of a commit or of its table is missing or wrong.
        """
        used = set()
        for info in self.commits.list():
            try:
                used.add(read_commit(self._disk, info, self.keyring).table)
            except CorruptData:
                continue  # no start can use this commit, and a start reports it
        with storage_errors("read", f"{self._disk.root}/{ENGINE_FOLDER}"):
            return [name for name in own_names(self._disk, ENGINE_FOLDER, TABLES) if name not in used]

    def report_table_keys(self, of_jobs: Iterable[str] = ()) -> None:
        """Report the keys of all tables to the keyring, and those with which running jobs write."""
        with storage_errors("read", f"{self._disk.root}/{ENGINE_FOLDER}"):
            names = own_names(self._disk, ENGINE_FOLDER, TABLES)
        if self.keyring.tracks_files:  # a power loss must not restore a table or a temporary file with another key
            for folder in (ENGINE_FOLDER, COMMIT_FOLDER, SNAPSHOT_FOLDER):
                with storage_errors("fsync", f"{self._disk.root}/{folder}"):
                    self._disk.sync_folder(folder)
        self.keyring.report(ENGINE_FOLDER, [*map(table_key_id, names), *of_jobs])

    def remove_commits(self) -> None:
        """Remove all commits, but not their tables."""
        with storage_errors("remove", f"{self._disk.root}/{COMMIT_FOLDER}"):
            for name in own_names(self._disk, COMMIT_FOLDER, *STATE_FILES):
                discard(self._disk, f"{COMMIT_FOLDER}/{name}")
            self._disk.sync_folder(COMMIT_FOLDER)

    def begin_engine(self, meta: Meta, name: str) -> None:
        """Prepare the directory for commits; called at each start with an engine, after the end of another one.

        :raises raftkv.errors.KeyUnavailable: the key of a commit or of its table is missing or wrong.
        """
        with storage_errors("create", f"{self._disk.root}/{ENGINE_FOLDER}"):
            self._disk.make_folder(COMMIT_FOLDER)
            self._disk.make_folder(ENGINE_FOLDER)
            self._disk.sync_folder("")
        if meta.engine != name:
            store_meta(self._disk, meta.with_format(name, is_encrypted=meta.is_encrypted))
        self.commits.clean()
        if meta.is_encrypted:
            self.unused_tables()  # checks the keys while an error can still refuse the start
        self.report_table_keys()

    def end_engine(self, meta: Meta, engine: StorageEngine, job_name: str) -> Meta:
        """Replace the commits and their tables by a snapshot; return the new content of ``meta``."""
        self.begin_engine(meta, meta.engine)
        commit, snapshot = self.commits.newest(), self.snapshots.newest()
        if commit is not None and (snapshot is None or snapshot.name < commit.name):
            self.keyring.hold(SNAPSHOT_FOLDER)
            job = partial(export_snapshot, job_name, read_commit(self._disk, commit, self.keyring))
            written = SealedEngine(engine, self.keyring).run(job)
            self.snapshots.install(temporary_file(SNAPSHOT_FOLDER, job_name), written)
        elif commit is None and (damaged := own_names(self._disk, COMMIT_FOLDER, *STATE_FILES)):
            path = f"{self._disk.root}/{COMMIT_FOLDER}/{damaged[-1]}"
            raise CorruptData(path, 0, f"no commit is readable; start with raft.engine: {meta.engine} to repair it")
        self.remove_commits()
        for name in self.unused_tables():
            engine.remove(name)
        with storage_errors("fsync", f"{self._disk.root}/{ENGINE_FOLDER}"):
            self._disk.sync_folder(ENGINE_FOLDER)
        for folder in (COMMIT_FOLDER, ENGINE_FOLDER):
            self.keyring.report(folder, ())
        # The snapshot may be the first encrypted file.
        meta = meta.with_format("memory", is_encrypted=load_existing_meta(self._disk).is_encrypted)
        store_meta(self._disk, meta)
        return meta
