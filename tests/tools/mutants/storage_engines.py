"""Violations of the rules for storage engines: unchanging tables, and the detection of damage (B110 to B113)."""

from tests.tools.mutants.mutant import Edit, Mutant

BUCKETS = "raftkv/engine/lmdb_buckets.py"
DIRECTORY = "raftkv/engine/engine_directory.py"
LMDB = "raftkv/engine/lmdb_engine.py"
ROCKSDB = "raftkv/engine/rocksdb_engine.py"
SEALED = "raftkv/engine/sealed_engine.py"
SNAPSHOTTER = "raftkv/server/snapshots/snapshotter.py"

LMDB_TABLES = ("tests.unit.engine.test_lmdb_engine",)
NODES = ("tests.unit.engine.test_engine_nodes",)

MUTANTS = (
    Mutant(
        name="engine-changes-key-in-place",
        rule="A table with another encryption key shares no files with the previous one.",
        reference="B99",
        edits=(Edit(SEALED, 'changes), ""', "changes), previous"),),
        hints=("tests.unit.engine.test_sealed_engine",),
    ),
    Mutant(
        name="engine-keeps-failed-commit",
        rule="The next table lacks the changes of a failed commit.",
        reference="B111",
        edits=(Edit(LMDB, "if replaced or before.hidden:", "if before.hidden:"),),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-cuts-undo-log",
        rule="The undo log reaches back to the oldest table.",
        reference="B110",
        edits=(Edit(LMDB, "min(other.steps", "max(other.steps"),),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-purges-visible-keys",
        rule="A bucket is removed without an undo only if all tables hide it.",
        reference="B110",
        edits=(
            Edit(BUCKETS, "all(ranges.has(key) for", "any(ranges.has(key) for"),
            Edit(BUCKETS, "= all(others)", "= True"),
        ),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-releases-read-pages",
        rule="Free pages become holes only if no reader can reach them.",
        reference="B110",
        edits=(Edit("raftkv/engine/lmdb_free_pages.py", ", *_reader_transactions(database)]", "]"),),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-keeps-forgotten-values",
        rule="A state that has become much smaller is saved without further writes.",
        reference="B112",
        edits=(Edit("raftkv/server/snapshots/space_reclaimer.py", "if self._has_shrunk() or (", "if ("),),
        hints=("tests.unit.engine.test_space_reclaimer",),
    ),
    Mutant(
        name="engine-hides-keys",
        rule="A key is missing only if the bucket of its range lacks it.",
        reference="B113",
        edits=(Edit(BUCKETS, " or not content[0] < place", ""),),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-crashes-again",
        rule="A database that has killed a process is not opened again.",
        reference="B113",
        edits=(Edit(LMDB, "if _OUR_FAULT.search(fault):", "if False:"),),
        hints=LMDB_TABLES,
    ),
    Mutant(
        name="engine-ends-range-at-damage",
        rule="A damaged block is not the end of a range.",
        reference="B113",
        edits=(Edit(ROCKSDB, "cursor.status()", "pass"),),
        hints=("tests.unit.engine.test_rocksdb_engine",),
    ),
    Mutant(
        name="engine-ends-without-snapshot",
        rule="A change of the engine saves the newest commit as a snapshot.",
        reference="B111",
        edits=(Edit(DIRECTORY, "(snapshot is None or snapshot.name < commit.name)", "snapshot is None"),),
        hints=NODES,
    ),
    Mutant(
        name="engine-of-only-voter-cuts-log",
        rule="The only voter keeps the log after its snapshot.",
        reference="B113",
        edits=(Edit(SNAPSHOTTER, "index = min(index, self.states.fallback_index)", "pass"),),
        hints=NODES,
    ),
)
