"""List the functions of the ports, server/ and kvstore/ that no simulated seed enters."""

import argparse
import ast
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import raftkv

PACKAGES: Final = ("access", "etcd", "kvstore", "protocols", "server", "web")
_ROOT: Final = Path(raftkv.__file__).parent


@contextmanager
def recording() -> Iterator[set[tuple[str, str]]]:
    """Yield a set that afterwards has the file and the qualified name of each function that was entered."""
    codes: dict[int, CodeType] = {}
    entered: set[tuple[str, str]] = set()

    def note(frame: FrameType, event: str, argument: object) -> None:
        code = frame.f_code
        codes[id(code)] = code

    previous = sys.gettrace()
    sys.settrace(note)
    try:
        yield entered
    finally:
        sys.settrace(previous)
        entered.update((code.co_filename, code.co_qualname) for code in codes.values())


def functions_of(node: ast.AST, scope: str = "") -> Iterator[str]:
    """Yield the qualified names of the functions that have statements, unlike those of an interface."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            if not all(isinstance(each, ast.Expr) and isinstance(each.value, ast.Constant) for each in child.body):
                yield scope + child.name
            yield from functions_of(child, f"{scope}{child.name}.<locals>.")
        else:
            yield from functions_of(child, f"{scope}{child.name}." if isinstance(child, ast.ClassDef) else scope)


def _simulate(*, mixed: int, kubernetes: int) -> int:
    """Run the first seeds of each kind, and return how many have failed."""
    # Imported while recording, since some functions only run then.
    from tests.simulator.features import FIRST_MIXED_SEED
    from tests.simulator.kubernetes.kubernetes_simulation import run_kubernetes_seed
    from tests.simulator.simulation import run_seed

    runs = [(run_seed, FIRST_MIXED_SEED + number) for number in range(mixed)]
    runs += [(run_kubernetes_seed, number) for number in range(kubernetes)]
    failed = 0
    for number, (run, seed) in enumerate(runs, 1):
        failure = run(seed).failure
        failed += bool(failure)
        print(f"{number} of {len(runs)}: seed {seed}: {failure or 'no failure'}", file=sys.stderr)
    return failed


def main(arguments: list[str] | None = None) -> int:
    """Run the command line; the exit status is 1 if a seed has failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.seeds.missed_functions", description=__doc__)
    parser.add_argument("--mixed", type=int, default=12, help="number of mixed seeds (default: 12)")
    parser.add_argument("--kubernetes", type=int, default=3, help="number of seeds of Kubernetes (default: 3)")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    options = parser.parse_args(arguments)
    paths = [path for package in PACKAGES for path in sorted((_ROOT / package).rglob("*.py"))]
    functions = {path: list(functions_of(ast.parse(path.read_bytes()))) for path in paths}
    with recording() as entered:
        failed = _simulate(mixed=options.mixed, kubernetes=options.kubernetes)
    missed: dict[str, list[str]] = {}
    totals = {package: {"functions": 0, "missed": 0} for package in PACKAGES}
    for path, names in functions.items():
        module = path.relative_to(_ROOT)
        totals[module.parts[0]]["functions"] += len(names)
        if left := [name for name in names if (str(path), name) not in entered]:
            missed[module.as_posix()] = left
            totals[module.parts[0]]["missed"] += len(left)
    if options.json:
        print(json.dumps({"missed": missed, "packages": totals}, indent=2))
    else:
        print(*(f"{module}: {', '.join(names)}" for module, names in missed.items()), sep="\n")
        print("\nPACKAGE    FUNCTIONS  MISSED")
        for package, total in totals.items():
            print(f"{package:10} {total['functions']:9} {total['missed']:7}")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
