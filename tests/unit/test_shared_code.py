"""Tests share code through helper modules and ``tests/support``, so that each test module can be split or moved."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

ROOT = Path(__file__).resolve().parents[2]
SOURCES = {path: path.read_text() for folder in ("tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")}


@cache
def classes_with_tests(module: str) -> set[str]:
    """Return the classes of a module that define tests."""
    tree = ast.parse(SOURCES[ROOT / f"{module.replace('.', '/')}.py"])
    classes = [node for node in tree.body if isinstance(node, ast.ClassDef)]
    return {each.name for each in classes if any(getattr(part, "name", "").startswith("test_") for part in each.body)}


def borrowed_names(path: Path) -> Iterator[str]:
    """Yield what a file takes from test modules, other than to repeat their tests."""
    source, package = SOURCES[path], path.relative_to(ROOT).parent.parts
    for statement in re.findall(r"^ *((?:from \S+ )?import (?:\([^)]*\)|.*))", source, re.M):
        if not re.search(r"\btest_", statement):
            continue
        (node,) = ast.parse(statement).body
        if isinstance(node, ast.Import):
            yield statement
            continue
        module = ".".join(
            [*package[: len(package) + 1 - node.level if node.level else 0], *filter(None, [node.module])]
        )
        for name in (alias.name for alias in node.names):
            if name.startswith("test_"):
                used = set(re.findall(rf"\b{name}\.(\w+)", source))
                if used and not used & classes_with_tests(f"{module}.{name}"):
                    yield f"{module}.{name}"
            elif ".test_" in module and name not in classes_with_tests(module):
                yield f"{module}.{name}"


class SharedCodeTests(SynchronousTestCase):
    def test_no_test_imports_a_test(self) -> None:
        """A test module is imported only to repeat its tests, for example with another engine."""
        borrowed = [f"{path.relative_to(ROOT)}: {name}" for path in SOURCES for name in borrowed_names(path)]
        self.assertFalse(borrowed, "move these to a helper module:\n" + "\n".join(borrowed))

    def test_one_fake_node(self) -> None:
        """Only ``tests/support`` fakes a node, and no test connects the APIs by itself: ``client_ports`` does."""
        by_hand = re.compile(r"@implementer\(.*\bIKeyValue\b|\b(?:Api|EtcdApi)\(")
        found = [str(path.relative_to(ROOT)) for path, source in SOURCES.items() if by_hand.search(source)]
        self.assertEqual(found, ["tests/support/fake_node.py"])
