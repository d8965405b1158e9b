"""Formats the results as text and as Markdown."""

from collections import Counter
from collections.abc import Iterable, Mapping

from tests.tools.mutants.catalogue import CHAPTERS
from tests.tools.mutants.mutant import Mutant
from tests.tools.mutants.runner import Verdict

_HEAD = """\
# Mutants

Each mutant breaks one rule of Raft, of durability, of sessions or of reads by a small change to a copy of the source.
The table names the first check that fails: the tests that should notice, then all tests of that part, then simulated
seeds. A run that does not end within its time limit is listed apart, and does not count as caught.
"""


def is_as_expected(mutant: Mutant, verdict: Verdict) -> bool:
    """Return whether the result is as expected: a catch or a time-out, unless the mutant is known to be equivalent."""
    return verdict.survived if mutant.survives_because else verdict.catch is not None


def count(mutants: Iterable[Mutant], verdicts: Mapping[str, Verdict]) -> Counter[str]:
    """Count the mutants by the kind of check that caught them."""
    counts: Counter[str] = Counter()
    for mutant in mutants:
        verdict = verdicts[mutant.name]
        if verdict.broken:
            counts["broken"] += 1
        elif verdict.catch is None:
            counts["equivalent" if mutant.survives_because else "survived"] += 1
        else:
            counts["timed out" if verdict.catch.timed_out else verdict.catch.by] += 1
    return counts


def timed_out(mutants: Iterable[Mutant], verdicts: Mapping[str, Verdict]) -> list[str]:
    """Return the names of the mutants whose check did not end. A busy machine can cause that too."""
    return [mutant.name for mutant in mutants if (catch := verdicts[mutant.name].catch) and catch.timed_out]


def summary(mutants: Iterable[Mutant], verdicts: Mapping[str, Verdict]) -> str:
    """Return the counts as a sentence."""
    mutants = list(mutants)
    counts = count(mutants, verdicts)
    caught = counts["hint"] + counts["suite"] + counts["simulation"]
    parts = [
        f"{len(mutants)} mutants: {caught} caught ({counts['hint']} by the tests that were to notice, "
        f"{counts['suite']} by others of the part, {counts['simulation']} by the simulation)",
        f"{counts['timed out']} timed out",
        f"{counts['equivalent']} known to change nothing that is promised",
        f"{counts['survived']} survived",
    ]
    if counts["broken"]:
        parts.append(f"{counts['broken']} say nothing")
    return ", ".join(parts)


def how_caught(verdict: Verdict) -> str:
    """Return the check that caught a mutant."""
    if verdict.broken:
        return f"says nothing: {verdict.broken.splitlines()[-1]}"
    if verdict.catch is None:
        return f"nothing, in all tests and {verdict.seeds} seeds"
    return f"time-out of {verdict.catch.check}" if verdict.catch.timed_out else verdict.catch.check


def as_text(mutants: Iterable[Mutant], verdicts: Mapping[str, Verdict]) -> str:
    """Return the results as text."""
    mutants = list(mutants)
    lines = []
    for mutant in mutants:
        verdict = verdicts[mutant.name]
        lines.append(f"{mutant.name:<45} {mutant.reference}\n    {mutant.rule}")
        lines.append(f"    {how_caught(verdict)} ({verdict.seconds} s)")
        if mutant.survives_because:
            lines.append(f"    known to survive: {mutant.survives_because}")
    if late := timed_out(mutants, verdicts):
        lines.append(f"timed out: {' '.join(late)}")
    unexpected = [mutant.name for mutant in mutants if not is_as_expected(mutant, verdicts[mutant.name])]
    if unexpected:
        lines.append(f"not as it should be: {' '.join(unexpected)}")
    return "\n".join([*lines, summary(mutants, verdicts)])


def as_markdown(verdicts: Mapping[str, Verdict]) -> str:
    """Return the results of all mutants as Markdown."""
    everything = [mutant for mutants in CHAPTERS.values() for mutant in mutants]
    parts = [_HEAD, f"{summary(everything, verdicts)}.\n"]
    for title, mutants in CHAPTERS.items():
        parts.append(f"## {title}\n")
        parts.append(
            "| The rule that is broken | From | Mutant | Caught by | Seconds |\n| --- | --- | --- | --- | ---: |"
        )
        parts[-1] += "".join(f"\n{_row(mutant, verdicts[mutant.name])}" for mutant in mutants) + "\n"
    if late := timed_out(everything, verdicts):
        parts += ["## Time-outs\n", "".join(f"- `{name}`\n" for name in late)]
    known = [mutant for mutant in everything if mutant.survives_because]
    if known:
        parts.append("## Survivors that break no promise\n")
        parts.append("\n".join(f"- `{mutant.name}`: {mutant.survives_because}" for mutant in known) + "\n")
    return "\n".join(parts)


def _row(mutant: Mutant, verdict: Verdict) -> str:
    caught = how_caught(verdict).replace("|", "\\|")
    check = f"`{caught.removeprefix('tests.').removeprefix('unit.')}`" if caught.startswith("tests.") else caught
    if mutant.survives_because:
        check = f"{check} (see below)"
    return f"| {mutant.rule} | {mutant.reference} | `{mutant.name}` | {check} | {verdict.seconds} |"
