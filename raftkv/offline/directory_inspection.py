"""Reports the content of a stopped node's data directory, and its damage. Only reads."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from raftkv.engine.commit_files import check_table, read_commit
from raftkv.engine.engine_directory import load_engine
from raftkv.engine.sealed_engine import SealedEngine
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.offline.archive_replay import Progress
from raftkv.offline.backup_file import check_snapshot
from raftkv.persistence.data_directory import COMMIT_FOLDER, Meta, load_existing_meta
from raftkv.persistence.file_access import read_whole
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.persistence.hard_state import HARD_STATE_FILE, HardStateSlot, newest_slot
from raftkv.persistence.log_record import LogRecord, RecordFlag, RecordType
from raftkv.persistence.log_survey import Survey, Visit, survey_log
from raftkv.raft.messages import EntryKind
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo


@dataclass(kw_only=True)
class DirectoryReport:
    """The content of a data directory.

    :ivar snapshots: the valid ones, and the commits of a storage engine, whose names include their folder.
    :ivar damage: one sentence for each problem outside of the log's records.
    """

    meta: Meta
    hard_state: HardStateSlot | None
    survey: Survey
    snapshots: Sequence[SnapshotInfo]
    damage: list[str] = field(default_factory=list)

    @property
    def is_sound(self) -> bool:
        """Whether the node would start without a repair."""
        return not self.damage and not self.survey.gaps

    def missing(self) -> list[tuple[int, int]]:
        """Return the ranges of missing entries after the snapshot, as first and last index."""
        covered = self._covered_index()
        ranges: list[tuple[int, int]] = []
        for slot in self.survey.log.slots:
            if slot.index <= covered or slot.is_readable:
                continue
            if ranges and ranges[-1][1] == slot.index - 1:
                ranges[-1] = (ranges[-1][0], slot.index)
            else:
                ranges.append((slot.index, slot.index))
        return ranges

    def doubt(self) -> int:
        """Return the index of the last entry whose predecessors are unknown; 0 if there is none after the snapshot.

        See :mod:`raftkv.persistence.surveyed_log`.
        """
        seam = max(self.survey.log.unconfirmed, default=0)
        return seam if seam > self._covered_index() + 1 else 0

    def _covered_index(self) -> int:
        return max((info.meta.index for info in self.snapshots), default=0)


def inspect(disk: IDisk, keyring: Keyring = NO_KEYS, progress: Progress = lambda *_: None) -> DirectoryReport:
    """Read a data directory.

    :raises raftkv.errors.ConfigurationError: it is not a data directory, or needs another version or key.
    :raises raftkv.errors.StorageError: the file ``meta`` cannot be read.
    """
    meta = load_existing_meta(disk)
    unreadable: list[str] = []

    def note(error: CorruptData) -> None:
        unreadable.append(f"{error.path}: {error.reason}")

    hard_state = newest_slot(read_whole(disk, HARD_STATE_FILE)) if disk.exists(HARD_STATE_FILE) else None
    directory = SnapshotDirectory(disk, cluster_id=meta.cluster_id, unreadable=note, keyring=keyring)
    snapshots = []
    for info in directory.list():
        try:
            check_snapshot(disk, info, keyring, progress)
        except CorruptData as error:
            note(error)
        else:
            snapshots.append(info)
    commits = directory.beside(COMMIT_FOLDER)
    for info in commits.list():
        if _checks_out(commits, info, note):
            _check_table(disk, meta.engine, info, keyring, note)
            snapshots.append(replace(info, name=f"{COMMIT_FOLDER}/{info.name}"))
    survey = survey_log(disk, meta.log_identity, keyring=keyring)
    findings = DirectoryReport(meta=meta, hard_state=hard_state, survey=survey, snapshots=snapshots)
    findings.damage += unreadable
    if hard_state is None:
        findings.damage.append(f"{disk.root}/{HARD_STATE_FILE}: no copy is valid, so the node's vote is unknown")
    elif hard_state.log_batch > findings.survey.last_batch:
        findings.damage.append(
            f"the log ends with batch {findings.survey.last_batch}, but batch {hard_state.log_batch} had been written: "
            "its end is lost"
        )
    covered = max((info.meta.index for info in snapshots), default=0)
    if findings.survey.log.base_index > covered:
        findings.damage.append(
            f"the log begins after entry {findings.survey.log.base_index}, but the newest readable snapshot ends at "
            f"entry {covered}"
        )
    return findings


def records(disk: IDisk, visit: Visit, keyring: Keyring = NO_KEYS) -> Survey:
    """Read only the log, and call ``visit`` with each of its records.

    :raises raftkv.errors.ConfigurationError: as for :func:`inspect`; likewise :exc:`raftkv.errors.StorageError`.
    """
    return survey_log(disk, load_existing_meta(disk).log_identity, visit, keyring=keyring)


def _checks_out(directory: SnapshotDirectory, info: SnapshotInfo, note: Callable[[CorruptData], None]) -> bool:
    try:
        reader = directory.open(info)
        try:
            reader.verify()
        finally:
            reader.close()
    except CorruptData as error:
        note(error)
        return False
    return True


def _check_table(
    disk: IDisk, engine: str, commit: SnapshotInfo, keyring: Keyring, note: Callable[[CorruptData], None]
) -> None:
    try:
        job = partial(check_table, read_commit(disk, commit, keyring))
        SealedEngine(load_engine(engine, disk.root), keyring).run(job)
    except CorruptData as error:
        note(error)


def facts(findings: DirectoryReport) -> dict[str, Any]:
    """Return a report as a JSON object."""
    meta, survey, log = findings.meta, findings.survey, findings.survey.log
    slot = findings.hard_state
    return {
        "node_id": meta.node_id,
        "cluster_id": meta.cluster_id,
        "incarnation": meta.incarnation,
        "sound": findings.is_sound,
        "hard_state": slot
        and {"term": slot.hard_state.term, "voted_for": slot.hard_state.voted_for, "log_batch": slot.log_batch},
        "first_index": log.base_index + 1,
        "last_index": log.last_index,
        "last_term": log.term_at(log.last_index),
        "last_batch": survey.last_batch,
        "lost_term": survey.lost_term,
        "end_lost": survey.end_lost,
        "segments": [
            {
                "file": each.file,
                "first_index": each.first_index,
                "last_index": each.last_index,
                "first_term": each.first_term,
                "last_term": each.last_term,
                "records": each.records,
                "batches": each.batches,
                "used_bytes": each.used_bytes,
                "size_bytes": each.size_bytes,
                "torn_bytes": each.torn_bytes,
            }
            for each in survey.segments
        ],
        "void_segments": survey.void,
        "snapshots": [
            {
                "file": info.name,
                "index": info.meta.index,
                "term": info.meta.term,
                "revision": info.revision,
                "size_bytes": info.size_bytes,
            }
            for info in findings.snapshots
        ],
        "damage": [
            *({"path": gap.path, "start": gap.start, "stop": gap.stop, "reason": gap.reason} for gap in survey.gaps),
            *({"reason": what} for what in findings.damage),
        ],
        "missing": [list(each) for each in findings.missing()],
        "in_doubt_before": findings.doubt(),
    }


def record_facts(file: str, record: LogRecord, is_readable: bool) -> dict[str, Any]:
    """Return a record as a JSON object; the parameters are those of a visit."""
    is_entry = record.type == RecordType.ENTRY
    kinds = {int(kind): kind.name.lower() for kind in EntryKind}
    return {
        "segment": file,
        "offset": record.start,
        "batch": record.batch,
        "type": RecordType(record.type).name.lower() if record.type in list(RecordType) else str(record.type),
        "index": record.index,
        "term": record.term,
        "kind": kinds.get(record.kind, str(record.kind)) if is_entry else "",
        "payload_bytes": record.payload_end - record.payload_start,
        "ends_batch": bool(record.flags & RecordFlag.LAST),
        "damaged": not is_readable or record.is_mended,
    }
