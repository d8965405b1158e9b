"""Computes a digest of everything that the result of a test module depends on.

That is the product, the installed packages, the variables ``RAFTKV_*``, the test code that the module imports or names,
and the files and folders that this code names. In doubt a file counts: one too many repeats a test, and one too few
would keep a wrong result. The system's programs and those in ``.components`` do not count.

The dashboard counts only if the test code mentions it. A module with ``ONLY_NODES = True`` also ignores the clients and
the command, which a node does not import. Such a module may prepare a test with them, but must not assert on them.
"""

import ast
import hashlib
import os
import re
import sys
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path

_PRODUCT = ("raftkv", "twisted", "setup.cfg", "setup.py", "pyproject.toml", "constraints.txt", "MANIFEST.in", "LICENSE")
_DASHBOARD = "raftkv/web/dashboard"
_BESIDE_NODES = ("raftkv/client", "raftkv/cli", _DASHBOARD)
_CODE = ("tests", "benchmarks")
#: Inputs of the tests whose code has their name in a string.
_NAMED = (
    *("docs", "conf", "deploy", "newsfragments", ".github", ".ci"),
    *("README.md", "NEWS.rst", "CONTRIBUTING.md", "RELEASING.md", "SECURITY.md", "Makefile", ".dockerignore"),
)
_GENERATED = re.compile(r"__pycache__|_build|build|dist|dropin\.cache|.*\.egg-info|_trial_temp.*")
_DOTTED = re.compile(r"\btests(?:\.\w+)+|\bbenchmarks\b")
_COPIES_CHECKOUT = re.compile(r"copytree\(\s*ROOT,|symlink_to\(ROOT\)|Dockerfile")


class ModuleInputs:
    """The inputs of the modules in a checkout. Each file is read once, so a later change of it is not seen."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._digests: dict[Path, bytes] = {}
        self._references: dict[Path, set[Path]] = {}
        self._environment = [sys.version, *sorted(f"{each.name} {each.version}" for each in distributions())]
        self._environment += sorted(
            f"{name}={value}" for name, value in os.environ.items() if name.startswith("RAFTKV_")
        )

    def digest(self, module: Path) -> str:
        """Return a digest that changes if an input of a module changes."""
        digest = hashlib.sha256(repr(self._environment).encode())
        for path in sorted(self.files(module)):
            if path not in self._digests:
                self._digests[path] = hashlib.sha256(path.read_bytes()).digest()
            digest.update(bytes(path.relative_to(self._root)) + self._digests[path])
        return digest.hexdigest()

    def files(self, module: Path) -> set[Path]:
        """Return the files that are inputs of a module."""
        found = self._files_of(*_PRODUCT) - self._files_of(_DASHBOARD)
        unread = [module]
        while unread:
            path = unread.pop()
            if path in found:
                continue
            found.add(path)
            if path.suffix == ".py" and path.relative_to(self._root).parts[0] in _CODE:
                if path not in self._references:
                    self._references[path] = set(self._referenced_by(path))
                unread += self._references[path]
        return found - self._files_of(*_BESIDE_NODES) if "\nONLY_NODES = True\n" in module.read_text() else found

    def _files_of(self, *names: str) -> set[Path]:
        return {path for name in names for path in _files_in(self._root / name)}

    def _referenced_by(self, path: Path) -> Iterator[Path]:
        root, source = self._root, path.read_text()
        imported, strings = _imports_and_strings(source)
        packages = path.relative_to(root).parents[:-1]
        yield from (each for folder in packages if (each := root / folder / "__init__.py").exists())
        for name in imported:
            if name.startswith(_CODE):
                yield from self._code_of(name, whole_package=False)
        for name in {name for string in strings for name in _DOTTED.findall(string)}:
            yield from self._code_of(name, whole_package=True)  # a program or tests that it starts
        words = {word for string in strings for word in re.findall(r"[\w.-]+", string)}
        for name in _NAMED:
            if name in words or _COPIES_CHECKOUT.search(source):
                yield from _files_in(root / name)
        if "dashboard" in source.lower() or _COPIES_CHECKOUT.search(source):
            yield from _files_in(root / _DASHBOARD)
        for beside in path.parent.iterdir():  # data, and programs that it starts by their path
            is_code = beside.suffix == ".py" or (beside / "__init__.py").exists()
            if beside.name in words or not (is_code or path.parent == root / "tests"):
                yield from _files_in(beside)

    def _code_of(self, dotted: str, *, whole_package: bool) -> Iterator[Path]:
        """Yield the files of a module, or of the module in which a class or a test is."""
        path = self._root.joinpath(*dotted.split("."))
        while not path.is_dir() and not path.with_suffix(".py").exists():
            path, whole_package = path.parent, False
        if not path.is_dir():
            yield path.with_suffix(".py")
        else:
            yield from _files_in(path if whole_package else path / "__init__.py")


def _imports_and_strings(source: str) -> tuple[list[str], list[str]]:
    """Return the dotted names that a module imports, and its strings except for docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    imported = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    imported += [
        f"{node.module}.{alias.name}" for node in nodes if isinstance(node, ast.ImportFrom) for alias in node.names
    ]
    constants = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return imported, [value for value in constants if isinstance(value, str)]


def _files_in(path: Path) -> Iterator[Path]:
    if _GENERATED.fullmatch(path.name):
        return
    if path.is_dir():
        for each in path.iterdir():
            yield from _files_in(each)
    elif path.exists():
        yield path
