"""Size and timing of a simulated cluster, and the configuration of its nodes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from raftkv.config import Limits, NodeConfig
from raftkv.kvstore.work_steps import STEP_KEYS
from raftkv.server.state.quarantine import DIGEST_INTERVAL


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSettings:
    """Size and timing of a cluster; the defaults are small, so that snapshots and compactions are frequent.

    :ivar nodes: number of initial members.
    :ivar spares: number of additional machines, with empty disks.
    :ivar asks_first: whether the initial members start like real processes, by asking each other whether the cluster
        exists already. Otherwise all of them know that it is new.
    :ivar founding_needs_all_peers: whether they then wait for each other, although a majority has answered.
    :ivar heartbeat_interval_seconds: also the length of a tick.
    :ivar election_timeout_seconds: the shortest one.
    :ivar snapshot_interval_seconds: time between two checks whether a snapshot is due.
    :ivar snapshot_threshold_bytes: size of the changes at which a snapshot is due.
    :ivar min_log_bytes: the floor of the log's limit, beyond which a snapshot does not wait for the interval.
    :ivar trailing_entries: number of entries that the log keeps before a snapshot.
    :ivar log_cache_bytes: how much of the log is kept in memory.
    :ivar history_max_revisions: number of past revisions that can be read.
    :ivar history_max_age_seconds: age up to which past revisions can be read; 0 for no limit.
    :ivar disk_reserve_bytes: space that each node keeps in reserve on its disk.
    :ivar digest_interval: number of entries between two comparisons of state digests.
    :ivar first_table_keys: from so many keys on, a store has many tables, and its blocks are tiny; 0 for real sizes.
    :ivar step_keys: keys that a long command reads or deletes in one step.
    :ivar step_seconds: duration of such a step.
    :ivar raft_bounds: limits of the Raft core that differ from the defaults.
    :ivar max_batch_commands: largest number of commands in one entry.
    :ivar lease_reads: whether leaders serve reads from a lease.
    :ivar clock_drift_bound: clock error that the nodes expect; lease reads are only safe if ``drift`` is not larger.
    :ivar drift: largest clock error of a node; 0.01 is one percent.
    :ivar disk_delay_seconds: longest time that a healthy disk needs for a batch.
    :ivar archive_interval_seconds: age at which an entry has to be archived, if there are archives.
    """

    nodes: int = 3
    spares: int = 0
    asks_first: bool = False
    founding_needs_all_peers: bool = True
    heartbeat_interval_seconds: float = 0.1
    election_timeout_seconds: float = 0.6
    snapshot_interval_seconds: float = 2.0
    snapshot_threshold_bytes: int = 4096
    min_log_bytes: int = 0
    trailing_entries: int = 20
    max_snapshots: int = 2
    log_cache_bytes: int = 32 * 1024 * 1024
    history_max_revisions: int = 50
    history_max_age_seconds: float = 0.0
    max_leases: int = 100_000
    max_lock_waiters: int = 100_000
    segment_bytes: int = 8192
    disk_reserve_bytes: int = 0
    digest_interval: int = DIGEST_INTERVAL
    first_table_keys: int = 0
    step_keys: int = STEP_KEYS
    step_seconds: float = 0.0
    raft_bounds: Mapping[str, int] = field(default_factory=dict)
    max_batch_commands: int = 4096
    request_timeout_seconds: float = 5.0
    lease_reads: bool = False
    clock_drift_bound: float = 0.0
    drift: float = 0.0
    disk_delay_seconds: float = 0.004
    archive_interval_seconds: float = 1.0


def make_config(settings: ClusterSettings, name: str, founders: Sequence[str], *, founds: bool) -> NodeConfig:
    """Return the configuration of a node.

    :param founders: names of the initial members.
    :param founds: whether the node is one of them; otherwise it joins their cluster.
    """
    return NodeConfig(
        node_id=name,
        data_dir=name,
        raft_advertised_addr=f"{name}:8082",
        rpc_advertised_addr=f"{name}:8081",
        http_advertised_addr=f"{name}:8080",
        peers={each: f"{each}:8082" for each in founders} if founds else {},
        join=() if founds else tuple(f"{each}:8081" for each in founders),
        tls_mode="plaintext",
        auth_anonymous=True,
        founding_needs_all_peers=settings.founding_needs_all_peers,
        snapshot_interval_seconds=settings.snapshot_interval_seconds,
        snapshot_threshold_bytes=settings.snapshot_threshold_bytes,
        max_snapshots=settings.max_snapshots,
        log_cache_bytes=settings.log_cache_bytes,
        disk_reserve_bytes=settings.disk_reserve_bytes,
        election_timeout_seconds=settings.election_timeout_seconds,
        heartbeat_interval_seconds=settings.heartbeat_interval_seconds,
        lease_reads=settings.lease_reads,
        archive_interval_seconds=settings.archive_interval_seconds,
        clock_drift_bound=settings.clock_drift_bound,
        history_max_revisions=settings.history_max_revisions,
        history_max_age_seconds=settings.history_max_age_seconds,
        limits=Limits(
            request_timeout_seconds=settings.request_timeout_seconds,
            leader_wait_seconds=0.6 * settings.request_timeout_seconds,
            max_batch_commands=settings.max_batch_commands,
            max_leases=settings.max_leases,
            max_lock_waiters=settings.max_lock_waiters,
            watch_stall_seconds=3 * settings.election_timeout_seconds,
        ),
    )
