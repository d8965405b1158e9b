"""Violations of the rules of ``raftkv deploy``."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

PLAN = "tests.unit.cli.test_deploy_plan"


def _mutant(name: str, rule: str, file: str, old: str, new: str) -> Mutant:
    edits = (Edit(f"raftkv/cli/deploy/{file}", old, new),)
    return Mutant(name=name, rule=rule, reference="our design", edits=edits, hints=(PLAN,))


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
)
