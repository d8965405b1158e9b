"""A follower reports the revisions that its clients read page by page, since only the leader compacts.

The leader treats a report like a page of its own; :class:`~raftkv.server.state.leader_tasks.Compaction` decides for how
long it keeps the revision. A new leader needs no earlier reports: it keeps all revisions for that time.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, RaftKVError
from raftkv.kvstore import Store
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role

#: Name of the call with a report; part of the protocol between releases.
KEEP_REVISION: Final = "keep_revision"
_REPORT_SECONDS: Final = 1.0


class ReaderReports:
    """Sends the reports of a follower, the first one at once, and receives those of the others.

    :param leader_rpc_addr: returns the address of the leader's RPC port; empty if unknown.
    :param call: sends a call to an address.
    :param seconds: the monotonic clock.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        leader_rpc_addr: Callable[[], str],
        call: Callable[[str, str, Mapping[str, Any]], Deferred[Any]],
        seconds: Callable[[], float],
    ) -> None:
        self._node = node
        self._store = store
        self._leader_rpc_addr = leader_rpc_addr
        self._call = call
        self._seconds = seconds
        self._next_report_seconds = seconds()

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {KEEP_REVISION: self._reported}

    def tick(self) -> None:
        """Report the lowest revision of the pages since the last report."""
        if self._node.role is Role.LEADER or self._seconds() < self._next_report_seconds:
            return
        if (revision := self._store().take_continued()) and (address := self._leader_rpc_addr()):
            self._next_report_seconds = self._seconds() + _REPORT_SECONDS
            sent = self._call(address, KEEP_REVISION, {"revision": revision})
            sent.addErrback(Failure.trap, RaftKVError)  # the leader is down, or its release does not know the call

    def _reported(self, document: Mapping[str, Any]) -> None:
        revision = document.get("revision")
        if type(revision) is not int or revision < 1:
            raise BadRequest(f"{KEEP_REVISION}: revision must be a positive number")
        self._store().will_continue(revision)
