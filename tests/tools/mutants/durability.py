"""Violations of the rules of the disk: what is synced when, what a crash may tear, what damage may not be cut."""

from tests.tools.mutants.mutant import Edit, Mutant

DIRECTORY = "raftkv/persistence/data_directory.py"
DISK = "raftkv/persistence/disk.py"
DRIVER = "raftkv/server/driver.py"
FILES = "raftkv/persistence/file_access.py"
HARD_STATE = "raftkv/persistence/hard_state.py"
LOG = "raftkv/persistence/segmented_log.py"
META = "raftkv/persistence/data_directory.py"
PACE = "raftkv/persistence/worker.py"
REACTOR = "raftkv/daemon/node_reactor.py"
RECORD = "raftkv/persistence/log_record.py"
REPAIR = "raftkv/persistence/log_repair.py"
SEGMENT = "raftkv/persistence/log_segment.py"
STATE = "raftkv/raft/state.py"
STORAGE = "raftkv/persistence/storage.py"
WORKER = "raftkv/persistence/worker.py"

CRASHES = ("tests.unit.persistence.test_crashes",)
DAMAGE = (
    "tests.unit.persistence.test_damage",
    "tests.unit.persistence.test_log_repair",
    "tests.unit.persistence.test_offsets",
)
STORES = ("tests.unit.persistence.test_storage",)

MUTANTS = (
    Mutant(
        name="log-not-synced",
        rule="A batch of the log is reported only once its sync has returned.",
        reference="our design, B4, B52",
        edits=(
            Edit(
                LOG,
                '            step = "fdatasync"\n            file.sync()\n',
                '            step = "fdatasync"\n',
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="hard-state-not-synced",
        rule="The hard state is on the medium before its write is reported.",
        reference="Figure 2, B1",
        edits=(
            Edit(
                HARD_STATE,
                '        with storage_errors("fdatasync", self._path):\n            self._file.sync()\n',
                "",
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="hard-state-after-the-entries",
        rule="The hard state is written before the entries, so that the term of each entry is on disk.",
        reference="our design, B3",
        edits=(
            Edit(
                STORAGE,
                "        if changed and changed[-1] != hard_state.newest.hard_state:\n"
                "            hard_state.store(changed[-1], log_batch=log.last_batch)\n",
                "",
            ),
            Edit(
                STORAGE,
                "        log.commit()\n        compacted = [",
                "        log.commit()\n"
                "        if changed and changed[-1] != hard_state.newest.hard_state:\n"
                "            hard_state.store(changed[-1], log_batch=log.last_batch)\n"
                "        compacted = [",
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="first-of-gathered-hard-states",
        rule="Of several hard states that gathered the newest is stored.",
        reference="Figure 2, B1",
        edits=(
            Edit(
                STORAGE,
                "            hard_state.store(changed[-1], log_batch=log.last_batch)\n",
                "            hard_state.store(changed[0], log_batch=log.last_batch)\n",
            ),
        ),
        hints=STORES,
    ),
    Mutant(
        name="reported-when-submitted",
        rule="A write is reported when it is on the medium, not when it is given to the disk.",
        reference="our design, B4",
        edits=(
            Edit(
                STORAGE,
                "        self._submit(write, here=here)\n",
                "        self._submit(write, here=here)\n        self._durable(write.write_id)\n",
            ),
        ),
        hints=STORES,
    ),
    Mutant(
        name="reported-before-the-work",
        rule="The worker reports a batch after its work, not before.",
        reference="our design, B4",
        edits=(
            Edit(
                WORKER,
                "            try:\n                process(items)\n",
                "            self._reactor.callFromThread(self._report_of_thread, items, None, 0.0)\n"
                "            try:\n                process(items)\n",
            ),
        ),
        hints=("tests.unit.persistence.test_worker",),
    ),
    Mutant(
        name="failed-sync-repeated",
        rule="A failed sync is never repeated in the hope that it works.",
        reference="B43",
        edits=(
            Edit(
                LOG,
                '            step = "fdatasync"\n            file.sync()\n',
                '            step = "fdatasync"\n'
                "            try:\n"
                "                file.sync()\n"
                "            except OSError:\n"
                "                file.sync()\n",
            ),
        ),
        hints=(*STORES, "tests.unit.persistence.test_segmented_log"),
    ),
    Mutant(
        name="disk-error-ignored",
        rule="An error of the disk stops the node.",
        reference="B43, B49",
        edits=(
            Edit(
                STORAGE,
                "            self._failed(error)\n            return\n        write_id",
                "            pass\n        write_id",
            ),
        ),
        hints=STORES,
    ),
    Mutant(
        name="leader-waits-for-its-disk",
        rule="A leader does not wait for its own disk if there are other members, which can commit without it.",
        reference="thesis 10.2.1",
        edits=(Edit(DRIVER, "len(self._reached) == 1", "True"),),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="turn-continues-after-a-disk-error",
        rule="After a disk error, nothing else of the same turn is executed.",
        reference="B43",
        edits=(
            Edit(
                DRIVER,
                "            if self.failure is not None:\n                return\n            if ready.write.snapshot",
                "            if ready.write.snapshot",
            ),
        ),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="the-thread-overtaken",
        rule="The log is never written before earlier writes of the log thread.",
        reference="our design, B4",
        edits=(Edit(WORKER, "if here and self._unreported == 0 and", "if here and"),),
        hints=("tests.unit.persistence.test_worker",),
    ),
    Mutant(
        name="error-of-the-caller-forgotten",
        rule="After an error nothing is written, whichever thread met it.",
        reference="B43",
        edits=(
            Edit(
                WORKER,
                "            self._error = raised\n        self._report(",
                "            self._report([item], raised, 0.0)\n            return\n        self._report(",
            ),
        ),
        hints=("tests.unit.persistence.test_worker",),
    ),
    Mutant(
        name="slow-disk-waited-for",
        rule="Only a disk that has been quick is waited for.",
        reference="our design",
        edits=(Edit(PACE, "return self._average_seconds <= self._limit_seconds", "return True"),),
        hints=("tests.unit.persistence.test_worker",),
    ),
    Mutant(
        name="segment-waited-for",
        rule="A write that needs another segment of the log is the thread's.",
        reference="our design",
        edits=(Edit(STORAGE, " and 2 * size_bytes < self.room_bytes()", ""),),
        hints=("tests.unit.persistence.test_storage",),
    ),
    Mutant(
        name="term-waited-for",
        rule="A write that is more than an append is the thread's.",
        reference="our design",
        edits=(Edit(STORAGE, "here = may_wait and write.only_appends and", "here = may_wait and"),),
        hints=("tests.unit.persistence.test_storage",),
    ),
    Mutant(
        name="applies-before-acknowledging",
        rule="A follower acknowledges before it applies.",
        reference="our design",
        edits=(Edit(DRIVER, "node.role is Role.FOLLOWER and node.has_unwritten", "False"),),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="left-to-the-next-message",
        rule="A follower applies postponed entries as soon as its write has finished.",
        reference="our design",
        edits=(
            Edit(
                DRIVER,
                "            self.node.may_apply(not self._applier.is_behind)\n        except",
                "        except",
            ),
        ),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="quick-disk-overruns-the-applier",
        rule="A finished write passes no entries to a state machine that lags.",
        reference="our design, B47",
        edits=(
            Edit(
                DRIVER,
                "            self.node.may_apply(not self._applier.is_behind)\n        except",
                "            self.node.may_apply(True)\n        except",
            ),
        ),
        hints=("tests.unit.server.test_driver",),
    ),
    Mutant(
        name="large-write-in-the-reactor",
        rule="Large writes use the log thread, however fast the disk is.",
        reference="our design",
        edits=(
            Edit(
                STORAGE,
                "min(_WAITED_FOR_BYTES, self._settings.max_batch_bytes // 2)",
                "self._settings.max_batch_bytes // 2",
            ),
        ),
        hints=STORES,
    ),
    Mutant(
        name="reserved-space-never-released",
        rule="Space for a write is reserved until it is written, and counts once.",
        reference="our design",
        edits=(
            Edit(
                STORAGE,
                "                self._queued_bytes -= self._queued_sizes.popleft()\n",
                "",
            ),
        ),
        hints=STORES,
    ),
    Mutant(
        name="files-left-open",
        rule="A storage that has stopped has no file open.",
        reference="our design",
        edits=(Edit(STORAGE, "stopped.addCallback(self._close_files)", "stopped.addCallback(lambda _: None)"),),
        hints=STORES,
    ),
    Mutant(
        name="other-errors-of-the-caller",
        rule="Whatever the error is, nothing is written after it.",
        reference="B43",
        edits=(
            Edit(
                WORKER,
                "        except BaseException as raised:  # reported like errors",
                "        except OSError as raised:  # reported like errors",
            ),
        ),
        hints=("tests.unit.persistence.test_worker",),
    ),
    Mutant(
        name="due-timer-not-called",
        rule="A timer is called when it is due, even if nothing else happens.",
        reference="our design",
        edits=(Edit(REACTOR, " or (timers and timers[0].time <= self.seconds())", ""),),
        hints=("tests.unit.daemon.test_node_reactor",),
    ),
    Mutant(
        name="stop-of-the-reactor-delayed",
        rule="A stopped reactor begins its shutdown at once.",
        reference="our design",
        edits=(Edit(REACTOR, " or self._justStopped", ""),),
        hints=("tests.unit.daemon.test_node_reactor",),
    ),
    Mutant(
        name="one-slot-of-hard-state",
        rule="The hard state is written to two slots in turn, so that a torn write leaves the newer one whole.",
        reference="our design, B1",
        edits=(Edit(HARD_STATE, "slot.generation % 2 * SLOT_STRIDE", "0 * SLOT_STRIDE"),),
        hints=CRASHES,
    ),
    Mutant(
        name="older-slot-of-hard-state",
        rule="The newest slot of the hard state that can be read counts.",
        reference="our design, B1",
        edits=(Edit(HARD_STATE, "return max(slots,", "return min(slots,"),),
        hints=STORES,
    ),
    Mutant(
        name="hard-state-checksum-ignored",
        rule="A slot of the hard state counts only if its checksum holds.",
        reference="our design, B1",
        edits=(
            Edit(
                HARD_STATE,
                "if crc32c(vote, crc32c(fields)) != checksum:",
                "if False:",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="one-copy-in-a-slot",
        rule="Each slot is written twice, so that a flipped bit spoils a copy and not the vote.",
        reference="our design, B1",
        edits=(Edit(HARD_STATE, "encode_slot(slot) * 2)", "encode_slot(slot))"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="torn-tail-not-cut",
        rule="A torn end of the log is overwritten with zeros before anything is written there.",
        reference="B41",
        edits=(Edit(LOG, "last_batch + bytes(stop - end.offset))", "last_batch)"),),
        hints=CRASHES,
    ),
    Mutant(
        name="cut-believed-after-a-failed-sync",
        rule="What an earlier start could not cut of a torn batch is overwritten too, though it reads as zeros.",
        reference="our design, B43",
        edits=(Edit(LOG, "last_batch + bytes(stop - end.offset))", "last_batch + bytes(end.torn_bytes))"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="end-believed-after-a-failed-sync",
        rule="The end of the log, of which no sync is known to have returned, is written again before it is relied on.",
        reference="our design, B43",
        edits=(Edit(LOG, "if end.next_batch - 1 <= durable_batch else", "if True else"),),
        hints=CRASHES,
    ),
    Mutant(
        name="torn-tail-refused",
        rule="A torn end of the log is cut, not refused.",
        reference="B41",
        edits=(Edit(SEGMENT, "if not is_torn(data, offset, salt):", "if True:"),),
        hints=CRASHES,
    ),
    Mutant(
        name="damage-in-the-middle-cut",
        rule="Damage before the end of the log is never cut.",
        reference="B41, B42",
        edits=(
            Edit(
                SEGMENT,
                "    _refuse_damage(data, offset=offset, batch=batch, previous=previous, path=path, salt=salt)\n",
                "",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="damaged-end-cut",
        rule="A damaged record of the last batch, which had been synced, is not cut.",
        reference="B41",
        edits=(Edit(SEGMENT, "if not is_torn(data, offset, salt):", "if False:"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="torn-segment-before-the-newest",
        rule="Only the newest segment may end torn.",
        reference="B41",
        edits=(Edit(SEGMENT, "    if not is_newest:\n", "    if False:\n"),),
        hints=DAMAGE,
        survives_because="the segment that follows names the last record before it, so that what is missing is refused "
        "all the same; this check only says earlier, and nearer to the place, what is wrong.",
    ),
    Mutant(
        name="chain-of-checksums-ignored",
        rule="Each record names the one before it, so that a missing block is noticed.",
        reference="our design, B41",
        edits=(Edit(SEGMENT, "            or record.previous != previous\n", ""),),
        hints=DAMAGE,
    ),
    Mutant(
        name="missing-segment-not-noticed",
        rule="Each segment names the last record of the one before it.",
        reference="our design, B41",
        edits=(
            Edit(
                LOG,
                "        if end is not None and (\n            header.sequence",
                "        if False and (\n            header.sequence",
            ),
            Edit(
                LOG,
                "elif (header.first_index, header.previous_term) != (",
                "elif False and (header.first_index, header.previous_term) != (",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="payload-checksum-ignored",
        rule="A payload is read only if its checksum holds.",
        reference="our design, B41",
        edits=(Edit(RECORD, "and crc32c(payload) == record.payload_checksum", "and True"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="header-checksum-ignored",
        rule="A record's header is read only if its checksum holds.",
        reference="our design, B41",
        edits=(
            Edit(
                RECORD,
                "if crc32c(data[start : start + _CHECKED_BYTES], salt) != checksum:",
                "if False:",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="checksums-without-salt",
        rule="A record in a client's value cannot pass for one of the log.",
        reference="our design",
        edits=(
            Edit(
                SEGMENT,
                "    return crc32c(identity)\n",
                "    return 0\n",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="zero-sectors-not-marked",
        rule="Payloads with sectors of zeros are marked; otherwise damage there would look like a torn write.",
        reference="our design, B41",
        edits=(Edit(RECORD, "if length and not nonce and zero_parts(payload, position + HEADER_BYTES):", "if False:"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="flipped-bit-taken-for-a-torn-write",
        rule="A sector that lost its only non-zero bit is damaged, not torn.",
        reference="our design, B41",
        edits=(Edit(RECORD, "and not _lacks_one_bit(data, record, *zeros[0]))", "and True)"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="seam-believed",
        rule="Entries before a gap count only if a member with the entries after it confirms them.",
        reference="our design, B41",
        edits=(
            Edit(
                REPAIR,
                "        if log.term_at(before) != answer.previous_term:\n",
                "        if False:\n",
            ),
        ),
        hints=DAMAGE,
    ),
    Mutant(
        name="supplied-entry-not-checked",
        rule="An entry from another member is accepted only if it has the checksum of the missing one.",
        reference="our design, B41",
        edits=(Edit(REPAIR, "not self._is_missing_one(answer.entries[0])", "False"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="loss-without-a-new-term",
        rule="A node that gives up entries continues in a later term, so that no leader relies on its old "
        "acknowledgements.",
        reference="our design, B42",
        edits=(Edit(REPAIR, "file.store(HardState(term=lost_term + 1)", "file.store(file.newest.hard_state"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="loss-forgotten-by-the-next-segment",
        rule="That entries are missing is remembered until an entry of a later term is in the log.",
        reference="our design, B42",
        edits=(Edit(LOG, "lost_term=self.lost_term if self._written_term <= self.lost_term else 0,", "lost_term=0,"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="damaged-segments-kept",
        rule="A repaired log begins with new segments; the content of damaged ones does not count.",
        reference="our design, B41",
        edits=(Edit(LOG, "if begins_log(sector, names[number], self._identity):", "if False:"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="other-files-taken-for-own",
        rule="A node reads and deletes only files whose whole name is one of its own.",
        reference="our design, B41",
        edits=(Edit("raftkv/persistence/own_files.py", "kind.fullmatch(name)", "kind.match(name)"),),
        hints=("tests.unit.persistence.test_own_files",),
    ),
    Mutant(
        name="copied-segment-begins-log",
        rule="The copy of a segment is no reason to delete the segments before it.",
        reference="our design, B41",
        edits=(Edit("raftkv/persistence/log_segment.py", " and segment_name(header.sequence) == name", ""),),
        hints=("tests.unit.persistence.test_own_files",),
    ),
    Mutant(
        name="another-nodes-segment",
        rule="A segment of another node or another data directory is refused.",
        reference="our design, B24",
        edits=(Edit(LOG, "if header.identity != self._identity:", "if False:"),),
        hints=DAMAGE,
    ),
    Mutant(
        name="conflict-not-recorded",
        rule="Entries that are replaced are made void on disk first.",
        reference="section 5.3",
        edits=(
            Edit(LOG, '            self._staged.append((RecordType.TRUNCATE, first - 1, kept_term, 0, b""))\n', ""),
        ),
        hints=("tests.unit.persistence.test_segmented_log",),
    ),
    Mutant(
        name="snapshot-not-recorded",
        rule="After the installation of a snapshot whose last entry is not in the log, the log begins after it.",
        reference="section 7, B45",
        edits=(Edit(LOG, '        self._staged.append((RecordType.RESET, index, term, 0, b""))\n', ""),),
        hints=("tests.unit.persistence.test_segmented_log",),
    ),
    Mutant(
        name="snapshot-drops-newer-entries-on-disk",
        rule="If the log on disk has the last entry of an installed snapshot, it keeps the entries after it.",
        reference="Figure 13, B46",
        edits=(
            Edit(LOG, "if self.term_at(index) == term or index <= self.base_index:", "if index <= self.base_index:"),
        ),
        hints=("tests.unit.persistence.test_segmented_log",),
    ),
    Mutant(
        name="needed-segments-removed",
        rule="A segment is removed only when a snapshot covers all its entries.",
        reference="section 7, B45",
        edits=(
            Edit(
                LOG,
                "while len(self._segments) > 1 and self._segments[0].last_index <= self._compacted_index:",
                "while len(self._segments) > 1:",
            ),
        ),
        hints=("tests.unit.persistence.test_segmented_log",),
    ),
    Mutant(
        name="segments-removed-out-of-order",
        rule="Segments go oldest first, each removal safe on the medium before the next: a crash leaves no gap.",
        reference="our design, B45",
        edits=(
            Edit(
                LOG,
                "                self._disk.remove(file)\n                self._disk.sync_folder(LOG_FOLDER)\n",
                "                self._disk.remove(file)\n",
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="segment-not-synced-before-its-name",
        rule="A segment gets its name once its header is on the medium.",
        reference="our design, B44",
        edits=(
            Edit(
                LOG,
                "        file.sync()\n        disk.rename(name + TEMPORARY_SUFFIX, name)\n",
                "        disk.rename(name + TEMPORARY_SUFFIX, name)\n",
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="segment-folder-not-synced",
        rule="The folder is synced after a segment gets its name, before anything is written to it.",
        reference="B44",
        edits=(
            Edit(
                LOG,
                "        disk.rename(name + TEMPORARY_SUFFIX, name)\n        disk.sync_folder(LOG_FOLDER)\n",
                "        disk.rename(name + TEMPORARY_SUFFIX, name)\n",
            ),
        ),
        hints=CRASHES,
    ),
    Mutant(
        name="file-not-synced-before-its-name",
        rule="A small file gets its name once its content is on the medium.",
        reference="B44",
        edits=(
            Edit(
                FILES,
                "            file.sync()\n    finally:\n",
                "            pass\n    finally:\n",
            ),
        ),
        hints=("tests.unit.persistence.test_data_directory", *CRASHES),
    ),
    Mutant(
        name="folder-not-synced-after-rename",
        rule="The folder is synced after a rename.",
        reference="B44",
        edits=(Edit(FILES, "        disk.sync_folder(os.path.dirname(name))\n", ""),),
        hints=("tests.unit.persistence.test_data_directory", *CRASHES),
    ),
    Mutant(
        name="meta-first",
        rule="The identity file of a data directory is written last.",
        reference="B44",
        edits=(
            Edit(
                DIRECTORY,
                "    create_hard_state(disk)\n",
                "    store_meta(disk, meta)\n    create_hard_state(disk)\n",
            ),
        ),
        hints=("tests.unit.persistence.test_data_directory",),
    ),
    Mutant(
        name="data-without-meta-taken-for-new",
        rule="A directory with data but without an identity file is never treated as new.",
        reference="B24, B44",
        edits=(Edit(DIRECTORY, "    _refuse_data_without_meta(disk)\n", ""),),
        hints=("tests.unit.persistence.test_data_directory",),
    ),
    Mutant(
        name="another-nodes-directory",
        rule="A directory that belongs to another node is refused.",
        reference="B24",
        edits=(Edit(META, "    if meta.node_id != node_id:\n", "    if False:\n"),),
        hints=("tests.unit.persistence.test_data_directory",),
    ),
    Mutant(
        name="no-lock",
        rule="A second process is kept out of the data directory.",
        reference="our design",
        edits=(Edit(DISK, "fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)", "pass"),),
        hints=("tests.unit.persistence.test_disk",),
    ),
    Mutant(
        name="lost-end-not-noticed",
        rule="A log that ends before a batch that is known to have been written is refused.",
        reference="our design, B41",
        edits=(Edit(STORAGE, "if newest.log_batch > log.last_batch:", "if False:"),),
        hints=(*STORES, *DAMAGE),
    ),
    Mutant(
        name="older-hard-state-accepted",
        rule="A hard state older than the log is refused.",
        reference="B3",
        edits=(Edit(STORAGE, "if last_term > newest.hard_state.term:", "if False:"),),
        hints=(*STORES, *DAMAGE),
    ),
    Mutant(
        name="log-without-its-snapshot",
        rule="A log without its first entries is refused if no readable snapshot covers them.",
        reference="B45",
        edits=(
            Edit(STORAGE, "            if log.base_index > 0:\n", "            if False:\n"),
            Edit(STORAGE, "        if log.base_index > snapshot.index or (", "        if False and ("),
        ),
        hints=(*STORES, *DAMAGE),
    ),
    Mutant(
        name="term-of-the-snapshot-forgotten",
        rule="A snapshot of a later term than the hard state raises that at the start.",
        reference="B3, B45",
        edits=(Edit(STORAGE, "        if snapshot.term > current.term:\n", "        if False:\n"),),
        hints=STORES,
    ),
    Mutant(
        name="hard-state-wants-no-write",
        rule="A new term or vote is written even if no entry follows.",
        reference="Figure 2, B1",
        edits=(Edit(STATE, "= hard_state\n        self.durability.write_wanted = True\n", "= hard_state\n"),),
        hints=("tests.unit.raft.test_bugs",),
    ),
    Mutant(
        name="snapshot-wants-no-write",
        rule="An installed snapshot is written to the log even if no entry follows.",
        reference="Figure 13",
        edits=(Edit(STATE, "= snapshot\n        self.durability.write_wanted = True\n", "= snapshot\n"),),
        hints=("tests.unit.raft.test_bugs",),
    ),
)
