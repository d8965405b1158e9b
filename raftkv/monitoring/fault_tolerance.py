"""Decides whether a cluster can lose a node now, for ``raftkv doctor``, ``raftkv status`` and the dashboard.

One reading cannot show that: under load every follower is behind, and a voter that never catches up looks like any
other. So the first reading sets a goal, the end of the leader's log, and a voter counts once it has reached it. The
caller reads ``/v1/cluster`` and ``/v1/cluster/status``.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

Document = Mapping[str, Any]
Statuses = Mapping[str, Document | None]  #: ``/v1/status`` by member; ``None`` for one that does not answer
VoterState = Literal["current", "behind", "stuck", "disconnected", "unavailable"]

PAUSE_SECONDS: Final = 0.2  #: between two readings
PATIENCE_SECONDS: Final = 3.0  #: in which a voter has to reach the goal
TOLERANT_VOTERS: Final = 3  #: the fewest of which one can fail
STUCK_ADVICE: Final = (
    "check its disk, its connections, its log and the leader's. If it was started from an old copy of its data "
    "directory, start it with an empty one"
)
_EXCUSED_SNAPSHOTS: Final = 2  # failures in a row; an interrupted transfer continues where it has ended

#: A voter with one of these may have every entry, but could not elect a leader or take the next writes.
DISABLING_ALARMS: Final = frozenset(
    (
        *("disk_stalled", "disk_nearly_full", "disk_full", "memory_full", "cluster_full"),
        *("engine_damaged", "log_incomplete", "fenced", "digest_tie"),
    )
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Voter:
    """Whether the cluster can rely on one voter.

    :ivar state: ``current`` if so. ``behind`` and ``stuck`` lag, with and without progress. ``unavailable`` and
        ``disconnected`` could not help whatever their logs have.
    :ivar reason: continues a sentence that begins with its name; empty for ``current``.
    """

    state: VoterState
    reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultTolerance:
    """The answer.

    :ivar can_lose_node: whether writes go on after any one voter has stopped.
    :ivar voters: by name; empty without a leader to compare them with.
    """

    can_lose_node: bool
    reason: str
    voters: Mapping[str, Voter]

    def __str__(self) -> str:
        return f"{'yes' if self.can_lose_node else 'no'}, {self.reason}"


class _Goal(NamedTuple):
    """The leader's position in the first reading of its term."""

    term: int
    last_index: int
    applied_index: int
    seconds: float


class ToleranceCheck:
    """Answers the question once, from as many readings as that takes; for an idle cluster, from the first."""

    def __init__(self) -> None:
        self._began: float | None = None
        self._goal: _Goal | None = None
        self._positions: dict[str, tuple[int, float]] = {}  # of each voter's log, and when it was first seen there
        self._failed_snapshots: dict[str, int] = {}  # of each voter, when it was first seen to need one

    def answer(self, cluster: Document, statuses: Statuses, seconds: float) -> FaultTolerance | None:
        """Return the answer, or ``None`` if it needs another reading after :data:`PAUSE_SECONDS`.

        :param seconds: a monotonic clock. There is an answer after twice :data:`PATIENCE_SECONDS` at the latest.
        """
        self._began = seconds if self._began is None else self._began
        name = cluster.get("leader")
        if name is None:
            return FaultTolerance(can_lose_node=False, reason="there is no leader", voters={})
        members = {member["id"]: member for member in cluster["members"] if member["role"] == "voter"}
        leader, waited_seconds = statuses.get(name), seconds - self._began
        # Only the leader's own document has the progress of the members.
        is_from_leader = members.get(name, {}).get("match_index") is not None
        if leader is None or not is_from_leader or (leader["role"], leader["term"]) != ("leader", cluster["term"]):
            if name in members and waited_seconds < PATIENCE_SECONDS:
                return None
            return FaultTolerance(can_lose_node=False, reason=f"{name} does not confirm that it leads", voters={})
        if self._goal is None or self._goal.term != leader["term"]:
            self._goal = _Goal(leader["term"], leader["last_index"], leader["applied_index"], seconds)
            self._positions, self._failed_snapshots = {}, {}
        goal = self._goal
        voters = {each: self._judge(members[each], statuses.get(each), leader, goal, seconds) for each in members}
        voters |= _without_connections([each for each in voters if voters[each].state == "current"], name, statuses)
        if leader["commit_index"] < goal.last_index and _conclusion(voters, name).can_lose_node:
            # The documents do not show the two sides of a joint configuration. It ends as soon as it is committed.
            reason = f"has committed {leader['commit_index']} of {goal.last_index} entries"
            voters[name] = Voter(state="behind", reason=reason)
        has_time = seconds - goal.seconds < PATIENCE_SECONDS and waited_seconds < 2 * PATIENCE_SECONDS
        if has_time and any(voter.state in ("behind", "disconnected") for voter in voters.values()):
            return None
        return _conclusion(voters, name)

    def _judge(self, member: Document, status: Document | None, leader: Document, goal: _Goal, seconds: float) -> Voter:
        if status is None:  # a busy node may answer the next time
            return Voter(state="disconnected" if member["healthy"] else "unavailable", reason="does not answer")
        if alarms := sorted(DISABLING_ALARMS.intersection(status.get("alarms", ()))):
            return Voter(state="unavailable", reason=f"has the alarm {alarms[0]}")
        if status["role"] in ("joining", "repairing", "removed"):
            return Voter(state="unavailable", reason=f"is {status['role']}")
        match_index = member["match_index"] or 0
        # The leader does not notice if a voter loses entries, and the voter not if its responses are lost.
        position = min(match_index, status["last_index"])
        if position < goal.last_index:
            if member["healthy"] and max(match_index, status["commit_index"]) + 1 < leader["first_index"]:
                return self._judge_snapshots(member)
            if self._positions.get(member["id"], (-1, 0.0))[0] != position:
                self._positions[member["id"]] = position, seconds
            where = f"at entry {position} of {leader['last_index']}"
            if seconds - self._positions[member["id"]][1] >= PATIENCE_SECONDS:
                return Voter(state="stuck", reason=f"makes no progress {where}")
            return Voter(state="behind", reason=f"is catching up, {where}")
        if not member["healthy"] or (status["leader"], status["term"]) != (leader["node_id"], goal.term):
            return Voter(state="disconnected", reason="has no contact with the leader")
        if status["applied_index"] < goal.applied_index:
            # Never stuck: the index also stands still during a long command, and while a snapshot is loaded.
            return Voter(
                state="behind", reason=f"has applied {status['applied_index']} of {goal.applied_index} entries"
            )
        if member.get("promoting"):
            return Voter(state="behind", reason="is being promoted")
        return Voter(state="current")

    def _judge_snapshots(self, member: Document) -> Voter:
        """Judge a voter whose log stands still until a snapshot has arrived. A transfer that stalls fails."""
        failures = member.get("failed_snapshots", 0)
        if failures > max(self._failed_snapshots.setdefault(member["id"], failures), _EXCUSED_SNAPSHOTS):
            return Voter(state="stuck", reason=f"makes no progress, since its snapshots fail ({failures} in a row)")
        return Voter(state="behind", reason="needs a snapshot")


def _without_connections(names: list[str], leader: str, statuses: Statuses) -> dict[str, Voter]:
    """Return the voters to disregard so that the others are all connected, as the next election may need."""
    missing = {
        (name, text.partition(" ")[0]) for name in names for text in (statuses[name] or {}).get("unreachable", ())
    }
    links = sorted({(min(pair), max(pair)) for pair in missing if pair[1] in names})
    found = {}
    while links:
        name = Counter(each for link in links for each in link if each != leader).most_common(1)[0][0]
        others = ", ".join(each for link in links if name in link for each in link if each != name)
        found[name] = Voter(state="disconnected", reason=f"lacks a connection with {others}")
        links = [link for link in links if name not in link]
    return found


def _conclusion(voters: Mapping[str, Voter], leader: str) -> FaultTolerance:
    current = [name for name, voter in voters.items() if voter.state == "current"]
    needed = len(voters) // 2 + 1
    can_lose_node = len(current) > needed and leader in current
    reasons = [f"{name} {voter.reason}" for name, voter in voters.items() if name not in current]
    if len(voters) == 1:
        summary = "the cluster has only one voter"
    elif len(voters) == 2:
        summary = "the cluster has only two voters, and a write needs both"
    else:
        summary = f"{len(current)} of {len(voters)} voters keep up, and a write needs {needed}"
    return FaultTolerance(can_lose_node=can_lose_node, reason="; ".join((summary, *reasons)), voters=voters)
