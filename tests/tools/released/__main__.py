"""Add a release of the table in docs/rolling-upgrades.md to tests/support/released: its commit, and a new format."""

import argparse
import contextlib
import json
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import SkipTest

from tests.functional.processes import ROOT
from tests.support.released.catalogue import COMMITS, RELEASED
from tests.support.released.programs import released_program
from tests.support.released.releases_page import release_table
from tests.tools.released.recorder import Recorder


def find_release(wanted: str | None) -> tuple[str, str]:
    """Return the version and the commit of a row of the table; by default, of the newest one that has a commit."""
    rows = [row for row in release_table() if row[1] != "main"]
    for row in rows:
        if wanted is None or wanted in row:
            return row
    known = ", ".join(f"{version} ({commit})" for version, commit in rows)
    raise SystemExit(f"the table in docs/rolling-upgrades.md has no release {wanted}; expected one of {known}")


def record(version: str, commit: str, *, with_data: bool) -> None:
    """Record the commit of a release. With its data, change the checkout only after the nodes have written it."""
    program = released_program(commit)
    if with_data:
        with TemporaryDirectory() as folder, contextlib.chdir(folder), Recorder.running(program) as recorder:
            (data := Path(folder, "recorded")).mkdir()
            recorder.write_cluster(data)
            recorder.write_features(data)
            recorder.write_restored(data)
            shutil.copytree(data, RELEASED / version)
        print(f"{(RELEASED / version).relative_to(ROOT)}: the stored data")
    commits = {**COMMITS, version: commit}
    order = sorted(commits, key=lambda each: [int(part) for part in each.partition("-")[0].split(".")])
    path = RELEASED / "commits.json"
    path.write_text(json.dumps({each: commits[each] for each in order}, indent=1) + "\n")
    print(f"{path.relative_to(ROOT)}: {version} is {commit}")


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.released", description=__doc__)
    parser.add_argument("release", nargs="?", help="a version or a commit in the table; by default the newest")
    parser.add_argument("--data", action="store_true", help="also write its stored data, if it has a new format")
    options = parser.parse_args()
    version, commit = find_release(options.release)
    if options.data and (RELEASED / version).exists():
        raise SystemExit(f"{RELEASED / version} exists; remove it first to replace the data")
    try:
        record(version, commit, with_data=options.data)
    except SkipTest as missing:  # the commit, or the package of an engine
        raise SystemExit(str(missing)) from None


if __name__ == "__main__":
    main()
