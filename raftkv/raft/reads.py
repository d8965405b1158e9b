"""Linearizable reads without a log entry: read rounds (ReadIndex; section 8, thesis 6.4) and leases (thesis 6.4.1).

In a read round, the leader sends heartbeats, and responses of a majority confirm that it still leads. A read that
arrives during a round must wait for the next one, since the round may only prove that the leader led before the read
began.

With a lease the leader answers without a round, because a majority has promised not to vote for others for some time.
Unlike in the thesis, a promise is independent of the election timer: a follower keeps it even if it forgets its leader
or sees a later term. And the follower determines its duration, so that nodes with different settings are compatible.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from raftkv.raft.messages import HeartbeatResponse


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest:
    """A request for a read index.

    :ivar peer: the follower that sent it; ``None`` for this node.
    :ivar context: the number of the request on the node that sent it.
    """

    peer: str | None
    context: int


class ReadRounds:
    """The read rounds of one leader in one term.

    :ivar number: the newest round; when a majority has echoed it, all rounds up to it are confirmed.
    :ivar wanted: whether a round should be started: reads are waiting, and no round is under way.
    :ivar under_way: whether a round is waiting for its confirmation.
    """

    def __init__(self) -> None:
        self.number = 0
        self.wanted = self.under_way = False
        self._index = 0
        self._current: dict[ReadRequest, None] = {}
        self._waiting: dict[ReadRequest, None] = {}

    def add(self, reader: ReadRequest) -> None:
        """Add a read to the next round; a duplicate changes nothing."""
        self._waiting[reader] = None
        self.wanted = not self.under_way

    def start(self, commit_index: int) -> None:
        """Start a round for all waiting reads.

        :param commit_index: of the leader, which must have committed an entry of its own term (B29).
        """
        self.number += 1
        self._index = commit_index
        self._current, self._waiting = self._waiting, {}
        self.wanted, self.under_way = False, True

    def confirmed(self) -> tuple[int, list[ReadRequest]]:
        """End the round, and return the read index and its reads."""
        readers = list(self._current)
        self.under_way = False
        self._current = {}
        self.wanted = bool(self._waiting)
        return self._index, readers

    def abandon(self) -> list[ReadRequest]:
        """Remove and return all waiting reads."""
        readers = [*self._current, *self._waiting]
        self.wanted = self.under_way = False
        self._current, self._waiting = {}, {}
        return readers


class ForwardedReads:
    """The reads of a follower. It sends one request to the leader at a time, for all reads that are waiting.

    :ivar number: number of the newest request.
    :ivar wanted: whether a request should be sent: the last one again, or a new one, since none is under way.
    """

    def __init__(self, *, first_number: int, retry_ticks: int) -> None:
        """
        :param first_number: a random number, so that late responses from before a restart match no request.
        :param retry_ticks: after how long a request is sent again; it or its response may have been lost.
        """
        self.number = first_number
        self._retry_ticks = retry_ticks
        self._elapsed_ticks = 0
        self._sent: list[int] = []
        self._waiting: list[int] = []
        self.wanted = False
        self._lease_suffices = True
        self._sent_lease_suffices = True

    def add(self, context: int, *, lease: bool = False) -> None:
        """Add a read to the next request.

        :param lease: whether a lease of the leader is sufficient. If it is not for one read, the request asks for a
            round.
        """
        self._waiting.append(context)
        self.wanted = self.wanted or not self._sent
        self._lease_suffices = self._lease_suffices and lease

    def request(self) -> tuple[int, bool]:
        """Return the request to send now: a new one for all waiting reads, or the last one again.

        :return: its number, and whether a lease of the leader is sufficient.
        """
        if not self._sent:
            self.number += 1
            self._sent, self._waiting = self._waiting, []
            self._sent_lease_suffices, self._lease_suffices = self._lease_suffices, True
        self._elapsed_ticks = 0
        self.wanted = False
        return self.number, self._sent_lease_suffices

    def tick(self) -> None:
        """Count one tick."""
        self._elapsed_ticks += 1
        if self._sent and self._elapsed_ticks >= self._retry_ticks:
            self.wanted = True

    def answered(self, number: int) -> list[int]:
        """Return the reads that a response belongs to; none for a late response."""
        if number != self.number:
            return []
        contexts, self._sent = self._sent, []
        self.wanted = bool(self._waiting)
        return contexts

    def abandon(self) -> list[int]:
        """Remove and return all waiting reads."""
        contexts = self._sent + self._waiting
        self._sent, self._waiting = [], []
        self.wanted = False
        self._lease_suffices = True
        return contexts


def lease_end(answer: HeartbeatResponse, *, drift_bound: float) -> float:
    """Return the time on the leader's clock until which it may rely on a promise.

    The promise began after the heartbeat was created, so it is safe to count from there. It lasts at least
    ``promised_seconds / (1 + drift_bound)`` seconds of true time, which are at least ``(1 - drift_bound)`` times as
    many seconds on the leader's clock.

    :param drift_bound: the largest error in the rate of each clock, as a fraction of 1.
    """
    return answer.sent_at + answer.promised_seconds * (1 - drift_bound) / (1 + drift_bound)


class Promise:
    """The promise of one server not to vote for others. It is not stored: after a restart, the server waits instead."""

    def __init__(self) -> None:
        self._term = 0
        self._until = -math.inf

    def give(self, *, term: int, until: float) -> None:
        """Promise the leader of ``term`` not to vote for others; an earlier promise remains in force.

        A leader of a later term was elected in spite of the earlier promise, so no other leader relies on that any
        more.
        """
        self._term = max(self._term, term)
        self._until = max(self._until, until)

    def holds(self, now: float) -> bool:
        """Return whether the promise is in force."""
        return now < self._until

    def yields_to_successor(self, term: int) -> bool:
        """Return whether an election of ``term``, requested by a leader, may break the promise.

        Only the leader with the promise may request this, after it has given up its lease (thesis 3.10).
        """
        return term == self._term + 1
