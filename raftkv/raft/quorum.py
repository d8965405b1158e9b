"""Majorities of a configuration, simple or joint.

During a joint configuration (section 6), agreement needs separate majorities of the new voters and of the outgoing
ones. Otherwise ``outgoing`` is empty and does not count.
"""

from collections.abc import Callable, Collection, Mapping
from enum import Enum


class VoteResult(Enum):
    """The result of a vote so far."""

    PENDING = "pending"  #: both results are still possible
    WON = "won"
    LOST = "lost"  #: further votes cannot change this


def committed_index(voters: Collection[str], outgoing: Collection[str], match_index: Callable[[str], int]) -> int:
    """Return the largest index that a majority (of both sides) has stored.

    :param match_index: returns the last index that a voter is known to have; 0 for none.
    :return: 0 if there are no voters.
    """
    return _agreed(voters, outgoing, match_index)


def agreed_until(voters: Collection[str], outgoing: Collection[str], until: Callable[[str], float]) -> float:
    """Return the time until which the promises of a majority (of both sides) are valid.

    :param until: returns the end of a voter's promise; minus infinity for none.
    """
    return _agreed(voters, outgoing, until)


def _agreed[Number: (int, float)](
    voters: Collection[str], outgoing: Collection[str], value: Callable[[str], Number]
) -> Number:
    # In descending order, the element at position len // 2 is the smallest one of a majority.
    agreed = sorted(map(value, voters), reverse=True)[len(voters) // 2] if voters else 0
    return min(agreed, _agreed(outgoing, (), value)) if outgoing else agreed


def vote_result(voters: Collection[str], outgoing: Collection[str], votes: Mapping[str, bool]) -> VoteResult:
    """Return the result of a vote so far.

    :param votes: by server id; only those of voters count.
    """
    results = {_majority_result(side, votes) for side in (voters, outgoing) if side or side is voters}
    for result in (VoteResult.LOST, VoteResult.PENDING):
        if result in results:
            return result
    return VoteResult.WON


def _majority_result(voters: Collection[str], votes: Mapping[str, bool]) -> VoteResult:
    answers = [votes[voter] for voter in voters if voter in votes]
    needed = len(voters) // 2 + 1
    granted = sum(answers)
    if granted >= needed:
        return VoteResult.WON
    open_votes = len(voters) - len(answers)
    return VoteResult.PENDING if granted + open_votes >= needed else VoteResult.LOST


def has_quorum(voters: Collection[str], outgoing: Collection[str], present: Collection[str]) -> bool:
    """Return whether the servers in ``present`` include a majority (of both sides)."""
    return bool(_agreed(voters, outgoing, present.__contains__))
