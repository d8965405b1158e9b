"""Violations of what happens when a disk stalls, or the majority is gone."""

from tests.tools.mutants.mutant import Edit, Mutant

DISKWATCH = "raftkv/raft/disk_condition.py"
ELECTION = "raftkv/raft/election.py"
LEADERSHIP = "raftkv/raft/leadership.py"
RECOVERY = "raftkv/offline/cluster_recovery.py"
RECOVERY_TESTS = ("tests.unit.offline.test_cluster_recovery",)
WATCH_TESTS = ("tests.unit.raft.test_disk_stalls",)

MUTANTS = (
    Mutant(
        name="stall-of-the-disk-not-noticed",
        rule="A disk that does not finish a write within an election timeout stalls.",
        reference="our design, B50",
        edits=(
            Edit(
                DISKWATCH,
                "        if self._waits_since(self._patience_ticks, done_write_id):\n            self.stalled = True\n",
                "",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="stall-ends-at-once",
        rule="A stall ends after an election timeout without another one, so that leadership does not alternate.",
        reference="our design",
        edits=(
            Edit(
                DISKWATCH,
                "        if self._calm_ticks >= self._patience_ticks:",
                "        if self._calm_ticks >= 1:",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="stalled-leader-always-yields",
        rule="A leader with a slow disk steps down only if the others can commit without it.",
        reference="our design",
        edits=(
            Edit(
                DISKWATCH,
                "return self.stalled and look is not None and commit_index >= look.last_index",
                "return self.stalled",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="campaign-with-a-stalled-disk",
        rule="A server with a stalled disk does not campaign.",
        reference="our design",
        edits=(
            Edit(
                ELECTION,
                "        if state.disk.stalled or state.may_lack_entries:\n",
                "        if state.may_lack_entries:\n",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="pre-vote-with-a-stalled-disk",
        rule="A server with a stalled disk grants no pre-votes, since its vote would be delayed.",
        reference="our design",
        edits=(
            Edit(
                ELECTION,
                "            free = request.term > state.current_term and not state.disk.stalled",
                "            free = request.term > state.current_term",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="leader-stays-with-a-stalled-disk",
        rule="A leader with a stalled disk transfers leadership or steps down.",
        reference="our design, B50",
        edits=(
            Edit(
                LEADERSHIP,
                "        if self._yield_on_disk_stall():\n            return\n",
                "",
            ),
        ),
        hints=WATCH_TESTS,
    ),
    Mutant(
        name="recovered-under-its-old-incarnation",
        rule="A survivor that becomes a cluster of one has another incarnation.",
        reference="our design, B24",
        edits=(
            Edit(
                RECOVERY,
                "        incarnation=incarnation,\n        log_cluster_id",
                "        incarnation=old.incarnation,\n        log_cluster_id",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
    Mutant(
        name="recovered-into-its-old-cluster",
        rule="A survivor that becomes a cluster of one belongs to another cluster.",
        reference="our design",
        edits=(
            Edit(
                RECOVERY,
                "        cluster_id=make_id(),\n",
                "        cluster_id=old.cluster_id,\n",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
    Mutant(
        name="recovered-in-its-old-term",
        rule="The configuration of the new cluster is of a later term than anything that the old one knew.",
        reference="section 5.1, our design",
        edits=(
            Edit(
                RECOVERY,
                ", survivor.term + 1",
                ", survivor.term",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
    Mutant(
        name="recovered-before-its-identity",
        rule="The new identity is on disk before anything else is touched.",
        reference="our design",
        edits=(
            Edit(
                RECOVERY,
                "    store_meta(disk, new)\n",
                "",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
    Mutant(
        name="recovered-without-a-margin",
        rule="A recovered cluster uses no revision of the lost writes again.",
        reference="our design, B61",
        edits=(Edit(RECOVERY, "store.begin_anew(margin)", "store.begin_anew(1)"),),
        hints=("tests.unit.cli.test_recover",),
    ),
    Mutant(
        name="recovered-with-its-holders",
        rule="A survivor that lagged revives no holder of a lock.",
        reference="our design",
        edits=(Edit(RECOVERY, "                store.depose_holders()\n", ""),),
        hints=("tests.functional.test_recover",),
    ),
    Mutant(
        name="recovered-halfway",
        rule="An interrupted recovery is completed when the directory is opened again.",
        reference="our design",
        edits=(
            Edit(
                RECOVERY,
                "    if meta.founding is not None:\n        meta = finish_recovery(disk, meta, settings)\n",
                "",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
    Mutant(
        name="snapshot-of-the-old-cluster-kept",
        rule="A snapshot of the old cluster is removed.",
        reference="our design",
        edits=(
            Edit(
                RECOVERY,
                "        _remove_old_files(disk, meta, settings.keyring, folder)\n",
                "        pass\n",
            ),
        ),
        hints=RECOVERY_TESTS,
    ),
)
