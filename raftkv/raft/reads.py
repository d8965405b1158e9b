"""Linearizable reads without a log entry: read rounds (ReadIndex; section 8, thesis 6.4) and leases (thesis 6.4.1).

In a read round, the leader sends heartbeats, and responses of a majority confirm that it still leads. A read that
arrives during a round must wait for the next one, since the round may only prove that the leader led before the read
began. Rounds may overlap; ``docs/decisions/short-reads.md`` has the argument.

With a lease the leader answers without a round, because a majority has promised not to vote for others for some time.
Unlike in the thesis, a promise is independent of the election timer: a follower keeps it even if it forgets its leader
or sees a later term. And the follower determines its duration, so that nodes with different settings are compatible.
"""

import math
from typing import Final

from raftkv.raft.messages import HeartbeatResponse, quick_value

#: The most rounds, or requests of a follower, that are unanswered at once.
MAX_UNDER_WAY: Final = 256


@quick_value
class ReadRequest:
    """A request for a read index.

    :ivar peer: the follower that sent it; ``None`` for this node.
    :ivar context: the number of the request on the node that sent it.
    """

    peer: str | None
    context: int


class ReadBatches[Read]:
    """Reads in numbered batches, each of which is confirmed by messages that are sent after its last read began.

    While a batch is under way, new reads wait for its end, so that many share the next one. :meth:`overlap` ends the
    wait earlier.

    :ivar number: the newest batch.
    :ivar wanted: whether messages should be sent now.
    :ivar under_way: the unconfirmed batches by number, oldest first.
    :ivar waiting: the reads for the next batch.
    """

    def __init__(self, *, first_number: int = 0) -> None:
        self.number = first_number
        self.wanted = False
        self.under_way: dict[int, list[Read]] = {}
        self.waiting: dict[Read, None] = {}

    def add(self, read: Read) -> None:
        """Add a read to the next batch; a duplicate changes nothing."""
        self.waiting[read] = None
        self.wanted = self.wanted or not self.under_way

    @property
    def may_overlap(self) -> bool:
        """Whether reads wait for the end of a batch, and another one may begin before."""
        return bool(self.waiting) and 0 < len(self.under_way) < MAX_UNDER_WAY

    def overlap(self) -> None:
        """Let the next batch begin although others are under way."""
        self.wanted = self.wanted or self.may_overlap

    def abandon(self) -> list[Read]:
        """Remove and return all reads."""
        reads = [*(read for batch in self.under_way.values() for read in batch), *self.waiting]
        self.under_way, self.waiting, self.wanted = {}, {}, False
        return reads

    @property
    def oldest(self) -> int:
        """The number of the oldest batch that is under way."""
        return self.number - len(self.under_way) + 1

    def _begin_batch(self) -> None:
        self.number += 1
        self.under_way[self.number] = list(self.waiting)
        self.waiting, self.wanted = {}, False

    def _end_oldest(self) -> list[Read]:
        reads = self.under_way.pop(self.oldest)
        if not self.under_way:
            self.wanted = bool(self.waiting)
        return reads


class ReadRounds(ReadBatches[ReadRequest]):
    """The read rounds of one leader in one term. When a majority has echoed a round, all up to it are confirmed."""

    def __init__(self) -> None:
        super().__init__()
        self._indexes: dict[int, int] = {}

    def start(self, commit_index: int) -> None:
        """Start a round for all waiting reads.

        :param commit_index: of the leader, which must have committed an entry of its own term (B29).
        """
        self._begin_batch()
        self._indexes[self.number] = commit_index

    def confirmed(self) -> tuple[int, list[ReadRequest]]:
        """End the oldest round, and return its read index and its reads."""
        return self._indexes.pop(self.oldest), self._end_oldest()


class ForwardedReads(ReadBatches[tuple[int, bool]]):
    """The requests of a follower to its leader. A read is its context, and whether a lease is sufficient for it.

    A response also answers all earlier requests, since their reads began earlier. So only the newest one is repeated.
    """

    def __init__(self, *, first_number: int, retry_ticks: int) -> None:
        """
        :param first_number: a random number, so that late responses from before a restart match no request.
        :param retry_ticks: after how long a request is sent again; it or its response may have been lost.
        """
        super().__init__(first_number=first_number)
        self._retry_ticks = retry_ticks
        self._elapsed_ticks = 0

    def request(self) -> tuple[int, bool]:
        """Return the request to send now: a new one for all waiting reads, or the last one again.

        :return: its number, and whether a lease of the leader is sufficient for all reads that it answers.
        """
        if self.may_overlap or not self.under_way:
            self._begin_batch()
        self._elapsed_ticks = 0
        self.wanted = False
        return self.number, all(lease for batch in self.under_way.values() for _, lease in batch)

    def tick(self) -> None:
        """Count one tick."""
        self._elapsed_ticks += 1
        if self.under_way and self._elapsed_ticks >= self._retry_ticks:
            self.wanted = True

    def answered(self, number: int) -> list[int]:
        """Return the contexts of the reads that a response answers; none if its request is not under way."""
        contexts: list[int] = []
        while number in self.under_way:
            contexts += (context for context, _ in self._end_oldest())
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
