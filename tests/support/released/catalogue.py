"""What ``make released`` has recorded in this folder.

``commits.json`` repeats the manual's table of releases, so that a change of a page makes no test of an upgrade due.
``0.1.0-early`` is the build of 0.1.0 that supports only feature level 0.
"""

import json
from pathlib import Path

RELEASED = Path(__file__).resolve().parent
#: The commit of each version, the oldest first.
COMMITS: dict[str, str] = json.loads((RELEASED / "commits.json").read_text())
NEWEST_RELEASE = list(COMMITS)[-1]
#: The versions with a folder of stored data. Each other one has the formats of the version before it.
STORED = [version for version in COMMITS if (RELEASED / version).is_dir()]


def releases_from(first: str) -> list[str]:
    """Return a version and all later ones."""
    versions = list(COMMITS)
    return versions[versions.index(first) :]


def identifier(version: str) -> str:
    """Return a version as a part of the name of a test."""
    return version.replace(".", "_")
