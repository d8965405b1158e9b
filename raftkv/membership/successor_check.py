"""Finds out for a leader whether the other nodes could use a member as their leader.

A follower needs only its connections with the leader, so its health says little about that.
:mod:`raftkv.raft.succession` chooses the successor.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.logger import Logger

from raftkv.errors import NoLeader, RaftKVError
from raftkv.interfaces import IForwarder, IPeerTransport
from raftkv.membership.member_changes import checked_id
from raftkv.membership.member_directory import MemberDirectory
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import SoftState

#: Name of the call by which the leader asks which members a node cannot reach; part of the protocol between releases.
UNREACHED: Final = "unreached_members"
_VALID_TIMEOUTS: Final = 2  # election timeouts for which an approval counts


class SuccessorCheck:
    """Connects to the RPC port of each follower, and asks all members about a voter with a higher priority.

    Called in the driver's turns.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        directory: MemberDirectory,
        transport: IPeerTransport,
        forwarder: IForwarder,
        election_ticks: int,
    ) -> None:
        self._node = node
        self._directory = directory
        self._transport = transport
        self._forwarder = forwarder
        self._election_ticks = election_ticks
        self._ticks = 0
        self._dialed: dict[str, int] = {}  # how often in a row, for each follower that answers heartbeats
        self._asking: set[str] = set()
        self._results: dict[str, tuple[int, str]] = {}  # the tick, and the objection if there was one

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {UNREACHED: lambda document: ensureDeferred(self._unreached(checked_id(document.get("id"), "id")))}

    def problems(self) -> dict[str, str]:
        """Return a sentence for each follower whose RPC port this leader cannot reach."""
        return {
            name: f"{name} follows, but its RPC port cannot be reached (rpcAddr): {reason}"
            for name, count in self._dialed.items()
            # An earlier failure may be from before the start of that node.
            if count > 1 and (reason := self._forwarder.problem(self._directory.addresses(name).rpc_addr))
        }

    def soft_state_changed(self, state: SoftState) -> None:
        """Discard the results of an earlier term."""
        self._dialed, self._results = {}, {}

    def tick(self) -> None:
        """Repeat the checks once in an election timeout, and report their results to the core."""
        self._ticks += 1
        node, interval_ticks = self._node, self._election_ticks
        heard = {name: peer for name, peer in node.progress().items() if peer.answers_within(interval_ticks)}
        if self._ticks % interval_ticks == 0:
            self._dialed = {name: self._dialed.get(name, 0) + 1 for name in heard}
            for address in filter(None, (self._directory.addresses(name).rpc_addr for name in heard)):
                self._forwarder.prepare(address)
        closed = self.problems()
        for name, peer in heard.items():
            checked_at, objection = self._results.get(name, (-_VALID_TIMEOUTS * interval_ticks, ""))
            age_ticks = self._ticks - checked_at
            is_approved = not objection and age_ticks < _VALID_TIMEOUTS * interval_ticks
            node.note_successor(name, is_reachable=name not in closed, is_approved=is_approved)
            is_preferred = (peer.priority or 0) > node.leader_priority and name in node.configuration.voters
            if is_preferred and age_ticks >= interval_ticks and name not in self._asking:
                self._asking.add(name)
                checked = ensureDeferred(self._check(name, list(heard)))
                checked.addErrback(lambda failure: self._log.failure("checking a successor failed", failure))

    async def _check(self, successor: str, heard: list[str]) -> None:
        try:
            objection = await self._objection(successor, heard)
        finally:
            self._asking.discard(successor)
        if objection and objection != self._results.get(successor, (0, ""))[1]:
            self._log.warn(
                "{peer} has a higher {setting}, but does not get leadership while {reason}",
                peer=successor,
                setting="raft.leaderPriority",
                reason=objection,
            )
        self._results[successor] = (self._ticks, objection)

    async def _objection(self, successor: str, heard: list[str]) -> str:
        """Return why a member that works now would not work under a successor; empty if all would."""
        if not await self._answers(successor):
            return f"{self._node.node_id} cannot reach its RPC port (rpcAddr)"
        for name in heard:
            address = self._directory.addresses(name).rpc_addr
            try:
                unreached = await self._forwarder.call(address, UNREACHED, {"id": successor})
            except NoLeader:
                continue  # a fault of that member must not keep leadership here
            except RaftKVError as error:
                return f"{name} does not confirm that it can reach it: {error}"
            if cut := [each for each in heard if each in unreached and successor in (name, each)]:
                return f"{name} cannot reach {', '.join(cut)}"
        return ""

    async def _unreached(self, successor: str) -> list[str]:
        """Return the members without Raft connections, and the successor if its RPC port does not answer."""
        is_reached = successor == self._node.node_id or await self._answers(successor)
        return sorted({*self._transport.problems(), *(() if is_reached else (successor,))})

    async def _answers(self, name: str) -> bool:
        """Return whether a member answers at its RPC address, and not another node."""
        try:
            answer = await self._forwarder.call(self._directory.addresses(name).rpc_addr, "leader", {})
        except RaftKVError:
            return False
        return bool(answer["node_id"] == name)
