"""Run those modules of ``tests/acceptance`` that have not passed with their present inputs.

Each module has a process and a folder of its own. Its result is printed and recorded when it ends, so a failure or an
interruption costs only the modules that it affects. A skipped test counts as a failure.
"""

import argparse
import json
import math
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import TypedDict

from tests import run
from tests.module_inputs import ModuleInputs

RESULTS = ".acceptance.json"  #: in the checkout, and not in ``_trial_temp``, which trial replaces
_LONGEST = 10
#: These need two idle cores, so they run after the others.
_ALONE = {"test_deletes_beyond_memory", "test_fleet", "test_full_memory"}
#: These check the project's own tools, and run only if they are named, as by the weekly workflow.
_WEEKLY = {"test_benchmarks", "test_rehearsal"}


class Record(TypedDict):
    """The last run of a module.

    :ivar inputs: their digest; empty if they changed during the run.
    :ivar counts: as trial reported them.
    """

    inputs: str
    passed: bool
    seconds: float
    cpu_seconds: float
    counts: dict[str, int]


def in_order(names: list[str], records: dict[str, Record]) -> list[str]:
    """Return failed modules first, then new ones, and then the longest, so that no core is idle at the end."""
    unknown = {"passed": True, "seconds": math.inf}
    return sorted(names, key=lambda name: ((last := records.get(name, unknown))["passed"], -last["seconds"]))


def run_module(name: str) -> run.TierResult:
    """Run one module with trial."""
    trial = [sys.executable, "-m", "twisted.trial", f"--temp-directory={run.TEMPORARY / name}"]
    return run.run_trial(name, [*trial, f"tests.acceptance.{name}"], lambda line: None)


def run_queue(due: dict[str, str], records: dict[str, Record], jobs: int) -> None:
    """Run modules, and record each result.

    :param due: the digest of each module's inputs.
    """
    pool = ThreadPoolExecutor(jobs)
    try:
        running = [pool.submit(run_module, name) for name in in_order(list(due), records)]
        for number, finished in enumerate(as_completed(running), 1):
            result = finished.result()
            name, counts = result.tier, result.counts
            line, status = run.summarize(counts, counts["skips"])
            is_unchanged = ModuleInputs(run.ROOT).digest(run.ROOT / f"tests/acceptance/{name}.py") == due[name]
            inputs = due[name] if is_unchanged else ""
            records[name] = Record(
                inputs=inputs,
                passed=not status,
                seconds=result.seconds,
                cpu_seconds=result.cpu_seconds,
                counts=dict(counts),
            )
            written = run.ROOT / f"{RESULTS}.tmp"
            written.write_text(json.dumps(records, indent=1, sort_keys=True))
            written.replace(run.ROOT / RESULTS)
            run.print_problems([result])
            print(f"{number:3}/{len(due)} {result.seconds:6.0f} s  {name}: {line}", flush=True)
    finally:
        pool.shutdown(cancel_futures=True)  # after Ctrl-C, no further module starts


def main(arguments: list[str] | None = None) -> int:
    """Run what the command line asks for, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance_queue", description=__doc__)
    parser.add_argument("-j", "--jobs", type=int, default=2, help="modules that run side by side")
    parser.add_argument("--all", action="store_true", help="also run modules that have passed")
    parser.add_argument("names", nargs="*", metavar="MODULE", help="only these, such as test_way_back")
    options = parser.parse_args(arguments)
    modules = {path.stem: path for path in sorted(run.ROOT.glob("tests/acceptance/test_*.py"))}
    names = [Path(name.removeprefix("tests.acceptance.")).stem for name in options.names]
    if unknown := [name for name in names if name not in modules]:
        parser.error(f"tests/acceptance has no module {unknown[0]}")
    names = list(dict.fromkeys(names or (name for name in modules if name not in _WEEKLY)))
    run.claim_temporary_folder()
    results = run.ROOT / RESULTS
    records: dict[str, Record] = json.loads(results.read_text()) if results.exists() else {}
    inputs = ModuleInputs(run.ROOT)
    digests = {name: inputs.digest(modules[name]) for name in names}
    kept = {name for name, last in records.items() if last["passed"] and last["inputs"] == digests.get(name)}
    due = {name: digest for name, digest in digests.items() if options.all or name not in kept}
    print(f"{len(due)} modules are due; {len(names) - len(due)} have passed with the same inputs", flush=True)
    run_queue({name: due[name] for name in due if name not in _ALONE}, records, options.jobs)
    run_queue({name: due[name] for name in due if name in _ALONE}, records, 1)
    print("the longest modules:")
    for name in sorted(names, key=lambda name: -records[name]["seconds"])[:_LONGEST]:
        print(f"{records[name]['seconds']:6.0f} s {records[name]['cpu_seconds']:6.0f} s of CPU  {name}")
    print(f"all modules: {sum(records[name]['cpu_seconds'] for name in names) / 60:.0f} minutes of CPU")
    if failed := [name for name in names if not records[name]["passed"]]:
        print("failed:", *failed)
    counts = sum((Counter(records[name]["counts"]) for name in names), Counter[str]())
    print(run.summarize(counts, counts["skips"])[0], flush=True)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
