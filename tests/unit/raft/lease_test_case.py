"""The base class for tests of a leader's lease."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.messages import (
    Message,
    RequestVote,
    RequestVoteResponse,
)
from tests.unit.raft.cluster import Cluster

LEASES: dict[str, Any] = {
    "lease_reads": True,
    "promise_seconds": 1.0,
    "vote_grace_ticks": 10,
    "clock_drift_bound": 0.0,
}


def of_kind(messages: list[Message], kind: type[Message]) -> list[Any]:
    """Return the messages of one class."""
    return [message for message in messages if isinstance(message, kind)]


class LeaseTestCase(SynchronousTestCase):
    """A cluster whose clocks a test sets."""

    def cluster_of(self, *names: str, **changes: Any) -> Cluster:
        """Start a cluster whose clocks read 100, with its first member as the leader."""
        cluster = Cluster(*names, **{**LEASES, **changes})
        cluster.stabilize()
        self.time(cluster, 100.0)
        cluster.elect(names[0])
        return cluster

    def time(self, cluster: Cluster, now: float, *names: str) -> None:
        """Set the clocks of some or all servers."""
        for name in names or cluster.running:
            cluster[name].time_is(now)

    def beat(self, cluster: Cluster, leader: str, now: float) -> None:
        """Let the leader send heartbeats at a time, and everybody answer at the same."""
        self.time(cluster, now)
        cluster.tick(leader)
        cluster.stabilize()

    def vote(self, to: str, term: int, **more: bool) -> RequestVote:
        """Make a request of ``c`` for a vote that nothing but a promise stands against."""
        return RequestVote(term=term, sender="c", to=to, last_log_index=99, last_log_term=99, **more)

    def granted(self, cluster: Cluster, to: str, term: int, **more: bool) -> bool:
        """Return whether a request was answered with a vote."""
        cluster.network.clear()
        cluster.do(to, lambda node: node.step(self.vote(to, term, **more)))
        cluster.finish_writes(to)
        answers = of_kind(cluster.network, RequestVoteResponse)
        cluster.network.clear()
        return bool(answers) and answers[0].vote_granted
