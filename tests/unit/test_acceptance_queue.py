"""``make acceptance`` runs only the modules that are due, side by side."""

import io
import json
import re
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests import acceptance_queue, marks, run
from tests.module_inputs import ModuleInputs

MODULE = "import os, time, unittest\nclass Tests(unittest.TestCase):\n    def test_it(self):\n        {}\n"
MEETING = """open("../../{own}", "w").close()
        for _ in range(900):
            time.sleep(0.1 * (not os.path.exists("../../{other}")))
        self.assertTrue(os.path.exists("../../{other}"))"""


class CheckoutTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.root = Path(self.mktemp()).resolve()
        self.write("raftkv/node.py", "")
        self.write("tests/__init__.py", "")

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)


class QueueTests(CheckoutTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(run, "ROOT", self.root)
        self.patch(run, "TEMPORARY", self.root / "_trial_temp")

    def accept(self, *arguments: str) -> tuple[int, list[str]]:
        """Return the exit status, and the modules that have run."""
        with redirect_stdout(io.StringIO()) as output:
            status = acceptance_queue.main(list(arguments))
        self.output = output.getvalue()
        return status, sorted(re.findall(r"(?m) s  (test_\w+): ", self.output))

    @marks.long
    def test_continues(self) -> None:
        """A later run repeats failed and skipped modules; all are due after a change of the product."""
        self.write("tests/acceptance/test_good.py", MODULE.format("pass"))
        self.write("tests/acceptance/test_bad.py", MODULE.format("self.skipTest('Wine is not installed')"))
        self.assertEqual(self.accept(), (1, ["test_bad", "test_good"]))
        self.assertEqual(self.accept(), (1, ["test_bad"]))
        self.assertIn("1 have passed with the same inputs", self.output)
        self.assertIn("Wine is not installed", self.output)
        self.assertEqual(self.output.splitlines()[-1], "1 passed, 1 failed, 0 skipped")
        self.assertEqual(self.accept("test_good"), (0, []))
        self.assertEqual(self.accept("--all", "tests/acceptance/test_good.py"), (0, ["test_good"]))
        self.write("raftkv/node.py", "changed = True")
        self.assertEqual(self.accept(), (1, ["test_bad", "test_good"]))

    @marks.long
    def test_weekly(self) -> None:
        """A module of the weekly workflow runs only if it is named."""
        for name in ("test_a", "test_benchmarks"):
            self.write(f"tests/acceptance/{name}.py", MODULE.format("pass"))
        self.assertEqual(self.accept(), (0, ["test_a"]))
        self.assertEqual(self.accept("test_benchmarks"), (0, ["test_benchmarks"]))

    @marks.long
    def test_side_by_side(self) -> None:
        """Two new modules run at the same time."""
        self.write("tests/acceptance/test_a.py", MODULE.format(MEETING.format(own="a", other="b")))
        self.write("tests/acceptance/test_b.py", MODULE.format(MEETING.format(own="b", other="a")))
        self.assertEqual(self.accept(), (0, ["test_a", "test_b"]), self.output)

    @marks.long
    def test_change_during_the_run(self) -> None:
        """A pass is not kept for inputs that the module may not have run with."""
        self.write("tests/acceptance/test_a.py", MODULE.format("open('../../raftkv/node.py', 'w').write('a = 1')"))
        self.assertEqual(self.accept(), (0, ["test_a"]))
        self.write("raftkv/node.py", "")
        self.assertEqual(self.accept(), (0, ["test_a"]))

    @marks.long
    def test_cpu_time(self) -> None:
        """The record has the CPU time of a module, with that of the processes that it starts."""
        busy = "if not os.fork():\n            while time.process_time() < 1: pass\n            os._exit(0)"
        self.write("tests/acceptance/test_a.py", MODULE.format(f"{busy}\n        os.wait()"))
        self.assertEqual(self.accept(), (0, ["test_a"]))
        self.assertGreater(json.loads((self.root / acceptance_queue.RESULTS).read_text())["test_a"]["cpu_seconds"], 1)

    def test_unknown_module(self) -> None:
        """A mistyped name is an error, and no success without tests."""
        with redirect_stderr(io.StringIO()) as errors:
            self.assertRaises(SystemExit, self.accept, "test_typo")
        self.assertIn("has no module test_typo", errors.getvalue())

    def test_order(self) -> None:
        """Failed modules start first, then new ones, then the longest."""
        last = {"short": (True, 1), "failed": (False, 2), "long": (True, 300)}
        records = {name: {"passed": passed, "seconds": seconds} for name, (passed, seconds) in last.items()}
        self.assertEqual(acceptance_queue.in_order([*last, "new"], records), ["failed", "new", "long", "short"])


@marks.long
class InputTests(CheckoutTestCase):
    def test_inputs(self) -> None:
        """The digest follows imported and started code, data and named pages, and nothing else."""
        module = "tests/acceptance/test_a.py"
        inputs = [
            *("raftkv/web/page.js", "constraints.txt", "docs/guide.md"),
            *("tests/support/__init__.py", "tests/support/indirect.py", "tests/support/data/stored.json"),
            *("tests/acceptance/program.py", "tests/acceptance/program.go", "tests/unit/client/test_started.py"),
        ]
        others = ["README.md", "docs/_build/a.html", "tests/acceptance/test_b.py", "tests/support/unused.py"]
        others.append(".components/etcd/etcd")
        self.write("tests/support/helper.py", '"""See README.md."""\nimport tests.support.indirect')
        self.write(
            module,
            "from tests.support import helper\nA = 'docs/guide.md', 'program.py', 'tests.unit.client', '.components'",
        )
        for name in (*inputs, *others):
            before = ModuleInputs(self.root).digest(self.root / module)
            self.write(name, "changed = True")
            self.assertEqual(ModuleInputs(self.root).digest(self.root / module) != before, name in inputs, name)

    def test_parts_beside_nodes(self) -> None:
        """The dashboard counts if a helper mentions it. A module about nodes also ignores clients and the command."""
        node, client, command, page = "node.py", "client/routing/retry.py", "cli/get_command.py", "web/dashboard/api.js"
        for name in (client, command, page):
            self.write(f"raftkv/{name}", "")
        self.write("tests/helper.py", "PATH = '/dashboard/api.js'")
        for source, expected in (
            ("", {node, client, command}),
            ("import tests.helper\n", {node, client, command, page}),
            ("import tests.helper\nONLY_NODES = True\n", {node}),
        ):
            self.write("tests/acceptance/test_a.py", source)
            files = ModuleInputs(self.root).files(self.root / "tests/acceptance/test_a.py")
            product = {path for path in files if path.is_relative_to(self.root / "raftkv")}
            self.assertEqual(product, {self.root / "raftkv" / name for name in expected}, source)

    def test_only_nodes(self) -> None:
        """No module that ignores the clients and the command uses them, or the usual helpers that are built on them."""
        uses = re.compile(r"raftkv\.(?:client|cli)\b|\b(?:Load|Bystander|RAFTKV|run_here|run_command|self\.verify)\b")
        for path in run.ROOT.glob("tests/acceptance/test_*.py"):
            if "ONLY_NODES" in (source := path.read_text()):
                self.assertEqual(uses.findall(source), [], f"remove ONLY_NODES from {path.name}")
