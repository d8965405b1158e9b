"""Violations of the rules of backups, of clusters made of them, and of archives."""

from tests.tools.mutants.mutant import Edit, Mutant

ARCHIVE = "raftkv/snapshot/log_archive.py"
ARCHIVING = "raftkv/server/snapshots/log_archiver.py"
BACKUPS = "raftkv/server/snapshots/snapshot_backups.py"
BACKUP_FILE = "raftkv/offline/backup_file.py"
BACKUP_FOLDER = "raftkv/offline/backup_folder.py"
ETCD_IMPORT = "raftkv/offline/etcd_import.py"
ETCD_SNAPSHOT = "raftkv/offline/etcd_snapshot.py"
EXPORT = "raftkv/cli/export_output.py"
FILES = "raftkv/snapshot/snapshot_directory.py"
MARKS = "raftkv/snapshot/history_marks.py"
MIRROR = "raftkv/cli/mirror/key_mirror.py"
ORIGIN = "raftkv/kvstore/origin.py"
REPLAY = "raftkv/offline/archive_replay.py"
RESTORATION = "raftkv/offline/backup_restore.py"
ROTA = "raftkv/server/snapshots/snapshot_schedule.py"
SNAPSHOTTER = "raftkv/server/snapshots/snapshotter.py"
STATES = "raftkv/server/snapshots/state_store.py"
STORE = "raftkv/kvstore/store.py"

AGED_TESTS = ("tests.unit.offline.test_aged_archive",)
ARCHIVING_TESTS = ("tests.unit.server.test_archiver",)
ANEW_TESTS = ("tests.unit.kvstore.test_new_cluster",)
BACKUP_TESTS = ("tests.unit.server.test_backups",)
COMMAND_TESTS = ("tests.unit.cli.test_snapshot",)
HISTORY_TESTS = ("tests.unit.offline.test_archive_histories",)
IMPORT_TESTS = ("tests.unit.cli.test_import",)
PACE_TESTS = ("tests.unit.server.test_snapshot_pace",)
RESTORING_TESTS = ("tests.unit.offline.test_backup_restore",)
ROTA_TESTS = ("tests.unit.server.test_snapshot_schedule",)

MUTANTS = (
    Mutant(
        name="partial-backup-counts",
        rule="The time of the last backup is that of a download to its end.",
        reference="our design",
        edits=(Edit(BACKUPS, "if offset < reader.info.size_bytes <= offset + len(data) and", "if"),),
        hints=BACKUP_TESTS,
    ),
    Mutant(
        name="closed-etcd-opened",
        rule="The snapshot of an etcd with authentication gives a closed cluster.",
        reference="our design",
        edits=(Edit(ETCD_IMPORT, "[set_open(False)] if source.is_closed else []", "[]"),),
        hints=("tests.unit.cli.test_etcd_backups",),
    ),
    Mutant(
        name="etcd-user-becomes-anonymous",
        rule="The roles of etcd's user named anonymous are not given to all clients.",
        reference="our design",
        edits=(Edit(ETCD_IMPORT, "if name == OPEN_ANONYMOUS.name:", "if False:"),),
        hints=("tests.unit.cli.test_etcd_backups",),
    ),
    Mutant(
        name="etcd-compacted-revision-forgotten",
        rule="The revision of etcd's snapshot includes deletions that were compacted.",
        reference="our design",
        edits=(Edit(ETCD_SNAPSHOT, 'in (b"finishedCompactRev", b"scheduledCompactRev"):', "in ():"),),
        hints=("tests.unit.offline.test_etcd_snapshot",),
    ),
    Mutant(
        name="backup-without-a-barrier",
        rule="A backup has everything that was acknowledged before the request.",
        reference="our design",
        edits=(Edit(BACKUPS, "        await self._until_readable(consistency)\n", ""),),
        hints=("tests.seeds.test_backup_simulation", *BACKUP_TESTS),
    ),
    Mutant(
        name="backup-of-a-wrong-state",
        rule="A node never sends a state that it knows to be wrong.",
        reference="our design",
        edits=(Edit(BACKUPS, "if reader is None or not self._may_give():", "if reader is None:"),),
        hints=BACKUP_TESTS,
    ),
    Mutant(
        name="damaged-snapshot-reported",
        rule="An existing snapshot is reported in place of a new one only after it has been verified.",
        reference="our design",
        edits=(Edit(STATES, "run(self.states.newest)", "run(lambda: self.states.list()[0])"),),
        hints=BACKUP_TESTS,
    ),
    Mutant(
        name="streamed-snapshot-pruned",
        rule="A snapshot that is being fetched is not removed.",
        reference="our design",
        edits=(
            Edit(FILES, "            self._pinned[reader.info.name] += 1\n", "            pass\n"),
            Edit(FILES, "        self._pinned[name] -= 1\n        if not self._pinned[name]:\n", "        if False:\n"),
        ),
        hints=BACKUP_TESTS,
    ),
    Mutant(
        name="snapshot-removed-during-a-download",
        rule="A snapshot remains until the last of several downloads has ended.",
        reference="our design",
        edits=(
            Edit(FILES, "        if not self._pinned[name]:\n            del", "        if True:\n            del"),
        ),
        hints=BACKUP_TESTS,
    ),
    Mutant(
        name="download-not-checked",
        rule="A backup file gets its name only if the received data is complete and correct.",
        reference="our design",
        edits=(
            Edit(
                BACKUP_FILE,
                "if (tail.digest.hex(), tail.digest) != (digest, self._digest.digest()):",
                "if tail.digest.hex() != digest:",
            ),
        ),
        hints=COMMAND_TESTS,
    ),
    Mutant(
        name="restored-revision-continues",
        rule="A restored cluster begins at a revision that the old one never had.",
        reference="B61",
        edits=(Edit(STORE, "revision=self.revision + margin", "revision=self.revision"),),
        hints=ANEW_TESTS,
    ),
    Mutant(
        name="old-revisions-not-compacted",
        rule="All revisions before the restore count as compacted.",
        reference="B61",
        edits=(
            Edit(
                "raftkv/kvstore/entry_execution.py",
                "        self.compact_revision = revision\n        self.revision_times = ",
                "        self.revision_times = ",
            ),
        ),
        hints=ANEW_TESTS,
    ),
    Mutant(
        name="lease-numbers-used-again",
        rule="No lease of a restored cluster has the number of one that the old cluster gave out after the backup.",
        reference="our design",
        edits=(
            Edit("raftkv/kvstore/entry_execution.py", "        self._leases_and_locks.last_number = last_number\n", ""),
        ),
        hints=ANEW_TESTS,
    ),
    Mutant(
        name="cluster-id-of-the-peers-alone",
        rule="Nodes that have restored different states are not one cluster.",
        reference="our design",
        edits=(Edit(RESTORATION, "{state}{token!r}\\n{peers}", "{token!r}\\n{peers}"),),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="token-ignored",
        rule="A token makes another cluster of the same backup.",
        reference="our design",
        edits=(Edit(RESTORATION, "{state}{token!r}\\n{peers}", "{state}{peers}"),),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="restored-over-data",
        rule="A backup is restored into an empty directory only.",
        reference="our design",
        edits=(
            Edit(
                RESTORATION,
                "    if names:\n        raise ConfigurationError(",
                "    if False:\n        raise ConfigurationError(",
            ),
        ),
        hints=(*RESTORING_TESTS, *COMMAND_TESTS),
    ),
    Mutant(
        name="meta-before-the-snapshot",
        rule="The identity file of a restored directory is written last.",
        reference="B44",
        edits=(
            Edit(
                RESTORATION,
                "        info = _write(disk, meta, replaces, rebuilt, settings.keyring)\n"
                "        meta = complete_directory(disk, meta, settings)\n",
                "        meta = complete_directory(disk, meta, settings)\n"
                "        info = _write(disk, meta, replaces, rebuilt, settings.keyring)\n",
            ),
        ),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="gap-replayed-over",
        rule="A replay refuses entries that are missing.",
        reference="our design",
        edits=(Edit(REPLAY, "        if later:\n", "        if False:\n"),),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="damage-replayed-over",
        rule="A replay refuses a damaged file that nothing replaces.",
        reference="our design",
        edits=(
            Edit(
                REPLAY,
                "(first <= wanted or not later):\n                raise ",
                "(first <= wanted or not later):\n                return ",
            ),
        ),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="damage-hides-a-gap",
        rule="A damaged last file shows that entries are missing before it.",
        reference="our design",
        edits=(Edit(REPLAY, "(first <= wanted or not later)", "first <= wanted"),),
        hints=AGED_TESTS,
    ),
    Mutant(
        name="terms-not-chained",
        rule="A replay refuses entries of another history.",
        reference="section 5.3",
        edits=(Edit(REPLAY, "        if known != found:\n", "        if False:\n"),),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="file-not-read-to-its-end",
        rule="A file of an archive is checked to its end before its first entry is used.",
        reference="our design",
        edits=(
            Edit(
                REPLAY,
                "for _ in reader.entries():\n                        pass\n",
                "pass\n",
            ),
        ),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="entry-of-the-backup-skipped",
        rule="A restore reads the file that ends with the backup's entry, which has its time.",
        reference="our design",
        edits=(Edit(REPLAY, "partial(names_from, base_index)", "partial(names_from, base_index + 1)"),),
        hints=AGED_TESTS,
    ),
    Mutant(
        name="last-file-of-a-folder-skipped",
        rule="A restore reads the last file of each folder, which shows its cluster.",
        reference="our design",
        edits=(Edit(ARCHIVE, 'min(f"{index:020d}", max(lasts, default=""))', 'f"{index:020d}"'),),
        hints=AGED_TESTS,
    ),
    Mutant(
        name="older-snapshot-for-a-damaged-one",
        rule="Only a snapshot of the same entry replaces a damaged one.",
        reference="our design",
        edits=(Edit(REPLAY, "info.meta.index) == (chosen.cluster_id,", "info.meta.index) <= (chosen.cluster_id,"),),
        hints=AGED_TESTS,
    ),
    Mutant(
        name="later-than-asked-for",
        rule="A replay up to a time omits later writes.",
        reference="our design",
        edits=(
            Edit(
                REPLAY,
                "if target.time_ms is not None and made_ms > target.time_ms:\n                break",
                "if target.time_ms is not None and made_ms > target.time_ms + 999:\n                break",
            ),
        ),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="time-after-the-archive",
        rule="A replay refuses a time that the archive does not reach.",
        reference="our design",
        edits=(Edit(REPLAY, "if last_ms is None or last_ms < time_ms:", "if False:"),),
        hints=("tests.unit.offline.test_restore_targets",),
    ),
    Mutant(
        name="snapshot-of-unknown-time",
        rule="A snapshot of unknown time is not used for a replay up to a time.",
        reference="our design",
        edits=(
            Edit(
                REPLAY,
                "    is_time_confirmed = target.time_ms is None or not rebuilt.base\n",
                "    is_time_confirmed = True\n",
            ),
        ),
        hints=RESTORING_TESTS,
    ),
    Mutant(
        name="revision-overshot",
        rule="A replay up to a revision stops after the command that creates it.",
        reference="our design",
        edits=(Edit(STORE, "if self._records.revision >= last_revision:", "if False:"),),
        hints=(*ANEW_TESTS, *RESTORING_TESTS),
    ),
    Mutant(
        name="uncommitted-entries-archived",
        rule="Only committed entries are archived.",
        reference="our design",
        edits=(
            Edit(
                ARCHIVING,
                "return min(self._node.commit_index, self._node.stable_index)",
                "return self._node.stable_index",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="other-history-continued",
        rule="A node does not continue the archive of another history.",
        reference="our design",
        edits=(
            Edit(
                ARCHIVING,
                "if last.head.marks and last.head.marks.isdisjoint(",
                "if False and last.head.marks.isdisjoint(",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="archive-of-a-replaced-id-refused",
        rule="A node continues its archive after the id of its history was replaced.",
        reference="our design",
        edits=(Edit(ARCHIVING, "{own.history_id, *own.founders}", "{own.history_id}"),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="alarm-before-the-history-is-known",
        rule="A node without a history id does not take an archive for another history's.",
        reference="our design",
        edits=(Edit(ARCHIVING, "if not own.history_id:", "if False:"),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="uncommitted-term-compared",
        rule="An entry that may be replaced is not compared with the archive.",
        reference="our design",
        edits=(Edit(ARCHIVING, "if self.position <= self._target:", "if True:"),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="snapshot-without-its-history",
        rule="A snapshot has the id of its history.",
        reference="our design",
        edits=(Edit(FILES, "history_id=self._history_id()", 'history_id=""'),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="other-history-replayed",
        rule="A restore uses no file of another history than the backup's.",
        reference="our design",
        edits=(Edit(REPLAY, "if found[0].head.marks <= own]", "]"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="history-guessed",
        rule="Without a backup that has an id, an archive with two histories is refused.",
        reference="our design",
        edits=(Edit(REPLAY, "if not chosen or len(marked)", "if len(marked)"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="file-without-an-id-beside-another-history",
        rule="A file without an id is not used if it may belong to another history.",
        reference="our design",
        edits=(Edit(REPLAY, " or len(marked) < len(files)", ""),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="histories-linked-only-directly",
        rule="Files are from one history also if only other files connect them.",
        reference="our design",
        edits=(Edit(MARKS, "while linked :=", "if linked :="),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="backups-of-another-history-replaced-silently",
        rule="The rotation warns of backups of another history.",
        reference="our design",
        edits=(Edit(BACKUP_FOLDER, " or (own and not head.marks <= own)", ""),),
        hints=COMMAND_TESTS,
    ),
    Mutant(
        name="log-does-not-wait",
        rule="The log is not compacted in front of the archive.",
        reference="our design",
        edits=(
            Edit(
                ARCHIVING,
                "            self.check()\n        return held\n",
                "            self.check()\n        return index\n",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="log-waits-without-a-limit",
        rule="The log waits for the archive up to a limit.",
        reference="our design",
        edits=(Edit(ARCHIVING, "is_urgent = is_too_much or self._node", "is_urgent = self._node"),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="archive-directory-created",
        rule="A node does not create the directory of the archive, whose file system may not be mounted.",
        reference="our design",
        edits=(Edit(ARCHIVE, '        if not self.disk.exists(""):\n', "        if False:\n"),),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="gap-without-a-base",
        rule="After a gap, the archive has a snapshot that covers the missing entries.",
        reference="our design",
        edits=(
            Edit(
                ARCHIVING,
                "            self._start_after(base_index)\n            self._needs_base = True\n",
                "            self._start_after(base_index)\n",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="archive-named-before-its-sync",
        rule="A file of the archive gets its final name after its content is durable.",
        reference="B44",
        edits=(
            Edit(
                ARCHIVE,
                "            self._file.sync()\n            self._file.forget_cached()\n        name",
                "            pass\n        name",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="snapshots-at-once",
        rule="The members take their snapshots one after the other.",
        reference="our design",
        edits=(
            Edit(ROTA, "            return False\n        was_due", "            pass\n        was_due"),
            Edit(ROTA, "        return max(wait, _SHORTEST_WAIT * interval)", "        return interval"),
        ),
        hints=ROTA_TESTS,
    ),
    Mutant(
        name="leader-does-not-wait",
        rule="The leader takes its snapshot last.",
        reference="our design",
        edits=(
            Edit(
                ROTA, "may_take = is_due and (was_due or self._node.leader != self._node.node_id)", "may_take = is_due"
            ),
        ),
        hints=ROTA_TESTS,
    ),
    Mutant(
        name="archive-overrun-without-an-attempt",
        rule="The archive is overrun only after an attempt to archive at once.",
        reference="our design",
        edits=(
            Edit(
                ARCHIVING,
                "        if not is_urgent:\n",
                "        if is_urgent:\n            return index\n        if not is_urgent:\n",
            ),
        ),
        hints=ARCHIVING_TESTS,
    ),
    Mutant(
        name="full-overlay-is-a-full-disk",
        rule="A full overlay counts as a full disk only if its commit lacks space.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/server/snapshots/engine_upkeep.py",
                "return is_full and self._snapshotter.has_failed",
                "return is_full",
            ),
        ),
        hints=PACE_TESTS,
    ),
    Mutant(
        name="overdue-snapshot-waits",
        rule="A snapshot that the log has outgrown waits for no turn.",
        reference="our design",
        edits=(Edit(SNAPSHOTTER, "if applied_index > node.snapshot_index and not is_behind:", "if False:"),),
        hints=PACE_TESTS,
    ),
    Mutant(
        name="log-held-without-a-limit",
        rule="The log is held for a member only up to a size.",
        reference="our design",
        edits=(Edit(SNAPSHOTTER, "self._storage.log_bytes_behind(after) <= max_bytes", "True"),),
        hints=PACE_TESTS,
    ),
    Mutant(
        name="log-not-held-for-a-receiver",
        rule="The log is held for a member that receives a snapshot.",
        reference="our design",
        edits=(Edit(SNAPSHOTTER, "index = self._hold_for_receivers(index)", "pass"),),
        hints=PACE_TESTS,
    ),
    Mutant(
        name="compacted-log-stays-on-disk",
        rule="A snapshot that replaces the log removes its newest segment, too.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/persistence/segmented_log.py",
                "self._end.offset == HEADER_BYTES or self._rotate_early()",
                "True",
            ),
        ),
        hints=PACE_TESTS,
    ),
    Mutant(
        name="unfinished-export-ends-a-record",
        rule="The output of an export ends with a whole record only when it is complete.",
        reference="our design",
        edits=(Edit(EXPORT, "_ATOMIC_BYTES if record_end < 0 else record_end", "_ATOMIC_BYTES"),),
        hints=IMPORT_TESTS,
    ),
    Mutant(
        name="failed-export-is-empty",
        rule="An export that fails before its first key differs from an export of no keys.",
        reference="our design",
        edits=(Edit(EXPORT, "self._held += INCOMPLETE_MARK", "pass"),),
        hints=IMPORT_TESTS,
    ),
    Mutant(
        name="rotation-ignores-histories",
        rule="A rotation keeps the last backups of each history.",
        reference="our design",
        edits=(Edit(BACKUP_FOLDER, "if _precedes(head, heads[each[-1]])", ""),),
        hints=("tests.unit.cli.test_snapshot",),
    ),
    Mutant(
        name="stop-archives-nothing",
        rule="A clean stop archives all acknowledged writes.",
        reference="our design",
        edits=(Edit("raftkv/server/replica.py", "await self._archive_rest(self.archiver)", "pass"),),
        hints=("tests.unit.server.test_archiver",),
    ),
    Mutant(
        name="stop-hides-unconfirmed-entries",
        rule="A node that stops with entries which it cannot archive says so.",
        reference="our design",
        edits=(Edit(ARCHIVING, "if not is_committed and", "if False and"),),
        hints=("tests.unit.server.test_archive_at_stop",),
    ),
    Mutant(
        name="restore-ignores-the-clock",
        rule="A later restore begins above an earlier one.",
        reference="our design",
        edits=(Edit(ORIGIN, "    number = _number_at(clock)\n", "    number = 0\n"),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="restore-ahead-of-the-clock",
        rule="Two restores of a backup that is ahead of the clock differ.",
        reference="our design",
        edits=(Edit(ORIGIN, " + max(number - _number_at(former_clock), 0) // 2", ""),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="restore-serves-before-its-entry",
        rule="A restored cluster serves no read before its first entry.",
        reference="our design",
        edits=(Edit("raftkv/server/state/state_machine.py", "            and not self.awaits_history\n", ""),),
        hints=("tests.seeds.test_backup_simulation",),
    ),
    Mutant(
        name="restores-share-a-folder",
        rule="Each restored cluster has its own archive.",
        reference="our design",
        edits=(Edit(ARCHIVE, 'f"{cluster_id}-{origin_id}" if origin_id else cluster_id', "cluster_id"),),
        hints=("tests.functional.test_repeated_restore",),
    ),
    Mutant(
        name="restore-keeps-holders",
        rule="A restore revives no holder of a lock.",
        reference="our design",
        edits=(Edit(RESTORATION, "if not rebuilt.keeps_holders:", "if False:"),),
        hints=("tests.functional.test_repeated_restore",),
    ),
    Mutant(
        name="restore-keeps-leases",
        rule="No lease of the old cluster can be renewed, not even that of a key.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/leases.py", " and lease[2] != OF_RESTORED_KEY", ""),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="restore-outruns-the-clock",
        rule="A restore begins at the clock, so that the next one begins above it.",
        reference="our design",
        edits=(Edit(ORIGIN, "REVISION_MARGIN if revision < _LEAD else 1", "REVISION_MARGIN"),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="blocker-has-a-lost-token",
        rule="No client of the old cluster has the token of a blocked lock.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/lease_commands.py", ".revision + REVISION_MARGIN", ".revision"),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="restore-grants-at-once",
        rule="A restored cluster grants no lock for the default time to live.",
        reference="our design",
        edits=(Edit("raftkv/kvstore/store.py", "self.cluster_time_ms + DEFAULT_LOCK_TTL_MS", "0"),),
        hints=("tests.unit.kvstore.test_new_cluster",),
    ),
    Mutant(
        name="mirror-overwrites-programs",
        rule="A mirror that resumes changes no key that a program has written.",
        reference="our design",
        edits=(Edit(MIRROR, "        self._refuse_foreign_keys(checkpoint, header.revision)\n", ""),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
    Mutant(
        name="running-mirror-overwrites-programs",
        rule="A transaction of a mirror changes no key that a program has written.",
        reference="our design",
        edits=(Edit(MIRROR, "self._written_at}, *compares]", "self._written_at}]"),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
    Mutant(
        name="mirror-checkpoint-hides-programs",
        rule="A later checkpoint does not hide a program's write from the next start.",
        reference="our design",
        edits=(Edit(MIRROR, "checked_revision=self._foreign.checked_revision", "checked_revision=None"),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
    Mutant(
        name="mirror-trusts-its-checkpoint",
        rule="Without a history id, a mirror compares the keys when it resumes.",
        reference="our design",
        edits=(Edit(MIRROR, "self._range.verify(checkpoint, self._compared)", "True"),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
    Mutant(
        name="mirror-forgets-its-refusal",
        rule="A mirror that has seen its source emptied stays stopped.",
        reference="our design",
        edits=(Edit(MIRROR, "        if checkpoint.refusal:\n", "        if False:\n"),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
    Mutant(
        name="mirror-ignores-the-history",
        rule="A mirror refuses a source with another history.",
        reference="our design",
        edits=(Edit(MIRROR, 'history_id and checkpoint.history_id not in ("", history_id)', "False"),),
        hints=("tests.unit.cli.mirror.test_key_mirror",),
    ),
)
