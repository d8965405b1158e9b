"""The table of all metrics: name, type, HELP text and labels.

The manual's table is made from this one. :mod:`raftkv.web.prometheus_metrics` exports the values.
"""

from dataclasses import dataclass, replace
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric.

    :ivar name: as it is exported.
    :ivar kind: its type in Prometheus.
    :ivar help: the HELP text.
    :ivar labels: names of its labels.
    """

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        """The name of its value in the status or among the counters of a node."""
        return self.name.removeprefix("raftkv_").removesuffix("_total").removesuffix("_seconds")


_TABLE: Final = (
    # -- the cluster
    Metric(
        "raftkv_node_info",
        "gauge",
        "Always 1; the labels identify the node, its cluster and its version.",
        ("node_id", "cluster_id", "version"),
    ),
    Metric("raftkv_has_leader", "gauge", "1 if this node knows a leader."),
    Metric("raftkv_is_leader", "gauge", "1 if this node is the leader."),
    Metric("raftkv_ready", "gauge", "1 if /health/ready responds with 200."),
    Metric("raftkv_alarm", "gauge", "1 while the node raises the alarm.", ("alarm",)),
    Metric("raftkv_term", "gauge", "Current term of Raft; each election increases it."),
    Metric(
        "raftkv_leader_changes_total",
        "counter",
        "Times that this node has found a leader after another one, or after none.",
    ),
    Metric("raftkv_leaders_gone_total", "counter", "Leaders that closed their connections to this node."),
    Metric("raftkv_slow_requests_total", "counter", "Requests that took longer than limits.slowRequest."),
    Metric(
        "raftkv_certificate_expires_seconds",
        "gauge",
        "Unix time at which a certificate of the node or its CA expires; only with TLS.",
    ),
    Metric("raftkv_uptime_seconds", "gauge", "Time since the start of the node."),
    Metric(
        "raftkv_memory_used_bytes",
        "gauge",
        "Memory of the node and its child processes, without the page cache and mapped files.",
    ),
    Metric("raftkv_memory_buffer_bytes", "gauge", "Memory that requests, responses, events and cached pages hold."),
    Metric("raftkv_memory_session_bytes", "gauge", "Memory of the answers that sessions keep for repeated writes."),
    Metric("raftkv_memory_full_bytes", "gauge", "Use at which the memory of the node counts as full."),
    Metric("raftkv_memory_limit_bytes", "gauge", "Memory limit of the node; absent without one."),
    *(
        Metric(f"raftkv_{name}_fill_ratio", "gauge", f"Used share of {limit}; requests are refused at 1.")
        for name, limit in (
            ("sessions", "limits.maxSessions"),
            ("session_memory", "the memory that sessions may take"),
            ("leases", "limits.maxLeases"),
            ("lease_keys", "the keys that one lease may have with a storage engine"),
            ("lock_waiters", "limits.maxLockWaiters"),
            ("watchers", "limits.maxWatchers or limits.maxHTTPWatchers"),
            ("connections", "limits.maxConnections or the open files, without idle HTTP connections"),
        )
    ),
    # -- the log
    Metric("raftkv_disk_size_bytes", "gauge", "Size of the file system of the data directory."),
    Metric("raftkv_disk_free_bytes", "gauge", "Free space of that file system."),
    Metric("raftkv_commit_index", "gauge", "Index of the last log entry that is known to be committed."),
    Metric("raftkv_applied_index", "gauge", "Index of the last log entry that is applied to the store."),
    Metric("raftkv_first_index", "gauge", "Index of the first entry in the log."),
    Metric("raftkv_last_index", "gauge", "Index of the last entry in the log."),
    Metric("raftkv_snapshot_index", "gauge", "Index of the last entry that the newest snapshot includes."),
    Metric("raftkv_log_write_duration_seconds", "histogram", "Time to write and sync a batch of log entries."),
    Metric("raftkv_proposed_entries_total", "counter", "Log entries that this node proposed as leader."),
    Metric("raftkv_proposed_commands_total", "counter", "Writes in the log entries that this node proposed."),
    Metric("raftkv_forwarded_commands_total", "counter", "Writes that this node forwarded to the leader."),
    Metric("raftkv_pending_commands", "gauge", "Writes that have no response yet."),
    Metric("raftkv_applied_entries_total", "counter", "Log entries applied to the store."),
    Metric("raftkv_applied_commands_total", "counter", "Writes applied to the store."),
    Metric("raftkv_messages_sent_total", "counter", "Raft messages sent to other nodes."),
    Metric("raftkv_messages_received_total", "counter", "Raft messages received from other nodes."),
    # -- the store
    Metric("raftkv_keys", "gauge", "Keys in the store."),
    Metric("raftkv_revision", "gauge", "Revision of the store."),
    Metric("raftkv_compact_revision", "gauge", "Revisions below this one cannot be read."),
    Metric("raftkv_early_compactions_total", "counter", "Compactions that this node began to free deleted keys."),
    Metric("raftkv_sessions", "gauge", "Clients with exactly-once writes."),
    Metric("raftkv_leases", "gauge", "Leases, including those of single keys and of locks."),
    Metric("raftkv_largest_lease_keys", "gauge", "Keys of the largest lease, if above 64; 0 without an engine."),
    Metric("raftkv_lease_keys_limit", "gauge", "Keys that this lease may have; 0 without an engine."),
    Metric("raftkv_lock_waiters", "gauge", "Clients that hold a lock or wait for one."),
    Metric(
        "raftkv_namespace_usage",
        "gauge",
        "Keys, bytes, sessions, leases, locks, lock_bytes and watches of a namespace; in a cluster with accounts.",
        ("namespace", "resource"),
    ),
    Metric("raftkv_namespace_quota", "gauge", "The quotas that are set for these.", ("namespace", "resource")),
    # -- reads and watches
    Metric("raftkv_read_barriers_total", "counter", "Reads."),
    Metric("raftkv_read_rounds_total", "counter", "Confirmations by the leader that were requested for reads."),
    Metric("raftkv_lease_reads_total", "counter", "Reads answered on the basis of the leader's lease."),
    Metric("raftkv_stale_reads_total", "counter", "Stale reads answered from the state of this node."),
    Metric("raftkv_watchers", "gauge", "Open watches, including long polls."),
    Metric("raftkv_watches_begun_total", "counter", "Watches started."),
    Metric("raftkv_watch_events_total", "counter", "Events sent to watches."),
    Metric("raftkv_watches_overflowed_total", "counter", "Watches that ended because their client read too slowly."),
    Metric("raftkv_watches_compacted_total", "counter", "Watches that ended because their next events were compacted."),
    # -- snapshots, digests of the state, and the archive
    Metric("raftkv_snapshots_taken_total", "counter", "Snapshots taken."),
    Metric("raftkv_snapshots_failed_total", "counter", "Snapshots that failed."),
    Metric(
        "raftkv_last_backup_timestamp_seconds",
        "gauge",
        "Unix time at which a client last saved a backup from this node; 0 after a start.",
    ),
    Metric(
        "raftkv_failed_backup_timestamp_seconds",
        "gauge",
        "Unix time at which a job reported a failed backup to this node; 0 after a saved one, and after a start.",
    ),
    Metric("raftkv_states_noted_total", "counter", "Digests of the state recorded for comparison."),
    Metric(
        "raftkv_states_diverged_total", "counter", "Times that the state of this node differed from the majority's."
    ),
    Metric("raftkv_states_fetched_total", "counter", "States replaced by that of another node."),
    Metric("raftkv_states_lent_total", "counter", "States sent to a node that had to replace its own."),
    Metric("raftkv_archived_index", "gauge", "Index of the last log entry in the archive."),
    Metric("raftkv_archived_entries_total", "counter", "Log entries written to the archive."),
    Metric("raftkv_archive_files_total", "counter", "Files written to the archive."),
    Metric("raftkv_archive_failures_total", "counter", "Failed attempts to write to the archive."),
    Metric("raftkv_archive_gaps_total", "counter", "Gaps in the archive, each replaced by a snapshot."),
    # -- HTTP
    Metric(
        "raftkv_http_requests_total",
        "counter",
        "HTTP requests and gRPC calls answered. A call that its client ends is 504 at its deadline, or else 499.",
        ("route", "method", "status"),
    ),
    Metric(
        "raftkv_http_request_duration_seconds",
        "histogram",
        "Time from the arrival of a complete HTTP request to its response.",
        ("route", "method"),
    ),
    Metric(
        "raftkv_overload_refusals_total",
        "counter",
        "Requests on any port that were refused because they would have waited longer than limits.maxQueueDelay.",
    ),
    Metric("raftkv_http_connections", "gauge", "Open HTTP connections."),
    Metric("raftkv_http_workers", "gauge", "HTTP workers that are ready."),
    Metric("raftkv_http_worker_failures_total", "counter", "HTTP workers that have failed."),
    Metric("raftkv_http_worker_requests_total", "counter", "Requests that HTTP workers have parsed for the node."),
    Metric(
        "raftkv_dropped_log_lines_total",
        "counter",
        "Log messages that were lost because standard output, the log file or syslog was too slow or failed.",
    ),
    # -- the process; exported by prometheus_client
    Metric("process_cpu_seconds_total", "counter", "Total user and system CPU time spent in seconds."),
    Metric("process_resident_memory_bytes", "gauge", "Resident memory size in bytes."),
    Metric("process_virtual_memory_bytes", "gauge", "Virtual memory size in bytes."),
    Metric("process_open_fds", "gauge", "Number of open file descriptors."),
    Metric("process_max_fds", "gauge", "Maximum number of open file descriptors."),
    Metric("process_start_time_seconds", "gauge", "Start time of the process since unix epoch in seconds."),
)

#: With ``etcdApi``, these metrics are also exported under the names that etcd's standard alerts use.
ETCD_NAMES: Final = {
    "raftkv_has_leader": "etcd_server_has_leader",
    "raftkv_leader_changes_total": "etcd_server_leader_changes_seen_total",
    "raftkv_log_write_duration_seconds": "etcd_disk_wal_fsync_duration_seconds",
}
_OF_ETCD: Final = (
    *(replace(metric, name=ETCD_NAMES[metric.name]) for metric in _TABLE if metric.name in ETCD_NAMES),
    Metric(
        "grpc_server_handling_seconds",
        "histogram",
        "Time to answer a call of etcd's API, apart from streams, locks and elections.",
        ("grpc_type", "grpc_service", "grpc_method"),
    ),
)

METRICS: Final = {metric.name: metric for metric in (*_TABLE, *_OF_ETCD)}
