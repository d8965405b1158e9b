"""Break rules in copies of the source, and check that the tests detect it."""

import argparse
import json
import random
import signal
import sys
from pathlib import Path

from tests.tools.mutants.catalogue import MUTANTS
from tests.tools.mutants.checks import BrokenCopy
from tests.tools.mutants.mutant import Mutant, StaleMutant
from tests.tools.mutants.report import as_markdown, as_text, is_as_expected
from tests.tools.mutants.runner import MutantRunner, ResultFile


def main(arguments: list[str] | None = None) -> int:
    """Run the command line. :return: the exit status: 1 if a mutant survived unexpectedly, 2 if the tests could not
    run."""
    options = _parse(arguments)
    mutants = _chosen(options.only, options.sample)
    if options.list:
        for mutant in mutants:
            print(f"{mutant.name}: {mutant.rule} ({mutant.reference})")
        return 0
    trying = MutantRunner(seeds=options.seeds, directed=not options.simulation_only, jobs=options.jobs)
    try:
        verdicts = trying.run(mutants, ResultFile(options.resume), progress=_say)
    except (StaleMutant, BrokenCopy) as error:
        _say(str(error))
        return 2
    except KeyboardInterrupt:
        _say("interrupted" + (f"; --resume {options.resume} continues this run" if options.resume else ""))
        return 2
    if options.markdown:
        print(as_markdown(verdicts), end="")
    elif options.json:
        print(json.dumps([verdicts[mutant.name].to_json() for mutant in mutants], indent=2))
    else:
        print(as_text(mutants, verdicts))
    return 0 if all(is_as_expected(mutant, verdicts[mutant.name]) for mutant in mutants) else 1


def _parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", metavar="NAME", action="append", help="test only this mutant (may be repeated)")
    choice.add_argument("--sample", metavar="N", type=int, help="test N random mutants, without the known survivors")
    parser.add_argument("--list", action="store_true", help="list the mutants and exit")
    parser.add_argument("--seeds", type=int, default=2000, help="simulated seeds for each mutant (default: 2000)")
    parser.add_argument("--simulation-only", action="store_true", help="skip the unit tests")
    parser.add_argument("--jobs", type=int, default=2, help="number of mutants in parallel (default: 2)")
    parser.add_argument("--resume", metavar="FILE", type=Path, help="store results, and skip caught mutants")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print the results as JSON")
    form.add_argument("--markdown", action="store_true", help="print the table as Markdown; needs all mutants")
    options = parser.parse_args(arguments)
    if options.markdown and (options.only or options.sample):
        parser.error("--markdown needs all mutants")
    if options.sample is not None and options.sample < 1:
        parser.error("--sample needs at least 1")
    return options


def _chosen(names: list[str] | None, sample: int | None) -> list[Mutant]:
    if sample:
        catchable = [mutant for mutant in MUTANTS if not mutant.survives_because]
        return random.sample(catchable, min(sample, len(catchable)))
    if not names:
        return list(MUTANTS)
    unknown = set(names) - {mutant.name for mutant in MUTANTS}
    if unknown:
        raise SystemExit(f"there is no mutant {', '.join(sorted(unknown))}; see --list")
    return [mutant for mutant in MUTANTS if mutant.name in names]


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # as Ctrl-C, so that all commands are stopped
    sys.exit(main())
