"""Sends the writes of a follower to the leader, and decides which of them are sent again.

``proposals`` keeps the writes that wait for a leader, and answers all writes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from raftkv.errors import NoLeader, OutcomeUnknown, RaftKVError, may_concern_one
from raftkv.interfaces import IForwarder, Result
from raftkv.kvstore import Store
from raftkv.kvstore.callers import ANONYMOUS_USER, DEFAULT_NAMESPACE
from raftkv.kvstore.command_table import only_renews
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL
from raftkv.server.requests.shared_limits import SharedLimits
from raftkv.server.requests.write_batches import PendingWrite, callers_of, commands_of, may_repeat, must_be_alone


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
        store: Callable[[], Store],
        forwarder: IForwarder,
        shared_limits: SharedLimits,
        batches: Callable[[list[PendingWrite]], Iterable[list[PendingWrite]]],
        answer: Callable[[list[PendingWrite], Sequence[Result]], None],
        fail: Callable[[list[PendingWrite], RaftKVError], None],
        wait: Callable[[list[PendingWrite]], None],
        try_again: Callable[[], None],
    ) -> None:
        self._store = store
        self._forwarder = forwarder
        self._shared_limits = shared_limits
        self._batches = batches
        self._answer = answer
        self._fail = fail
        self._wait = wait
        self._try_again = try_again
        self._leader_address = ""  # of the latest leader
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
            if must_be_alone(write.commands) or (renews and is_applying):
                self._forward(address, [write])
            elif renews:
                keepalives.append(write)
            else:
                groups[is_crowded and self._shared_limits.refusal(write) is not None].append(write)
        for group in filter(None, (keepalives, *groups)):
            for batch in self._batches(group):
                self._forward(address, batch)

    def _forward(self, address: str, writes: list[PendingWrite]) -> None:
        commands = commands_of(writes)
        self.forwarded_commands += len(commands)

        def answered(outcome: Sequence[Result] | RaftKVError) -> None:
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

        callers = callers_of(writes)
        if self._store().feature_level < ACCOUNTS_LEVEL and all(
            caller.user == ANONYMOUS_USER and caller.namespace == DEFAULT_NAMESPACE and caller.password_version == -1
            for caller, _ in callers
        ):
            callers = ()  # the leader assumes these
        self._forwarder.write(address, commands, answered, callers)

    def _repeat(self, writes: list[PendingWrite], error: OutcomeUnknown) -> None:
        """Retry or fail forwarded writes after the leader or the connection to it was lost."""
        for write in writes:
            if may_repeat(write):
                write.is_repeated = True
                self._wait([write])
            else:
                self._fail([write], error)
        self._try_again()
