"""What a seed draws, and the settings that follow from it. Limits and lifetimes are small, so that little data and time
reach them."""

from dataclasses import dataclass
from random import Random
from typing import Any

MIB = 1 << 20
ENGINES = ("memory", "rocksdb", "lmdb")
_STORAGES = ("encryption", "rocksdb", "lmdb", "mixed engines", "memory")

DISK_BYTES = 1024 * MIB  #: LMDB needs seven times the data, which can be two bulk loads
MEMORY_BYTES = 640 * MIB  #: the data segment of each process, which includes the stacks of its threads
ELECTION_SECONDS = 3
CALL_SECONDS = 60  #: for a call of a client with all its attempts
LOCK_SECONDS = 20
LOGIN_SECONDS = 20  #: the lifetime of each credential of a client
CERTIFICATE_SECONDS = 45  #: of a node
HISTORY_SECONDS = 40
#: With accounts. The greedy tenant uses them up, which leaves a tenth for each other namespace.
SHARED_LIMITS = {
    "limits.maxSessions": 1000,
    "limits.maxLeases": 300,
    "limits.maxLockWaiters": 150,
    "limits.maxWatchers": 150,
}


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The properties of a cluster.

    :ivar engines: of the three nodes at their first start.
    :ivar archive_seconds: ``raft.archiveInterval``; 0 without an archive.
    """

    storage: str
    engines: tuple[str, ...]
    tls: bool
    accounts: bool
    workers: bool
    archive_seconds: int

    @classmethod
    def draw(cls, seed: int) -> Setup:
        """Return the setup of a seed. The seeds 1 to 5, 6 to 10 and so on have each value of each property."""
        group, place = divmod(seed - 1, 5)

        def drawn(name: str, *values: Any) -> Any:
            return Random(f"{name} {group}").sample(values, 5)[place]

        storage = drawn("storage", *_STORAGES)
        engine = storage if storage in ENGINES else "memory"
        return cls(
            storage=storage,
            engines=tuple(Random(seed).sample(ENGINES, 3)) if storage == "mixed engines" else (engine,) * 3,
            tls=drawn("tls", True, True, True, False, False),
            accounts=drawn("accounts", True, True, True, False, False),
            workers=drawn("workers", True, True, False, False, False),
            archive_seconds=drawn("archive", 0, 2, 2, 600, 600),
        )

    @property
    def encryption(self) -> bool:
        """Whether the nodes have a key file."""
        return self.storage == "encryption"

    @property
    def tenant_alarms(self) -> set[str]:
        """The alarms that the greedy tenant causes."""
        return {f"{what}_nearly_full" for what in ("sessions", "leases", "lock_waiters", "watchers") if self.accounts}

    def features(self) -> dict[str, bool]:
        """Return whether the cluster has each property that can be drawn."""
        return {
            **{name: name == self.storage for name in _STORAGES},
            "TLS": self.tls,
            "accounts": self.accounts,
            "workers": self.workers,
            "archive": self.archive_seconds > 0,
        }

    def settings(self) -> dict[str, Any]:
        """Return the settings that all nodes share; paths are relative to the folder of the rehearsal."""
        settings = {
            "httpWorkers": int(self.workers),
            "auth.sessionTTL": LOGIN_SECONDS,
            "history.maxAge": HISTORY_SECONDS,
            "history.maxBytes": "8MiB",
            "limits.requestTimeout": 15,
            "raft.electionTimeout": ELECTION_SECONDS,
            "raft.heartbeatInterval": 0.25,
            "raft.snapshotInterval": 6,
            "raft.snapshotThreshold": "1MiB",
            "raft.maxSnapshots": 2,
            "raft.engineCacheBytes": "2MiB",
            # A bulk load exceeds this, but not twice this: then a leader with a slow commit would rightly step down.
            "raft.engineOverlayBytes": "24MiB",
            "raft.logCacheBytes": "2MiB",
            "raft.logSegmentBytes": "2MiB",
            "raft.diskReserve": "8MiB",
        }
        if self.accounts:
            settings |= SHARED_LIMITS
        if self.encryption:
            settings["encryption.keyFile"] = "raftkv.keys"
        if self.archive_seconds:
            settings |= {"raft.archiveDir": "archive", "raft.archiveInterval": self.archive_seconds}
        return settings
