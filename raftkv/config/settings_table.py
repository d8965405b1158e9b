"""The table of all settings: key, type, range, and description for users.

To add a setting, add a field with its default to :mod:`raftkv.config.node_config`, and an entry here. Checks that
involve several settings are in :mod:`raftkv.config.config_file`.
"""

import dataclasses
from dataclasses import dataclass
from typing import Final

from raftkv.config.node_config import GIB, KIB, MAX_PASSWORD_CHARACTERS, MIB, Limits, NodeConfig
from raftkv.config.setting_kinds import (
    Addresses,
    Boolean,
    CertificateName,
    Choice,
    DiscoverySource,
    EtcdVersion,
    Fraction,
    HostNames,
    Integer,
    Kind,
    ListenAddress,
    NodeId,
    Peers,
    ReachableAddress,
    Seconds,
    Size,
    Text,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """One setting of the configuration file, which is also a row of the reference page.

    :ivar key: the key, with sections joined by dots.
    :ivar field: the attribute of :class:`NodeConfig`, or of :class:`Limits` for a key in the section ``limits``.
    :ivar kind: the type of the value.
    :ivar unit: of a number; else empty.
    :ivar derived: how the default is derived from other settings, if it is not a constant; else empty.
    :ivar doc: description for users, in Markdown.
    """

    key: str
    field: str
    kind: Kind
    doc: str
    unit: str = ""
    derived: str = ""

    @property
    def is_limit(self) -> bool:
        """Whether the field belongs to :class:`Limits`."""
        return self.key.startswith("limits.")

    @property
    def is_reloadable(self) -> bool:
        """Whether a reload applies a change, without a restart."""
        return self.key.startswith(("tls.", "limits.", "audit.", "encryption.")) or self.key in (
            "raft.logLevel",
            "raft.leaderPriority",
            "httpHosts",
            "auth.anonymous",
        )

    @property
    def default(self) -> object:
        """The default, or :data:`dataclasses.MISSING` if the setting is required."""
        owner = Limits if self.is_limit else NodeConfig
        found = next(entry for entry in dataclasses.fields(owner) if entry.name == self.field)
        if found.default is dataclasses.MISSING and found.default_factory is not dataclasses.MISSING:
            return found.default_factory()
        return found.default

    @property
    def required(self) -> bool:
        return self.default is dataclasses.MISSING


SETTINGS: Final[tuple[Setting, ...]] = (
    # -- outside of a section: where clients connect
    Setting(
        key="rpcAddr",
        field="rpc_addr",
        kind=ListenAddress(),
        doc="Address of the RPC server, for native clients and the other nodes.",
    ),
    Setting(key="httpAddr", field="http_addr", kind=ListenAddress(), doc="Address of the HTTP server."),
    Setting(
        key="rpcAdvertisedAddr",
        field="rpc_advertised_addr",
        kind=ReachableAddress(),
        derived="the host of `raft.advertisedAddr` with the port of `rpcAddr`",
        doc="Address at which others reach the RPC server.",
    ),
    Setting(
        key="httpAdvertisedAddr",
        field="http_advertised_addr",
        kind=ReachableAddress(),
        derived="the host of `raft.advertisedAddr` with the port of `httpAddr`",
        doc="Address at which others reach the HTTP server. Without it and `raft.advertisedAddr`, a cluster of one "
        "lists the address to which each client has sent its request.",
    ),
    Setting(
        key="httpAccessLog",
        field="http_access_log",
        kind=Boolean(),
        doc="Log each HTTP request. This lowers the HTTP throughput noticeably.",
    ),
    Setting(
        key="httpWorkers",
        field="http_workers",
        kind=Integer(0, 32),
        doc="Number of processes that serve HTTP and its TLS on [more cores](sizing.md#scaling).",
    ),
    Setting(
        key="etcdApi",
        field="etcd_api",
        kind=Boolean(),
        doc="Serve etcd's v3 API on the HTTP port, as gRPC and as JSON.",
    ),
    Setting(
        key="etcdVersion",
        field="etcd_version",
        kind=EtcdVersion(),
        doc="Version of etcd that the node reports. kubeadm demands a minimum, and clients enable features by it.",
    ),
    Setting(
        key="httpHosts",
        field="http_hosts",
        kind=HostNames(),
        derived="none",
        doc="[Further names](security.md#host-names) by which clients may reach the node without TLS and credentials.",
    ),
    Setting(
        key="controlSocket",
        field="control_socket",
        kind=Text("a path, or none"),
        derived="`control.sock` in `raft.dataDir`",
        doc="UNIX socket on which the node's user and root use the HTTP API as administrators.",
    ),
    # -- tls: for all three ports
    Setting(
        key="tls.dir",
        field="tls_dir",
        kind=Text("the path of a directory"),
        derived="none: plain text, only for this machine",
        doc="Directory with the node's [certificate files](security.md#certificates).",
    ),
    Setting(
        key="tls.mode",
        field="tls_mode",
        kind=Choice(("required", "migrating", "plaintext")),
        derived="`required` if `tls.dir` is set",
        doc="`required`: only TLS. `migrating`: plain text, too. `plaintext`: no TLS, also for other machines.",
    ),
    Setting(
        key="tls.nodeName",
        field="tls_node_name",
        kind=CertificateName(),
        doc="The name that makes a certificate that of member `{id}`. Without `{id}`, one certificate serves all.",
    ),
    Setting(
        key="tls.requireClientCert",
        field="tls_requires_client_cert",
        kind=Boolean(),
        doc="Refuse clients without a certificate from `ca.crt`, also for health checks.",
    ),
    Setting(
        key="tls.preferHTTP2",
        field="tls_prefers_http2",
        kind=Boolean(),
        doc="Choose HTTP/2 if a client offers both versions, as [proxies for gRPC](etcd.md) do.",
    ),
    # -- auth: accounts
    Setting(
        key="auth.initial",
        field="auth_initial",
        kind=Text("the path of a file"),
        derived="none: no authentication",
        doc="YAML file of the accounts for a cluster without users, which then requires authentication. Set it on all "
        "nodes.",
    ),
    Setting(
        key="auth.anonymous",
        field="auth_anonymous",
        kind=Boolean(),
        doc="Serve [other machines](security.md#other-machines) without a login while the cluster is open.",
    ),
    # -- discovery: where the other nodes are
    Setting(
        key="discovery.source",
        field="discovery_source",
        kind=DiscoverySource(),
        derived="none",
        doc="Where to [find the other nodes](membership.md#discovery).",
    ),
    Setting(
        key="discovery.expect",
        field="discovery_expect",
        kind=Integer(1, 15),
        derived="none: the node only joins",
        doc="Number of nodes that bootstrap the cluster, instead of `raft.peers`.",
    ),
    Setting(
        key="discovery.replaceMembers",
        field="discovery_replace_members",
        kind=Boolean(),
        doc="Take the vote of a machine that [has been replaced](membership.md#replacing-machines).",
    ),
    Setting(
        key="discovery.voters",
        field="discovery_voters",
        kind=Integer(3, 15),
        derived="inferred from the cluster's recent size",
        doc="Number of voters that such replacements leave; needed to replace all machines at once.",
    ),
    Setting(
        key="discovery.announce",
        field="discovery_announce",
        kind=Boolean(),
        doc="Register the node with an etcd or Consul source.",
    ),
    Setting(
        key="discovery.tokenFile",
        field="discovery_token_file",
        kind=Text("the path of a file"),
        derived="none",
        doc="File with `user:password` for etcd, or an ACL token for Consul.",
    ),
    Setting(
        key="discovery.caFile",
        field="discovery_ca_file",
        kind=Text("the path of a file"),
        derived="`ca.crt` in `tls.dir`",
        doc="CAs of an `https` source, besides the system's.",
    ),
    Setting(
        key="discovery.certFile",
        field="discovery_cert_file",
        kind=Text("the path of a file"),
        derived="`tls.crt`, if the source demands one",
        doc="Client certificate for such a source.",
    ),
    Setting(
        key="discovery.keyFile",
        field="discovery_key_file",
        kind=Text("the path of a file"),
        derived="in `discovery.certFile`",
        doc="Its private key.",
    ),
    # -- raft: the node, its cluster, its data directory, its log and its clocks
    Setting(
        key="raft.nodeID",
        field="node_id",
        kind=NodeId(),
        doc="Unique name of the node in the cluster. It belongs to the data directory and cannot be changed.",
    ),
    Setting(
        key="raft.bindAddr",
        field="raft_bind_addr",
        kind=ListenAddress(),
        doc="Address for Raft traffic from the other nodes.",
    ),
    Setting(
        key="raft.advertisedAddr",
        field="raft_advertised_addr",
        kind=ReachableAddress(),
        derived="`raft.bindAddr`, if it has a host. Otherwise required in a cluster, and `127.0.0.1` with the "
        "same port for a single node",
        doc="Address at which the other nodes reach `raft.bindAddr`.",
    ),
    Setting(
        key="raft.dataDir",
        field="data_dir",
        kind=Text("the path of a directory"),
        doc="Directory for the log, the snapshots and the hard state. It is created if necessary. A relative "
        "path starts at the working directory; `~` and `$NAME` are expanded.",
    ),
    Setting(
        key="raft.logLevel",
        field="log_level",
        kind=Choice(("debug", "info", "warn", "error")),
        doc="Lowest level that is logged.",
    ),
    Setting(
        key="raft.snapshotInterval",
        field="snapshot_interval_seconds",
        kind=Seconds(0.01, 86_400 * 365),
        unit="seconds",
        doc="A node takes at most one periodic snapshot in this time, unless its log outgrows its limit.",
    ),
    Setting(
        key="raft.snapshotThreshold",
        field="snapshot_threshold_bytes",
        kind=Size(1, 2**50),
        unit="bytes",
        derived="0.6 of the state, at least `64MiB`",
        doc="A snapshot is due when the changes since the last one take this much of the log. Keepalives do not count.",
    ),
    Setting(
        key="raft.maxSnapshots",
        field="max_snapshots",
        kind=Integer(1, 1000),
        doc="Number of snapshots to keep with the engine `memory`.",
    ),
    Setting(
        key="raft.engine",
        field="engine",
        kind=Choice(("memory", "rocksdb", "lmdb")),
        doc="Where the records are: all in `memory`, or on disk in `rocksdb` or `lmdb`.",
    ),
    Setting(
        key="raft.engineCacheBytes",
        field="engine_cache_bytes",
        kind=Size(MIB, 1024 * GIB),
        unit="bytes",
        doc="Memory for RocksDB's cache; less with a small [memory limit](decisions/full-memory.md#the-account).",
    ),
    Setting(
        key="raft.engineOverlayBytes",
        field="engine_overlay_bytes",
        kind=Size(MIB, 64 * GIB),
        unit="bytes",
        doc="Memory for changes not yet in the engine; less on a small node. Writes slow down when it is nearly full.",
    ),
    Setting(
        key="raft.snapshotRateLimit",
        field="snapshot_rate_bytes",
        kind=Size(KIB, 64 * GIB),
        unit="bytes",
        doc="Bytes per second for sending a snapshot to another member. Interrupted transfers are resumed.",
    ),
    Setting(
        key="raft.logCacheBytes",
        field="log_cache_bytes",
        kind=Size(MIB, 64 * GIB),
        unit="bytes",
        doc="Size of the end of the log that is kept in memory. Older entries are read from disk.",
    ),
    Setting(
        key="raft.logSegmentBytes",
        field="log_segment_bytes",
        kind=Size(64 * KIB, 4 * GIB),
        unit="bytes",
        doc="Size of the log's files. A file is removed when a snapshot covers all of it.",
    ),
    Setting(
        key="raft.quickSync",
        field="quick_sync_seconds",
        kind=Seconds(0, 0.02),
        unit="seconds",
        doc="A disk that syncs within this time may be written from the main thread, which is faster. 0: never."
        " See [disks](sizing.md#disks).",
    ),
    Setting(
        key="raft.diskReserve",
        field="disk_reserve_bytes",
        kind=Size(0, 2**50),
        unit="bytes",
        doc="Disk space to reserve, with which the node continues when [the disk is "
        "full](troubleshooting.md#full-disk). At least twice `raft.logSegmentBytes`; 0: the node stops when the "
        "disk is full.",
    ),
    Setting(
        key="raft.archiveDir",
        field="archive_dir",
        kind=Text("the path of a directory"),
        derived="none: nothing is archived",
        doc="Existing directory for an [archive of the log](backup.md#point-in-time-recovery). Each node uses"
        " its own subdirectory. `~` and `$NAME` are expanded.",
    ),
    Setting(
        key="raft.archiveInterval",
        field="archive_interval_seconds",
        kind=Seconds(0.1, 86_400),
        unit="seconds",
        doc="Time after which a committed entry is in the archive.",
    ),
    Setting(
        key="raft.archiveMaxLag",
        field="archive_max_lag_bytes",
        kind=Size(0, 2**50),
        unit="bytes",
        doc="Size of the log that waits for an archive that cannot be written. After that, the log is "
        "compacted anyway.",
    ),
    Setting(
        key="raft.peers",
        field="peers",
        kind=Peers(),
        derived="the node alone",
        doc="Initial members: `{nodeID: advertisedAddr}`, with this node and the same on all of them. Later, "
        "its addresses are tried for members that cannot be reached.",
    ),
    Setting(
        key="raft.foundingNeedsAllPeers",
        field="founding_needs_all_peers",
        kind=Boolean(),
        doc="Whether a new cluster starts only when all of `raft.peers` have answered. With `false`, a majority is "
        "enough, so lost disks can become an empty cluster. Use the same value on all nodes.",
    ),
    Setting(
        key="raft.join",
        field="join",
        kind=Addresses(),
        derived="none",
        doc="`rpcAddr`s of a running cluster to join, instead of `raft.peers`. Later, they are asked for the "
        "addresses of members that cannot be reached.",
    ),
    Setting(
        key="raft.electionTimeout",
        field="election_timeout_seconds",
        kind=Seconds(0.05, 600),
        unit="seconds",
        doc="Time without a leader after which the first node campaigns; the others follow within twice this "
        "value. At least five times `raft.heartbeatInterval`.",
    ),
    Setting(
        key="raft.heartbeatInterval",
        field="heartbeat_interval_seconds",
        kind=Seconds(0.005, 60),
        unit="seconds",
        doc="Time between two heartbeats of a leader, and the length of a tick.",
    ),
    Setting(
        key="raft.leaderPriority",
        field="leader_priority",
        kind=Integer(0, 100),
        doc="Leadership moves to the healthy voter with the highest value. Any voter leads if it must. See "
        "[preferred leaders](membership.md#prefer-a-leader).",
    ),
    Setting(
        key="raft.leaseReads",
        field="lease_reads",
        kind=Boolean(),
        doc="Whether this node keeps a lease as leader, for reads with `consistency=lease`. Use the same "
        "value on all nodes. See [lease reads](#lease-reads).",
    ),
    Setting(
        key="raft.clockDriftBound",
        field="clock_drift_bound",
        kind=Fraction(0, 0.5),
        doc="Maximum error of the speed of any node's monotonic clock, as a fraction. See [lease reads](#lease-reads).",
    ),
    # -- history: how much of the past is kept
    Setting(
        key="history.maxRevisions",
        field="history_max_revisions",
        kind=Integer(0, 2**40),
        doc="Number of past revisions that can be read and watched; older ones are compacted. Up to four "
        "times as many are kept while a range is read page by page. 0: unlimited.",
    ),
    Setting(
        key="history.maxBytes",
        field="history_max_bytes",
        kind=Size(0, 2**40),
        unit="bytes",
        derived="`64MiB`, or an eighth of a memory limit below 512 MiB",
        doc="Approximate memory of the history that can be read and watched; older revisions are compacted. Deleted "
        "and overwritten values count only after five minutes, unless "
        "[memory is short](sizing.md#deletes-with-an-engine). "
        "Up to four times as much is kept while a range is read page by page. 0: unlimited.",
    ),
    Setting(
        key="history.maxAge",
        field="history_max_age_seconds",
        kind=Seconds(0, 86_400 * 3650),
        unit="seconds",
        doc="Age, in cluster time, up to which past revisions can be read and watched. 0: unlimited.",
    ),
    Setting(
        key="history.ceilingBytes",
        field="history_ceiling_bytes",
        kind=Size(0, 2**40),
        unit="bytes",
        derived="`1GiB`, or 0 if another of these is set",
        doc="Replaces the other limits while a client such as Kubernetes compacts regularly through etcd's API. "
        "0: the other limits always apply.",
    ),
    # -- auth and audit: logins, and the records of this node
    Setting(
        key="auth.sessionTTL",
        field="login_ttl_seconds",
        kind=Seconds(1, 86_400 * 365),
        unit="seconds",
        doc="Time until a login expires. For a login through etcd's API, it counts from the last use.",
    ),
    Setting(
        key="auth.etcdLoginMaxAge",
        field="etcd_login_max_age_seconds",
        kind=Seconds(0, 86_400 * 3650),
        unit="seconds",
        doc="Age after which a login through etcd's API is not renewed, even if it is used. 0: unlimited.",
    ),
    Setting(
        key="auth.etcdOpenAccounts",
        field="etcd_open_accounts",
        kind=Boolean(),
        doc="Whether any client of etcd's API can manage accounts, and so become an administrator, while "
        "authentication is off.",
    ),
    Setting(
        key="auth.minPasswordLength",
        field="min_password_characters",
        kind=Integer(1, MAX_PASSWORD_CHARACTERS),
        doc="Least number of characters of a password that is set through this node. Existing passwords stay valid.",
    ),
    Setting(
        key="auth.maxStaleness",
        field="max_staleness_seconds",
        kind=Seconds(2, 86_400 * 365),
        unit="seconds",
        doc="If there are users, time without a leader after which `stale` reads are `503 no_leader`, since the node "
        "cannot learn of revocations.",
    ),
    Setting(
        key="audit.file",
        field="audit_file",
        kind=Text("the path of a file"),
        derived="none",
        doc="File for the decisions of this node about requests, as JSON lines.",
    ),
    Setting(
        key="audit.level",
        field="audit_level",
        kind=Choice(("refusals", "writes", "all")),
        doc="Requests that `audit.file` records; `writes` includes refusals.",
    ),
    # -- encryption at rest
    Setting(
        key="encryption.keyFile",
        field="encryption_key_file",
        kind=Text("the path of a file"),
        derived="none",
        doc="File with the keys that encrypt the log, snapshots, archive, backups and the values in an engine.",
    ),
    Setting(
        key="encryption.readableKeyNames",
        field="readable_key_names",
        kind=Boolean(),
        doc="Accepts that the names of keys stay readable in the files of `rocksdb` or `lmdb`; needed to encrypt them.",
    ),
    # -- limits: what a node accepts, and how long it waits
    Setting(
        key="limits.maxKeyBytes",
        field="max_key_bytes",
        kind=Size(1, 64 * KIB),
        unit="bytes",
        doc="Maximum size of a key; beyond it `413 too_large`.",
    ),
    Setting(
        key="limits.maxValueBytes",
        field="max_value_bytes",
        kind=Size(1, 4 * MIB),  # with a batch, it must fit into one message of 8 MiB between nodes
        unit="bytes",
        derived="`1536KiB`, or `limits.maxBodyBytes` if that is less",
        doc="Maximum size of a value; beyond it `413 too_large`.",
    ),
    Setting(
        key="limits.maxBodyBytes",
        field="max_body_bytes",
        kind=Size(KIB, GIB),
        unit="bytes",
        doc="Maximum size of the body of an HTTP request; beyond it `413 too_large`. Keep it above six times "
        "`limits.maxValueBytes`, for JSON.",
    ),
    Setting(
        key="limits.maxBufferedBodyBytes",
        field="max_buffered_body_bytes",
        kind=Size(KIB, 2**40),
        unit="bytes",
        doc="Memory for incomplete requests of all HTTP connections, and separately of all RPC connections; "
        "beyond it `429 overloaded`. See [memory](decisions/overload.md#memory-of-clients).",
    ),
    Setting(
        key="limits.maxUnreadBytes",
        field="max_unread_bytes",
        kind=Size(MIB, 2**40),
        unit="bytes",
        doc="Memory for unread responses of all HTTP connections, and separately of all RPC connections. "
        "Beyond it, the connection that has not read for the longest time is closed. "
        "See [memory](decisions/overload.md#memory-of-clients).",
    ),
    Setting(
        key="limits.maxHeaderBytes",
        field="max_header_bytes",
        kind=Size(KIB, MIB),
        unit="bytes",
        doc="Maximum size of the request line and headers of an HTTP request.",
    ),
    Setting(
        key="limits.requestTimeout",
        field="request_timeout_seconds",
        kind=Seconds(0.05, 3600),
        unit="seconds",
        doc="Time after which a read or write without a result is `504 timeout`.",
    ),
    Setting(
        key="limits.maxQueueDelay",
        field="max_queue_delay_seconds",
        kind=Seconds(0, 3600),
        unit="seconds",
        doc="An [overloaded](troubleshooting.md#overload-and-limits) node refuses requests that would wait longer "
        "than this, with `429 overloaded`. With 0, it lets them wait.",
    ),
    Setting(
        key="limits.slowRequest",
        field="slow_request_seconds",
        kind=Seconds(0.001, 3600),
        unit="seconds",
        doc="A request or a pause that takes longer is [logged with its cause](troubleshooting.md#slow-requests).",
    ),
    Setting(
        key="limits.leaderWait",
        field="leader_wait_seconds",
        kind=Seconds(0, 3600),
        unit="seconds",
        doc="Time that a request waits for a leader before it is `503 no_leader`. At most `limits.requestTimeout`.",
    ),
    Setting(
        key="limits.headerTimeout",
        field="header_timeout_seconds",
        kind=Seconds(0.05, 3600),
        unit="seconds",
        doc="Time in which the headers of a request, or the first message on the RPC or Raft port, must arrive.",
    ),
    Setting(
        key="limits.bodyTimeout",
        field="body_timeout_seconds",
        kind=Seconds(0.05, 3600),
        unit="seconds",
        doc="Time in which the body of an HTTP request must arrive.",
    ),
    Setting(
        key="limits.idleTimeout",
        field="idle_timeout_seconds",
        kind=Seconds(0.05, 86_400),
        unit="seconds",
        doc="Time after which an HTTP connection without a request, or any connection with an unread "
        "response, is closed.",
    ),
    Setting(
        key="limits.maxConnections",
        field="max_connections",
        kind=Integer(1, 1_000_000),
        doc="Maximum number of clients, for each of the HTTP port and the RPC port. Idle HTTP connections are"
        " closed for new ones. The limit of [open files](decisions/overload.md#open-files) may allow fewer.",
    ),
    Setting(
        key="limits.maxBatchBytes",
        field="max_batch_bytes",
        kind=Size(KIB, 2 * MIB),
        unit="bytes",
        doc="Maximum size of a log entry with several commands. A larger command gets its own entry.",
    ),
    Setting(
        key="limits.maxBatchCommands",
        field="max_batch_commands",
        kind=Integer(1, 65_536),
        doc="Maximum number of commands in a log entry.",
    ),
    Setting(
        key="limits.maxPendingWrites",
        field="max_pending_writes",
        kind=Integer(1, 10_000_000),
        doc="Maximum number of writes on one node that wait to be committed; beyond it `429 overloaded`.",
    ),
    Setting(
        key="limits.maxPendingBytes",
        field="max_pending_bytes",
        kind=Size(KIB, 2**40),
        unit="bytes",
        doc="Maximum size of the writes on one node that wait to be committed; beyond it `429 overloaded`.",
    ),
    Setting(
        key="limits.maxMemoryBytes",
        field="max_memory_bytes",
        kind=Size(0, 2**50),
        unit="bytes",
        derived="the limit of the cgroup, or the machine's memory",
        doc="Memory of the node with its child processes. Before a majority reaches it, writes that need space get "
        "`507 disk_full`. 0: no [protection](sizing.md#memory-and-disk).",
    ),
    Setting(
        key="limits.maxSessions",
        field="max_sessions",
        kind=Integer(1, 10_000_000),
        doc="Maximum number of clients with exactly-once writes within `limits.sessionTTL`; beyond it `429 "
        "overloaded`. The leader's value applies. The default allows 150,000 new clients an hour, memory permitting.",
    ),
    Setting(
        key="limits.sessionTTL",
        field="session_ttl_seconds",
        kind=Seconds(1, 86_400 * 365),
        unit="seconds",
        doc="Time after its last write for which a client is remembered. A write that is repeated later is "
        "applied again, so this must be much longer than clients repeat writes (10 seconds by default, at"
        " most 600).",
    ),
    Setting(
        key="limits.maxTransactionOperations",
        field="max_transaction_operations",
        kind=Integer(1, 10_000),
        derived="`1024`, of which `128` can have a range; `128` in etcd's API",
        doc="Maximum number of operations in a transaction, and separately of comparisons, including nested "
        "ones; beyond it `400 bad_request`.",
    ),
    Setting(
        key="limits.maxTransactionBytes",
        field="max_transaction_bytes",
        kind=Size(KIB, 6 * MIB),
        unit="bytes",
        doc="Maximum size of the keys and values of a transaction; beyond it `413 too_large`.",
    ),
    Setting(
        key="limits.maxTransactionScanKeys",
        field="max_transaction_scan_keys",
        kind=Integer(0, 10**12),
        doc="Maximum number of keys in the ranges that a transaction compares, sorts, filters or reads at an old "
        "revision, while other writes wait; beyond it `400 bad_request`. 0: unlimited.",
    ),
    Setting(
        key="limits.minLeaseTTL",
        field="min_lease_ttl_seconds",
        kind=Seconds(0.1, 3600),
        unit="seconds",
        doc="Minimum time to live of a lease, key or lock; below it `400 bad_request`.",
    ),
    Setting(
        key="limits.maxLeaseTTL",
        field="max_lease_ttl_seconds",
        kind=Seconds(1, 86_400 * 36_500),
        unit="seconds",
        doc="Maximum time to live of a lease, key or lock; beyond it `400 bad_request`.",
    ),
    Setting(
        key="limits.maxLeases",
        field="max_leases",
        kind=Integer(1, 100_000_000),
        doc="Maximum number of leases, including those of single keys and of locks; beyond it `429 overloaded`.",
    ),
    Setting(
        key="limits.maxLockWait",
        field="max_lock_wait_seconds",
        kind=Seconds(0, 86_400 * 365),
        unit="seconds",
        doc="Maximum time that a request may wait for a lock; beyond it `400 bad_request`.",
    ),
    Setting(
        key="limits.maxLockWaiters",
        field="max_lock_waiters",
        kind=Integer(1, 10_000_000),
        doc="Maximum number of clients that hold locks or wait for them; beyond it `429 overloaded`.",
    ),
    Setting(
        key="limits.maxWatchers",
        field="max_watchers",
        kind=Integer(0, 1_000_000),
        doc="Maximum number of watches on one node, including long polls; beyond it `429 overloaded`.",
    ),
    Setting(
        key="limits.maxHTTPWatchers",
        field="max_http_watchers",
        kind=Integer(0, 1_000_000),
        derived="`10000`, or `limits.maxWatchers` if that is set",
        doc="Maximum number of those watches that do not use gRPC; 0 for the default. Each has a connection, so "
        "`limits.maxConnections` must be larger.",
    ),
    Setting(
        key="limits.etcdWatchProgress",
        field="etcd_watch_progress_seconds",
        kind=Seconds(0.1, 86_400),
        unit="seconds",
        doc="Time without events after which a watch of etcd's API with `progress_notify` gets a notification.",
    ),
    Setting(
        key="limits.watchStall",
        field="watch_stall_seconds",
        kind=Seconds(0.1, 86_400),
        unit="seconds",
        doc="Time without reading after which a watch ends with an `overflow` event.",
    ),
    Setting(
        key="limits.watchBufferBytes",
        field="watch_buffer_bytes",
        kind=Size(KIB, 64 * MIB),
        unit="bytes",
        doc="Size of the unread events in memory for each stream; later ones wait in the history.",
    ),
)

#: The key of each field of :class:`Limits`, for messages that name the setting to change.
LIMIT_KEYS: Final = {setting.field: setting.key for setting in SETTINGS if setting.is_limit}
