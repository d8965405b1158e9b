"""The text that each mutant replaces is still in the source. ``make mutants`` tests the mutants themselves."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.tools.mutants.catalogue import CHAPTERS, MUTANTS, SUITES
from tests.tools.mutants.checks import Catch
from tests.tools.mutants.mutant import Edit, Mutant, StaleMutant
from tests.tools.mutants.report import as_markdown, as_text, is_as_expected, summary
from tests.tools.mutants.runner import ROOT, ResultFile, Verdict

MUTANT = Mutant(
    name="example",
    rule="The answer is 42.",
    reference="section 0",
    edits=(Edit("raftkv/raft/answer.py", "return 42", "return 41"),),
    hints=("tests.unit.raft",),
)


def verdict(mutant: Mutant, catch: Catch | None, broken: str = "") -> Verdict:
    """Return what came of a mutant."""
    return Verdict(name=mutant.name, fingerprint=mutant.fingerprint, catch=catch, broken=broken, seeds=100, seconds=1.5)


class CatalogueTests(SynchronousTestCase):
    def test_fit_the_source(self) -> None:
        """The text that a mutant replaces occurs exactly once in its file, and the result is valid Python."""
        for mutant in MUTANTS:
            for file, source in mutant.mutated(ROOT).items():
                compile(source, file, "exec")

    def test_stay_in_their_part(self) -> None:
        """A mutant whose text is gone does not change similar text elsewhere, such as in the simulator's model."""
        for mutant in MUTANTS:
            parts = {file.split("/")[1] for file in mutant.mutated(ROOT)}
            if parts != {edit.file.split("/")[1] for edit in mutant.edits}:
                self.fail(f"adapt {mutant.name} in {mutant.definition()}: its text is only found in {parts}")

    def test_change_something(self) -> None:
        """No mutant leaves its file as it was, and no two do the same."""
        for mutant in MUTANTS:
            for file, source in mutant.mutated(ROOT).items():
                self.assertNotEqual(source, (ROOT / file).read_text(), mutant.name)
        self.assertEqual(len({mutant.fingerprint for mutant in MUTANTS}), len(MUTANTS))

    def test_named(self) -> None:
        """Names are unique; each mutant says which rule it breaks, and where that comes from."""
        self.assertEqual(len({mutant.name for mutant in MUTANTS}), len(MUTANTS))
        for mutant in MUTANTS:
            self.assertTrue(mutant.rule.endswith("."), mutant.name)
            self.assertTrue(mutant.reference, mutant.name)

    def test_hints_exist(self) -> None:
        """The tests that are to notice exist, and each part that is changed has a suite."""
        for mutant in MUTANTS:
            for name in (*mutant.hints, *SUITES[mutant.part]):
                path = ROOT / name.replace(".", "/")
                if not path.is_dir() and not path.with_suffix(".py").is_file():
                    self.fail(f"{name} does not exist; correct the hints in {mutant.definition()}, or SUITES beside it")


class MutantTests(SynchronousTestCase):
    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.root = Path(folder.name)
        (self.root / "raftkv" / "raft").mkdir(parents=True)
        self.source = self.root / "raftkv" / "raft" / "answer.py"

    def test_applied(self) -> None:
        """A mutant changes the one place that it names."""
        self.source.write_text("def answer():\n    return 42\n")
        MUTANT.apply(self.root)
        self.assertEqual(self.source.read_text(), "def answer():\n    return 41\n")

    def test_moved(self) -> None:
        """Code that has moved to another file of the package is found there."""
        moved = self.root / "raftkv" / "answers.py"
        self.source.write_text("")
        moved.write_text("def answer():\n    return 42\n")
        self.assertEqual(MUTANT.apply(self.root), ("raftkv/answers.py",))
        self.assertEqual(moved.read_text(), "def answer():\n    return 41\n")

    def test_stale(self) -> None:
        """A mutant whose text is gone, or is there twice, is an error that names it, and changes nothing."""
        for source in ("return 43\n", "return 42\nreturn 42\n"):
            self.source.write_text(source)
            error = self.assertRaises(StaleMutant, MUTANT.apply, self.root)
            self.assertIn("example", str(error))
            self.assertEqual(self.source.read_text(), source)

    def test_stale_names_its_file(self) -> None:
        """The error names the file in which the mutant has to be adapted."""
        (mutant,) = (each for each in MUTANTS if each.name == "log-not-synced")
        error = self.assertRaises(StaleMutant, mutant.mutated, self.root)
        self.assertIn("adapt log-not-synced in tests/tools/mutants/durability.py", str(error))


class MemoryTests(SynchronousTestCase):
    def test_catches_are_remembered(self) -> None:
        """A resumed run skips caught mutants, and repeats those that survived or could not be run."""
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        memory = ResultFile(Path(folder.name) / "memory")
        self.assertEqual(memory.recall(), {})
        first, second, third = MUTANTS[:3]
        caught = verdict(first, Catch(by="suite", check="tests.unit.raft", timed_out=True))
        for each in (caught, verdict(second, None), verdict(third, None, broken="no import")):
            memory.keep(each)
        self.assertEqual(memory.recall(), {first.name: caught})


class ReportTests(SynchronousTestCase):
    def test_survivors_are_told(self) -> None:
        """The table says who survived, and who was known to."""
        known = Mutant(
            name="known",
            rule=MUTANT.rule,
            reference=MUTANT.reference,
            edits=MUTANT.edits,
            hints=MUTANT.hints,
            survives_because="nobody asks",
        )
        verdicts = {"example": verdict(MUTANT, None), "known": verdict(known, None)}
        text = as_text((MUTANT, known), verdicts)
        self.assertIn("not as it should be: example", text)
        self.assertIn("nobody asks", text)
        self.assertIn("1 known to change nothing that is promised, 1 survived", summary((MUTANT, known), verdicts))
        self.assertTrue(is_as_expected(known, verdicts["known"]))
        self.assertFalse(is_as_expected(known, verdict(known, Catch(by="suite", check="tests.unit.raft"))))

    def test_broken_is_no_catch(self) -> None:
        """A mutant that cannot even be imported proves nothing."""
        self.assertFalse(is_as_expected(MUTANT, verdict(MUTANT, None, broken="no import")))

    def test_page(self) -> None:
        """The Markdown table has a row for each mutant."""
        verdicts = {mutant.name: verdict(mutant, Catch(by="suite", check="tests.unit.raft.x")) for mutant in MUTANTS}
        page = as_markdown(verdicts)
        for title in CHAPTERS:
            self.assertIn(f"## {title}\n", page)
        for mutant in MUTANTS:
            self.assertEqual(page.count(f"| `{mutant.name}` | `raft.x`"), 1, mutant.name)
        self.assertEqual(
            json.loads(json.dumps(verdicts["vote-twice"].to_json()))["catch"]["check"], "tests.unit.raft.x"
        )
