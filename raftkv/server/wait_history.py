"""Records what the node has waited for at each tick, so that a slow request can be explained when it ends.

Requests carry no measurements, which would cost time in each of them. So the cause of a slow request is the condition
in which the node spent most of that request's time.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

from raftkv.raft.quorum import has_quorum
from raftkv.raft.ready import Role
from raftkv.server.driver import Driver
from raftkv.server.state.state_machine import StateMachine

_MAX_PERIODS: Final = 256
_SILENT_TICKS: Final = 2  # without a message; the leader sends a heartbeat at each tick
_RESOLUTION_TICKS: Final = 4  # most of a shorter wait may pass before it is noticed


class Cause(NamedTuple):
    """Why requests wait.

    :ivar reason: for operators; it continues the words "waited for".
    """

    kind: Literal["leader", "majority", "disk", "node", "unknown"]
    reason: str


_DISK: Final = Cause("disk", "the node's disk, to write the log")
_BLOCKED: Final = Cause("node", "the node's own work: its process was busy, or did not get a processor")
_WORK: Final = Cause("node", "the node's own work, on this request or on others")
# Forwarded writes have their own connection, whose delays do not show in the state of Raft.
_WORK_OF_FOLLOWER: Final = Cause("node", "the node's own work, or for its connection to the leader")
_UNKNOWN: Final = Cause("unknown", "an unknown cause: the wait was too short to observe")


class WaitHistory:
    """The latest periods in which the node could not make progress.

    :param forwarding_problem: returns why the node cannot reach a leader; empty if it can.
    :param seconds: a monotonic clock.
    """

    def __init__(
        self,
        *,
        driver: Driver,
        state_machine: StateMachine,
        forwarding_problem: Callable[[], str],
        seconds: Callable[[], float],
        tick_seconds: float,
    ) -> None:
        self._driver = driver
        self._node = driver.node
        self._state_machine = state_machine
        self._forwarding_problem = forwarding_problem
        self._seconds = seconds
        self._tick_seconds = tick_seconds
        self._periods: deque[tuple[float, float, Cause]] = deque(maxlen=_MAX_PERIODS)  # start, end, cause
        self._silent_ticks = 0
        # At the previous tick. Entries that were pending then, and still are, have waited for a whole tick.
        self._ticked = seconds()
        self._last_index = self._commit_index = self._messages = 0
        self._disk_seconds = 0.0

    def tick(self) -> None:
        """Record the cause for the time since the previous tick."""
        now, start, driver, periods = self._seconds(), self._ticked, self._driver, self._periods
        self._silent_ticks = self._silent_ticks + 1 if driver.messages_received == self._messages else 0
        if cause := self._blocked_until(now) or self._present_cause():
            if periods and periods[-1][1:] == (start, cause):
                start, _, _ = periods.pop()
            periods.append((start, now, cause))
        self._ticked, self._messages, self._disk_seconds = now, driver.messages_received, driver.disk_seconds
        self._last_index, self._commit_index = self._node.last_index, self._node.commit_index

    def cause_of(self, duration_seconds: float) -> Cause:
        """Return the main cause for a request that ends now."""
        now = self._seconds()
        began, periods = now - duration_seconds, [*self._periods]
        if blocked := self._blocked_until(now):  # the response precedes the tick that is overdue
            periods.append((self._ticked, now, blocked))
        by_cause: dict[Cause, float] = defaultdict(float)
        for start, end, cause in periods:
            if end > began:
                by_cause[cause] += end - max(start, began)
        work = _WORK if self._node.role is Role.LEADER else _WORK_OF_FOLLOWER
        rest = work if duration_seconds >= _RESOLUTION_TICKS * self._tick_seconds else _UNKNOWN
        by_cause[rest] = duration_seconds - sum(by_cause.values())
        by_kind: dict[str, float] = defaultdict(float)
        for cause, seconds in by_cause.items():
            by_kind[cause.kind] += seconds
        return max(by_cause, key=lambda cause: (by_kind[cause.kind], by_cause[cause]))

    def _blocked_until(self, now: float) -> Cause | None:
        """Return what has blocked the reactor since the previous tick, if anything has."""
        elapsed_seconds = now - self._ticked
        if self._driver.disk_seconds - self._disk_seconds > max(elapsed_seconds, self._tick_seconds) / 2:
            return _DISK
        return _BLOCKED if elapsed_seconds > 3 * self._tick_seconds else None

    def _present_cause(self) -> Cause | None:
        node = self._node
        if node.leader is None and node.disk_stalled:
            return _DISK  # which keeps this node from voting and leading
        if problem := self._forwarding_problem():
            return Cause("leader", f"a leader: {problem}")
        if node.transferring_to is not None:
            return Cause("leader", f"a leader: the leadership was being transferred to {node.transferring_to}")
        awaited_index = min(self._last_index, node.last_index)
        if cause := (self._cause_as_leader if node.role is Role.LEADER else self._cause_as_follower)(awaited_index):
            return cause
        if self._state_machine.is_restoring:
            return Cause("node", "the node's own work: it was loading a snapshot")
        if self._state_machine.store.applied_index < self._commit_index:
            if node.stable_index < awaited_index:
                return _DISK
            return Cause("node", "the node's own work: it was applying a long command, or many entries")
        return None

    def _cause_as_leader(self, awaited_index: int) -> Cause | None:
        node, configuration = self._node, self._node.configuration
        voters = {name: peer for name, peer in sorted(node.progress().items()) if configuration.is_voter(name)}
        silent = [name for name, peer in voters.items() if peer.ticks_since_contact > _SILENT_TICKS]
        is_uncommitted = node.commit_index < awaited_index
        if is_uncommitted and node.stable_index < awaited_index:
            return _DISK
        responding = {node.node_id, *voters}.difference(silent)
        if not is_uncommitted and has_quorum(configuration.voters, configuration.outgoing_voters, responding):
            return None
        late = [
            f"{name} did not respond" if name in silent else f"{name} was slow to store entries (its disk or network)"
            for name, peer in voters.items()
            if name in silent or peer.match_index < awaited_index
        ]
        return Cause("majority", f"a majority: {', '.join(late)}")

    def _cause_as_follower(self, awaited_index: int) -> Cause | None:
        node = self._node
        if self._silent_ticks >= _SILENT_TICKS:
            return Cause("leader", f"a leader: {node.leader} did not respond")
        if node.commit_index >= awaited_index:
            return None
        if node.stable_index < awaited_index:
            return _DISK
        return Cause("majority", f"a majority: the leader {node.leader} waited for its disk or for other members")
