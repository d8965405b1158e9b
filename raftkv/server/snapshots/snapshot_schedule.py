"""The turns in which the members of a cluster take their snapshots."""

from collections.abc import Callable

from raftkv.raft.node import RaftNode
from raftkv.snapshot.snapshot_policy import SnapshotTurn, turn_of

_SHORTEST_WAIT = 0.01  # share of an interval; cluster time may lag slightly behind the clock of the timer


class SnapshotSchedule:
    """Decides when this node may take a snapshot: the members take turns, and the leader is last.

    All members have the same log, so a snapshot would be due on all of them at once, and it costs processor time and
    disk bandwidth. The schedule needs no messages. Cluster time, which is the same on all nodes, is divided into
    intervals, and each interval into one turn for each member. While there are no writes, time continues by the local
    clock. The leader waits until a snapshot has been due for a whole interval, when every other member has had its
    turn.

    :param seconds: a monotonic clock.
    :param interval_seconds: in which each member has one turn.
    """

    def __init__(self, *, node: RaftNode, seconds: Callable[[], float], interval_seconds: float) -> None:
        self._node = node
        self._seconds = seconds
        self._interval_seconds = interval_seconds
        self._cluster_ms = 0
        self._seen = seconds()
        self._was_due = False  # at this node's previous turn
        self._earliest = self._seen  # for the next snapshot; a new leader or member moves the turns

    def seconds_until_turn(self, cluster_time_ms: int) -> float:
        """Return the time until our next turn, which is at least an interval after our last snapshot in a turn.

        :param cluster_time_ms: of the state.
        """
        turn, interval = self.turn(), self._interval_seconds
        if turn.count == 1:
            return interval
        wait = turn.seconds_until(now_seconds=self._now(cluster_time_ms), interval_seconds=interval)
        wait = max(wait, self._earliest - self._seconds())
        return max(wait, _SHORTEST_WAIT * interval)

    def may_take(self, cluster_time_ms: int, *, is_due: bool) -> bool:
        """Return whether to take a snapshot now.

        :param is_due: whether the policy wants one.
        """
        turn = self.turn()
        if turn.count == 1:
            return is_due
        if not turn.is_now(now_seconds=self._now(cluster_time_ms), interval_seconds=self._interval_seconds):
            return False
        was_due, self._was_due = self._was_due, is_due
        may_take = is_due and (was_due or self._node.leader != self._node.node_id)
        if may_take:
            self._earliest = self._seconds() + self._interval_seconds
        return may_take

    def turn(self) -> SnapshotTurn:
        """Return this node's place among the members."""
        node = self._node
        return turn_of(node.node_id, members=node.configuration.members.keys(), leader=node.leader)

    def _now(self, cluster_time_ms: int) -> float:
        now = self._seconds()
        if cluster_time_ms != self._cluster_ms:
            self._cluster_ms, self._seen = cluster_time_ms, now
        return self._cluster_ms / 1000 + now - self._seen
