"""Reads the audit trail from archives of the log, which reach further back than the history of a node.

The entries are replayed, since only the state shows which branch a transaction took and which keys a range had.
"""

from collections.abc import Iterator, Sequence

from raftkv.access.reads.audit_trail import AuditEntry, AuditQuery, entries_from
from raftkv.errors import ConfigurationError
from raftkv.interfaces import IDisk
from raftkv.kvstore import Store
from raftkv.offline.archive_replay import ArchivedLog, Progress, find, find_bases, read_snapshot, sound_copy
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.raft.messages import EntryKind
from raftkv.snapshot.log_archive import is_archive_name


def archived_entries(
    archives: Sequence[IDisk], query: AuditQuery, progress: Progress, keyring: Keyring = NO_KEYS
) -> Iterator[AuditEntry]:
    """Yield the entries of the audit trail that a query selects, the oldest first.

    The replay begins at the last snapshot before ``from_revision``, or else as early as possible.

    :raises raftkv.errors.ConfigurationError: the archives are empty, or have no state to begin with.
    :raises raftkv.errors.StorageError: entries are missing, damaged or unreadable.
    """
    bases = sorted(find_bases(archives, keyring), key=lambda base: base[0].meta.index)
    log = ArchivedLog(find(archives, is_archive_name, keyring), bases)
    earlier = [info for info, _place in bases if info.revision < query.from_revision]
    store, term = Store(), 0
    if earlier or not log.reaches_back:
        if not bases:
            raise ConfigurationError("the archive does not begin with entry 1, and contains no snapshot")
        info, store = read_snapshot(sound_copy(earlier[-1] if earlier else bases[0][0], bases), progress)
        term = info.meta.term
        yield from filter(query.selects, entries_from(store, (query.from_revision, 0, 0)))
    for _, _, entry in log.entries_after(store.applied_index, term):
        if entry.kind is EntryKind.COMMANDS:
            # Command by command, since a later one in the same entry may compact the history.
            position = _end_of(store)
            for _ in store.apply_by_command(entry.index, entry.payload):
                yield from filter(query.selects, entries_from(store, position))
                position = _end_of(store)
        else:
            store.skip(entry.index)
        if entry.index % 1024 == 0:
            progress("reading the archive", entry.index, log.last_index)


def _end_of(store: Store) -> tuple[int, int, int]:
    """Return the position after the audit trail of a store."""
    return (store.revision, 1, store.accounts.last_change + 1)
