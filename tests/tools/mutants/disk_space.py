"""Violations of the rules for disk space: leadership, refused writes and the reserve (B50)."""

from tests.tools.mutants.mutant import Edit, Mutant

BATCHING = "raftkv/server/requests/write_batches.py"
DISKSPACE = "raftkv/server/disk_space.py"
ELECTION = "raftkv/raft/election.py"
FOLLOWER = "raftkv/raft/follower.py"
NODE = "raftkv/server/node.py"
LEADERSHIP = "raftkv/raft/leadership.py"
LOG = "raftkv/persistence/segmented_log.py"
PROPOSALS = "raftkv/server/requests/proposals.py"
READS = "raftkv/server/requests/read_barriers.py"
REPLICATION = "raftkv/raft/replication.py"
RESERVE = "raftkv/persistence/disk_reserve.py"
ROOM = "raftkv/raft/disk_condition.py"
SNAPSHOTTER = "raftkv/server/snapshots/snapshotter.py"
STATE = "raftkv/raft/state.py"
STORAGE = "raftkv/persistence/storage.py"
TAKING = "raftkv/snapshot/snapshot_taker.py"
TRANSFERS = "raftkv/server/snapshots/snapshot_transfers.py"

CORE = ("tests.unit.raft.test_disk_space",)
DOOR = ("tests.unit.server.test_full_disk_writes",)
RESERVES = ("tests.unit.persistence.test_disk_reserve",)
REMEDY = ("tests.unit.simulator.test_full_disk_remedy",)
WATCH = ("tests.unit.server.test_disk_space_monitor",)

MUTANTS = (
    Mutant(
        name="leader-with-a-full-disk-stays",
        rule="A leader transfers leadership before its disk is full.",
        reference="B50",
        edits=(Edit(LEADERSHIP, "        self._yield_on_full_disk()\n        self._quorum", "        self._quorum"),),
        hints=CORE,
    ),
    Mutant(
        name="leadership-alternates",
        rule="A leader with little space tries only once per level to transfer leadership.",
        reference="B50",
        edits=(Edit(LEADERSHIP, "            self._yielded_at = self._state.least_room\n", ""),),
        hints=CORE,
    ),
    Mutant(
        name="successor-with-a-full-disk",
        rule="A leader without space transfers leadership only to a node with more space.",
        reference="B50",
        edits=(Edit(LEADERSHIP, " and theirs.room < level and", " and"),),
        hints=CORE,
    ),
    Mutant(
        name="successor-that-is-away",
        rule="A leader without space transfers leadership only to a node that responds.",
        reference="B50, B10",
        edits=(Edit(LEADERSHIP, " < level and not theirs.is_silent", " < level"),),
        hints=CORE,
    ),
    Mutant(
        name="full-server-campaigns-first",
        rule="A server with less free space than the others campaigns after them.",
        reference="B50",
        edits=(Edit(ELECTION, "(state.least_room + state.is_replaying)", "0"),),
        hints=CORE,
    ),
    Mutant(
        name="writes-accepted-on-full-disks",
        rule="A leader accepts no writes that need space while too many disks are full.",
        reference="B50",
        edits=(Edit(LEADERSHIP, "(needs_room and self.lacks_room) or not", "not"),),
        hints=CORE,
    ),
    Mutant(
        name="refused-though-another-may-lead",
        rule="Writes that need space wait if a node with free space may become the leader.",
        reference="our design",
        edits=(
            Edit(
                LEADERSHIP, "            if not can_transfer:\n                return True", "            return True"
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="own-full-disk-ignored",
        rule="A leader with a full disk accepts no writes that need space.",
        reference="B50",
        edits=(Edit(LEADERSHIP, "            if not can_transfer:\n                return True\n", ""),),
        hints=CORE,
    ),
    Mutant(
        name="leader-beyond-its-budget",
        rule="A leader with a full disk appends no more than its reserve allows.",
        reference="B50",
        edits=(Edit(LEADERSHIP, " or not self._state.room.fits(len(payload)):", ":"),),
        hints=CORE,
    ),
    Mutant(
        name="full-voters-counted",
        rule="A voter with a full disk does not count towards the commitment of writes that need space.",
        reference="B50",
        edits=(Edit(REPLICATION, "able = (heard | {state.node_id}) - full", "able = heard | {state.node_id}"),),
        hints=CORE,
    ),
    Mutant(
        name="silent-voters-counted",
        rule="A voter that does not respond does not replace one whose disk is full.",
        reference="B50",
        edits=(
            Edit(
                REPLICATION,
                " if each.ticks_since_contact < state.settings.election_ticks}",
                "}",
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="silent-voters-count-as-full",
        rule="No write is refused for lack of space if no voter's disk is full, however few voters respond.",
        reference="our design",
        edits=(Edit(REPLICATION, "        if not full & voters:\n            return False\n", ""),),
        hints=CORE,
    ),
    Mutant(
        name="full-follower-not-spared",
        rule="A follower with a full disk gets no entries that can be committed without it.",
        reference="B50",
        edits=(Edit(REPLICATION, "and self._is_spared(progress):", "and False:"),),
        hints=CORE,
    ),
    Mutant(
        name="full-follower-always-spared",
        rule="A follower with a full disk gets the entries that cannot be committed without it.",
        reference="B50",
        edits=(Edit(REPLICATION, "progress.must_not_grow and not self.lacks_room", "progress.must_not_grow"),),
        hints=CORE,
    ),
    Mutant(
        name="snapshot-for-a-full-disk",
        rule="A follower with a full disk gets no snapshot.",
        reference="our design",
        edits=(
            Edit(
                REPLICATION,
                "if progress.recent_active and not progress.must_not_grow:",
                "if progress.recent_active:",
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="dropped-entries-acknowledged",
        rule="Entries that do not fit on a full disk are not acknowledged.",
        reference="B4, B50",
        edits=(
            Edit(
                FOLLOWER,
                "    last_verified = message.prev_log_index + _append_new(state, entries)\n",
                "    _append_new(state, entries)\n"
                "    last_verified = min(message.prev_log_index + len(message.entries), state.log.last_index + 1)\n",
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="truncates-without-space",
        rule="Conflicting entries are deleted only if there is space for at least one of their replacements.",
        reference="our design",
        edits=(
            Edit(
                FOLLOWER,
                "            if fitting:\n                state.truncate_from",
                "            if True:\n                state.truncate_from",
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="budget-never-spent",
        rule="Appended entries reduce the remaining budget of a full disk.",
        reference="B50",
        edits=(
            Edit(
                STATE,
                "        self.room.spend(entries, self.log.append(entries))\n",
                "        self.log.append(entries)\n",
            ),
        ),
        hints=CORE,
    ),
    Mutant(
        name="no-first-entry-without-space",
        rule="A new leader appends its first entry even without a budget, since there are no reads before.",
        reference="B50, B29",
        edits=(Edit(ROOM, "if budget.is_exceeded and entry.kind is EntryKind.COMMANDS:", "if budget.is_exceeded:"),),
        hints=CORE,
    ),
    Mutant(
        name="refusal-after-the-proposal",
        rule="Writes that need space are separated from the others before they are proposed.",
        reference="B50",
        edits=(Edit(PROPOSALS, "if lacks_room and needs_room(write.proposed):", "if False:"),),
        hints=DOOR,
    ),
    Mutant(
        name="puts-in-transactions-overlooked",
        rule="A transaction that may put a key needs space.",
        reference="B50",
        edits=(Edit(BATCHING, "if needs_room(command[3]) or needs_room(command[4]):", "if needs_room(command[3]):"),),
        hints=DOOR,
    ),
    Mutant(
        name="deletes-refused-with-puts",
        rule="A write that needs no space is not refused together with others.",
        reference="our design",
        edits=(Edit(PROPOSALS, "len(writes) > 1 and may_concern_one(outcome)", "False"),),
        hints=DOOR,
    ),
    Mutant(
        name="read-waits-on-a-full-disk",
        rule="On a full disk, a read soon stops waiting for entries that may not arrive.",
        reference="B50",
        edits=(Edit(READS, "is_full and self._node.last_index < index", "False"),),
        hints=("tests.unit.server.test_reads",),
    ),
    Mutant(
        name="failed-segment-made-again",
        rule="Lack of space is tolerated only when a file is allocated, never during a write or sync.",
        reference="B43",
        edits=(Edit(LOG, "            except NoRoomForFile:\n", "            except StorageError:\n"),),
        hints=RESERVES,
    ),
    Mutant(
        name="half-made-segment-left",
        rule="A file that could not be allocated is removed.",
        reference="B43",
        edits=(
            Edit(
                LOG,
                "            disk.remove(name)\n        raise NoRoomForFile",
                "            pass\n        raise NoRoomForFile",
            ),
        ),
        hints=RESERVES,
    ),
    Mutant(
        name="reserve-never-released",
        rule="A log without free space uses the reserve.",
        reference="B50",
        edits=(
            Edit(LOG, "                if not self._release_reserve(header.capacity):\n", "                if True:\n"),
        ),
        hints=RESERVES,
    ),
    Mutant(
        name="reserve-of-holes",
        rule="The space of the reserve is allocated on the disk.",
        reference="B50",
        edits=(Edit(RESERVE, "file.allocate(wanted)", "file.truncate(wanted)"),),
        hints=RESERVES,
    ),
    Mutant(
        name="alarm-over-too-early",
        rule="A disk is full until everything can be set aside again.",
        reference="B50",
        edits=(Edit(DISKSPACE, "        if not (found.is_whole and self._reserve.is_whole):", "        if False:"),),
        hints=WATCH,
    ),
    Mutant(
        name="use-of-the-reserve-not-reported",
        rule="The node is notified at once when its log uses the reserve.",
        reference="B50",
        edits=(
            Edit(
                DISKSPACE,
                "        if not self._reserve.is_whole:\n            self._take_at_once()\n",
                "        if False:\n            self._take_at_once()\n",
            ),
        ),
        hints=WATCH,
    ),
    Mutant(
        name="budget-of-the-whole-disk",
        rule="The free space of a full disk is for the snapshot that allows compaction, not for the log.",
        reference="B50",
        edits=(
            Edit(
                DISKSPACE,
                "        if level is not Room.NONE:\n            spared",
                "        if True:\n            spared",
            ),
        ),
        hints=WATCH,
    ),
    Mutant(
        name="budget-of-a-full-disk-only",
        rule="Between two checks of the disk, the log uses no more than the last check has found.",
        reference="B50",
        edits=(
            Edit(
                DISKSPACE,
                "        if not self._reserve.size_bytes:\n            return None\n",
                "        if level is not Room.NONE:\n            return None\n",
            ),
        ),
        hints=(*WATCH, "tests.unit.simulator.test_storage_faults"),
    ),
    Mutant(
        name="no-budget-before-the-first-measurement",
        rule="A node measures its space for the log before it accepts entries.",
        reference="B50",
        edits=(Edit(NODE, "    checks.space.begin()\n", ""),),
        hints=("tests.unit.simulator.test_storage_faults",),
    ),
    Mutant(
        name="snapshots-space-promised-to-the-log",
        rule="While a snapshot is written, free space is not promised to the log.",
        reference="B50",
        edits=(
            Edit(
                DISKSPACE,
                "level is not Room.NONE and not self._snapshot_in_progress()\n",
                "level is not Room.NONE\n",
            ),
        ),
        hints=WATCH,
    ),
    Mutant(
        name="writes-refused-during-a-snapshot",
        rule="On a disk with enough space, no write is refused because a snapshot begins.",
        reference="B50",
        edits=(Edit(DISKSPACE, "            if not self._has_plenty:", "            if True:"),),
        hints=WATCH,
    ),
    Mutant(
        name="full-segment-promises-another",
        rule="A nearly full segment does not promise the remaining space, which is for a snapshot.",
        reference="B50",
        edits=(Edit(DISKSPACE, "log_bytes=max(found.log_bytes, least_bytes), kept_bytes=0", "kept_bytes=0"),),
        hints=WATCH,
    ),
    Mutant(
        name="full-because-of-a-snapshot",
        rule="A disk does not count as full because of the space for a snapshot.",
        reference="B50",
        edits=(Edit(DISKSPACE, "        if self._snapshot_in_progress():\n            return False\n", ""),),
        hints=WATCH,
    ),
    Mutant(
        name="reported-meanwhile-and-promised-again",
        rule="Data that is written during a check of the free space is not promised again.",
        reference="B50",
        edits=(Edit(STORAGE, "log.room_bytes - queued_bytes", "log.room_bytes - self._queued_bytes"),),
        hints=("tests.unit.persistence.test_storage",),
    ),
    Mutant(
        name="entries-since-the-look-forgotten",
        rule="Entries that are appended during a check of the disk reduce its result.",
        reference="B50",
        edits=(
            Edit(ROOM, "        if self._unseen is None:\n            return", "        if True:\n            return"),
        ),
        hints=CORE,
    ),
    Mutant(
        name="segments-not-counted",
        rule="An entry that does not fit into the present segment needs space for a new one.",
        reference="B50",
        edits=(Edit(ROOM, "more - segments * self.segment_bytes", "more - segments * used_at_least"),),
        hints=CORE,
    ),
    Mutant(
        name="queue-not-counted",
        rule="Pending writes get their segments before later ones.",
        reference="B50",
        edits=(
            Edit(
                STORAGE,
                "0 if log is None else log.room_bytes - queued_bytes",
                "0 if log is None else max(0, log.room_bytes - queued_bytes)",
            ),
        ),
        hints=("tests.unit.persistence.test_storage",),
    ),
    Mutant(
        name="part-of-the-log-given-away",
        rule="The log's part of the reserve stays set aside until the log needs it, whatever else uses the disk.",
        reference="B50",
        edits=(
            Edit(RESERVE, "        kept = min(present, self._log_share_bytes) - log_bytes\n", "        kept = 0\n"),
        ),
        hints=RESERVES,
    ),
    Mutant(
        name="folder-in-doubt-forgiven",
        rule="A snapshot that could not be given its name stops the node.",
        reference="B43, B44",
        edits=(Edit(TAKING, "is_nameless = self._writer is None or not self._writer.is_whole", "is_nameless = True"),),
        hints=("tests.unit.snapshot.test_snapshot_taker",),
    ),
    Mutant(
        name="incomplete-snapshot-kept",
        rule="After a failed write or sync, the incomplete snapshot is removed.",
        reference="B43",
        edits=(Edit(TRANSFERS, "self._calls.run(receiver.abort).addBoth", "succeed(None).addBoth"),),
        hints=("tests.unit.server.test_snapshot_transfers",),
    ),
    Mutant(
        name="failed-snapshot-unseen",
        rule="A snapshot that could not be written raises an alarm.",
        reference="our design",
        edits=(Edit(SNAPSHOTTER, '"snapshot_failed": self.has_failed', '"snapshot_failed": False'),),
        hints=("tests.unit.server.test_snapshotter",),
    ),
    Mutant(
        name="snapshot-before-a-waiting-entry",
        rule="An entry that waits gets the log's part of the reserve, also if a snapshot lacks space.",
        reference="B50",
        edits=(Edit(DISKSPACE, " and not self._node.holds_entry_back:", ":"),),
        hints=REMEDY,
    ),
    Mutant(
        name="full-follower-left-behind",
        rule="A follower with a full disk gets the state after a delete.",
        reference="B50",
        edits=(
            Edit(
                REPLICATION, 'self._send_snapshot(peer, "has a full disk" if has_full_disk else "lacks memory")', "pass"
            ),
        ),
        hints=REMEDY,
    ),
)
