"""The external dependencies of a node: clocks, random numbers, disk, threads and network.

A process passes the real ones, the simulator passes simulated ones; a node has no other access to them.
"""

import random
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

from twisted.internet.interfaces import IReactorTime

from raftkv.config import NodeConfig
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.interfaces import IBatchWorker, Identity, IDisk, IForwarder, IPeerTransport, IStorage
from raftkv.kvstore.work_steps import STEP_KEYS
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.persistence.segmented_log import LogSettings
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotSink, ISnapshotSource
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.memory.memory_monitor import MemoryGauge
from raftkv.server.snapshots.engine_jobs import EngineEnvironment
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.server.state.quarantine import DIGEST_INTERVAL
from raftkv.snapshot.snapshot_policy import MIN_LOG_BYTES

NewestSnapshot = Callable[[], SnapshotMeta | None]
TransportFactory = Callable[[Identity, ISnapshotSource, ISnapshotSink, Callable[[], int]], IPeerTransport]


def _no_engine(name: str) -> EngineEnvironment:
    raise ConfigurationError("raft.engine: the environment of this node has no storage engine")


@dataclass(frozen=True, slots=True, kw_only=True)
class Environment:
    """The environment of one node.

    :ivar clock: the reactor, or a test's clock; monotonic.
    :ivar random: the only source of random numbers: for election timeouts and the first read context.
    :ivar steady_seconds: a monotonic clock for leases and the age of the state. It continues while the machine sleeps,
        which the reactor's clock may not.
    :ivar wall_seconds: returns Unix time; for display and the end of tokens.
    :ivar disk: the data directory, already locked.
    :ivar log_worker: the thread that writes and syncs the log.
    :ivar log_reader: the thread that reads log entries from disk, so that reads do not delay writes.
    :ivar snapshot_worker: the thread for blocking calls on snapshot files, so that they do not delay log writes.
    :ivar engine: creates the storage engine with a name; called if the configuration or the data directory has one.
    :ivar transport: creates the transport to the other members from this node's identity, the source and the sink of
        snapshot files, and a function that returns the current term.
    :ivar forwarder: creates the client that forwards writes to the leader; called after ``transport``.
    :ivar make_id: returns a new random id, as hex.
    :ivar fatal: called once, with an error after which the process must stop.
    :ivar progress: called while the log is read, with the bytes read and the total.
    :ivar log_settings: settings of the log on disk; tests use small segments.
    :ivar min_log_bytes: the floor of the log's limit; small in tests.
    :ivar trailing_entries: entries before a snapshot's index that stay in the log; few in tests.
    :ivar digest_interval: number of indexes between two digests of the state; equal on all nodes, smaller in tests.
    :ivar step_keys: keys that a long command reads or deletes in one turn; few in tests.
    :ivar step_seconds: time between two such turns; only simulations wait.
    :ivar raft_bounds: overrides of :class:`~raftkv.raft.RaftSettings`; tests use small bounds.
    :ivar unreadable: called for each snapshot file that fails its check.
    :ivar check_snapshots: may begin the search for the newest valid snapshot in a thread, while the log is read. It
        provides a function that returns the result.
    :ivar watch: returns the storage that the driver uses: the given one, or a test's wrapper.
    :ivar cpu_seconds: returns the processor time that the process has used.
    :ivar machine: returns figures about the machine for the status, as a JSON object.
    :ivar memory: measures the memory of the process; ``None`` if it has no limit.
    :ivar tls_status: returns the fields of the status about TLS, with their ``alarms``.
    :ivar archive: where committed entries are archived; ``None`` without an archive.
    :ivar keyring: the keys for encryption at rest; ``log_settings`` gets the same.
    :ivar last_read_config: returns the content of the node's file at the last reload; ``None`` if it is never reloaded.
    """

    clock: IReactorTime
    random: random.Random
    steady_seconds: Callable[[], float]
    wall_seconds: Callable[[], float]
    disk: IDisk
    log_worker: IBatchWorker
    log_reader: IBatchWorker
    snapshot_worker: IBatchWorker
    transport: TransportFactory
    forwarder: Callable[[Identity], IForwarder]
    make_id: Callable[[], str]
    fatal: Callable[[BaseException], None]
    progress: Callable[[int, int], None]
    log_settings: LogSettings
    unreadable: Callable[[CorruptData], None]
    min_log_bytes: int = MIN_LOG_BYTES
    trailing_entries: int = 1024
    digest_interval: int = DIGEST_INTERVAL
    step_keys: int = STEP_KEYS
    step_seconds: float = 0.0
    raft_bounds: Mapping[str, Any] = field(default_factory=dict)
    check_snapshots: Callable[[NewestSnapshot], AbstractContextManager[NewestSnapshot]] = nullcontext
    watch: Callable[[IStorage], IStorage] = lambda storage: storage
    cpu_seconds: Callable[[], float] = float
    machine: Callable[[], dict[str, Any]] = dict
    memory: MemoryGauge | None = None
    tls_status: Callable[[], dict[str, Any]] = dict
    engine: Callable[[str], EngineEnvironment] = _no_engine
    archive: ArchiveEnvironment | None = None
    keyring: NodeKeyring = field(default_factory=NodeKeyring)
    last_read_config: Callable[[], NodeConfig] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "log_settings", replace(self.log_settings, keyring=self.keyring))
