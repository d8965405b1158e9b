"""Makes one cluster of the files that ``raftkv cluster`` is given, or refuses them, before any node starts.

A node whose file names no other node founds a cluster of one. The command has all files, so it can store in their
empty directories what founders otherwise agree on over the network.
"""

import os
import secrets
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from typing import NamedTuple

from raftkv.config import NodeConfig, cluster_id_of_peers
from raftkv.config.data_mark import refuse_marked
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.interfaces import Joined
from raftkv.persistence.data_directory import (
    META_FILE,
    SNAPSHOT_FOLDER,
    load_history_id,
    load_joined,
    load_meta,
    store_joined,
)
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.hard_state import HARD_STATE_FILE
from raftkv.persistence.segmented_log import LOG_FOLDER
from raftkv.raft.configuration import Configuration, Member


class _StoredCluster(NamedTuple):
    cluster_id: str
    history_id: str
    founders: set[str]  # the incarnations of the members at the node's first start


def ensure_one_cluster(configs: Sequence[NodeConfig]) -> None:
    """Found a cluster if several files name no other nodes and have no data. Otherwise change nothing.

    :raises raftkv.errors.ConfigurationError: the nodes would run as separate clusters, or have lost their data.
    :raises raftkv.errors.StorageError: a directory is damaged, or cannot be written.
    """
    if len(configs) == 1:
        return
    _refuse_equal("raft.nodeID", (config.node_id for config in configs))
    _refuse_equal("raft.dataDir", (os.path.realpath(config.data_dir) for config in configs))
    _refuse_equal("raft.advertisedAddr", (config.raft_advertised_addr for config in configs))
    if all(config.is_alone and not _has_started(config) for config in configs):
        for config in configs:
            refuse_marked(config)
        found_cluster(configs)
        return
    stored = {config.node_id: cluster for config in configs if (cluster := _stored_cluster(config))}
    for name, cluster in stored.items():
        if others := [other for other in stored if _are_separate(cluster, stored[other])]:
            advice = (
                "To make one cluster, keep the directory of one node. Save the keys of the others with 'raftkv run' "
                f"and 'raftkv export', empty their directories, and {peers_advice(configs)}"
                if any(config.is_alone for config in configs)
                else "Check raft.peers and raft.dataDir in each file, and see 'Two histories' in the manual."
            )
            raise ConfigurationError(
                f"the data directory of {name} holds another cluster than that of {', '.join(others)}; "
                f"nothing was started or changed.\n{advice}"
            )
    founders = [config.node_id for config in configs if config.is_alone and config.node_id not in stored]
    if founders and (stored or sum(not config.join for config in configs) > 1):
        raise ConfigurationError(
            f"{', '.join(founders)} would found a separate store, with an empty data directory and no raft.peers; "
            f"nothing was started or changed.\nTo let all nodes join one cluster, {peers_advice(configs)}"
        )


def peers_advice(configs: Sequence[NodeConfig]) -> str:
    """Return the end of a sentence, followed by the lines of ``raft.peers`` for these nodes."""
    lines = "".join(f'\n    "{config.node_id}": "{config.raft_advertised_addr}"' for config in configs)
    return f"add raft.peers to each file:\nraft:\n  peers:{lines}"


def _refuse_equal(setting: str, values: Iterable[str]) -> None:
    [(value, count)] = Counter(values).most_common(1)
    if count > 1:
        raise ConfigurationError(f"{setting}: found {value} in {count} files; expected another value in each")


def _has_started(config: NodeConfig) -> bool:
    """The file ``joined`` alone does not count: its node has not voted, so an interrupted founding can be repeated."""
    return any(map(LocalDisk(config.data_dir).exists, (META_FILE, HARD_STATE_FILE, LOG_FOLDER, SNAPSHOT_FOLDER)))


def _stored_cluster(config: NodeConfig) -> _StoredCluster | None:
    """Return ``None`` if the node has no cluster yet."""
    disk = LocalDisk(config.data_dir, read_only=True)
    meta, joined = load_meta(disk), load_joined(disk)
    members = joined.configuration.members.values() if joined and joined.configuration else ()
    founders = {member.incarnation for member in members} - {""}
    if meta is None:
        return _StoredCluster(joined.cluster_id, "", founders) if joined and members else None
    try:
        history_id = load_history_id(disk, meta)
    except CorruptData:
        history_id = ""  # the node logs the damage, and learns the id again
    return _StoredCluster(meta.cluster_id, history_id, {meta.incarnation, *founders})


def _are_separate(one: _StoredCluster, other: _StoredCluster) -> bool:
    # One history can have two ids for a while; its nodes then have a founder in common.
    ids_differ = bool(one.history_id and other.history_id) and one.history_id != other.history_id
    return one.cluster_id != other.cluster_id or (ids_differ and one.founders.isdisjoint(other.founders))


def found_cluster(configs: Sequence[NodeConfig]) -> None:
    """Store in the empty directories of nodes that they are the voters of one new cluster."""
    peers = {config.node_id: config.raft_advertised_addr for config in configs}
    members = {
        name: Member(id=name, incarnation=secrets.token_hex(16), raft_addr=peers[name]) for name in sorted(peers)
    }
    configuration, cluster_id = Configuration(members=members, voters=frozenset(peers)), cluster_id_of_peers(peers)
    disks = {config.node_id: LocalDisk(config.data_dir) for config in configs}
    with ExitStack() as locks:
        for disk in disks.values():
            disk.prepare()
            locks.callback(disk.release)
        for name, disk in disks.items():
            joined = Joined(incarnation=members[name].incarnation, cluster_id=cluster_id, configuration=configuration)
            store_joined(disk, joined)
