"""The Raft algorithm, without clock, disk or network.

===================== ==============================================================================================
``node``              :class:`RaftNode`, the only entry point: terms, roles and ``Ready``
``messages``          the messages between members; log entries, hard state and snapshot metadata
``ready``             the output of the core, for the driver, and its status
``state``             the state of every server (Figure 2), shared by the modules below
``election``          the election timer, campaigns and votes
``follower``          consistency check, repair of conflicts, snapshots
``leadership``        proposals, commitment, reads and leadership transfer, for one term of a leader
``replication``       the messages to each peer, and the commit index
``progress``          one peer's log as the leader knows it
``succession``        which server should lead next
``reads``             read rounds and leases
``configuration``     the members, and which configuration is in force at which index
``quorum``            majorities, simple and joint
``log``               the entries in memory, and the terms of all entries
``durability``        which messages wait for the disk
``disk_condition``    the free space of the disk, and whether it stalls
``settings``          timeouts and limits
===================== ==============================================================================================
"""

from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.disk_condition import LogRoom, Room
from raftkv.raft.messages import Entry, EntryKind, HardState, SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.progress import ProgressState, ProgressView
from raftkv.raft.ready import RaftStatus, ReadState, Ready, Role, SoftState, Write
from raftkv.raft.settings import RaftSettings

__all__ = [
    "Configuration",
    "Entry",
    "EntryKind",
    "HardState",
    "LogRoom",
    "Member",
    "ProgressState",
    "ProgressView",
    "RaftNode",
    "RaftSettings",
    "RaftStatus",
    "ReadState",
    "Ready",
    "Role",
    "Room",
    "SnapshotMeta",
    "SoftState",
    "Write",
]
