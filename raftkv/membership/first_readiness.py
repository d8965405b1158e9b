"""Delays the readiness of a voter or a future voter after its start, until another voter may be stopped.

A tool that replaces machines reads only the health check. The node serves requests during the wait.
:mod:`~raftkv.membership.member_replacement` takes the votes of the machines that are gone.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import RaftKVError
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

#: The longest wait; it counts only while the node can serve. A source may lag by 30 s, and the leader may then query it
#: only 30 s later.
WAIT_SECONDS: Final = 120.0
_ALARM: Final = "join_incomplete"


class FirstReadiness:
    """Waits until this node has its vote and its connections, once after each start; called in the driver's turns.

    A follower serves without connections to the other followers, but the next election needs them. It does not wait for
    a voter that the leader does not hear either, and the leader never waits, so the wait does not prolong an outage.

    :param has_file: whether the data directory says that the node has joined with discovery, and has not been ready
        yet. Then it also waits until no silent member has a vote.
    :param can_serve: returns whether nothing else keeps the node from being ready.
    :param problems: returns why members are not connected, by their names.
    :param cluster: asks the leader; see :meth:`raftkv.interfaces.INode.cluster`.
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
        cluster: Callable[[], Deferred[dict[str, Any]]],
        tick_seconds: float,
        size: int = 0,
    ) -> None:
        self._node = node
        self._size = size
        self._remove_file = remove_file
        self._can_serve = can_serve
        self._problems = problems
        self._cluster = cluster
        self._has_file = has_file
        self._awaited = "its vote"
        self._ticks_left = round(WAIT_SECONDS / tick_seconds)
        self._unheard: set[str] = set()  # the members that the leader does not hear, by its latest response
        self._is_asking = False

    def reason_not_ready(self) -> str:
        """Return why the node is not ready, although it may serve; empty after the wait."""
        if not self._ticks_left:
            return ""
        # An ordinary start need not wait for a tick. A first one must, or the stop that it permits would undo it.
        awaited = self._awaited if self._has_file else self._find_awaited()
        if awaited:
            return f"the node has joined, and waits for {awaited}"
        if missing := self._missing_connections():
            return f"the node serves, but waits for its connections with the other voters: {missing}"
        self._awaited, self._ticks_left = "", 0  # the stop that this permits must not begin another wait
        return ""

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return [_ALARM] if self._awaited and not self._ticks_left else []

    def soft_state_changed(self, state: SoftState) -> None:
        """Nothing to do."""

    def tick(self) -> None:
        """End the wait, or the alarm after it. Only a node that has caught up knows the present members."""
        if not (self._awaited or self._ticks_left) or not self._can_serve():
            return
        self._awaited = self._find_awaited()
        if not self._ticks_left:
            return
        missing = "" if self._awaited else self._missing_connections()
        self._ticks_left = self._ticks_left - 1 if self._awaited or missing else 0
        if not self._ticks_left:
            self._end_wait(missing)
        elif missing and not self._is_asking:
            self._is_asking = True
            asked = ensureDeferred(self._ask_leader())
            asked.addErrback(lambda failure: self._log.failure("asking the leader failed", failure))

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

    def _missing_connections(self) -> str:
        node = self._node
        is_voter = node.configuration.is_voter
        if node.role is Role.LEADER or not is_voter(node.node_id):
            return ""
        return "; ".join(why for name, why in self._problems().items() if is_voter(name) and name not in self._unheard)

    async def _ask_leader(self) -> None:
        """Ask which voters are down. Our own connections cannot tell them from those whose names are stale."""
        try:
            members = (await self._cluster())["members"]
        finally:
            self._is_asking = False
        # A new leader calls each member healthy for an election timeout. Without an answer, both fields are None.
        self._unheard = {each["id"] for each in members if each["healthy"] is False or each["match_index"] == 0}

    def _end_wait(self, missing: str) -> None:
        if missing:
            self._log.warn(
                "{node_id} reports that it is ready, but {reason}; do not stop another voter",
                node_id=self._node.node_id,
                reason=missing,
            )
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
