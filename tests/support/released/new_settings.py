"""The settings that a cluster must give up on its way back to a release."""

from __future__ import annotations

from pathlib import Path

from raftkv.config import SETTINGS
from tests.support.released.programs import released_program

#: Each setting that 0.3.0 lacks, with a value for the clusters of ``tests/acceptance/test_downgrade_guide.py``.
NEW_SETTINGS = {
    "discovery.replaceMembers": True,
    "discovery.voters": 3,
    "encryption.readableKeyNames": True,
    "limits.maxHTTPWatchers": 100,
    "limits.maxMemoryBytes": "4GiB",
    "limits.slowRequest": "2s",
}


def settings_unknown_to(version: str) -> set[str]:
    """Return the keys of the settings that a release lacks."""
    known = Path(released_program(version), "raftkv/config/settings_table.py").read_text()
    return {each.key for each in SETTINGS if f'"{each.key}"' not in known}
