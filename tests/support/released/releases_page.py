"""The table of releases in ``docs/rolling-upgrades.md``."""

import re

from tests.functional.processes import ROOT


def section(heading: str) -> str:
    """Return a section of the page."""
    return (ROOT / "docs" / "rolling-upgrades.md").read_text().split(f"# {heading}\n")[1].partition("\n## ")[0]


def release_table() -> list[tuple[str, str]]:
    """Return the version and the commit in each row of the table of releases, the newest first."""
    return re.findall(r"(?m)^\| ([\d.]+).*? \| `([\w.]+)` \|", section("Releases"))
