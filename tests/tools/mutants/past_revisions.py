"""Violations of what is promised of old revisions, ranges and compaction."""

from tests.tools.mutants.mutant import Edit, Mutant

CACHE = "raftkv/kvstore/page_cache.py"
GHOSTS = "raftkv/kvstore/history.py"
HISTORY = "raftkv/kvstore/history.py"
HOUSEKEEPING = "raftkv/server/state/leader_tasks.py"
RANGES = "raftkv/kvstore/ranges.py"
READING = "raftkv/kvstore/store.py"
RECORDS = "raftkv/kvstore/records.py"
REWINDING = "raftkv/kvstore/store_restorer.py"
STORE = "raftkv/kvstore/store.py"

HISTORY_TESTS = ("tests.unit.kvstore.test_history", "tests.unit.kvstore.test_twin")
PAST_RANGE_TESTS = ("tests.unit.kvstore.test_past_ranges",)
POSTPONED_TESTS = ("tests.unit.kvstore.test_postponed_history",)
HOUSEKEEPING_TESTS = ("tests.unit.server.test_leader_tasks",)
SNAPSHOT_TESTS = ("tests.unit.kvstore.test_snapshot_chunks",)

MUTANTS = (
    Mutant(
        name="write-not-in-its-own-revision",
        rule="A read at a revision includes the write that created it.",
        reference="B59",
        edits=(Edit(RECORDS, "            if changed <= revision:\n", "            if changed < revision:\n"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="deleted-key-has-no-history",
        rule="A deleted key exists at the revisions before its deletion.",
        reference="our design",
        edits=(Edit(RECORDS, "        self.tombstones.add(key, self.revision + 1)\n", ""),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="history-ends-at-a-deletion",
        rule="The history of a key can be read across a delete and a new creation.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "            before = self.tombstones.remove(key)\n",
                "            self.tombstones.remove(key)\n",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="plain-put-forgets-the-deletion",
        rule="A put of a deleted key keeps its earlier history.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "self.tombstones.remove(key) if self.tombstones.size else None",
                "self.tombstones.remove(key) and None",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="past-range-of-present-keys",
        rule="A range at a past revision includes keys that were deleted later.",
        reference="our design",
        edits=(Edit(RANGES, "    if records.tombstones.size:\n", "    if False:\n"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="past-count-misses-deleted-keys",
        rule="The count of a range at a past revision is that of the keys at this revision.",
        reference="our design",
        edits=(
            Edit(
                RANGES,
                "found += 1 if new is None else -1",
                "found += 0 if new is None else -1",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="past-state-of-a-later-change",
        rule="Only the first change of a key after a revision has its state at this revision.",
        reference="our design",
        edits=(Edit(HISTORY, "self.states.setdefault,", "self.states.__setitem__,"),),
        hints=PAST_RANGE_TESTS,
    ),
    Mutant(
        name="past-count-misses-keys-created-again",
        rule="A key that was deleted and created again counts at the revisions of its earlier life.",
        reference="our design",
        edits=(
            Edit(
                RANGES,
                ") or records.find_at(key, revision) is not None",
                ") or bool(not record and records.find_at(key, revision))",
            ),
        ),
        hints=PAST_RANGE_TESTS,
    ),
    Mutant(
        name="own-writes-in-the-past",
        rule="A transaction that reads a past revision does not see its own writes.",
        reference="B33",
        edits=(
            Edit(
                RECORDS,
                "            if changed <= revision:\n",
                "            if changed <= revision or changed > self.revision:\n",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="future-revision-read",
        rule="A revision that has not been yet is refused.",
        reference="B58",
        edits=(
            Edit(
                READING,
                "        if revision > records.revision:\n            raise FutureRevision",
                "        if False:\n            raise FutureRevision",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="compaction-goes-back",
        rule="The compact revision never falls.",
        reference="our design",
        edits=(
            Edit(
                STORE,
                "self._records.revision)\n        if revision < self.compact_revision:",
                "self._records.revision)\n        if False:",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="future-compacted",
        rule="A revision that has not been yet cannot be compacted.",
        reference="our design",
        edits=(
            Edit(
                STORE,
                (
                    "        if revision > self._records.revision:\n"
                    "            return (FUTURE_REVISION, self._records.revision)\n"
                    "        if revision < self"
                ),
                "        if revision < self",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="reverse-page-skips-a-key",
        rule="Pages in reverse order contain each key once.",
        reference="our design",
        edits=(Edit(RANGES, "found[-1][0] if reverse else key", "key"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="page-repeats-a-key",
        rule="Pages contain each key once.",
        reference="our design",
        edits=(Edit(RANGES, "found[-1][0] if reverse else key", "found[-1][0]"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="folder-listed-twice",
        rule="A folder is listed once, however many keys it has.",
        reference="our design",
        edits=(Edit(RANGES, "            low = above\n", '            low = key + b"\\0"\n'),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="change-without-what-was-before",
        rule="A change includes the previous value of the key.",
        reference="our design",
        edits=(Edit(HISTORY, "old if type(old) is tuple and old[2] else None", "None"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="restored-past-without-the-deleted",
        rule="A restored state includes the history of deleted keys.",
        reference="B48",
        edits=(Edit(REWINDING, "tombstones.add(key, self._current)", "pass"),),
        hints=SNAPSHOT_TESTS,
    ),
    Mutant(
        name="postponed-tombstones",
        rule="A starting node has its tombstones before it applies a write.",
        reference="our design",
        edits=(Edit(REWINDING, "self._history().add_tombstones(changes)", "pass"),),
        hints=POSTPONED_TESTS,
    ),
    Mutant(
        name="postponed-compaction-lost",
        rule="A compaction also removes changes that are loaded after it.",
        reference="our design",
        edits=(Edit(HISTORY, "self._earlier_compaction = revision", "pass"),),
        hints=POSTPONED_TESTS,
    ),
    Mutant(
        name="postponed-history-blanks-later-revision",
        rule="Only the compact revision loses its previous values, not the first one that is loaded.",
        reference="our design",
        edits=(Edit(HISTORY, "KEPT_PREVIOUS_BYTES or self._earlier is not None:", "KEPT_PREVIOUS_BYTES:"),),
        hints=POSTPONED_TESTS,
    ),
    Mutant(
        name="restored-changes-in-reverse",
        rule="The changes of a restored revision are in their order.",
        reference="B60",
        edits=(Edit(REWINDING, "stored_revision(self._slots[::-1])", "stored_revision(self._slots)"),),
        hints=SNAPSHOT_TESTS,
    ),
    Mutant(
        name="snapshot-without-the-compact-revision",
        rule="The compact revision is part of a snapshot.",
        reference="B48",
        edits=(Edit(STORE, "        store._state.compact_revision = header.compact_revision\n", ""),),
        hints=SNAPSHOT_TESTS,
    ),
    Mutant(
        name="snapshot-without-the-times",
        rule="When each revision was is part of a snapshot.",
        reference="our design",
        edits=(Edit(STORE, "            marks=self._state.revision_times.marks(),\n", "            marks=(),\n"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="tombstones-never-removed",
        rule="The tombstone of a deleted key is removed when the revision of its deletion is compacted.",
        reference="our design",
        edits=(
            Edit(
                RECORDS,
                "self.history.tidy(limit, self.tombstones.forget)",
                "self.history.tidy(limit, lambda key, revision: None)",
            ),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="later-deletion-forgotten",
        rule="A tombstone is removed only with the revision of the latest deletion.",
        reference="our design",
        edits=(
            Edit(GHOSTS, "        if self.revisions.get(key) == revision:\n", "        if key in self.revisions:\n"),
        ),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="compaction-by-number-off",
        rule="The number of kept revisions is limited approximately as configured.",
        reference="our design",
        edits=(
            Edit(
                HOUSEKEEPING,
                "            target = store.revision - factor * self._max_revisions\n",
                "            target = 0\n",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="compaction-by-size-off",
        rule="The size of kept revisions is limited approximately as configured.",
        reference="our design",
        edits=(
            Edit(
                HOUSEKEEPING,
                "        if self._max_bytes and store.history_bytes > factor * self._max_bytes:\n",
                "        if False:\n",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="compaction-by-age-too-early",
        rule="Revisions are kept for the configured time.",
        reference="our design",
        edits=(
            Edit(
                HOUSEKEEPING,
                "store.revision_at(self._now_ms() - self._max_age_ms)",
                "store.revision_at(self._now_ms())",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="range-compacted-while-read",
        rule="The revision of a range that is read page by page is kept for the next page.",
        reference="our design",
        edits=(Edit(HOUSEKEEPING, "if self._continued and not (", "if False and not ("),),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="kubernetes-overtaken",
        rule="The history is kept for Kubernetes before its first Compact.",
        reference="our design",
        edits=(Edit("raftkv/etcd/client_compaction.py", " or store.get(_KUBERNETES_KEY) is not None", ""),),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="followers-compact",
        rule="Only the leader proposes compactions.",
        reference="B34",
        edits=(
            Edit(
                HOUSEKEEPING,
                " or not self._may_propose:\n            return\n        oldest",
                " or self._under_way:\n            return\n        oldest",
            ),
        ),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="delete-compacts-itself",
        rule="Replaced values are kept for five minutes, whatever their size.",
        reference="B33",
        edits=(Edit(HOUSEKEEPING, "_UNDO_SECONDS = 300.0", "_UNDO_SECONDS = 200.0"),),
        hints=HOUSEKEEPING_TESTS,
    ),
    Mutant(
        name="compaction-changes-a-running-snapshot",
        rule="A snapshot keeps the previous values that a later compaction discards.",
        reference="B48",
        edits=(Edit(HISTORY, "segment[0] = segment[0].copy()", "pass"),),
        hints=HISTORY_TESTS,
    ),
    Mutant(
        name="uncommitted-value-dropped",
        rule="The history leaves a value to the engine only if a commit has it.",
        reference="B110",
        edits=(Edit("raftkv/kvstore/commit_chunks.py", "if old[2] <= self.overlay.base.revision", "if True"),),
        hints=("tests.unit.engine.test_past_values",),
    ),
    Mutant(
        name="cached-page-is-stale",
        rule="A cached page gets the changes since its revision.",
        reference="our design",
        edits=(Edit(CACHE, "if revision == entry.revision:", "if revision >= entry.revision:"),),
        hints=("tests.unit.kvstore.test_page_cache",),
    ),
    Mutant(
        name="cached-page-is-too-new",
        rule="A cached page loses the changes after the requested revision.",
        reference="our design",
        edits=(Edit(CACHE, "if revision == entry.revision:", "if revision <= entry.revision:"),),
        hints=("tests.unit.kvstore.test_page_cache",),
    ),
    Mutant(
        name="cached-page-of-another-store",
        rule="The cache is emptied when the state is replaced.",
        reference="our design",
        edits=(Edit(CACHE, "if records.history is not self._history:", "if False:"),),
        hints=("tests.unit.kvstore.test_page_cache",),
    ),
    Mutant(
        name="cached-page-promises-more",
        rule="A cached page has a next key only while that key exists.",
        reference="our design",
        edits=(Edit(CACHE, "elif record is None:", "elif False:"),),
        hints=("tests.unit.kvstore.test_page_cache",),
    ),
    Mutant(
        name="cached-page-of-open-revision",
        rule="A page has no changes of an unfinished transaction.",
        reference="our design",
        edits=(Edit(CACHE, "if records.is_open or revision", "if revision"),),
        hints=("tests.unit.kvstore.test_page_cache",),
    ),
    Mutant(
        name="cached-page-without-right",
        rule="The right to a range is checked before its cached page is sent.",
        reference="our design",
        edits=(
            Edit(
                "raftkv/access/permitted_state.py",
                "self._rights.require_range(READ, start, end)\n        encoding",
                "self._rights.existing_namespace()\n        encoding",
            ),
        ),
        hints=("tests.unit.ports.test_repeated_ranges",),
    ),
)
