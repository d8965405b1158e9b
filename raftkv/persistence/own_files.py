"""The names of the files that a node creates, for each of its folders.

File managers, storage appliances and operators put other files there, such as ``.DS_Store``, ``lost+found`` or the copy
of a segment. A node neither reads nor deletes those, so it lists a folder only with :func:`own_names`.
"""

import re
from functools import partial
from typing import Final

from raftkv.interfaces import IDisk

_pattern = partial(re.compile, flags=re.ASCII)
_SEGMENT: Final = r"\d{16}\.segment"
_SNAPSHOT: Final = r"\d{20}-\d{20}\.snapshot"
_JOB: Final = r"\d{20}-[0-9a-f]{16}(\+[\w.-]+\+[0-9a-f]{64})*"  # of an engine; with the label of its cipher

SEGMENTS: Final = _pattern(_SEGMENT)
SNAPSHOTS: Final = _pattern(_SNAPSHOT)  #: complete ones; commits have the same names
RECEIVED_PARTS: Final = _pattern(rf"{_SNAPSHOT}\.\d+\.[0-9a-f]{{32}}\.partial")
TABLES: Final = _pattern(rf"{_JOB}|probe-\d|restore")

# Incomplete files, which are renamed after their sync.
TEMPORARY_NOTES: Final = _pattern(r"(meta|hardstate|joined|joining|history|new|bounds|removed|fenced)\.tmp")
TEMPORARY_SEGMENTS: Final = _pattern(rf"{_SEGMENT}\.tmp")
TEMPORARY_SNAPSHOTS: Final = _pattern(rf"({_SNAPSHOT}|{_JOB}|[0-9a-f]{{32}}|recovered)\.tmp")
TEMPORARY_ARCHIVES: Final = _pattern(rf"({_SNAPSHOT}|\d{{20}})\.tmp")

LOG_FILES: Final = (SEGMENTS, TEMPORARY_SEGMENTS)
STATE_FILES: Final = (SNAPSHOTS, RECEIVED_PARTS, TEMPORARY_SNAPSHOTS)  #: in the folders of snapshots and of commits


def own_names(disk: IDisk, folder: str, *kinds: re.Pattern[str]) -> list[str]:
    """Return the sorted names in a folder that are of one of these kinds."""
    return [name for name in disk.names(folder) if any(kind.fullmatch(name) for kind in kinds)]
