"""The file ``has-data`` beside a node's configuration file, which says that the node has had data.

It is on another disk than the data, so it tells an emptied node from a new one. Such a node may join a cluster, but
bootstraps none. Nodes only look for the file; the installer or the operator creates and removes it.
"""

import os
from typing import Final

from raftkv.config.node_config import NodeConfig
from raftkv.errors import TO_DO, ConfigurationError

DATA_MARK: Final = "has-data"


def reason_to_abstain(config: NodeConfig) -> str:
    """Return why a node without data must not bootstrap a cluster, and the remedies; empty if it may."""
    if not os.path.lexists(config.data_mark_path):
        return ""
    return (
        f"{config.node_id} has lost its data, and bootstraps no empty cluster{TO_DO}mount its raft.dataDir, or start "
        "the nodes that have data. If all data is lost, restore a backup ('raftkv deploy --restore FILE'). For an "
        f"empty cluster, run 'raftkv deploy --new-cluster', or remove {config.data_mark_path} on each node"
    )


def refuse_marked(config: NodeConfig) -> None:
    """Check a node without data that has no peer to wait for.

    :raises raftkv.errors.ConfigurationError: it must not bootstrap a cluster.
    """
    if reason := reason_to_abstain(config):
        raise ConfigurationError(reason)
