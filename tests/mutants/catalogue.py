"""All mutants, by subject."""

from __future__ import annotations

from tests.mutants import (
    admitted_requests,
    authorized_writes,
    backups,
    command_table,
    damaged_logs,
    disaster_recovery,
    disk_space,
    durability,
    elections,
    feature_levels,
    key_value,
    leadership,
    leases,
    locks,
    lost_disks,
    membership,
    memory,
    past_revisions,
    reads,
    replication,
    services,
    snapshots,
    state_digests,
    state_machine,
    storage_engines,
    transactions,
    watch,
)
from tests.mutants.mutant import Mutant

#: The tests of each part of the package, besides the simulation.
SUITES: dict[str, tuple[str, ...]] = {
    "raft": ("tests.raft", "tests.interaction"),
    "kvstore": ("tests.kvstore",),
    "membership": ("tests.membership",),
    "persistence": ("tests.persistence",),
    "snapshot": ("tests.snapshot",),
    "engine": ("tests.engine",),
    "protocols": ("tests.protocols",),
    "server": ("tests.server",),
    "offline": ("tests.server",),
    "access": ("tests.access",),
    "web": ("tests.web",),
    "daemon": ("tests.daemon",),
    "client": ("tests.client",),
}

CHAPTERS: dict[str, tuple[Mutant, ...]] = {
    "Elections": elections.MUTANTS,
    "Replication and commitment": replication.MUTANTS,
    "Leadership and membership": leadership.MUTANTS,
    "Lost disks": lost_disks.MUTANTS,
    "Membership changes": membership.MUTANTS,
    "Reads": reads.MUTANTS,
    "Leases and stale reads": leases.MUTANTS,
    "Durability": durability.MUTANTS,
    "Damaged logs": damaged_logs.MUTANTS,
    "Memory": memory.MUTANTS,
    "Disk space": disk_space.MUTANTS,
    "Snapshots": snapshots.MUTANTS,
    "Storage engines": storage_engines.MUTANTS,
    "Backups and archives": backups.MUTANTS,
    "Disaster recovery": disaster_recovery.MUTANTS,
    "The state machine": state_machine.MUTANTS,
    "The table of commands": command_table.MUTANTS,
    "The key-value model": key_value.MUTANTS,
    "Past revisions": past_revisions.MUTANTS,
    "Transactions and counters": transactions.MUTANTS,
    "Feature levels": feature_levels.MUTANTS,
    "Leases, locks, elections": locks.MUTANTS,
    "Accounts and namespaces": authorized_writes.MUTANTS,
    "Admission of clients": admitted_requests.MUTANTS,
    "Watches": watch.MUTANTS,
    "State digests": state_digests.MUTANTS,
    "Services": services.MUTANTS,
}

MUTANTS: tuple[Mutant, ...] = tuple(mutant for chapter in CHAPTERS.values() for mutant in chapter)
