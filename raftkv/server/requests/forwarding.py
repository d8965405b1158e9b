"""Sends the writes of a follower to the leader, and decides which of them are sent again.

``proposals`` keeps the writes that wait for a leader, and answers all writes. A write without a session must be applied
at most once; ``docs/decisions/forwarded-writes.md`` proves it from these invariants:

- A *bound* request can only become an entry of one term, after an index that is known when it is sent.
- Its writes are sent again if a committed entry shows that this term has no committed entry after that index.
- A response that arrives afterwards is ignored.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from raftkv.errors import NoLeader, OutcomeUnknown, RaftKVError, may_concern_one
from raftkv.interfaces import IForwarder, Result
from raftkv.kvstore import Store
from raftkv.kvstore.command_table import only_renews
from raftkv.raft.messages import Entry
from raftkv.raft.node import RaftNode
from raftkv.server.requests.shared_limits import SharedLimits
from raftkv.server.requests.write_batches import PendingWrite, callers_of, commands_of, may_repeat, must_be_alone


@dataclass(slots=True, eq=False)
class _Request:
    """Writes that were sent together.

    :ivar term: the only one in which they can be proposed; 0 if the request is not bound.
    :ivar last_index: of our log when they were sent.
    """

    writes: list[PendingWrite]
    term: int
    last_index: int


class Forwarding:
    """The writes that one node has sent to a leader.

    :param batches: divides writes into groups that fit into a request.
    :param answer: gives each write its part of the results.
    :param fail: gives each write the error.
    :param wait: takes writes back; they are sent again at the next tick, or when another leader is known.
    :param try_again: sends those at once.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        forwarder: IForwarder,
        shared_limits: SharedLimits,
        batches: Callable[[list[PendingWrite]], Iterable[list[PendingWrite]]],
        answer: Callable[[list[PendingWrite], Sequence[Result]], None],
        fail: Callable[[list[PendingWrite], RaftKVError], None],
        wait: Callable[[list[PendingWrite]], None],
        try_again: Callable[[], None],
    ) -> None:
        self._node = node
        self._store = store
        self._forwarder = forwarder
        self._shared_limits = shared_limits
        self._batches = batches
        self._answer = answer
        self._fail = fail
        self._wait = wait
        self._try_again = try_again
        self._leader_address = ""  # of the latest leader
        self._open: dict[_Request, None] = {}  # in the order of sending
        self._applied_term = 0
        self.forwarded_commands = 0

    def follow(self, address: str) -> None:
        """Note the RPC address of the leader, so that forwarded writes do not wait for a silent former one."""
        former, self._leader_address = self._leader_address, address
        if former not in ("", address):
            self._forwarder.suspect(former)

    def send(self, address: str, writes: list[PendingWrite]) -> None:
        """Send writes to the leader, in as few requests as possible."""
        self.follow(address)
        # A batch has one outcome. So writes that will probably exceed a limit are sent separately from the others; it
        # does not matter that our state may lag slightly behind the leader's. A write whose response may fill a message
        # is sent alone. Keepalives must not wait for others, since the leader may answer them early.
        groups: tuple[list[PendingWrite], list[PendingWrite]] = ([], [])
        keepalives: list[PendingWrite] = []
        is_crowded, is_applying = self._shared_limits.is_any_reached, self._store().is_applying
        for write in writes:
            renews = only_renews(write.commands)
            if renews and is_applying:
                self._forward(address, [write])
            elif must_be_alone(write.commands):
                self._send_groups(address, groups)  # it must not overtake them
                self._forward(address, [write])
            elif renews:
                keepalives.append(write)
            else:
                groups[is_crowded and self._shared_limits.refusal(write) is not None].append(write)
        self._send_groups(address, (keepalives, *groups))

    def _send_groups(self, address: str, groups: Iterable[list[PendingWrite]]) -> None:
        """Send the writes of each group together, and empty the groups."""
        for group in filter(None, groups):
            for batch in self._batches(group.copy()):
                self._forward(address, batch)
            group.clear()

    def _forward(self, address: str, writes: list[PendingWrite]) -> None:
        commands = commands_of(writes)
        self.forwarded_commands += len(commands)
        term, last_index = self._node.current_term, self._node.last_index
        # Only an entry of this term shows how long the log of its leader is.
        is_bound = self._node.term_at(last_index) == term
        request = _Request(writes, term if is_bound else 0, last_index)
        self._open[request] = None

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
            if request not in self._open:
                return  # its writes were sent again
            del self._open[request]
            if isinstance(outcome, NoLeader) and outcome.outcome == "not_applied":
                self._wait(writes)
            elif type(outcome) is OutcomeUnknown:
                self._repeat(writes, outcome)
            elif isinstance(outcome, RaftKVError) and len(writes) > 1 and may_concern_one(outcome):
                for write in writes:
                    self._forward(address, [write])
            elif isinstance(outcome, RaftKVError):
                self._fail(writes, outcome)
            else:
                self._answer(writes, outcome)

        self._forwarder.write(address, commands, answered, callers_of(writes), request.term)

    def applied(self, entry: Entry) -> None:
        """Send the writes again whose requests can never take effect, now that this entry is committed."""
        if entry.term == self._applied_term:
            return  # the first entry of a term proves all that the later ones could
        self._applied_term = entry.term
        if lost := [each for each in self._open if 0 < each.term < entry.term and entry.index <= each.last_index + 1]:
            for request in lost:
                del self._open[request]
            self._wait([write for request in lost for write in request.writes])
            self._try_again()

    def _repeat(self, writes: list[PendingWrite], error: OutcomeUnknown) -> None:
        """Retry or fail forwarded writes after the leader or the connection to it was lost."""
        for write in writes:
            if may_repeat(write):
                write.is_repeated = True
                self._wait([write])
            else:
                self._fail([write], error)
        self._try_again()
