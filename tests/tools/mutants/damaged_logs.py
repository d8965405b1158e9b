"""Violations while a damaged log is made whole."""

from tests.tools.mutants.mutant import Edit, Mutant

FOLLOWER = "raftkv/raft/follower.py"
NODE = "raftkv/raft/node.py"
REPAIR = "raftkv/persistence/log_repair.py"
REPAIRING = "raftkv/server/log_repair_service.py"
STATE = "raftkv/raft/state.py"
STORAGE = "raftkv/persistence/storage.py"

REPAIRING_TESTS = ("tests.unit.server.test_log_entries_source", "tests.unit.server.test_log_repair_service")
REPAIR_TESTS = ("tests.unit.persistence.test_log_repair",)
OLD_COPY_TESTS = ("tests.unit.raft.test_old_copy", "tests.unit.simulator.test_old_copy")

MUTANTS = (
    Mutant(
        name="damaged-node-gives-itself-a-voice",
        rule="A majority without the damaged node decides which entries may be given up.",
        reference="B41, B42",
        edits=(
            Edit(
                REPAIRING,
                "        votes = dict.fromkeys(others - {self._node_id}, True)\n",
                "        votes = dict.fromkeys(others | {self._node_id}, True)\n",
            ),
        ),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="damaged-members-count-as-lacking",
        rule="A damaged member without an entry does not count as a member that never had it.",
        reference="B41",
        edits=(Edit(REPAIRING, "                if not answer.is_damaged:\n", "                if True:\n"),),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="damaged-log-counts-as-proof",
        rule="A node that may have lost entries reports this when it is asked for them.",
        reference="B41, B42",
        edits=(Edit(REPAIRING, "EntriesAnswer(is_damaged=node.may_lack_entries)", "EntriesAnswer()"),),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="removed-member-counts-as-lacking",
        rule="A removed member without an entry does not count, since the entry may be later than its removal.",
        reference="B41",
        edits=(
            Edit(
                REPAIRING,
                "            if self._is_removed():\n                return fail(Removed())",
                "            if False:\n                return fail(Removed())",
            ),
        ),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="supplied-from-another-log",
        rule="Only a log with the entry of the given index and term may supply the entries before it.",
        reference="section 5.3, B41",
        edits=(
            Edit(
                REPAIRING,
                "        if node.term_at(request.anchor_index) != request.anchor_term or previous_term is None:\n",
                "        if previous_term is None:\n",
            ),
        ),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="supplied-from-a-log-that-was-cut",
        rule="A log that was cut while it was read supplies nothing.",
        reference="B41",
        edits=(
            Edit(
                REPAIRING,
                "        if not entries or self._node.term_at(request.anchor_index) != request.anchor_term:\n",
                "        if not entries:\n",
            ),
        ),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="supplied-before-its-sync",
        rule="Only entries that are on the disk of a member are supplied.",
        reference="B4, B41",
        edits=(
            Edit(
                REPAIRING,
                "request.first + MAX_ENTRIES, node.stable_index + 1)",
                "request.first + MAX_ENTRIES, node.last_index + 1)",
            ),
        ),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="missing-entry-decides-for-all",
        rule="A node that lacks one entry may still have the next one.",
        reference="B41",
        edits=(Edit(REPAIRING, "                lacking.clear()\n", ""),),
        hints=REPAIRING_TESTS,
    ),
    Mutant(
        name="supplied-across-a-gap",
        rule="A damaged log does not supply entries before its own gap.",
        reference="B41",
        edits=(
            Edit(
                REPAIR,
                "        if any(request.first <= each <= request.anchor_index for each in log.unconfirmed):\n",
                "        if False:\n",
            ),
        ),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="invalid-entries-accepted",
        rule="Supplied entries are refused if they are not consecutive, or were not requested.",
        reference="B41",
        edits=(
            Edit(
                REPAIR,
                "        if answer.previous_term is None or not self._is_valid(request, answer):\n",
                "        if answer.previous_term is None:\n",
            ),
        ),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="vote-with-a-truncated-log",
        rule="A node that has lost the end of its log may vote only after it has caught up.",
        reference="B42",
        edits=(Edit(REPAIR, "        if (holes or self._end_lost) and self.term:", "        if holes and self.term:"),),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="repaired-log-not-synced",
        rule="A repaired log replaces the old one after all of it is on disk.",
        reference="B44",
        edits=(
            Edit(
                REPAIR,
                "                self._write_entries(file, header, cipher)\n                file.sync()\n",
                "                self._write_entries(file, header, cipher)\n",
            ),
        ),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="repaired-folder-not-synced",
        rule="The folder is synced after the repaired log got its name.",
        reference="B44",
        edits=(Edit(REPAIR, "            self._disk.sync_folder(LOG_FOLDER)\n", ""),),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="log-kept-after-a-gap",
        rule="If an entry is lost on all nodes, the entries after it are discarded as well.",
        reference="B45",
        edits=(
            Edit(
                REPAIR,
                "            log.truncate(min(holes) - 1, log.term_at(min(holes) - 1) or 0)\n",
                "            log.truncate(max(holes) - 1, log.term_at(max(holes) - 1) or 0)\n",
            ),
        ),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="snapshot-of-another-log",
        rule="If the snapshot does not fit the damaged log, the log is discarded.",
        reference="B46",
        edits=(
            Edit(
                REPAIR, "        elif certain_from <= index and known not in (None, term):\n", "        elif False:\n"
            ),
        ),
        hints=REPAIR_TESTS,
    ),
    Mutant(
        name="old-copy-votes",
        rule="A node stays out of elections once a leader has shown that it lacks acknowledged entries.",
        reference="our design, B42",
        edits=(Edit(NODE, "self._state.note_loss()", "pass"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-confirms-its-leader",
        rule="A node follows no leader of the term of which it has lost entries.",
        reference="our design, B42",
        edits=(Edit(NODE, "if state.is_in_lost_term:", "if False:"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-acknowledges-a-snapshot",
        rule="A node acknowledges no snapshot in the term of which it has lost entries.",
        reference="our design, B42",
        edits=(Edit(NODE, " and not self._state.is_in_lost_term:", ":"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-sends-held-responses",
        rule="A node that finds a loss discards the responses that wait for its disk.",
        reference="our design, B42",
        edits=(Edit(STATE, "self.durability.discard_held()", "pass"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="rejection-confirms-a-read",
        rule="A rejection confirms no read round, since its cause may be a loss.",
        reference="our design, B42",
        edits=(Edit(FOLLOWER, "hint_index=hint,", "hint_index=hint, read_round=message.read_round,"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-forgotten-at-a-restart",
        rule="That a node lacks acknowledged entries is on its disk.",
        reference="our design, B42",
        edits=(Edit(STORAGE, "log.record_loss(write.lost_term)", "pass"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-stays-in-its-term",
        rule="A node that lacks acknowledged entries enters the next term, so that a new leader fills it.",
        reference="our design, B42",
        edits=(Edit(STATE, "return self.is_in_lost_term and ", "return False and "),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-deposes-before-the-sync",
        rule="A node enters the next term only after the loss is on its disk.",
        reference="our design, B42",
        edits=(Edit(STATE, " and self.durability.hard_state_is_durable", ""),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-deposes-every-leader",
        rule="A copy that runs beside its original causes few elections.",
        reference="our design",
        edits=(Edit(NODE, "if self._lost_term_wait_ticks:", "if False:"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="old-copy-commits-replaced-entries",
        rule="A heartbeat commits nothing in a log that ends with entries of a former leader.",
        reference="our design, B42",
        edits=(Edit(FOLLOWER, " and state.log.last_term == message.term:", ":"),),
        hints=OLD_COPY_TESTS,
    ),
    Mutant(
        name="long-old-copy-unnoticed",
        rule="A rejected entry up to the commit index of a heartbeat shows a loss, however long the log is.",
        reference="our design, B42",
        edits=(Edit(FOLLOWER, "if term == message.term and index <= message.commit_index", "if False"),),
        hints=OLD_COPY_TESTS,
    ),
)
