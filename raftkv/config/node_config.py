"""The configuration of a node as frozen dataclasses: fields, defaults, and values derived from other fields.

The meaning and the range of each field are described in :mod:`raftkv.config.settings_table`.
"""

import hashlib
import math
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import Final, Literal

from raftkv.common.host_port import is_loopback, join_address, split_address

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB
DEFAULT_SEGMENT_BYTES: Final = 64 * MIB  #: of ``raft.logSegmentBytes``
DEFAULT_LOG_CACHE_BYTES: Final = 32 * MIB  #: of ``raft.logCacheBytes``
_HISTORY_BYTES: Final = 64 * MIB
LogLevel = Literal["debug", "info", "warn", "error"]
TlsMode = Literal["", "required", "migrating", "plaintext"]  #: empty: plain text, only for this machine
MIN_PASSWORD_CHARACTERS: Final = 8  #: by default
MAX_PASSWORD_CHARACTERS: Final = 1024
NODE_ID_PATTERN: Final = r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}"
DEFAULT_NODE_NAME: Final = "raftkv:node:{id}"  #: of ``tls.nodeName``
#: What each setting allows that lets other machines in without TLS or without a login.
WAIVERS: Final[Mapping[str, str]] = {
    "tls.mode: plaintext": "connections are not encrypted, and anyone who reaches the ports can pose as a member",
    "tls.mode: migrating": "anyone who reaches the ports can connect in plain text, also as a member",
    "auth.anonymous: true": "while the cluster is open, anyone who reaches the ports can read and write all data",
}
NO_SOCKET: Final = "none"  #: as ``controlSocket``
_WILDCARDS: Final = frozenset({"", "0.0.0.0", "::"})


@dataclass(frozen=True, slots=True)
class Address:
    """A host and a port.

    :ivar host: a name or an IP address, without brackets; empty for all interfaces.
    :ivar port: 1 to 65535.
    """

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse ``host:port``, ``:port`` or ``[ip]:port``.

        :raises ValueError: the text has another format.
        """
        if text.startswith(":"):
            return cls("", split_address(f"0.0.0.0{text}")[1])
        return cls(*split_address(text))

    @property
    def is_wildcard(self) -> bool:
        """Whether it stands for all interfaces, so that clients cannot connect to it."""
        return self.host in _WILDCARDS

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach it."""
        return is_loopback(self.host)

    def __str__(self) -> str:
        return join_address(self.host, self.port)


_DEFAULT_RPC_ADDR: Final = Address("127.0.0.1", 8081)


_DEFAULT_HTTP_ADDR: Final = Address("127.0.0.1", 8080)


_DEFAULT_RAFT_BIND_ADDR: Final = Address("127.0.0.1", 8082)


_DEFAULT_WATCHERS: Final = 100_000
_DEFAULT_HTTP_WATCHERS: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits of a node; each field is described in :data:`~raftkv.config.SETTINGS` under ``limits.``.

    A reload changes the fields in place. So services keep this object, and read a field each time they need it.
    """

    max_key_bytes: int = 4096
    max_value_bytes: int = 3 * MIB // 2
    max_body_bytes: int = 10 * MIB
    max_buffered_body_bytes: int = 64 * MIB
    max_unread_bytes: int = 256 * MIB
    max_header_bytes: int = 32 * KIB
    request_timeout_seconds: float = 5.0
    max_queue_delay_seconds: float = 0.5
    slow_request_seconds: float = 1.0
    leader_wait_seconds: float = 3.0
    header_timeout_seconds: float = 10.0
    body_timeout_seconds: float = 30.0
    idle_timeout_seconds: float = 75.0
    max_connections: int = 12_000
    max_batch_bytes: int = MIB
    max_batch_commands: int = 4096
    max_pending_writes: int = 65_536
    max_pending_bytes: int = 64 * MIB
    max_memory_bytes: int = -1  # not set: that of the cgroup or the machine
    max_sessions: int = 200_000
    session_ttl_seconds: float = 3600.0
    max_transaction_operations: int = 0  # not set: 1024, but 128 for ranges and for etcd's API
    max_transaction_bytes: int = 1600 * KIB
    max_transaction_scan_keys: int = 0
    min_lease_ttl_seconds: float = 1.0
    max_lease_ttl_seconds: float = 86_400 * 365.0
    max_leases: int = 100_000
    max_lock_wait_seconds: float = 3600.0
    max_lock_waiters: int = 100_000
    max_watchers: int = _DEFAULT_WATCHERS
    max_http_watchers: int = 0
    etcd_watch_progress_seconds: float = 10.0
    watch_stall_seconds: float = 30.0
    watch_buffer_bytes: int = 64 * KIB

    @property
    def http_watchers(self) -> int:
        """How many watches may have a connection of their own."""
        is_default = self.max_watchers == _DEFAULT_WATCHERS
        return self.max_http_watchers or (_DEFAULT_HTTP_WATCHERS if is_default else self.max_watchers)

    @property
    def max_combined_commands(self) -> int:
        """How many commands a port may combine in one write, which is neither split nor accepted in part."""
        return min(self.max_batch_commands, self.max_pending_writes)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The configuration of a node; each field is described in :data:`~raftkv.config.SETTINGS`.

    If one of the three advertised addresses is empty, it is derived from the others.

    :ivar warnings: messages about the configuration file, for the log.
    """

    node_id: str
    data_dir: str
    rpc_addr: Address = _DEFAULT_RPC_ADDR
    http_addr: Address = _DEFAULT_HTTP_ADDR
    raft_bind_addr: Address = _DEFAULT_RAFT_BIND_ADDR
    raft_advertised_addr: str = ""
    rpc_advertised_addr: str = ""
    http_advertised_addr: str = ""
    log_level: LogLevel = "info"
    snapshot_interval_seconds: float = 30.0
    snapshot_threshold_bytes: int = 0  # not set: it grows with the state
    max_snapshots: int = 5
    engine: str = "memory"
    engine_cache_bytes: int = 256 * MIB
    engine_overlay_bytes: int = 256 * MIB
    snapshot_rate_bytes: int = 64 * MIB
    log_cache_bytes: int = DEFAULT_LOG_CACHE_BYTES
    log_segment_bytes: int = DEFAULT_SEGMENT_BYTES
    quick_sync_seconds: float = 0.002
    disk_reserve_bytes: int = 128 * MIB
    archive_dir: str = ""
    archive_interval_seconds: float = 60.0
    archive_max_lag_bytes: int = GIB
    history_max_revisions: int = 100_000
    history_max_bytes: int = _HISTORY_BYTES
    history_max_age_seconds: float = 0.0
    history_ceiling_bytes: int = GIB
    peers: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    founding_needs_all_peers: bool = True
    join: tuple[str, ...] = ()
    discovery_source: str = ""
    discovery_expect: int = 0
    discovery_replace_members: bool = True
    discovery_voters: int = 0
    discovery_announce: bool = True
    discovery_token_file: str = ""
    discovery_ca_file: str = ""
    discovery_cert_file: str = ""
    discovery_key_file: str = ""
    election_timeout_seconds: float = 1.0
    heartbeat_interval_seconds: float = 0.1
    leader_priority: int = 50
    lease_reads: bool = False
    clock_drift_bound: float = 0.05
    http_access_log: bool = False
    http_workers: int = 0
    http_hosts: tuple[str, ...] = ()
    control_socket: str = ""
    auth_initial: str = ""
    auth_anonymous: bool = False
    tls_dir: str = ""
    tls_mode: TlsMode = ""
    tls_node_name: str = DEFAULT_NODE_NAME
    tls_requires_client_cert: bool = False
    tls_prefers_http2: bool = False
    login_ttl_seconds: float = 43_200.0
    etcd_login_max_age_seconds: float = 0.0
    etcd_open_accounts: bool = False
    min_password_characters: int = MIN_PASSWORD_CHARACTERS
    max_staleness_seconds: float = 60.0
    encryption_key_file: str = ""
    readable_key_names: bool = False
    audit_file: str = ""
    audit_level: Literal["refusals", "writes", "all"] = "refusals"
    etcd_api: bool = True
    etcd_version: str = "3.6.5"
    limits: Limits = field(default_factory=Limits)
    warnings: tuple[str, ...] = ()
    guessed_http_addr: str = field(default="", compare=False)  # the advertised one, if no setting names it
    states_history_bytes: bool = field(default=False, compare=False)  # the file sets it, perhaps to the default
    data_mark_path: str = field(default="", compare=False)  # where the file has-data would be; empty without a file

    def __post_init__(self) -> None:
        bind, is_guessed = self.raft_bind_addr, not (self.raft_advertised_addr or self.http_advertised_addr)
        raft = self.raft_advertised_addr or str(Address("127.0.0.1", bind.port) if bind.is_wildcard else bind)
        host = Address.parse(raft).host
        object.__setattr__(self, "raft_advertised_addr", raft)
        for name, listener in (("rpc_advertised_addr", self.rpc_addr), ("http_advertised_addr", self.http_addr)):
            object.__setattr__(self, name, getattr(self, name) or str(Address(host, listener.port)))
        if is_guessed:
            object.__setattr__(self, "guessed_http_addr", self.http_advertised_addr)
        if self.tls_dir and not self.tls_mode:
            object.__setattr__(self, "tls_mode", "required")

    def with_tls_dir(self, folder: str | None) -> NodeConfig:
        """Return the configuration with this ``tls.dir``, unless it has one or a ``tls.mode``."""
        return replace(self, tls_dir=folder) if folder and not self.tls_mode else self

    @property
    def encryption_gap(self) -> str:
        """What stays readable in spite of a key file, and needs ``encryption.readableKeyNames``; else empty."""
        if not self.encryption_key_file or self.engine == "memory":
            return ""
        return f"with raft.engine: {self.engine}, values are encrypted, but the names of keys stay readable on disk"

    @property
    def has_tls(self) -> bool:
        """Whether the ports accept TLS."""
        return self.tls_mode in ("required", "migrating")

    @property
    def waives_tls(self) -> bool:
        """Whether other machines may connect in plain text, as clients and as members."""
        return self.tls_mode in ("plaintext", "migrating")

    @property
    def waivers(self) -> list[str]:
        """The settings that let other machines in without TLS or without a login, as keys of :data:`WAIVERS`."""
        return [f"tls.mode: {self.tls_mode}"] * self.waives_tls + ["auth.anonymous: true"] * self.auth_anonymous

    def on_other_machines(self, addresses: Iterable[str]) -> list[str]:
        """Return those addresses of members whose host is neither a loopback one nor that of this node.

        Names are not resolved, so that DNS cannot decide whether a node starts.
        """
        own = Address.parse(self.raft_advertised_addr).host.lower()
        hosts = {text: Address.parse(text).host for text in addresses if text}
        return [text for text, host in hosts.items() if not is_loopback(host) and host.lower() != own]

    def missing_tls(self, members: Iterable[str] = ()) -> str:
        """Return what ``tls.dir`` is expected to be, if the node must not run without it; else empty.

        :param members: the addresses of the other members that its data names.
        """
        if self.tls_mode:
            return ""
        named = (text for name, text in self.peers.items() if name != self.node_id)
        if others := self.on_other_machines((*named, *self.join, *members)):
            reason = f"the member at {others[0]} is on another machine"
        elif self.discovery_source and not Address.parse(self.raft_advertised_addr).is_loopback:
            reason = "discovery.source finds members on other machines"
        else:
            return ""
        return f"the directory with the certificates, as {reason}; or waive TLS with tls.mode: plaintext"

    @property
    def control_socket_path(self) -> str:
        """The path of the control socket; empty if there is none."""
        path = self.control_socket or os.path.join(self.data_dir, "control.sock")
        return "" if path == NO_SOCKET else path

    @property
    def is_alone(self) -> bool:
        """Whether the node starts a new cluster as its only member."""
        return not self.join and not self.discovers_cluster and set(self.peers) <= {self.node_id}

    @property
    def discovers_cluster(self) -> bool:
        """Whether ``discovery.source`` decides which cluster the node bootstraps or joins."""
        return bool(self.discovery_source) and not self.peers and not self.join

    @property
    def replaces_members(self) -> bool:
        """Whether the node, as leader, takes the votes of replaced machines."""
        return bool(self.discovery_source) and self.discovery_replace_members

    @property
    def history_follows_memory(self) -> bool:
        """Whether ``history.maxBytes`` is not set, so that a small memory limit lowers it."""
        return self.history_max_bytes == _HISTORY_BYTES and not self.states_history_bytes

    @property
    def stated_voters(self) -> int:
        """The number of voters that replacements leave; 0 if the node cannot tell them from growth."""
        return self.discovery_voters if self.replaces_members else 0

    @property
    def tick_interval_seconds(self) -> float:
        """Length of a tick of the Raft core, which is the heartbeat interval."""
        return self.heartbeat_interval_seconds

    @property
    def election_ticks(self) -> int:
        """The minimum election timeout in ticks, rounded up."""
        # In binary, 1.1 / 0.1 is slightly more than 11.
        return math.ceil(self.election_timeout_seconds / self.tick_interval_seconds - 1e-9)

    def initial_peers(self) -> Mapping[str, str]:
        """Return the members of a new cluster: ``raft.peers``, or only this node."""
        return self.peers or MappingProxyType({self.node_id: self.raft_advertised_addr})


def cluster_id_of_peers(peers: Mapping[str, str]) -> str:
    """Return the cluster id for these initial members, which is equal on all of them.

    A single node without ``raft.peers`` uses a random id instead; otherwise all such nodes would have the same one.

    :param peers: ``raft.peers``.
    :return: 32 hex digits.
    """
    text = "".join(f"{name} {address}\n" for name, address in sorted(peers.items()))
    return hashlib.sha256(b"raftkv cluster 1\n" + text.encode()).hexdigest()[:32]
