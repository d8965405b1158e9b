"""Rehearse daily operation on three real nodes, and print what ran and which promises were broken.

Each seed runs in its own process group and mount namespace, so that no node and no disk outlasts it. The seed decides
the cluster, the actions and their data, but not the timing. The exit status is 1 after a fault, and if a count is zero
over ten or more seeds. Otherwise it is 3 if the machine was too slow for a conclusive run.
"""

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.functional.processes import ROOT, environment
from tests.functional.smalldisk import NoSmallDisk, require_small_disks
from tests.tools.rehearsal.journal import COUNTED, verdict
from tests.tools.rehearsal.one_seed import RESULT_FILE
from tests.tools.rehearsal.scenario import ACTIONS

_OVERTIME_SECONDS = 600  # for the last action and the last checks on a busy machine
_CLEANUP_SECONDS = 20
_SEEDS_FOR_ALL_COUNTS = 10


class SeedProcess:
    """A seed that runs in a child process."""

    def __init__(self, seed: int, options: argparse.Namespace) -> None:
        self.seed = seed
        self.folder = Path(tempfile.mkdtemp(prefix=f"seed-{seed}-", dir=options.folder))
        self.give_up = time.monotonic() + options.seconds + _OVERTIME_SECONDS
        arguments = map(str, (seed, options.seconds, options.program, self.folder, *options.action))
        namespace = ("unshare", "--mount", *(["--map-root-user"] if os.geteuid() else []))
        self.process = subprocess.Popen(
            [*namespace, sys.executable, "-m", "tests.tools.rehearsal.one_seed", *arguments],
            env=environment({"GRPC_ENABLE_FORK_SUPPORT": "0", "GRPC_VERBOSITY": "NONE"}),
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )

    def finish(self) -> tuple[Counter[str], list[str], list[str]]:
        """End its processes, and return its counts, faults and doubts. The logs are kept unless it has passed."""
        overdue = [f"no end {_OVERTIME_SECONDS} s after its time"] if time.monotonic() > self.give_up else []
        self.process.terminate()
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_CLEANUP_SECONDS)
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        result = {"counts": {}, "faults": [f"its process ended with status {self.process.wait()} and no result"]}
        if (self.folder / RESULT_FILE).exists():
            result = json.loads((self.folder / RESULT_FILE).read_text())
        faults = result["faults"] + overdue
        doubts = result.get("doubts", [])
        keeps_logs = faults or doubts
        for path in self.folder.iterdir():
            if not keeps_logs or path.suffix not in (".out", ".yaml", ".json"):
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        if not keeps_logs:
            self.folder.rmdir()
        return Counter(result["counts"]), faults, doubts


def seeds_of(text: str) -> list[int]:
    """Return the numbers in a text such as ``1-10`` or ``3,7``."""
    ranges = [part.split("-") for part in text.split(",")]
    return [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.rehearsal", description=__doc__)
    add = parser.add_argument
    add("--seed", type=seeds_of, default=[1], help="one or several, such as 3,7 or 1-10")
    add("--seconds", type=int, default=300, help="time in which actions begin (300); the last checks follow")
    add("--jobs", type=int, default=2, help="seeds that run at once (2); each takes about a third of a core")
    add("--program", type=_absolute, help="the raftkv command of the nodes and the operator, such as an older one")
    add("--action", action="append", default=[], choices=ACTIONS, metavar="NAME", help="run only these, in this order")
    add("--folder", type=_absolute, default=ROOT / "_trial_temp_rehearsal", help="for the files of the nodes")
    options = parser.parse_args()
    options.repeated = [f"--seconds={options.seconds}", *(f"--action={name}" for name in options.action)]
    options.repeated += [f"--program={options.program}"] if options.program else []
    options.program = options.program or Path(sys.executable).with_name("raftkv")
    if not shutil.which(options.program):
        parser.error(f"--program: expected the raftkv command, got {options.program}")
    options.folder.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(dir=options.folder) as folder:
            require_small_disks(Path(folder))
    except NoSmallDisk as error:
        parser.error(f"small disks cannot be mounted: {error}")
    return options


def _absolute(path: str) -> Path:
    return Path(path).absolute()


def main() -> int:
    """Run the seeds, and return the exit status."""
    options = _options()
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: signals.append(number))
    waiting, running = list(options.seed), []
    counts: Counter[str] = Counter()
    verdicts: Counter[str] = Counter()
    failures = []
    while running or (waiting and not signals):
        if waiting and len(running) < options.jobs and not signals:
            running.append(SeedProcess(waiting.pop(0), options))
        time.sleep(0.5)
        for each in list(running):
            if signals or each.process.poll() is not None or time.monotonic() > each.give_up:
                running.remove(each)
                found, faults, doubts = each.finish()
                counts += found
                verdicts[verdict(faults, doubts)] += 1
                failures += [(each, faults, doubts)] if faults or doubts else []

    print()
    for name in (*sorted(COUNTED), *sorted(counts.keys() - COUNTED)):
        print(f"{counts[name]:>9,}  {name}")
    for each, faults, doubts in failures:
        print(f"\nseed {each.seed}, {verdict(faults, doubts)}:", *faults, *doubts, f"logs: {each.folder}", sep="\n  ")
        print(f"  repeat: make rehearsal SEED={each.seed} FLAGS={shlex.quote(shlex.join(options.repeated))}")
    never = [name for name in COUNTED if not counts[name]] if verdicts.total() >= _SEEDS_FOR_ALL_COUNTS else []
    if never:
        print(f"\nnever happened: {', '.join(never)}")
    if signals:
        print("\ninterrupted")
        return 128 + signals[0]
    print("\nseeds:", ", ".join(f"{verdicts[each]} {each}" for each in ("passed", "failed", "inconclusive")))
    return 1 if verdicts["failed"] or never else 3 if verdicts["inconclusive"] else 0


if __name__ == "__main__":
    sys.exit(main())
