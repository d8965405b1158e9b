"""Violations of the rules of ``raftkv init`` and ``raftkv deploy``."""

from tests.tools.mutants.mutant import Edit, Mutant

PLAN = "tests.unit.cli.test_deploy_plan"
FOLDER = "tests.unit.cli.test_folder_guards"
RUNS = "tests.unit.cli.test_deploy_runs"
INSTALLER = "tests.unit.cli.test_installer"


def _mutant(name: str, rule: str, file: str, old: str, new: str, hint: str = PLAN) -> Mutant:
    edits = (Edit(f"raftkv/cli/deploy/{file}", old, new),)
    return Mutant(name=name, rule=rule, reference="our design", edits=edits, hints=(hint,))


MUTANTS = (
    _mutant(
        "deploy-starts-an-empty-cluster",
        "After the first cluster, empty machines start another one only on request.",
        "cluster_folder.py",
        "not (self.record.has_started or self.record.retired)",
        "not self.record.retired",
    ),
    _mutant(
        "deploy-accepts-any-cluster",
        "A cluster that the folder does not know is refused.",
        "machine_survey.py",
        "if record.cluster_id and not origin(groups[0]) and not adopts:",
        "if False:",
    ),
    _mutant(
        "deploy-chooses-between-clusters",
        "The operator decides which of two clusters stays.",
        "machine_survey.py",
        "if len(groups) > 1:",
        "if False:",
    ),
    _mutant(
        "restore-beside-a-running-node",
        "No new cluster starts while a machine that answers runs an old node.",
        "deployment.py",
        "self._broken.append(host)",
        "pass",
    ),
    _mutant(
        "settings-move-the-data",
        "No setting points a node away from its data.",
        "folder_settings.py",
        '"raft.nodeID", "raft.dataDir", "tls.dir"',
        '"raft.nodeID", "tls.dir"',
        FOLDER,
    ),
    _mutant(
        "takeover-drops-the-key-file",
        "The key file in a host's folder of 0.11.0 becomes the cluster's.",
        "cluster_folder.py",
        "if (path / KEY_FILE).exists() else copies:",
        "if (path / KEY_FILE).exists() else []:",
        FOLDER,
    ),
    _mutant(
        "deploy-skips-a-release",
        "A running cluster gets no release that refuses its nodes.",
        "machine_survey.py",
        "int(new[2])) > 1",
        "int(new[2])) > 2",
        RUNS,
    ),
    _mutant(
        "restore-leaves-copies-valid",
        "A restore makes all other copies of the folder stale.",
        "deployment.py",
        "self._folder.outdate_copies()",
        "self._folder.save()",
        RUNS,
    ),
    _mutant(
        "stopped-node-forgets-the-restore",
        "A machine refuses older copies from the stop of its node on.",
        "machine/installer.py",
        "        if self._record.edition:\n",
        "        if False:\n",
        RUNS,
    ),
    _mutant(
        "deploy-starts-marked-machines",
        "Machines that have had data start an empty cluster only on request.",
        "deployment.py",
        "each.stored or each.is_marked for",
        "each.stored for",
        RUNS,
    ),
    _mutant(
        "restore-removes-the-mark",
        "Only a new, empty cluster removes the mark of the data.",
        "machine/installer.py",
        "        if may_bootstrap:\n",
        "        if empties:\n",
        RUNS,
    ),
    _mutant(
        "installer-writes-no-mark",
        "A machine whose node has data gets the mark.",
        "machine/installer.py",
        'self._system.put(self._mark, b"")',
        "pass",
        INSTALLER,
    ),
    _mutant(
        "installer-marks-an-empty-node",
        "A new machine can take part in the first bootstrap.",
        "machine/installer.py",
        "if not self._mark.exists() and self._node.stored_cluster():",
        "if not self._mark.exists():",
        INSTALLER,
    ),
    _mutant(
        "installer-accepts-a-stale-folder",
        "An older copy of the folder changes no machine.",
        "machine/installer.py",
        'if record.edition not in ("", *manifest.editions):',
        "if False:",
        INSTALLER,
    ),
    _mutant(
        "installer-restarts-a-needed-node",
        "A node restarts only if the cluster can lose it.",
        "machine/installer.py",
        "if was_running and stored and restarts:",
        "if False:",
        INSTALLER,
    ),
    _mutant(
        "undo-keeps-the-program",
        "A failed change returns to the previous program.",
        "machine/installer.py",
        "self._programs.use(previous)",
        "pass",
        INSTALLER,
    ),
    _mutant(
        "undo-keeps-the-files",
        "A failed change returns to the previous files.",
        "machine/installer.py",
        "self._write(old, was",
        "self._write({}, was",
        INSTALLER,
    ),
    _mutant(
        "installer-forgets-a-begun-change",
        "The next run completes a change that was killed.",
        "machine/installer.py",
        "self._save(begun)",
        "self._save(done)",
        INSTALLER,
    ),
    _mutant(
        "replacement-restarts-all-nodes",
        "A bundle that is built again does not outdate the other machines.",
        "folder_program.py",
        "        self._add(builder.bundle(self._wheel, architecture))",
        "        self.ids = {}\n        self._add(builder.bundle(self._wheel, architecture))",
        RUNS,
    ),
    _mutant(
        "bundles-keep-an-earlier-wheel",
        "No bundle is built from the wheel of another program.",
        "folder_program.py",
        "if self.ids.keys().isdisjoint(record.program_ids):",
        "if False:",
        RUNS,
    ),
)
