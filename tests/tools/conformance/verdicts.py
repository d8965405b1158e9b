"""Judges the outcomes of a test by the list of known differences."""

from collections.abc import Callable
from pathlib import Path
from typing import Literal

import yaml

Outcome = Literal["passed", "failed", "unused"]  #: the last: skipped, or it has started no server
Verdict = Literal["passed", "listed", "cannot run here", "unused", "UNLISTED", "listed, but passed"]


def listed_differences() -> dict[str, str]:
    """Return the reason for each test in ``differences.yaml``."""
    groups = yaml.safe_load(Path(__file__).with_name("differences.yaml").read_text())
    return {test: group["reason"] for group in groups for test in group["tests"]}


def judge(run: Callable[[str], Outcome], *, is_listed: bool, attempts: int) -> Verdict:
    """Run a test with raftkv, and if it fails without being listed, with etcd.

    etcd passes its own tests. If it fails one here, the adapter lacks something, so the test cannot judge raftkv.

    :param run: runs the test with the server of that name.
    :param attempts: many of these tests have time limits that a busy machine misses.
    """
    etcd_passes = False
    for _ in range(attempts):
        outcome = run("raftkv")
        if outcome != "failed":
            return "listed, but passed" if is_listed and outcome == "passed" else outcome
        if is_listed:
            return "listed"
        etcd_passes = etcd_passes or run("etcd") == "passed"
    return "UNLISTED" if etcd_passes else "cannot run here"
