"""The table of all metrics: name, type, HELP text, and what an operator can learn from each.

The manual's table is made from this one. :mod:`raftkv.web.prometheus_metrics` exports the values.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric.

    :ivar name: as it is exported.
    :ivar kind: its type in Prometheus. A metric with a misleading name of an earlier release is ``untyped``.
    :ivar help: the HELP text.
    :ivar advice: what to do, and when.
    :ivar labels: names of its labels.
    """

    name: str
    kind: Literal["gauge", "counter", "histogram", "untyped"]
    help: str
    advice: str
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
        "during an upgrade, count the nodes by version",
        ("node_id", "cluster_id", "version"),
    ),
    Metric(
        "raftkv_has_leader",
        "gauge",
        "1 if this node knows a leader.",
        "0 on all nodes: start the nodes that are down. 0 on one: see the reason in /health/ready",
    ),
    Metric("raftkv_is_leader", "gauge", "1 if this node is the leader.", "nothing; it shows which node leads"),
    Metric("raftkv_ready", "gauge", "1 if /health/ready responds with 200.", "if 0: see the reason in /health/ready"),
    Metric(
        "raftkv_alarm",
        "gauge",
        "1 while the node raises the alarm.",
        "if 1: see the table of alarms",
        ("alarm",),
    ),
    Metric(
        "raftkv_term",
        "gauge",
        "Current term of Raft; each election increases it.",
        "if it grows without restarts: check disks, network and CPU load of the nodes",
    ),
    Metric(
        "raftkv_leader_changes_total",
        "counter",
        "Times that this node has found a leader after another one, or after none.",
        "as for raftkv_term",
    ),
    Metric(
        "raftkv_leaders_gone_total",
        "counter",
        "Leaders that closed their connections to this node.",
        "if it grows without restarts: look for a device that resets connections between the nodes",
    ),
    Metric(
        "raftkv_slow_requests_total",
        "counter",
        "Requests that took longer than limits.slowRequest.",
        "if it grows: raftkv doctor and the log have the causes",
    ),
    Metric(
        "raftkv_certificate_expires_seconds",
        "gauge",
        "Unix time at which a certificate of the node or its CA expires; only with TLS.",
        "renew it before then",
    ),
    Metric(
        "raftkv_uptime_seconds",
        "gauge",
        "Time since the start of the node.",
        "if it often begins again: see the last lines of the log",
    ),
    Metric(
        "raftkv_memory_used_bytes",
        "gauge",
        "Memory of the node and its child processes, without the page cache and mapped files.",
        "if it approaches the next one: delete keys, or add memory",
    ),
    Metric("raftkv_memory_full_bytes", "gauge", "Use at which the memory of the node counts as full.", "nothing"),
    Metric("raftkv_memory_limit_bytes", "gauge", "Memory limit of the node; absent without one.", "nothing"),
    # -- the log
    Metric("raftkv_disk_size_bytes", "gauge", "Size of the file system of the data directory.", "nothing"),
    Metric("raftkv_disk_free_bytes", "gauge", "Free space of that file system.", "if it is low: free disk space"),
    Metric(
        "raftkv_commit_index",
        "gauge",
        "Index of the last log entry that is known to be committed.",
        "compare it between the nodes: a node that stays behind has a slow disk or network",
    ),
    Metric(
        "raftkv_applied_index",
        "gauge",
        "Index of the last log entry that is applied to the store.",
        "if it stays below raftkv_commit_index: the node lacks CPU time",
    ),
    Metric("raftkv_first_index", "gauge", "Index of the first entry in the log.", "nothing; snapshots move it forward"),
    Metric("raftkv_last_index", "gauge", "Index of the last entry in the log.", "nothing"),
    Metric(
        "raftkv_snapshot_index",
        "gauge",
        "Index of the last entry that the newest snapshot includes.",
        "if it stands still while the log grows: look for the alarm snapshot_failed",
    ),
    Metric(
        "raftkv_log_write_duration_seconds",
        "histogram",
        "Time to write and sync a batch of log entries.",
        "if the 99th percentile is over 0.1 s: use a faster disk, or move other programs from it",
    ),
    Metric(
        "raftkv_proposed_entries_total",
        "counter",
        "Log entries that this node proposed as leader.",
        "divide raftkv_proposed_commands_total by it to get the writes for each entry",
    ),
    Metric(
        "raftkv_proposed_commands_total",
        "counter",
        "Writes in the log entries that this node proposed.",
        "its rate, summed over the nodes, is the write load",
    ),
    Metric(
        "raftkv_forwarded_commands_total",
        "counter",
        "Writes that this node forwarded to the leader.",
        "if it is most of the load: let clients write through the leader, which saves a round trip",
    ),
    Metric(
        "raftkv_pending_commands",
        "gauge",
        "Writes that have no response yet.",
        "if it grows: the cluster is overloaded or has no majority",
    ),
    Metric(
        "raftkv_pending_commands_total",
        "untyped",
        "Deprecated: old name of raftkv_pending_commands.",
        "replace it in dashboards and rules",
    ),
    Metric("raftkv_applied_entries_total", "counter", "Log entries applied to the store.", "nothing"),
    Metric("raftkv_applied_commands_total", "counter", "Writes applied to the store.", "nothing"),
    Metric("raftkv_messages_sent_total", "counter", "Raft messages sent to other nodes.", "nothing"),
    Metric(
        "raftkv_messages_received_total",
        "counter",
        "Raft messages received from other nodes.",
        "if its rate is 0: check the network to the other nodes",
    ),
    # -- the store
    Metric(
        "raftkv_keys",
        "gauge",
        "Keys in the store.",
        "watch the growth: without a storage engine, all keys are in memory",
    ),
    Metric("raftkv_revision", "gauge", "Revision of the store.", "nothing; each write increases it"),
    Metric(
        "raftkv_compact_revision",
        "gauge",
        "Revisions below this one cannot be read.",
        "if watches end with compacted: keep more history (the settings in history)",
    ),
    Metric(
        "raftkv_sessions",
        "gauge",
        "Clients with exactly-once writes.",
        "near limits.maxSessions: raise the limit, or use fewer clients",
    ),
    Metric(
        "raftkv_leases",
        "gauge",
        "Leases, including those of single keys and of locks.",
        "near limits.maxLeases: raise the limit, or use fewer leases",
    ),
    Metric(
        "raftkv_lock_waiters",
        "gauge",
        "Clients that hold a lock or wait for one.",
        "near limits.maxLockWaiters: raise the limit, or look for a client that keeps a lock",
    ),
    Metric(
        "raftkv_namespace_usage",
        "gauge",
        "Keys, bytes, sessions, leases, locks, lock_bytes and watches of a namespace; in a cluster with accounts.",
        "near a limit of the cluster: find the namespace that uses it up, and give it a quota",
        ("namespace", "resource"),
    ),
    Metric(
        "raftkv_namespace_quota",
        "gauge",
        "The quotas that are set for these.",
        "if the usage is near it: raise it, or ask the tenant to use less",
        ("namespace", "resource"),
    ),
    # -- reads and watches
    Metric("raftkv_read_barriers_total", "counter", "Reads.", "its rate, summed over the nodes, is the read load"),
    Metric(
        "raftkv_read_rounds_total",
        "counter",
        "Confirmations by the leader that were requested for reads.",
        "nothing; concurrent reads share one",
    ),
    Metric("raftkv_lease_reads_total", "counter", "Reads answered on the basis of the leader's lease.", "nothing"),
    Metric("raftkv_stale_reads_total", "counter", "Stale reads answered from the state of this node.", "nothing"),
    Metric(
        "raftkv_watchers", "gauge", "Open watches, including long polls.", "near limits.maxWatchers: raise the limit"
    ),
    Metric("raftkv_watches_begun_total", "counter", "Watches started.", "if its rate is high: clients reconnect often"),
    Metric("raftkv_watch_events_total", "counter", "Events sent to watches.", "nothing"),
    Metric(
        "raftkv_watches_overflowed_total",
        "counter",
        "Watches that ended because their client read too slowly.",
        "if it grows: make the client faster, or watch fewer keys",
    ),
    Metric(
        "raftkv_watches_compacted_total",
        "counter",
        "Watches that ended because their next events were compacted.",
        "if it grows: keep more history (the settings in history)",
    ),
    # -- snapshots, digests of the state, and the archive
    Metric("raftkv_snapshots_taken_total", "counter", "Snapshots taken.", "nothing"),
    Metric("raftkv_snapshots_failed_total", "counter", "Snapshots that failed.", "if it grows: free disk space"),
    Metric(
        "raftkv_last_backup_timestamp_seconds",
        "gauge",
        "Unix time at which a client last saved a backup from this node; 0 after a start.",
        "if it is old on all nodes: check the job that saves backups",
    ),
    Metric(
        "raftkv_failed_backup_timestamp_seconds",
        "gauge",
        "Unix time at which a job reported a failed backup to this node; 0 after a saved one, and after a start.",
        "if it is not 0: read the log of the job",
    ),
    Metric("raftkv_states_noted_total", "counter", "Digests of the state recorded for comparison.", "nothing"),
    Metric(
        "raftkv_states_diverged_total",
        "counter",
        "Times that the state of this node differed from the majority's.",
        "if it grows: check the memory of the machine",
    ),
    Metric(
        "raftkv_states_fetched_total",
        "counter",
        "States replaced by that of another node.",
        "nothing; it follows a difference",
    ),
    Metric("raftkv_states_lent_total", "counter", "States sent to a node that had to replace its own.", "nothing"),
    Metric(
        "raftkv_archived_index",
        "gauge",
        "Index of the last log entry in the archive.",
        "if it stands still while the log grows: look for the alarm archive_failed",
    ),
    Metric("raftkv_archived_entries_total", "counter", "Log entries written to the archive.", "nothing"),
    Metric("raftkv_archive_files_total", "counter", "Files written to the archive.", "nothing"),
    Metric(
        "raftkv_archive_failures_total",
        "counter",
        "Failed attempts to write to the archive.",
        "if it grows: check the directory raft.archiveDir",
    ),
    Metric(
        "raftkv_archive_gaps_total",
        "counter",
        "Gaps in the archive, each replaced by a snapshot.",
        "if it grows: use a faster archive, or raise raft.archiveMaxLag",
    ),
    # -- HTTP
    Metric(
        "raftkv_http_requests_total",
        "counter",
        "HTTP requests and gRPC calls answered. A call that its client ends is 504 at its deadline, or else 499.",
        "if those with status 5xx or 429 grow: see the alarms, and the code in the responses",
        ("route", "method", "status"),
    ),
    Metric(
        "raftkv_http_request_duration_seconds",
        "histogram",
        "Time from the arrival of a complete HTTP request to its response.",
        "if it grows: compare with raftkv_log_write_duration_seconds and the CPU time of the process",
        ("route", "method"),
    ),
    Metric(
        "raftkv_overload_refusals_total",
        "counter",
        "Requests on any port that were refused because they would have waited longer than limits.maxQueueDelay.",
        "if it grows: lower the load, or give the nodes more CPU time",
    ),
    Metric(
        "raftkv_http_connections",
        "gauge",
        "Open HTTP connections.",
        "near limits.maxConnections: raise the limit, or let clients reuse connections",
    ),
    Metric("raftkv_http_workers", "gauge", "HTTP workers that are ready.", "below httpWorkers: see the log"),
    Metric("raftkv_http_worker_failures_total", "counter", "HTTP workers that have failed.", "growing: see the log"),
    Metric(
        "raftkv_http_worker_requests_total",
        "counter",
        "Requests that HTTP workers have parsed for the node.",
        "a small share of all requests: workers save only TLS and sockets",
    ),
    # -- the process; exported by prometheus_client
    Metric(
        "process_cpu_seconds_total",
        "counter",
        "Total user and system CPU time spent in seconds.",
        "if its rate is close to 1: the node is at its limit, since it uses one core for most of its work",
    ),
    Metric(
        "process_resident_memory_bytes",
        "gauge",
        "Resident memory size in bytes.",
        "nothing; see raftkv_memory_used_bytes",
    ),
    Metric("process_virtual_memory_bytes", "gauge", "Virtual memory size in bytes.", "nothing"),
    Metric(
        "process_open_fds",
        "gauge",
        "Number of open file descriptors.",
        "close to process_max_fds: raise the hard limit",
    ),
    Metric("process_max_fds", "gauge", "Maximum number of open file descriptors.", "nothing"),
    Metric("process_start_time_seconds", "gauge", "Start time of the process since unix epoch in seconds.", "nothing"),
)

#: With ``etcdApi``, these metrics are also exported under the names that etcd's standard alerts use.
ETCD_NAMES: Final = {
    "raftkv_has_leader": "etcd_server_has_leader",
    "raftkv_leader_changes_total": "etcd_server_leader_changes_seen_total",
    "raftkv_log_write_duration_seconds": "etcd_disk_wal_fsync_duration_seconds",
}
_OF_ETCD: Final = (
    *(
        replace(metric, name=ETCD_NAMES[metric.name], advice=f"as for {metric.name}; only with etcdApi")
        for metric in _TABLE
        if metric.name in ETCD_NAMES
    ),
    Metric(
        "grpc_server_handling_seconds",
        "histogram",
        "Time to answer a call of etcd's API, apart from streams, locks and elections.",
        "as for raftkv_http_request_duration_seconds; only with etcdApi",
        ("grpc_type", "grpc_service", "grpc_method"),
    ),
)

METRICS: Final = {metric.name: metric for metric in (*_TABLE, *_OF_ETCD)}
