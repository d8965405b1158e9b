"""The alarms that a node can raise, with their meaning and what an operator can do about each.

The metrics, the manual and the tools for operators use this table. The services of a node decide when an alarm is
raised.
"""

from dataclasses import dataclass
from typing import Final

HISTORY_ADVICE: Final = (
    "if only an address is wrong, correct it. Otherwise choose the history to keep; raftkv doctor with the addresses "
    "of all nodes lists them. If a history has lost its majority, run raftkv recover on its node with the longest "
    "log. Save each other history with raftkv export, stop its nodes, empty their data directories, and start them "
    "with the RPC address of a kept node in raft.join"
)
THRESHOLD_ADVICE: Final = "remove raft.snapshotThreshold and restart the node; the default grows with the state"
DISK_ADVICE: Final = "use a faster disk, or move other programs from it"
SILENT_ADVICE: Final = "check whether it is paused, swapping or blocked by its disk"
KEYS_ADVICE: Final = (
    "keep a copy of each node's key file, since its backups need it. Run raftkv keys add on one file, append that line "
    "to the others, and rotate to this key; then give all nodes the same file"
)
#: By what a slow request has waited for.
SLOW_ADVICE: Final = {
    "leader": "check that a majority of the voters runs and can connect; the logs show each election",
    "majority": "check the processes, disks and network of these members",
    "disk": DISK_ADVICE,
    "node": "let clients with large requests use pages (limit) or smaller ranges; the node's log has their keys, "
    "unless it has encryption. If all are small, check the load of its processor",
    "unknown": "compare the time with the metrics of that node",
}
#: By the cause of a pause of a node's process.
PAUSE_ADVICE: Final = {
    "not_running": "check whether it was stopped, swapping, throttled by a limit or short of processors, or its "
    "virtual machine was paused",
    "busy": SLOW_ADVICE["node"],
    "disk": DISK_ADVICE,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Alarm:
    """A problem that a node reports in its status.

    :ivar name: as in ``/v1/status``.
    :ivar meaning: the situation.
    :ivar advice: what an operator can do.
    :ivar page: page and section of the manual with the details.
    """

    name: str
    meaning: str
    advice: str
    page: str


def _nearly_full(name: str, what: str, setting: str) -> Alarm:
    return Alarm(
        name=name,
        meaning=f"80 % of {setting} are in use; at the limit, new {what} are refused with 429 overloaded",
        advice=f"raise {setting}, or use fewer {what}",
        page="configuration.md#limits",
    )


WOULD_BOOTSTRAP: Final = Alarm(
    name="would_bootstrap",
    meaning="the node's file names no other node, although a voter is on another machine; with an empty data "
    "directory, the node would bootstrap a second cluster",
    advice="write all voters into raft.peers of its file, and run raftkv reload; it needs no restart for this",
    page="membership.md#from-one-node-to-three",
)
ALARMS: Final = (
    Alarm(
        name="disk_stalled",
        meaning="a write has taken longer than an election timeout; the node does not become leader",
        advice="check the disk, even if the alarm ends between two slow writes; if it keeps returning, raise "
        "raft.electionTimeout on all nodes",
        page="troubleshooting.md#slow-disk-and-frequent-elections",
    ),
    Alarm(
        name="disk_nearly_full",
        meaning="there is no free space for the next segment of the log",
        advice="free disk space",
        page="troubleshooting.md#full-disk",
    ),
    Alarm(
        name="disk_full",
        meaning="the node uses its reserved disk space",
        advice="free disk space; the alarm ends by itself",
        page="troubleshooting.md#full-disk",
    ),
    Alarm(
        name="memory_nearly_full",
        meaning="the node uses more than 60 % of its memory limit",
        advice="delete keys and compact, add memory (raise limits.maxMemoryBytes if set), or use a storage engine",
        page="troubleshooting.md#full-memory",
    ),
    Alarm(
        name="memory_full",
        meaning="the node has no memory for more data; if a majority has none, writes that need space are refused",
        advice="delete keys and compact, or add memory (raise limits.maxMemoryBytes if set); the alarm ends by itself",
        page="troubleshooting.md#full-memory",
    ),
    Alarm(
        name="cluster_full",
        meaning="a majority of the nodes has a full disk or a full memory; writes that need space are refused",
        advice="delete keys and compact, or add disk space or memory",
        page="troubleshooting.md#full-disk",
    ),
    Alarm(
        name="snapshot_failed",
        meaning="there was no space for a snapshot; the log grows",
        advice="free disk space",
        page="troubleshooting.md#full-disk",
    ),
    Alarm(
        name="engine_damaged",
        meaning="a file of the storage engine is damaged; the node replaces its state",
        advice="check the disk",
        page="decisions/engine-commits.md#failures",
    ),
    Alarm(
        name="snapshot_wrong",
        meaning="within five minutes, a snapshot or the state in memory has contradicted itself; the node replaces it",
        advice="check the memory of the machine that wrote the snapshot",
        page="decisions/state-digest.md#wrong-snapshots",
    ),
    Alarm(
        name="clock_skew",
        meaning="within five minutes, the node's wall clock and the leader's have differed by more than 30 seconds",
        advice="synchronize the clocks; a node whose clock is ahead refuses tokens before their end",
        page="troubleshooting.md#refused-credentials",
    ),
    Alarm(
        name="log_incomplete",
        meaning="the node lost log entries and does not vote until it has caught up",
        advice="start the other nodes, if any are down. If the voters without this alarm are no majority even then, no "
        "leader can be elected: run raftkv recover on the node with the newest log, which can lose writes",
        page="troubleshooting.md#damaged-log",
    ),
    Alarm(
        name="log_reverted",
        meaning="within five minutes, the node has found that it lacks entries which it had acknowledged: its data "
        "directory is an old copy, or its disk has lost writes",
        advice="it catches up once a majority runs without it; in a cluster of two, run raftkv recover on the other "
        "node. Next time, start it empty. If the copy runs beside its original, stop the copy. If it was no copy, "
        "check that the disk keeps synced writes",
        page="membership.md#mistakes-that-no-node-can-detect",
    ),
    Alarm(
        name="fenced",
        meaning="the node's state differs from the majority's; it answers no requests and replaces its state",
        advice="nothing; check the machine if it happens again",
        page="troubleshooting.md#states-that-differ",
    ),
    Alarm(
        name="digest_tie",
        meaning="the nodes' states differ without a majority; writes are refused",
        advice="decide which state is right",
        page="troubleshooting.md#states-that-differ",
    ),
    Alarm(
        name="other_history",
        meaning="a member has another history, or a node of another cluster has its address; they refuse each other",
        advice=HISTORY_ADVICE,
        page="troubleshooting.md#two-histories",
    ),
    Alarm(
        name="member_silent",
        meaning="a member has not answered this leader for a minute; raftkv member list shows which",
        advice="start that node; if it is gone for good, run raftkv member remove with its name",
        page="membership.md#replace-a-node",
    ),
    Alarm(
        name="join_incomplete",
        meaning="a new node reports ready after two minutes, although it has no vote, a voter is silent, or at least "
        "twice as many nodes vote as discovery.voters states",
        advice="stop no other voter; raftkv member list shows the learners and the silent voters. Check "
        "discovery.source, and start or remove those voters. If too many vote, remove the old ones or raise "
        "discovery.voters",
        page="membership.md#replacing-machines",
    ),
    Alarm(
        name="runs_alone",
        meaning="the node's settings name other nodes, but its data makes it the only member of its cluster",
        advice="start the other nodes with empty data directories and the same raft.peers or discovery.source; if they "
        "have data, run raftkv doctor with the addresses of all nodes. To stay alone, remove them from the settings",
        page="membership.md#from-one-node-to-three",
    ),
    WOULD_BOOTSTRAP,
    Alarm(
        name="archive_failed",
        meaning="the archive cannot be written, or is that of an earlier cluster with the same id",
        advice="check that raft.archiveDir is mounted, writable and not full; if the cluster was bootstrapped or "
        "restored again, move the old folders out of raft.archiveDir",
        page="backup.md#point-in-time-recovery",
    ),
    Alarm(
        name="history_ceiling",
        meaning="within 15 minutes, the history has reached history.ceilingBytes before its client compacted it",
        advice="let the client compact more often, or raise history.ceilingBytes",
        page="etcd.md#compaction",
    ),
    Alarm(
        name="archive_behind",
        meaning="more than raft.archiveMaxLag of the log waits for the archive, or entries were compacted unarchived",
        advice="check that the directory raft.archiveDir is mounted, writable and fast enough",
        page="backup.md#point-in-time-recovery",
    ),
    Alarm(
        name="archive_gap",
        meaning="a snapshot that replaces missing entries is not in the archive yet",
        advice="nothing, once the archive can be written",
        page="backup.md#point-in-time-recovery",
    ),
    Alarm(
        name="certificate",
        meaning="a certificate expires soon or is revoked, or changed files in tls.dir cannot be used",
        advice="see the reason in the log, and replace the files",
        page="security.md#certificates",
    ),
    Alarm(
        name="audit_failed",
        meaning="audit.file cannot be written; requests are served without their records",
        advice="check the path, its permissions and the free space",
        page="accounts.md#audit",
    ),
    Alarm(
        name="encryption_key",
        meaning="the node cannot catch up, since it lacks the key of the leader's snapshot",
        advice="copy the leader's key file to the node, and reload it",
        page="encryption.md#missing-keys",
    ),
    Alarm(
        name="key_file",
        meaning="encryption.keyFile is unreadable or lacks a key in use; the next start would fail",
        advice="restore the file; if the key is lost, keep the node running and save the data with raftkv export, "
        "since backups need the key, too",
        page="encryption.md#missing-keys",
    ),
    Alarm(
        name="encryption_delayed",
        meaning="the log or the engine keeps its old key, or stays unencrypted, since the disk lacks space",
        advice="free disk space, and take a snapshot",
        page="encryption.md#turn-it-on",
    ),
    Alarm(
        name="unencrypted_member",
        meaning="for a minute, a member has had unencrypted files while others encrypt theirs",
        advice="give the key file to the member that raftkv doctor names, reload it, and take a snapshot there",
        page="encryption.md#turn-it-on",
    ),
    Alarm(
        name="keys_differ",
        meaning="a member has another key under the same ID, or one of the two has lacked the other's active key for a "
        "minute; raftkv doctor names them",
        advice=KEYS_ADVICE,
        page="encryption.md#missing-keys",
    ),
    _nearly_full("sessions_nearly_full", "sessions", "limits.maxSessions"),
    _nearly_full("leases_nearly_full", "leases", "limits.maxLeases"),
    Alarm(
        name="lease_keys_nearly_full",
        meaning="with a storage engine, a lease has 80 % of the keys that a node has memory to delete at once; at the "
        "limit, its further keys are refused with 429 overloaded",
        advice="spread the keys over several leases, or add memory",
        page="sizing.md#deletes-with-an-engine",
    ),
    _nearly_full("lock_waiters_nearly_full", "lock requests", "limits.maxLockWaiters"),
    _nearly_full("watchers_nearly_full", "watches", "limits.maxWatchers or limits.maxHTTPWatchers"),
    _nearly_full("connections_nearly_full", "connections", "limits.maxConnections or the limit of open files"),
    Alarm(
        name="session_memory_nearly_full",
        meaning="memory is getting short, and the answers that sessions keep for repeats take much of it; further "
        "writes in sessions will be refused with 429 overloaded",
        advice="add memory (raise limits.maxMemoryBytes if set). If programs create many clients, let "
        "them reuse one, or lower limits.sessionTTL",
        page="sizing.md#memory-and-disk",
    ),
)
