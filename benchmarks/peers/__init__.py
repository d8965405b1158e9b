"""The compared systems: how a cluster of each is started, and on which addresses it is used.

``cluster`` has their common interface.
"""

from benchmarks.peers.cluster import Cluster, Peer
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.raftkv import RaftKV

PEERS: dict[str, Peer] = {peer.name: peer for peer in (RaftKV(), Etcd())}

__all__ = ["PEERS", "Cluster", "Peer"]
