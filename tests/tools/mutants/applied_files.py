"""Violations of the guarantees of ``raftkv apply``."""

from tests.tools.mutants.mutant import Edit, Mutant


def _mutant(name: str, rule: str, old: str, new: str) -> Mutant:
    edits, hints = (Edit("raftkv/cli/apply_command.py", old, new),), ("tests.unit.cli.test_apply_command",)
    return Mutant(name=name, rule=rule, reference="docs/decisions/apply.md", edits=edits, hints=hints)


MUTANTS = (
    _mutant(
        "apply-overwrites-a-racing-write",
        "The transaction compares each changed key.",
        "for key, revision in revisions.items()]",
        "for key, revision in list(revisions.items())[-1:]]",
    ),
    _mutant(
        "applies-interleave",
        "The transaction compares the record.",
        "for key, revision in revisions.items()]",
        "for key, revision in list(revisions.items())[:-1]]",
    ),
    _mutant(
        "apply-reads-two-revisions",
        "The prefix is read at the revision of the record.",
        "client.range(prefix=prefix, revision=self.revision)",
        "client.range(prefix=prefix)",
    ),
    _mutant(
        "apply-undoes-a-manual-change",
        "Only an applied value is replaced.",
        "is_conflict = has_lease or digest != applied.get(name)",
        "is_conflict = has_lease",
    ),
    _mutant(
        "apply-keeps-a-key-that-the-file-changes",
        "--keep never skips a new value of the file.",
        "can_be_kept = is_conflict and (new is None or self._digests[name] == applied.get(name))",
        "can_be_kept = is_conflict",
    ),
)
