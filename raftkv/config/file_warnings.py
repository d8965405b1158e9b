"""Warnings about a valid configuration: settings that work, but probably not as intended."""

import json
from collections.abc import Iterator

from raftkv.config.node_config import MIB, WAIVERS, Address, NodeConfig

#: The smallest memory limit for which the defaults are made; below it, those in bytes follow the limit.
LEAST_MEMORY_BYTES = 512 * MIB


def file_warnings(config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield the key of a setting and a message for each warning."""
    for warning in config.warnings:
        key, _, text = warning.partition(": ")
        yield key, text
    if 0 < (limit_bytes := config.limits.max_memory_bytes) < LEAST_MEMORY_BYTES:
        yield (
            "limits.maxMemoryBytes",
            f"{limit_bytes // MIB} MiB leave little room for data, history and requests; expected at least "
            f"{LEAST_MEMORY_BYTES // MIB} MiB",
        )
    for waiver in config.waivers:
        key, _, value = waiver.partition(": ")
        yield key, f"with {value}, {WAIVERS[waiver]}"
    yield from _member_warnings(config)
    yield from _address_warnings(config)


def _member_warnings(config: NodeConfig) -> Iterator[tuple[str, str]]:
    size = len(config.peers)
    if size and size % 2 == 0:
        tolerated = (size - 1) // 2 or "no"
        yield (
            "raft.peers",
            f"{size} members tolerate {tolerated} failed nodes, as {size - 1} would; expected an odd number",
        )
    hosts: dict[str, list[str]] = {}
    for name, text in config.peers.items():
        address = Address.parse(text)
        hosts.setdefault("this machine" if address.is_loopback else address.host, []).append(name)
    for host, names in hosts.items():
        if len(names) > 1:
            together = f"{', '.join(names[:-1])} and {names[-1]}"
            yield "raft.peers", f"{together} are on {host} and fail together; expected a machine for each"
    own = config.peers.get(config.node_id, config.raft_advertised_addr)
    if own != config.raft_advertised_addr:
        yield "raft.peers", f"{config.node_id} has {own}; expected raft.advertisedAddr, {config.raft_advertised_addr}"


def _address_warnings(config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield a warning for each address that members on other machines cannot reach."""
    others = [*(text for name, text in config.peers.items() if name != config.node_id), *config.join]
    if all(Address.parse(text).is_loopback for text in others):
        return
    for key, listener, advertised_key, advertised in (
        ("raft.bindAddr", config.raft_bind_addr, "raft.advertisedAddr", config.raft_advertised_addr),
        ("rpcAddr", config.rpc_addr, "rpcAdvertisedAddr", config.rpc_advertised_addr),
        ("httpAddr", config.http_addr, "httpAdvertisedAddr", config.http_advertised_addr),
    ):
        if listener.is_loopback:
            yield (
                key,
                f"other machines cannot reach {listener}; expected :{listener.port}, or an address of the network",
            )
        elif Address.parse(advertised).is_loopback:
            yield advertised_key, f"other machines cannot reach {advertised}; expected an address of the network"


def refused_machines(config: NodeConfig) -> str:
    """Return a note for a node that listens for other machines, but refuses them for lack of TLS; else empty."""
    if config.tls_mode or (config.http_addr.is_loopback and config.rpc_addr.is_loopback):
        return ""
    return "this node serves only its own machine; others need tls.dir, or tls.mode: plaintext"


def refused_anonymous(config: NodeConfig) -> str:
    """Return a note for a node that listens for other machines, but refuses them while its cluster is open."""
    has_login = config.auth_anonymous or config.auth_initial or config.tls_requires_client_cert
    if has_login or (config.http_addr.is_loopback and config.rpc_addr.is_loopback):
        return ""
    return "while the cluster is open, other machines need a login, a client certificate, or auth.anonymous: true"


def more_nodes_advice(config: NodeConfig) -> str:
    """Return how a node that is alone gets other members, in one line."""
    others = [name for name in ("node2", "node3", "node1") if name != config.node_id][:2]
    peers = {config.node_id: config.raft_advertised_addr, **dict.fromkeys(others, "HOST:PORT")}
    return f"for more nodes, add this line to the file of each: raft.peers: {json.dumps(peers)}"
