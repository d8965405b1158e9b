"""The transcripts of all scripts in this folder are correct; ``RAFTKV_REWRITE=1`` updates them."""

import os
from collections.abc import Callable
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.interaction.script import rewritten

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


class InteractionTests(SynchronousTestCase):
    """One test per script."""

    maxDiff = None


def _test_of(path: Path) -> Callable[[InteractionTests], None]:
    def test(case: InteractionTests) -> None:
        expected = path.read_text()
        now = rewritten(expected)
        if os.environ.get("RAFTKV_REWRITE") == "1":
            path.write_text(now)
        else:
            case.assertMultiLineEqual(expected, now)

    test.__doc__ = first_line(path)
    return test


def first_line(path: Path) -> str:
    """Return the first comment of a script."""
    return path.read_text().splitlines()[0].removeprefix("# ")


for _path in SCRIPTS:
    setattr(InteractionTests, f"test_{_path.stem}", _test_of(_path))
