"""Delays the readiness of a future voter after its start, until another voter may be stopped.

A tool that replaces machines reads only the health check. The node serves requests during the wait.
:mod:`~raftkv.membership.member_replacement` takes the votes of the machines that are gone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import SoftState

#: The longest wait; it counts only while the node can serve. A source may lag by 30 s, and the leader may then query it
#: only 30 s later.
WAIT_SECONDS: Final = 120.0
_ALARM: Final = "join_incomplete"


class FirstReadiness:
    """Waits until this node has its vote, once after each start; called in the driver's turns.

    :param has_file: whether the data directory says that the node has joined with discovery, and has not been ready
        yet. Then it also waits until no silent member has a vote.
    :param can_serve: returns whether nothing else keeps the node from being ready.
    :param problems: returns why members are not connected, by their names.
    :param size: this node's ``discovery.voters``; 0 for none. With the file, it also waits until so many voters are a
        majority, since the leader may have another setting or release.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        has_file: bool,
        remove_file: Callable[[], Deferred[None]],
        can_serve: Callable[[], bool],
        problems: Callable[[], Mapping[str, str]],
        tick_seconds: float,
        size: int = 0,
    ) -> None:
        self._node = node
        self._size = size
        self._remove_file = remove_file
        self._can_serve = can_serve
        self._problems = problems
        self._has_file = has_file
        self._awaited = "its vote"
        self._ticks_left = round(WAIT_SECONDS / tick_seconds)

    def reason_not_ready(self) -> str:
        """Return why the node is not ready, although it may serve; empty after the wait."""
        if not self._ticks_left:
            return ""
        # An ordinary start need not wait for a tick. A first one must, or the stop that it permits would undo it.
        awaited = self._awaited if self._has_file else self._find_awaited()
        return awaited and f"the node has joined, and waits for {awaited}"

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return [_ALARM] if self._awaited and not self._ticks_left else []

    def soft_state_changed(self, state: SoftState) -> None:
        """Nothing to do."""

    def tick(self) -> None:
        """End the wait, or the alarm after it. Only a node that has caught up knows the present members."""
        if not self._awaited or not self._can_serve():
            return
        self._awaited = self._find_awaited()
        if not self._ticks_left:
            return
        self._ticks_left = self._ticks_left - 1 if self._awaited else 0
        if not self._ticks_left:
            self._end_wait()

    def _find_awaited(self) -> str:
        node_id, in_force = self._node.node_id, self._node.configuration
        if node_id in (in_force.learners - in_force.promoting) | in_force.standbys:
            return ""  # it is meant to stay a learner
        committed, _ = self._node.committed_configuration()  # a new leader may undo a later one
        if node_id not in committed.voters:
            return "its vote"
        if not self._has_file:
            return "its vote" if committed.is_joint and node_id not in committed.outgoing_voters else ""
        if silent := sorted(name for name in self._problems() if committed.is_voter(name) or in_force.is_voter(name)):
            return f"these voters to answer or to lose their votes: {', '.join(silent)}"
        count = max(len(committed.voters), len(in_force.voters))
        if self._size and count >= 2 * self._size:
            return f"fewer voters: discovery.voters is {self._size}, which is no majority of the {count} that vote"
        return "the end of a change of the members" if committed.is_joint else ""

    def _end_wait(self) -> None:
        if self._awaited:
            self._log.warn(
                "{node_id} reports that it is ready, but still waits for {reason}; do not stop another voter",
                node_id=self._node.node_id,
                reason=self._awaited,
                alarm=_ALARM,
            )
        if self._has_file:
            self._remove_file().addErrback(self._not_removed)

    def _not_removed(self, failure: Failure) -> None:
        failure.trap(RaftKVError)
        self._log.warn("the next start waits like the first one: {reason}", reason=failure.value)
