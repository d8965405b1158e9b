"""The text that each mutant replaces is still in the source. ``make mutants`` tests the mutants themselves."""

import io
import json
import re
import tempfile
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.tools.mutants.__main__ import main
from tests.tools.mutants.catalogue import CHAPTERS, MUTANTS, SUITES
from tests.tools.mutants.checks import Catch
from tests.tools.mutants.mutant import Edit, Mutant, StaleMutant
from tests.tools.mutants.report import as_markdown, as_text, is_as_expected, summary
from tests.tools.mutants.runner import ROOT, MutantRunner, ResultFile, Verdict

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
    @marks.long
    def test_fit_the_source(self) -> None:
        """The text that a mutant replaces occurs exactly once in its file, and the result is valid Python."""
        for mutant in MUTANTS:
            for file, source in mutant.mutated(ROOT).items():
                compile(source, file, "exec")

    def test_use_existing_attributes(self) -> None:
        """A mutant does not use a method or attribute that is gone, which would only make it crash."""
        words = {word for path in ROOT.glob("raftkv/**/*.py") for word in re.findall(r"\w+", path.read_text())}
        for mutant in MUTANTS:
            text = "\n".join(edit.new for edit in mutant.edits)
            used, own = set(re.findall(r"\.([A-Za-z_]\w*)", text)), set(re.findall(r"\.(\w+) = ", text))
            if gone := (used & mutant.new_names) - own - words:
                self.fail(f"adapt {mutant.name} in {mutant.definition()}: raftkv/ has no {', '.join(gone)}")

    def test_sample(self) -> None:
        """A sample has the given number of different mutants, and none that is known to survive."""
        catchable = {mutant.name for mutant in MUTANTS if not mutant.survives_because}
        for size in (5, len(MUTANTS)):
            with redirect_stdout(io.StringIO()) as output:
                main(["--sample", str(size), "--list"])
            names = {line.partition(":")[0] for line in output.getvalue().splitlines()}
            self.assertEqual(len(names), min(size, len(catchable)))
            self.assertLessEqual(names, catchable)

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


@marks.long
class RunTests(SynchronousTestCase):
    """Runs trial on a small package, whose one test expects 42."""

    FILES = (
        ("raftkv/__init__.py", ""),
        ("raftkv/server/node.py", ""),
        ("raftkv/raft/answer.py", "def same(value):\n    return value\ndef answer():\n    return 42\n"),
        ("tests/__init__.py", ""),
        (
            "tests/test_answer.py",
            "from twisted.trial.unittest import TestCase\nfrom raftkv.raft.answer import answer\n"
            "class Tests(TestCase):\n    timeout = 0\n    def test_it(self):\n        found = answer()\n"
            "        return found if hasattr(found, 'addCallback') else self.assertEqual(found, 42)\n",
        ),
    )

    def run_mutant(self, new: str) -> Verdict:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        root = Path(folder.name)
        for name, text in self.FILES:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        mutant = replace(MUTANT, edits=(replace(MUTANT.edits[0], new=new),), hints=("tests.test_answer",))
        return MutantRunner(seeds=0, root=root).run([mutant], ResultFile(None), progress=lambda line: None)["example"]

    def test_behaviour(self) -> None:
        """A wrong result is a catch, and so is the use of a ``None``."""
        for new in ("return same(41)", "return same(None).real"):
            self.assertEqual(self.run_mutant(new).catch, Catch(by="hint", check="tests.test_answer.Tests.test_it"))

    def test_missing_name(self) -> None:
        """A mutant is not caught if it crashes for a name or an argument that does not exist."""
        for new in ("return same.gone()", "return gone", "return same(gone=1)", "return same()"):
            found = self.run_mutant(new)
            self.assertIsNone(found.catch, new)
            self.assertIn("does not fit the source", found.broken)

    def test_limit_of_one_test(self) -> None:
        """A test that only exceeds trial's limit is a time-out."""
        found = self.run_mutant("from twisted.internet.defer import Deferred; return Deferred()")
        self.assertEqual(found.catch, Catch(by="hint", check="tests.test_answer.Tests.test_it", timed_out=True))


class MemoryTests(SynchronousTestCase):
    def test_catches_are_remembered(self) -> None:
        """A resumed run skips caught mutants, and repeats those that survived, timed out or could not be run."""
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        memory = ResultFile(Path(folder.name) / "memory")
        self.assertEqual(memory.recall(), {})
        first, second, third, fourth = MUTANTS[:4]
        caught = verdict(first, Catch(by="suite", check="tests.unit.raft"))
        late = verdict(fourth, Catch(by="suite", check="tests.unit.raft", timed_out=True))
        for each in (caught, verdict(second, None), verdict(third, None, broken="no import"), late):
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

    def test_time_outs(self) -> None:
        """A time-out does not count as caught, and is listed apart."""
        verdicts = {each.name: verdict(each, Catch(by="hint", check="x", timed_out=True)) for each in MUTANTS}
        text = as_text(MUTANTS[:1], verdicts)
        self.assertRegex(text, rf"\ntimed out: {MUTANTS[0].name}\n1 mutants: 0 caught .*, 1 timed out, ")
        self.assertIn(f"## Time-outs\n\n- `{MUTANTS[0].name}`\n", as_markdown(verdicts))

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
