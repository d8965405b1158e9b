"""Violations of the rules for the labels of locks."""

from __future__ import annotations

from tests.tools.mutants.mutant import Edit, Mutant

LEVELS = "raftkv/server/requests/level_changes.py"
NEW_CLUSTER = "raftkv/server/state/new_cluster.py"
TESTS = ("tests.unit.server.test_lock_labels",)

MUTANTS = (
    Mutant(
        name="default-label-raises-any-level",
        rule="The default label of a lock does not raise the feature level of an upgraded cluster.",
        reference="our design",
        edits=(Edit(LEVELS, "elif not self._is_new_cluster():", "elif False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="label-fails-a-lock",
        rule="A label that a member does not support is removed.",
        reference="our design",
        edits=(Edit(LEVELS, "if self._members_without(TENANCY_LEVEL):", "if False:"),),
        hints=TESTS,
    ),
    Mutant(
        name="default-label-raises-a-lowered-level",
        rule="After an operator has lowered the feature level, no default label raises it again.",
        reference="our design",
        edits=(Edit(NEW_CLUSTER, "store.feature_level >= self._level or store.former_level(0) or ", ""),),
        hints=TESTS,
    ),
)
