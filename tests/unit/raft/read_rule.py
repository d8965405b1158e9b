"""Checks the rule of linearizable reads itself; a stale value would also need a second leader at the right moment.

When a leader answers a read without a lease, a majority must have sent it a message of its term after that read began.
A server that may have forgotten a vote of a later term is no such witness.
"""

from collections import defaultdict
from typing import Any, NamedTuple

from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Message, ReadIndexResponse, RequestVoteResponse
from raftkv.raft.ready import Ready
from tests.unit.raft.cluster import Cluster


class _Evidence(NamedTuple):
    """What a server knows at one moment.

    :ivar newest_reads: for itself and each peer, the newest read that had begun when it was known to be in this term.
    """

    configuration: Configuration
    newest_reads: dict[str, int]


class ReadCheckedCluster(Cluster):
    """Numbers the reads, and keeps the evidence of the sender beside each message."""

    def __init__(self, *names: str, **settings: Any) -> None:
        self._heard: dict[tuple[str, int], dict[str, int]] = defaultdict(dict)  # by receiver and term
        self._sent: dict[int, tuple[Message, _Evidence]] = {}  # by identity, since equal messages differ in age
        self._by_lease: set[int] = set()
        self._response: _Evidence | None = None  # of the leader whose response is being delivered
        super().__init__(*names, heard=self._check_reads, **settings)

    def read(self, name: str, *, lease: bool = False) -> int:
        if lease and self.settings.get("lease_reads"):
            self._by_lease.add(self._next_read + 1)
        return super().read(name, lease=lease)

    def deliver(self, message: Message) -> None:
        sender, (_, evidence) = message.sender, self._sent[id(message)]
        if message.to in self.running and (sender, message.to) not in self.cut:
            heard = self._heard[message.to, message.term]
            heard[sender] = max(heard.get(sender, 0), evidence.newest_reads[sender])
        self._response = evidence if isinstance(message, ReadIndexResponse) else None
        super().deliver(message)
        self._response = None

    def _check_reads(self, name: str, ready: Ready) -> None:
        node = self[name]
        own = _Evidence(node.configuration, {**self._heard[name, node.current_term], name: self._next_read})
        if any(before.disk.hard_state.term > node.current_term for before in self.servers[name].lost):
            own.newest_reads[name] = 0
        self._sent.update((id(message), (message, own)) for message in ready.messages)
        for message in ready.messages:
            if message.term <= node.lost_term and not isinstance(message, RequestVoteResponse):
                raise AssertionError(f"{name} has lost entries of term {node.lost_term}, but sends {message}")
        configuration, newest_reads = self._response or own
        for read in ready.reads:
            if read.index is not None and read.context not in self._by_lease:
                witnesses = {each for each, newest in newest_reads.items() if newest >= read.context}
                for voters in filter(None, (configuration.voters, configuration.outgoing_voters)):
                    if 2 * len(voters & witnesses) <= len(voters):
                        raise AssertionError(
                            f"unconfirmed read on {name}: only by {sorted(witnesses)}, with voters {sorted(voters)}"
                        )
