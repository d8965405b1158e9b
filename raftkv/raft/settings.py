"""Settings of the core, in ticks and bytes. ``raftkv.config`` converts seconds to ticks."""

from dataclasses import dataclass
from typing import Final

DEFAULT_PRIORITY: Final = 50  #: of a server as leader


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    """Timeouts and limits.

    :ivar election_ticks: minimum election timeout; a turn or chance makes each one up to twice as long.
    :ivar heartbeat_ticks: ticks between two heartbeats of a leader.
    :ivar max_append_bytes: size of the entries in one AppendEntries; a larger entry is sent alone.
    :ivar max_inflight_messages: unacknowledged AppendEntries with entries for each peer.
    :ivar max_inflight_bytes: size of the unacknowledged entries for each peer; the last message may exceed it.
    :ivar max_committed_bytes: size of the committed entries in one ``Ready``; a larger entry comes alone.
    :ivar max_uncommitted_bytes: size of the entries that a leader accepts before the first of them is committed.
    :ivar max_read_bytes: size of the entries that are read from the disk at once, for each peer and for the state
        machine; a larger entry comes alone.
    :ivar log_cache_bytes: size of the entries in memory. Entries that are not stable or not committed may exceed it.
    :ivar announce_commit_at_once: whether a new commit index is sent at once, in its own message, to followers with
        listeners. Otherwise it is sent with the next entries or heartbeat, or after
        :meth:`~raftkv.raft.node.RaftNode.announce_commit`, for a driver whose clock is finer than ticks.
    :ivar vote_grace_ticks: a restarted node with data does not vote in its first ticks, since it may have promised this
        to a leader with a lease (thesis 6.4.1); 0 if there are no leases.
    :ivar promise_seconds: how long a follower promises not to vote for others; at most the time of
        ``vote_grace_ticks``, since a restart forgets the promise. 0 for no promises.
    :ivar lease_reads: whether this server requests promises while it leads.
    :ivar clock_drift_bound: the largest error in the rate of each member's clock, as a fraction of 1. Leases are
        shorter than promises by this much for the leader's clock, and again for the follower's.
    :ivar leader_priority: at the start; the healthy voter with the highest should lead.
    """

    election_ticks: int = 10
    heartbeat_ticks: int = 1
    max_append_bytes: int = 256 * 1024
    max_inflight_messages: int = 256
    max_inflight_bytes: int = 4 * 1024 * 1024
    max_committed_bytes: int = 1024 * 1024
    max_uncommitted_bytes: int = 64 * 1024 * 1024
    max_read_bytes: int = 256 * 1024
    log_cache_bytes: int = 32 * 1024 * 1024
    announce_commit_at_once: bool = True
    vote_grace_ticks: int = 0
    promise_seconds: float = 0.0
    lease_reads: bool = False
    clock_drift_bound: float = 0.05
    leader_priority: int = DEFAULT_PRIORITY

    def __post_init__(self) -> None:
        if not 1 <= self.heartbeat_ticks < self.election_ticks:
            raise ValueError(f"heartbeat_ticks must be in [1, election_ticks), not {self.heartbeat_ticks}")
        if self.vote_grace_ticks < 0:
            raise ValueError(f"vote_grace_ticks must not be negative, not {self.vote_grace_ticks}")
        if not (self.promise_seconds >= 0 and 0 <= self.clock_drift_bound < 1):
            raise ValueError(f"invalid: promise_seconds={self.promise_seconds}, {self.clock_drift_bound=}")
        if self.promise_seconds and not self.vote_grace_ticks:
            raise ValueError("promise_seconds needs vote_grace_ticks, since a restart forgets the promise")
        bounds = (
            "max_append_bytes",
            "max_inflight_messages",
            "max_inflight_bytes",
            "max_committed_bytes",
            "max_uncommitted_bytes",
            "max_read_bytes",
            "log_cache_bytes",
        )
        for name in bounds:
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be positive, not {getattr(self, name)}")
