"""The optional features of a run, and which of them a seed has.

A feature adds clients, faults or checks to a :class:`~tests.simulator.simulation.Simulation`. The number of a seed
decides its features, and flags add others.
"""

import random
from collections.abc import Collection, Mapping
from typing import Final

from tests.simulator.features.account_changes import Accounts
from tests.simulator.features.address_changes import Moves
from tests.simulator.features.backup_faults import Backups
from tests.simulator.features.binary_keys import BinaryKeys
from tests.simulator.features.bulk_deletes import BulkDeletes
from tests.simulator.features.engine_faults import Engines
from tests.simulator.features.feature import Feature
from tests.simulator.features.kept_answers import KeptAnswers
from tests.simulator.features.key_changes import Encryption
from tests.simulator.features.late_writes import LateWrites
from tests.simulator.features.leader_priorities import Priorities
from tests.simulator.features.link_faults import Links
from tests.simulator.features.lock_holders import Locks
from tests.simulator.features.long_commands import LongCommands
from tests.simulator.features.machine_replacements import Replacements
from tests.simulator.features.memory_limits import MemoryLimits
from tests.simulator.features.old_copies import OldCopies
from tests.simulator.features.outsiders import Outsiders
from tests.simulator.features.port_clients import Ports
from tests.simulator.features.sharing_clients import SharedCalls
from tests.simulator.features.wrong_snapshots import WrongSnapshots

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
    "shared-calls": SharedCalls,
}


def features_of(seed: int, added: Collection[str] = ()) -> list[str]:
    """Return the features of a seed with some added ones.

    :raises ValueError: a name is unknown.
    """
    names = {*added, *(("engines",) if FIRST_ENGINE_SEED <= seed < FIRST_MIXED_SEED or "deletes" in added else ())}
    if unknown := names - FEATURES.keys():
        raise ValueError(f"unknown feature {min(unknown)!r}; expected some of {', '.join(FEATURES)}")
    if seed >= FIRST_MIXED_SEED:
        # A generator for each feature, so that a new feature does not change what a seed has drawn of the others.
        draws = {name: random.Random(f"raftkv {name} of {seed}").random() for name in FEATURES}
        names |= {name for name, draw in draws.items() if draw < FEATURES[name].SHARE}
    names |= {"ports"} if names & {"outsiders", "shared-calls"} else set()
    return [name for name in FEATURES if name in names]
