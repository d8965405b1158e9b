"""The optional features of a run, and which of them a seed has.

A feature adds clients, faults or checks to a :class:`~raftkv.simulation.simulation.Simulation`. The number of a seed
decides its features, and flags add others.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from typing import Final

from raftkv.simulation.features.account_changes import Accounts
from raftkv.simulation.features.address_changes import Moves
from raftkv.simulation.features.backup_faults import Backups
from raftkv.simulation.features.binary_keys import BinaryKeys
from raftkv.simulation.features.bulk_deletes import BulkDeletes
from raftkv.simulation.features.engine_faults import Engines
from raftkv.simulation.features.feature import Feature
from raftkv.simulation.features.kept_answers import KeptAnswers
from raftkv.simulation.features.key_changes import Encryption
from raftkv.simulation.features.late_writes import LateWrites
from raftkv.simulation.features.leader_priorities import Priorities
from raftkv.simulation.features.link_faults import Links
from raftkv.simulation.features.lock_holders import Locks
from raftkv.simulation.features.long_commands import LongCommands
from raftkv.simulation.features.machine_replacements import Replacements
from raftkv.simulation.features.memory_limits import MemoryLimits
from raftkv.simulation.features.old_copies import OldCopies
from raftkv.simulation.features.outsiders import Outsiders
from raftkv.simulation.features.port_clients import Ports
from raftkv.simulation.features.wrong_snapshots import WrongSnapshots

FIRST_ENGINE_SEED: Final = 10**9  #: the seeds before it have no features, and those from it on have engines
FIRST_MIXED_SEED: Final = 2 * 10**9  #: the seeds from this one on draw their features

#: By name, in the order in which a run calls them.
FEATURES: Final[Mapping[str, type[Feature]]] = {
    "accounts": Accounts,
    "moves": Moves,
    "links": Links,
    "engines": Engines,
    "ports": Ports,
    "locks": Locks,
    "binary-keys": BinaryKeys,
    "long-commands": LongCommands,
    "encryption": Encryption,
    "backups": Backups,
    "wrong-snapshots": WrongSnapshots,
    "priorities": Priorities,
    "memory": MemoryLimits,
    "answers": KeptAnswers,
    "deletes": BulkDeletes,
    "replacements": Replacements,
    "old-copies": OldCopies,
    "late-writes": LateWrites,
    "outsiders": Outsiders,
}


def features_of(seed: int, added: Collection[str] = ()) -> list[str]:
    """Return the features of a seed with some added ones.

    :raises ValueError: a name is unknown.
    """
    names = {*added, *(("engines",) if FIRST_ENGINE_SEED <= seed < FIRST_MIXED_SEED or "deletes" in added else ())}
    names |= {"ports"} if "outsiders" in names else set()
    if unknown := names - FEATURES.keys():
        raise ValueError(f"unknown feature {min(unknown)!r}; expected some of {', '.join(FEATURES)}")
    if seed >= FIRST_MIXED_SEED:
        # A generator for each feature, so that a new feature does not change what a seed has drawn of the others.
        draws = {name: random.Random(f"raftkv {name} of {seed}").random() for name in FEATURES}
        names |= {name for name, draw in draws.items() if draw < FEATURES[name].SHARE}
    return [name for name in FEATURES if name in names]
