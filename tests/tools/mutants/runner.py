"""Tests many mutants in parallel, each in its own copy of the source, and stores the results in a file. The source is
copied once at the beginning, so that it can be edited meanwhile."""

import json
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.tools.mutants.catalogue import SUITES
from tests.tools.mutants.checks import BrokenCopy, Catch, Copy, Running, first_catch
from tests.tools.mutants.mutant import Mutant

ROOT = Path(__file__).resolve().parents[3]
COPIED = ("raftkv", "tests", "twisted", "docs", "conf", "deploy", "benchmarks")  # some tests read these files
_LEFT_OUT = shutil.ignore_patterns("__pycache__", "_trial_temp*", "mutants", "test_mutants.py", "_build")


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of one mutant.

    :ivar fingerprint: of the change.
    :ivar catch: the check that has failed; ``None`` if none has.
    :ivar broken: why the copy could not be tested; empty if it could.
    :ivar seeds: largest number of simulated seeds.
    """

    name: str
    fingerprint: str
    catch: Catch | None
    broken: str = ""
    seeds: int
    seconds: float

    @property
    def survived(self) -> bool:
        """Whether no check has failed."""
        return self.catch is None and not self.broken

    def to_json(self) -> dict[str, object]:
        """Return the result as a JSON object."""
        return asdict(self)

    @classmethod
    def from_json(cls, value: dict[str, object]) -> Verdict:
        """Create a result from the object that :meth:`to_json` has returned."""
        catch = value["catch"]
        return cls(**{**value, "catch": Catch(**catch) if isinstance(catch, dict) else None})  # type: ignore[arg-type]


class ResultFile:
    """A file with one result per line, with which an interrupted run can continue.

    Mutants that survived are tested again, since there may be new tests, and so are mutants that have changed. So are
    those that timed out, since a busy machine can make a survivor do that.

    :param path: ``None`` for no file.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def recall(self) -> dict[str, Verdict]:
        """Return the stored catches, by name of the mutant."""
        if self._path is None or not self._path.exists():
            return {}
        verdicts = (Verdict.from_json(json.loads(line)) for line in self._path.read_text().splitlines() if line)
        return {verdict.name: verdict for verdict in verdicts if verdict.catch and not verdict.catch.timed_out}

    def keep(self, verdict: Verdict) -> None:
        """Store a result."""
        if self._path is not None:
            with self._path.open("a") as file:
                file.write(json.dumps(verdict.to_json()) + "\n")


class MutantRunner:
    """Tests mutants.

    :param seeds: number of simulated seeds for each mutant; 0 for none.
    :param directed: whether to run the unit tests first.
    :param jobs: number of mutants that are tested in parallel.
    :param root: the source to copy.
    """

    def __init__(self, *, seeds: int, directed: bool = True, jobs: int = 2, root: Path = ROOT) -> None:
        self._seeds = seeds
        self._directed = directed
        self._jobs = jobs
        self._root = root
        self._running = Running()
        self._confirming: dict[tuple[str, ...], threading.Lock] = {}
        self._without_mutant: dict[tuple[str, ...], Catch | None] = {}  # by the tests; none for the simulation

    def run(
        self, mutants: Iterable[Mutant], memory: ResultFile, *, progress: Callable[[str], None]
    ) -> dict[str, Verdict]:
        """Test all mutants without a stored catch; return the results by name.

        :raises StaleMutant: the text that a mutant replaces is gone; no mutant was tested.
        :raises BrokenCopy: the source cannot be imported.
        """
        mutants = list(mutants)
        for mutant in mutants:
            mutant.mutated(self._root)
        known = memory.recall()
        verdicts = {
            mutant.name: known[mutant.name]
            for mutant in mutants
            if mutant.name in known and self._holds(known[mutant.name], mutant)
        }
        # Equivalent mutants take longest, so they are first.
        waiting = sorted(
            (mutant for mutant in mutants if mutant.name not in verdicts),
            key=lambda mutant: not mutant.survives_because,
        )
        if verdicts:
            progress(f"{len(verdicts)} are known to be caught")
        if not waiting:
            return verdicts
        with _copied(self._root) as pristine:
            Copy(pristine, self._running).make_sure_of_imports()
            for verdict in self._try_all(pristine, waiting):
                verdicts[verdict.name] = verdict
                memory.keep(verdict)
                progress(f"[{len(verdicts)}/{len(mutants)}] {describe(verdict)}")
        return verdicts

    def _holds(self, verdict: Verdict, mutant: Mutant) -> bool:
        """Return whether a stored catch is still valid."""
        by_simulation = verdict.catch is not None and verdict.catch.by == "simulation"
        return verdict.fingerprint == mutant.fingerprint and (self._directed or by_simulation)

    def _confirm(self, pristine: Path, mutant: Mutant, catch: Catch) -> None:
        """Make sure that the check which has caught a mutant passes without one. Each check is run once.

        :raises BrokenCopy: it fails, so that the catch proves nothing.
        """
        names = {"hint": mutant.hints, "suite": SUITES[mutant.part], "simulation": ()}[catch.by]
        with self._confirming.setdefault(names, threading.Lock()):
            if names not in self._without_mutant:
                with _copied(pristine, as_links=True) as root:
                    copy = Copy(root, self._running)
                    found = copy.try_tests(names, catch.by) if names else copy.try_seeds(min(self._seeds, 10))
                self._without_mutant[names] = found
        if (failed := self._without_mutant[names]) is not None:
            raise BrokenCopy(f"without any mutant {failed.check} {'does not end' if failed.timed_out else 'fails'}")

    def _try_all(self, pristine: Path, mutants: list[Mutant]) -> Iterator[Verdict]:
        with ThreadPoolExecutor(max_workers=self._jobs) as pool:
            tries = [pool.submit(self._try_one, pristine, mutant) for mutant in mutants]
            try:
                for each in as_completed(tries):
                    yield each.result()
            except BaseException:  # also Ctrl-C, which the sessions of the commands do not get
                self._running.end_all()
                pool.shutdown(wait=True, cancel_futures=True)
                raise

    def _try_one(self, pristine: Path, mutant: Mutant) -> Verdict:
        began = time.monotonic()
        catch, broken = None, ""
        with _copied(pristine, as_links=True) as root:
            changed = mutant.apply(root)
            copy = Copy(root, self._running, mutant.new_names)
            try:
                copy.make_sure_of_imports(changed)
                catch = first_catch(copy, mutant, seeds=self._seeds, directed=self._directed)
                if catch is not None:
                    self._confirm(pristine, mutant, catch)
            except BrokenCopy as error:
                catch, broken = None, str(error)
        return Verdict(
            name=mutant.name,
            fingerprint=mutant.fingerprint,
            catch=catch,
            broken=broken,
            seeds=self._seeds,
            seconds=round(time.monotonic() - began, 1),
        )


@contextmanager
def _copied(root: Path, *, as_links: bool = False) -> Iterator[Path]:
    """Return a context with a temporary copy of the source.

    :param as_links: link the files, with their bytecode: compiling takes longer than most tests.
    """
    with tempfile.TemporaryDirectory(prefix="raftkv-mutant-", ignore_cleanup_errors=True) as folder:
        copy = Path(folder).resolve()
        for name in COPIED:
            if (root / name).is_dir() and as_links:
                shutil.copytree(root / name, copy / name, copy_function=os.link)
            elif (root / name).is_dir():
                shutil.copytree(root / name, copy / name, ignore=_LEFT_OUT)
        yield copy


def describe(verdict: Verdict) -> str:
    """Return a result in words."""
    if verdict.broken:
        return f"{verdict.name} says nothing: {verdict.broken} ({verdict.seconds} s)"
    if verdict.catch is None:
        return f"{verdict.name} SURVIVED, {verdict.seeds} seeds ({verdict.seconds} s)"
    how = "times out in" if verdict.catch.timed_out else "is caught by"
    return f"{verdict.name} {how} {verdict.catch.check} ({verdict.seconds} s)"
