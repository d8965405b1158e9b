"""Gives an open cluster without users the accounts of ``auth.initial``.

Until then, the clients of a new cluster wait. Those of one with data are refused by
:mod:`raftkv.access.default_access`, and its control sockets work.
"""

from collections.abc import Callable, Sequence

from twisted.logger import Logger

from raftkv.errors import ConfigurationError, NoLeader, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from raftkv.server.requests.proposals import Proposals


class InitialAccounts:
    """Proposes the accounts when this node leads a cluster that lacks them; called in the driver's turns.

    :param read: returns the commands of the file; ``None`` without the setting.
    :param is_new: whether the data directory has no log yet. Then the file is read at once, so that a mistake prevents
        the start. Otherwise it is read only if it is needed, and may have been deleted.
    :raises ConfigurationError: from ``read``.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        proposals: Proposals,
        read: Callable[[], Sequence[Command]] | None,
        is_new: bool,
    ) -> None:
        self._node = node
        self._store = store
        self._proposals = proposals
        self._read = read
        self._commands = read() if read is not None and is_new else ()
        self._under_way = False
        self._problem = ""

    def refusal(self) -> NoLeader | None:
        """Return the error for clients while this node's state has never had a key, a lease or a user."""
        if self._read is None or (store := self._store()).revision or store.last_number:
            return None
        return NoLeader("the accounts of auth.initial are not in force on this node yet")

    def tick(self) -> None:
        """Propose the accounts, unless the log of this leader may have them."""
        if self._read is None or self._under_way or self._node.role is not Role.LEADER:
            return
        if not self._store().accounts.is_without_users or not self._proposals.is_settled():
            return
        try:
            self._commands = commands = self._commands or self._read()
        except ConfigurationError as error:
            self._report(str(error))
            return
        self._under_way = True
        # Marked as forwarded, so that it is never sent to a later leader, whose accounts may have changed already.
        self._proposals.submit(commands, self._answered, forwarded=True, callers=((NODE, len(commands)),))

    def _answered(self, outcome: Sequence[Result] | RaftKVError) -> None:
        self._under_way = False
        if isinstance(outcome, RaftKVError):
            self._report(str(outcome))
        else:
            self._log.info("created the accounts of {setting}", setting="auth.initial")

    def _report(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            self._log.warn(
                "no client is served until {setting} is applied: {reason}", setting="auth.initial", reason=problem
            )
