"""Which server should lead: one rank for disk space, health and ``raft.leaderPriority``.

The rank only chooses successors and orders campaigns. It never decides a vote, so any voter leads when it must.
"""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final, NamedTuple

from raftkv.raft.disk_condition import Room
from raftkv.raft.progress import PeerProgress
from raftkv.raft.settings import DEFAULT_PRIORITY

# For how many election timeouts a peer must be healthy before the first attempt to make it leader, and before further
# ones. A further attempt means that it did not take over, or did not stay.
_PROBATION_TIMEOUTS: Final = (5, 20, 80, 320)
_MEMORY_TIMEOUTS: Final = 1200  # without an attempt, after which the earlier ones are forgotten


class Rank(NamedTuple):
    """How well a peer would lead; the smaller rank is better.

    :ivar reluctance: its negated priority; 1 while it is not healthy, which is worse than any priority.
    """

    is_silent: bool
    is_unreachable: bool
    room: Room
    reluctance: int


def rank(progress: PeerProgress, election_ticks: int) -> Rank:
    """Return the rank of a peer, as its leader knows it."""
    priority = DEFAULT_PRIORITY if progress.priority is None else progress.priority
    return Rank(
        is_silent=progress.ticks_since_contact >= election_ticks,
        is_unreachable=not progress.is_reachable,
        room=progress.least_room,
        reluctance=-priority if progress.is_healthy(election_ticks) else 1,
    )


def best_successor(
    peers: Mapping[str, PeerProgress], voters: AbstractSet[str], *, election_ticks: int, at_once: bool = False
) -> str | None:
    """Return the voter that should lead next (thesis 3.10): by rank, then by its log, then the one heard last.

    :param at_once: whether it has to win with the entries that it has. Then its log counts before its priority.
    """

    def order(peer: str) -> tuple[Any, ...]:
        progress = peers[peer]
        *condition, reluctance = rank(progress, election_ticks)
        merits = (-progress.match_index, reluctance) if at_once else (reluctance, -progress.match_index)
        return (condition, merits, progress.ticks_since_contact, peer)

    return min(peers.keys() & voters, key=order, default=None)


def assign_turns(peers: Mapping[str, PeerProgress], voters: AbstractSet[str], *, election_ticks: int) -> None:
    """Set the order in which the voters campaign if their leader fails. Heartbeats carry it."""
    ranked = sorted((rank(peers[peer], election_ticks), peer) for peer in peers.keys() & voters)
    for turn, (_, peer) in enumerate(ranked):
        peers[peer].turn = turn


class _Attempts(NamedTuple):
    number: int
    last_tick: int
    priorities: tuple[int, int | None]  # ours and the peer's


class Preference:
    """The priority of one server, and its attempts to pass leadership to peers with a higher one, over all terms.

    :ivar is_fit: whether the services above the core could serve as leader.
    """

    def __init__(self, *, priority: int, election_ticks: int) -> None:
        self.priority = priority
        self.is_fit = True
        self._election_ticks = election_ticks
        self._ticks = 0
        self._attempts: dict[str, _Attempts] = {}

    def tick(self) -> None:
        """Count one tick, in any role."""
        self._ticks += 1

    def should_lead(self, peer: str, progress: PeerProgress, room: Room) -> bool:
        """Return whether a peer should lead in our place, and has been healthy for long enough.

        :param room: our own. A peer with less would pass leadership back.
        """
        if progress.priority is None or progress.priority <= self.priority or progress.least_room > room:
            return False
        timeouts = _PROBATION_TIMEOUTS[min(self._earlier_attempts(peer, progress), len(_PROBATION_TIMEOUTS) - 1)]
        return progress.is_approved and progress.healthy_ticks >= timeouts * self._election_ticks

    def attempted(self, peer: str, progress: PeerProgress) -> None:
        """Note that leadership is being transferred to a peer because of its priority."""
        number = self._earlier_attempts(peer, progress) + 1
        self._attempts[peer] = _Attempts(number, self._ticks, (self.priority, progress.priority))
        progress.healthy_ticks = 0

    def _earlier_attempts(self, peer: str, progress: PeerProgress) -> int:
        attempts = self._attempts.get(peer)
        if attempts is None or attempts.priorities != (self.priority, progress.priority):
            return 0
        return attempts.number if self._ticks - attempts.last_tick < _MEMORY_TIMEOUTS * self._election_ticks else 0
