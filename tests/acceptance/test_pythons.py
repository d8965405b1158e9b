"""The clients under each supported Python. ``.ci/run`` runs the quick tests only with the newest."""

import shutil
import subprocess
from pathlib import Path
from typing import Any, ClassVar
from unittest import SkipTest, TestSuite

from twisted.trial.runner import TestLoader

from tests import marks
from tests.acceptance.interpreters import VERSIONS, pythons
from tests.functional.processes import ROOT, environment
from tests.functional.test_client_programs import ClientProgramTests
from tests.tiers import cases_in, marked


class PythonTestCase(ClientProgramTests):
    """The programs of the functional tests, and the unit tests of the clients, in an environment of their own."""

    version: ClassVar[str]
    interpreter: ClassVar[str]
    timeout = 900

    def setUp(self) -> None:
        if not self.interpreter:
            raise SkipTest(f"Python {self.version} is not installed")
        # One for all tests of a run, beside their folders.
        home = Path(f"python{self.version}").resolve()
        self.python = str(home / "bin" / "python")
        if not (home / "installed").exists():
            self.call(self.interpreter, "-m", "venv", "--clear", str(home))
            # pip builds in the folder that it is given, and other modules run meanwhile.
            unwanted = shutil.ignore_patterns(
                ".*", "_trial_temp*", "data", "*.egg-info", "build", "tests", "__pycache__"
            )
            source = shutil.copytree(ROOT, home / "source", ignore=unwanted)
            self.call(
                self.python,
                "-m",
                "pip",
                "install",
                "--quiet",
                str(source),
                "gunicorn",
                "cryptography",
                "h11",
                "hypothesis",
                "opentelemetry-sdk",
                "pydantic",
                "pydantic-settings",
                "pytest",
                "pytz",
                "ruff",
            )
            (home / "installed").touch()
        super().setUp()

    def call(self, *command: str) -> None:
        """Run a command, which must succeed."""
        done = subprocess.run(
            command, env=environment(), capture_output=True, text=True, timeout=self.timeout, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout[-10_000:] + done.stderr[-10_000:])

    def test_unit_tests(self) -> None:
        """The unit tests of the clients pass. With the newest Python, ``.ci/run`` has run the quick ones."""
        names = ["tests.unit.client"]
        if self.version == VERSIONS[-1]:
            names = [test.id() for test in cases_in(marked(marks.long, *names))]
        self.call(self.python, "-m", "twisted.trial", f"--temp-directory={self.folder / 'trial'}", *names)


def test_suite() -> TestSuite:
    """Return the tests of all versions; trial calls this."""
    suite = TestSuite()
    for case in _CASES:
        for name in TestLoader().getTestCaseNames(case):
            suite.addTest(case(f"test{name}"))
    return suite


_CASES = []
for _version, _path in (dict.fromkeys(VERSIONS, "") | pythons()).items():
    _name = f"Python{_version.replace('.', '')}Tests"
    _scope: dict[str, Any] = {"version": _version, "interpreter": _path, "__module__": __name__}
    globals()[_name] = type(_name, (PythonTestCase,), _scope)
    _CASES.append(globals()[_name])
