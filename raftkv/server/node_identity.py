"""Determines the identity of a node and the initial members of its cluster, from its data directory and configuration.

:mod:`raftkv.membership` finds the cluster of a node that has no data yet.
"""

from collections.abc import Callable

from twisted.logger import Logger

from raftkv.config import NodeConfig, cluster_id_of_peers
from raftkv.config.data_mark import reason_to_abstain, refuse_marked
from raftkv.config.file_warnings import more_nodes_advice
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.interfaces import Identity, IDisk, Joined, Recovered
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.membership.discovered_founding import FoundingAgreement
from raftkv.membership.history_identity import HistoryIdentity
from raftkv.monitoring.alarms import ALARMS
from raftkv.persistence.data_directory import (
    JOINED_FILE,
    JOINING_FILE,
    Meta,
    check_meta,
    load_history_id,
    load_joined,
    load_meta,
    open_directory,
    store_joined,
)
from raftkv.persistence.file_access import read_note, write_note
from raftkv.persistence.segmented_log import LogSettings
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.node import RaftNode

_log = Logger()


def has_begun(disk: IDisk) -> bool:
    """Return whether this node has already founded or joined a cluster; otherwise it has to find one.

    :raises raftkv.errors.CorruptData: the file that says so is damaged.
    """
    return load_meta(disk) is not None or joined_cluster(disk) is not None


def identity_of_new_node(config: NodeConfig, disk: IDisk, *, make_id: Callable[[], str]) -> Identity:
    """Return the identity of a node without data. Its incarnation is written to disk before other nodes learn of it.

    If the node dies before it gets a response, it asks again with the same incarnation, which may already be a member.
    """
    joined = load_joined(disk)
    if joined is None:
        joined = Joined(incarnation=make_id())
        store_joined(disk, joined)
    cluster_id = "" if config.join or config.discovers_cluster else cluster_id_of_peers(config.initial_peers())
    return identity_of(config, cluster_id, joined.incarnation)


def founding_agreement(config: NodeConfig, identity: Identity, disk: IDisk, *, encrypts: bool) -> FoundingAgreement:
    """Return the state of a new node that uses discovery. It is stored beside the incarnation."""
    note = read_note(disk, JOINED_FILE) or {}
    return FoundingAgreement(
        identity,
        expect=config.discovery_expect,
        encrypts=encrypts,
        reason_to_abstain=lambda: reason_to_abstain(config),
        stored=note.get("agreement"),
        store=lambda agreement: write_note(disk, JOINED_FILE, {**note, "agreement": agreement}),
    )


def identity_of(
    config: NodeConfig,
    cluster_id: str,
    incarnation: str,
    history: HistoryIdentity | None = None,
) -> Identity:
    """Return the identity that a node sends to others."""
    return Identity(
        cluster_id=cluster_id,
        node_id=config.node_id,
        incarnation=incarnation,
        raft_addr=config.raft_advertised_addr,
        rpc_addr=config.rpc_advertised_addr,
        http_addr=config.http_advertised_addr,
        feature_level=HIGHEST_LEVEL,
        history=history,
        peers_id=cluster_id_of_peers(config.initial_peers()),
    )


def load_history(disk: IDisk, meta: Meta, joined: Joined | None) -> HistoryIdentity:
    """Return what a data directory says about its history."""
    try:
        history_id = load_history_id(disk, meta)
    except CorruptData as error:
        _log.warn("the id of the history is lost, and is learned again: {reason}", reason=error)
        history_id = ""
    # After a recovery, the file "joined" is that of the former history.
    first = joined.configuration if joined is not None and joined.incarnation == meta.incarnation else None
    return HistoryIdentity(meta.incarnation, history_id, first.members.values() if first is not None else ())


def joined_cluster(disk: IDisk) -> Joined | None:
    """Return how the node founded or joined its cluster; ``None`` if it has not yet."""
    joined = load_joined(disk)
    return joined if joined is not None and joined.configuration is not None else None


def load_or_create_identity(
    config: NodeConfig, joined: Joined | None, disk: IDisk, *, make_id: Callable[[], str], settings: LogSettings
) -> Meta:
    """Read the identity of a data directory, or create one.

    :param joined: how the node joined its cluster.
    :raises raftkv.errors.ConfigurationError: it belongs to another node, or the node has to join first, or has lost
        its data.
    :raises raftkv.errors.CorruptData: it cannot be trusted.
    """

    def make_identity() -> tuple[str, str]:
        if joined is None and config.join:
            raise ConfigurationError(
                f"raft.join: {config.node_id} has not joined its cluster yet; its data directory is empty"
            )
        if joined is not None and not joined.is_founder and config.discovery_source:
            write_note(disk, JOINING_FILE, {})
        if joined is not None:
            return joined.cluster_id, joined.incarnation
        refuse_marked(config)
        cluster_id = make_id() if config.is_alone else cluster_id_of_peers(config.initial_peers())
        return cluster_id, make_id()

    return open_directory(
        disk,
        node_id=config.node_id,
        cluster_id=None,
        make_identity=make_identity,
        settings=settings,
    )


def check_members(config: NodeConfig, joined: Joined | None, meta: Meta, recovered: Recovered, *, root: str) -> None:
    """Check the configuration against the members in the data directory.

    Until the log names the members, ``raft.peers`` must name the same ones as when the cluster was founded. Their
    addresses may have changed.

    :param root: path of the data directory, for the message.
    :raises raftkv.errors.ConfigurationError: the log names no members, and the directory was created for other peers.
    """
    knows = recovered.snapshot is not None or bool(recovered.configurations)
    if config.is_alone or not config.peers or meta.former_cluster_id or joined is None or not joined.is_founder:
        return
    configured = cluster_id_of_peers(config.initial_peers())
    if configured == meta.cluster_id:
        return
    founders = joined.configuration.members if joined.configuration is not None else {}
    if not knows and founders.keys() != config.peers.keys():
        check_meta(meta, root=root, node_id=config.node_id, cluster_id=configured)
    _log.info(
        "{node_id}: raft.peers differs from what the cluster began with. The members are those in the log; the "
        "addresses in raft.peers are tried for members that cannot be reached",
        node_id=config.node_id,
    )


class SoleMemberAlarm:
    """Logs that a node starts as the only member, and raises ``runs_alone`` if its settings name other nodes."""

    def __init__(self, config: NodeConfig, node: RaftNode) -> None:
        self._node = node
        self._is_raised = not config.is_alone and config.discovery_expect != 1
        self.tick()
        if self._is_raised:
            [alarm] = (each for each in ALARMS if each.name == "runs_alone")
            reason = f"{alarm.meaning}; {alarm.advice}"
            _log.warn("{node_id}: {reason}", node_id=config.node_id, reason=reason, alarm=alarm.name)
        elif config.is_alone and node.configuration.members.keys() == {node.node_id}:
            _log.info("{node_id} is a cluster of one; {what}", node_id=config.node_id, what=more_nodes_advice(config))

    def tick(self) -> None:
        """End the alarm if there is another member."""
        self._is_raised = self._is_raised and self._node.configuration.members.keys() == {self._node.node_id}

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return ["runs_alone"] if self._is_raised else []


def initial_configuration(config: NodeConfig, joined: Joined | None = None, meta: Meta | None = None) -> Configuration:
    """Return the configuration at index 0: the same on each founder of a cluster, and the cluster's for a node that
    joined.
    """
    if joined is not None and joined.configuration is not None:
        return joined.configuration
    peers = config.initial_peers()
    if meta is not None and meta.cluster_id != cluster_id_of_peers(peers):
        # The node began alone. Nodes that raft.peers has gained since have to join.
        peers = {config.node_id: peers.get(config.node_id, config.raft_advertised_addr)}
    return Configuration(
        members={name: Member(id=name, raft_addr=peers[name]) for name in sorted(peers)}, voters=frozenset(peers)
    )
