"""Rebuilds the state of an earlier revision or time from a snapshot and archived log entries.

Archives of several nodes can be combined, because committed entries are equal on all nodes. If entries are missing or
damaged in all of them, the error contains the file: the node could not detect a gap in the resulting state.

A file is checked completely before its first entry is replayed. Entries must follow each other without gaps, and the
term of the previous entry must match at each transition between files: then the logs are equal up to that entry
(section 5.3). That holds only within one history, so the files of other histories are never used.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from heapq import heappop, heappush
from operator import itemgetter
from typing import ClassVar, Final

from raftkv.engine.commit_files import load_into_table
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.sealed_engine import SealedEngine, table_name
from raftkv.errors import ConfigurationError, CorruptData, StorageError
from raftkv.interfaces import IDisk
from raftkv.kvstore import Restorer, SnapshotError, Store
from raftkv.kvstore.commands import wall_time_ms
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, storage_errors
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.raft.messages import Entry, EntryKind
from raftkv.snapshot.history_marks import linked_marks
from raftkv.snapshot.log_archive import ArchiveInfo, ArchiveReader, is_archive_name, names_from, parse_name
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader, open_reader

_SNAPSHOT_NAME: Final = re.compile(r"\d{20}-\d{20}\.snapshot", re.ASCII)

_CLOCK_TOLERANCE_MS: Final = 2000  # the clocks of two leaders always differ a little
_LOST_AND_FOUND: Final = "lost+found"  # exists at the root of a file system, and may not be readable

Progress = Callable[[str, int, int], None]  #: called with the current step, its progress and its total
Bases = Sequence[tuple[SnapshotInfo, "StoredFile"]]  #: snapshots in the archives


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredFile:
    """A file on a disk, and the keys to read it with.

    :ivar size_bytes: of a snapshot that is followed by padding; otherwise 0.
    """

    disk: IDisk
    file: str
    keyring: Keyring = NO_KEYS
    size_bytes: int = 0

    @property
    def path(self) -> str:
        return f"{self.disk.root}/{self.file}"

    @property
    def folder(self) -> str:
        """The path without the name."""
        return self.path.rpartition("/")[0]

    @property
    def name(self) -> str:
        """The name without the folder."""
        return self.file.rpartition("/")[2]

    def open_snapshot(self) -> SnapshotReader:
        """Open it as a snapshot.

        :raises raftkv.errors.StorageError: it is not a snapshot, or cannot be read.
        """
        return open_reader(partial(SnapshotReader, size_bytes=self.size_bytes), self.disk, self.file, self.keyring)

    def open_entries(self) -> ArchiveReader:
        """Open it as an archive file.

        :raises raftkv.errors.StorageError: it is not an archive file, or cannot be read.
        """
        return open_reader(ArchiveReader, self.disk, self.file, self.keyring)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayTarget:
    """Where the replay ends; by default at the last entry.

    :ivar revision: the revision of the resulting state.
    :ivar time_ms: Unix time in milliseconds; entries that the leader created later are excluded.
    """

    revision: int | None = None
    time_ms: int | None = None


@dataclass(slots=True, kw_only=True)
class RebuiltState:
    """A state and its sources.

    :ivar cluster_id: of the original cluster.
    :ivar term: of the last included entry.
    :ivar base: path of the snapshot; empty if there was none.
    :ivar replayed: number of replayed entries.
    :ivar last_time_ms: when the leader created the last replayed entry with commands; ``None`` if there was none.
    """

    store: Store
    cluster_id: str
    term: int
    base: str = ""
    replayed: int = 0
    last_time_ms: int | None = None
    keeps_holders: ClassVar[bool] = False  #: whether clients keep their leases in the new cluster


def find(
    disks: Sequence[IDisk],
    is_wanted: Callable[[str], object],
    keyring: Keyring = NO_KEYS,
    select: Callable[[list[str]], list[str]] = list,
) -> list[StoredFile]:
    """Return the files on these disks, in any folder, whose names match.

    :param select: chooses among the matching names of one folder.
    :raises raftkv.errors.StorageError: a folder does not exist or cannot be read.
    """
    found: list[StoredFile] = []
    for disk in disks:
        if not disk.exists(""):
            raise StorageError("open", disk.root, "no such directory")
        folders = [""]
        while folders:
            folder = folders.pop()
            with storage_errors("read", f"{disk.root}/{folder}"):
                try:
                    names = disk.names(folder)
                except NotADirectoryError:
                    continue
            prefix = f"{folder}/" if folder else ""
            wanted = []
            for name in names:
                if is_wanted(name):
                    wanted.append(name)
                elif name != _LOST_AND_FOUND and not name.endswith(TEMPORARY_SUFFIX):
                    folders.append(prefix + name)
            found += [StoredFile(disk=disk, file=prefix + name, keyring=keyring) for name in select(wanted)]
    return found


class ArchivedLog:
    """The entries of one history in a set of archive files.

    :param places: the files.
    :param bases: the snapshots in the archives.
    :param backup: chooses the history; without it, all files must belong to the same one.
    :ivar last_index: the highest index in any file.
    :raises raftkv.errors.ConfigurationError: the files belong to several clusters or histories, or to another one.
    :raises raftkv.errors.CorruptData: only damaged files can belong to this one.
    """

    def __init__(self, places: Sequence[StoredFile], bases: Bases, backup: SnapshotInfo | None = None) -> None:
        self._files: list[tuple[ArchiveInfo, StoredFile]] = []
        self._damage: list[tuple[tuple[int, int], CorruptData]] = []
        self._soundness: dict[str, bool] = {}  # by path, of the files that were read completely
        for place in places:
            try:
                reader = place.open_entries()
            except CorruptData as error:
                first, last, _digest = parse_name(place.name) or (0, 0, "")
                self._damage.append(((first, last), error))
                continue
            reader.close()
            self._files.append((reader.info, place))
        ids = {info.head.cluster_id for info, _place in self._files} | {info.cluster_id for info, _place in bases}
        if backup is None and len(ids) > 1:
            raise ConfigurationError(
                f"the archive contains several clusters ({', '.join(sorted(ids))}); choose the folder of one"
            )
        cluster_id = self.cluster_id = min(ids, default="") if backup is None else backup.cluster_id
        self._files = [found for found in self._files if found[0].head.cluster_id == cluster_id]
        self._keep_one_history(bases, backup)
        if not self._files and not bases:
            if self._damage:
                raise _without_copy(min(self._damage, key=itemgetter(0))[1], "its entries")
            others = f"; it contains {', '.join(sorted(ids))}" if ids else ""
            raise ConfigurationError(f"the archive contains no entries of cluster {cluster_id or '(any)'}{others}")
        self.last_index = max((info.last_index for info, _place in self._files), default=0)

    def _keep_one_history(self, bases: Bases, backup: SnapshotInfo | None) -> None:
        """Leave out the files of other histories than the backup's; refuse them if the choice would be a guess."""
        files = [(info.head.marks, place) for info, place in self._files]
        files += [(info.head.marks, place) for info, place in bases]
        marked = [(marks, place) for marks, place in files if marks]
        chosen = backup.head.marks if backup is not None else frozenset()
        if not marked:
            return
        own = linked_marks(chosen or marked[0][0], (marks for marks, _place in marked))
        others = [place for marks, place in marked if not marks <= own]
        if not others:
            return
        # A file without marks may belong to either history.
        if not chosen or len(marked) < len(files) or len(others) == len(files):
            folders = ", ".join(sorted({place.folder for place in others}))
            raise ConfigurationError(
                f"the files in {folders} are from another history than "
                f"{'the backup' if chosen else f'those in {marked[0][1].folder}'}, since the cluster was founded or "
                "restored again; move the folders of the unwanted history out of the archive"
            )
        self._files = [found for found in self._files if found[0].head.marks <= own]

    @property
    def reaches_back(self) -> bool:
        """Whether there is a file that starts with entry 1, possibly damaged."""
        firsts = {info.first_index for info, _place in self._files} | {first for (first, _), _error in self._damage}
        return 1 in firsts

    def time_at(self, index: int) -> int | None:
        """Return when the leader created an entry, in Unix milliseconds; ``None`` if it is unknown.

        :raises raftkv.errors.CorruptData: the entry is damaged in all files that have it.
        """
        errors = []
        for info, place in self._files:
            if info.first_index <= index <= info.last_index:
                with closing(place.open_entries()) as reader:
                    try:
                        entry = next(entry for _offset, entry in reader.entries() if entry.index == index)
                    except CorruptData as error:
                        errors.append(error)
                        continue
                return _time_of(entry, place.path, 0) if entry.kind is EntryKind.COMMANDS else None
        if errors:
            raise _without_copy(errors[0], f"entry {index}")
        return None

    def last_time(self) -> int | None:
        """Return when the leader created the last entry with commands in a valid file; ``None`` if there is none."""
        for info, place in sorted(self._files, key=lambda found: found[0].last_index, reverse=True):
            if self._is_sound(info, place):
                with closing(place.open_entries()) as reader:
                    last = deque((each for each in reader.entries() if each[1].kind is EntryKind.COMMANDS), maxlen=1)
                for offset, entry in last:
                    return _time_of(entry, place.path, offset)
        return None

    def entries_after(self, index: int, term: int) -> Iterator[tuple[StoredFile, int, Entry]]:
        """Yield the entries after one with this index and term, each with its file and offset.

        :raises raftkv.errors.CorruptData: entries are missing or damaged, or belong to a different log.
        """
        for info, place in self._files_after(index):
            if info.first_index == index + 1:
                self._check_chain(place, 0, index, known=term, found=info.head.previous_term)
            reader = place.open_entries()
            try:
                for offset, entry in reader.entries():
                    if entry.index == index:
                        self._check_chain(place, offset, index, known=term, found=entry.term)
                    elif entry.index > index:
                        index, term = entry.index, entry.term
                        yield place, offset, entry
            finally:
                reader.close()

    def _files_after(self, index: int) -> Iterator[tuple[ArchiveInfo, StoredFile]]:
        """Yield valid files to the end of the log: each has the next entry, and of those the highest last index."""
        wanted = index + 1
        later = deque(sorted((info.first_index, number) for number, (info, _place) in enumerate(self._files)))
        begun: list[tuple[int, int]] = []  # a heap, with the highest last index on top
        while True:
            while later and later[0][0] <= wanted:
                _first, number = later.popleft()
                heappush(begun, (-self._files[number][0].last_index, number))
            if not begun:
                break
            info, place = self._files[heappop(begun)[1]]
            if wanted <= info.last_index and self._is_sound(info, place):
                yield info, place
                wanted = info.last_index + 1
        for (first, last), error in sorted(self._damage, key=itemgetter(0)):
            # After a gap, the name of a damaged file may be the only sign of later entries.
            if wanted <= last and (first <= wanted or not later):
                raise _without_copy(error, f"entry {wanted}")
        if later:
            info, place = self._files[later[0][1]]
            raise CorruptData(
                place.path,
                0,
                f"entries {wanted} to {info.first_index - 1} are missing: this file begins after them, and no other "
                "file contains them",
            )

    def _is_sound(self, info: ArchiveInfo, place: StoredFile) -> bool:
        if place.path not in self._soundness:
            with closing(place.open_entries()) as reader:
                try:
                    for _ in reader.entries():
                        pass
                except CorruptData as error:
                    self._damage.append(((info.first_index, info.last_index), error))
                    self._soundness[place.path] = False
        return self._soundness.setdefault(place.path, True)

    def _check_chain(self, place: StoredFile, offset: int, index: int, *, known: int, found: int) -> None:
        if known != found:
            raise CorruptData(
                place.path, offset, f"entry {index} has term {found} here, but term {known} in the previous file"
            )


def rebuild_state(
    *,
    base: StoredFile | None,
    archives: Sequence[IDisk],
    target: ReplayTarget,
    progress: Progress,
    keyring: Keyring = NO_KEYS,
    engine: StorageEngine | None = None,
) -> RebuiltState:
    """Rebuild an earlier state.

    :param base: the snapshot to start with; ``None`` to choose one from the archives, or to start with entry 1.
    :param archives: with the entries; empty to restore only the snapshot.
    :param target: where to stop.
    :param progress: called repeatedly.
    :param keyring: for the files in the archives.
    :param engine: holds the records of the snapshot; ``None`` to load them into memory.
    :raises raftkv.errors.ConfigurationError: the archives do not contain the target, or a key is missing or wrong.
    :raises raftkv.errors.CorruptData: entries are missing or damaged.
    """
    if not archives:
        if base is None:
            raise ConfigurationError("neither a snapshot nor an archive was given")
        return _load(base, progress, engine)
    backup: SnapshotInfo | None = None
    base_index = 0
    if base is not None:
        reader = base.open_snapshot()
        reader.close()
        backup, base_index = reader.info, reader.info.meta.index
    bases = find_bases(archives, keyring) if base is None else []
    # The backup's own entry shows its time. If the backup is newer than a folder, its last file shows its cluster.
    entries = find(archives, is_archive_name, keyring, partial(names_from, base_index))
    log = ArchivedLog(entries, bases, backup)
    if base is None:
        base = _choose_base(bases, log, target)
    rebuilt = (
        _load(base, progress, engine)
        if base is not None
        else RebuiltState(store=Store(), cluster_id=log.cluster_id, term=0)
    )
    _refuse_later(rebuilt, log, target)
    doubtful = None if target.time_ms is None else _doubtful_ends(rebuilt, log, target.time_ms, progress)
    if doubtful is not None:
        revisions = []
        for index in doubtful:
            _replay(rebuilt, log, ReplayTarget(), progress, last_index=index)
            revisions.append(rebuilt.store.revision)
        raise ConfigurationError(
            "the leader's clock has jumped around the requested time, so the state of that time may be revision "
            f"{revisions[0]} or {revisions[1]}, or one in between; choose one with --to-revision"
        )
    _replay(rebuilt, log, target, progress)
    if target.revision is not None and rebuilt.store.revision != target.revision:
        raise ConfigurationError(
            f"revision {target.revision} is not in the archive: it ends with entry {rebuilt.store.applied_index}, "
            f"revision {rebuilt.store.revision}"
        )
    return rebuilt


def read_snapshot(
    place: StoredFile, progress: Progress, engine: StorageEngine | None = None, restorer: Restorer | None = None
) -> tuple[SnapshotInfo, Store]:
    """Load a complete snapshot file, into memory or into an empty engine.

    :param restorer: a new one that keeps less than the whole state in memory.
    :raises raftkv.errors.CorruptData: it is damaged.
    """
    reader = place.open_snapshot()

    def report(chunks: int) -> None:
        progress("reading the snapshot", chunks, reader.info.chunks)

    try:
        if engine is None:
            with closing(reader):
                restorer = restorer or Restorer()
                for number, chunk in enumerate(reader.chunks(), 1):
                    restorer.feed(chunk)
                    report(number)
            store = restorer.finish()
        else:
            table = table_name("snapshot", place.keyring.new_cipher().label)
            store, _, _ = load_into_table(table, SealedEngine(engine, place.keyring), reader, report)
    except SnapshotError as error:
        raise CorruptData(place.path, 0, str(error)) from error
    if store.applied_index != reader.info.meta.index:
        raise CorruptData(
            place.path,
            0,
            f"the state is of entry {store.applied_index}, but the head says {reader.info.meta.index}",
        )
    return reader.info, store


def _load(place: StoredFile, progress: Progress, engine: StorageEngine | None) -> RebuiltState:
    info, store = read_snapshot(place, progress, engine)
    return RebuiltState(store=store, cluster_id=info.cluster_id, term=info.meta.term, base=place.path)


def find_bases(archives: Sequence[IDisk], keyring: Keyring) -> list[tuple[SnapshotInfo, StoredFile]]:
    """Return the readable snapshots in the archives; only head and tail are checked."""
    found: list[tuple[SnapshotInfo, StoredFile]] = []
    for place in find(archives, _SNAPSHOT_NAME.fullmatch, keyring):
        try:
            reader = place.open_snapshot()
        except CorruptData:
            continue  # use another one; if there is none, the missing entries are reported
        reader.close()
        found.append((reader.info, place))
    return found


def sound_copy(chosen: SnapshotInfo, bases: Bases) -> StoredFile:
    """Return an undamaged snapshot of the same entry as one of the bases.

    An older one is no substitute: the entries after it may end earlier, and nothing would show the loss.

    :raises raftkv.errors.CorruptData: all are damaged.
    """
    errors = []
    for info, place in bases:
        if (info.cluster_id, info.meta.index) == (chosen.cluster_id, chosen.meta.index):
            with closing(place.open_snapshot()) as reader:
                try:
                    reader.verify()
                    return place
                except CorruptData as error:
                    errors.append(error)
    raise _without_copy(errors[0], "this snapshot")


def _without_copy(error: CorruptData, what: str) -> CorruptData:
    problem = f"{error.reason.partition(': ')[2]}, and the archive has no valid copy of {what}"
    advice = "move this file away to try without it, which may lose writes, or choose an earlier time or revision"
    return CorruptData(error.path, error.offset, f"{problem}; {advice}")


def _choose_base(bases: Bases, log: ArchivedLog, target: ReplayTarget) -> StoredFile | None:
    """Return the latest snapshot before the target; ``None`` to start with entry 1."""
    fitting = [
        info
        for info, _place in bases
        if info.cluster_id == log.cluster_id and _is_before(info.meta.index, info.revision, log, target)
    ]
    if not fitting and not log.reaches_back:
        raise ConfigurationError(
            "the archive does not begin with entry 1, and contains no snapshot from before the requested time or "
            "revision; choose a snapshot"
        )
    return sound_copy(max(fitting, key=lambda info: info.meta.index), bases) if fitting else None


def _is_before(index: int, revision: int, log: ArchivedLog, target: ReplayTarget) -> bool:
    if target.revision is not None:
        return revision <= target.revision
    if target.time_ms is not None:
        made_ms = log.time_at(index)
        return made_ms is not None and made_ms <= target.time_ms
    return True


def _refuse_later(rebuilt: RebuiltState, log: ArchivedLog, target: ReplayTarget) -> None:
    """Refuse a snapshot that is later than the target."""
    if target.revision is not None and rebuilt.store.revision > target.revision:
        raise ConfigurationError(
            f"{rebuilt.base} has revision {rebuilt.store.revision}, later than {target.revision}; use an older one"
        )
    if target.time_ms is not None and rebuilt.base:
        made_ms = log.time_at(rebuilt.store.applied_index)
        if made_ms is not None and made_ms > target.time_ms:
            raise ConfigurationError(f"{rebuilt.base} is from a later time; use an older one")


def _doubtful_ends(rebuilt: RebuiltState, log: ArchivedLog, time_ms: int, progress: Progress) -> tuple[int, int] | None:
    """Return the first and the last index at which the log may have ended at a time; ``None`` if that is clear.

    If the times of the entries go back, either the earlier or the later ones are wrong, and nothing shows which.
    """
    first = last = rebuilt.store.applied_index
    latest_ms = stop_ms = 0  # of the entries before the first one that is too late, and of that one
    is_back = False
    with suppress(CorruptData):  # the replay reports it if it needs these entries
        for place, offset, entry in log.entries_after(first, rebuilt.term):
            if entry.index % 1024 == 0:
                progress("checking the times in the archive", entry.index, log.last_index)
            if entry.kind is not EntryKind.COMMANDS:
                continue
            made_ms = _time_of(entry, place.path, offset)
            if not stop_ms and made_ms <= time_ms:
                last, latest_ms = entry.index, max(latest_ms, made_ms)
                if made_ms >= latest_ms - _CLOCK_TOLERANCE_MS:
                    first = last
            elif not stop_ms:
                stop_ms = made_ms
            elif made_ms < stop_ms - _CLOCK_TOLERANCE_MS:
                if made_ms <= time_ms:
                    last = entry.index
                elif not is_back:
                    last = entry.index - 1
                is_back = True
    return None if first == last else (first, last)


def _replay(
    rebuilt: RebuiltState, log: ArchivedLog, target: ReplayTarget, progress: Progress, last_index: int | None = None
) -> None:
    store = rebuilt.store
    is_time_confirmed = target.time_ms is None or not rebuilt.base
    if target.revision is not None and store.revision >= target.revision:
        return
    for place, offset, entry in log.entries_after(store.applied_index, rebuilt.term):
        if last_index is not None and entry.index > last_index:
            break
        if entry.kind is EntryKind.COMMANDS:
            made_ms = _time_of(entry, place.path, offset)
            if target.time_ms is not None and made_ms > target.time_ms:
                break
            is_time_confirmed = True
            rebuilt.last_time_ms = made_ms
            if target.revision is None:
                store.apply(entry.index, entry.payload, is_awaited=False)
            else:
                _apply_part(store, entry, target.revision)
        else:
            store.skip(entry.index)
        rebuilt.term = entry.term
        rebuilt.replayed += 1
        if entry.index % 1024 == 0:
            progress("replaying the archive", entry.index, log.last_index)
        if target.revision is not None and store.revision >= target.revision:
            break
    else:
        if target.time_ms is not None:
            _refuse_unreached(log, target.time_ms, rebuilt)
    if not is_time_confirmed and log.time_at(store.applied_index) is None:
        raise ConfigurationError(
            f"{rebuilt.base} may be from a later time, which the archive does not show; use an older one"
        )


def _refuse_unreached(log: ArchivedLog, time_ms: int, rebuilt: RebuiltState) -> None:
    """Refuse a time after the last entry: an idle cluster cannot be distinguished from missing files."""
    last_ms = rebuilt.last_time_ms or log.last_time()
    if last_ms is None or last_ms < time_ms:
        end = "has no later entry" if last_ms is None else f"ends at {iso_time(last_ms)}"
        raise ConfigurationError(
            f"the archive does not reach the requested time: it {end}, so later writes may be missing; archive them, "
            f"or omit --to-time to restore revision {rebuilt.store.revision}, the last that is available"
        )


def iso_time(milliseconds: int) -> str:
    """Return a Unix time as ``--to-time`` accepts it."""
    return datetime.fromtimestamp(milliseconds / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _apply_part(store: Store, entry: Entry, revision: int) -> None:
    before = store.revision
    store.apply_up_to(entry.index, entry.payload, revision)
    if store.revision > revision:
        raise ConfigurationError(
            f"revision {revision} is within one command, which led from revision {before} to {store.revision}; choose "
            "one of these"
        )


def _time_of(entry: Entry, path: str, offset: int) -> int:
    try:
        return wall_time_ms(entry.payload)
    except ValueError as error:
        raise CorruptData(path, offset, f"entry {entry.index} cannot be read: {error}") from error
