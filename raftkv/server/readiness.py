"""Whether this node can serve requests: its connections to the other members, and whether it has caught up.

A leader that lacks connections, and a node that cannot reach its leader, ask other members for newer addresses.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger

from raftkv.errors import PROCESS_SILENT, NoLeader, RaftKVError
from raftkv.interfaces import Consistency, IForwarder, IPeerTransport
from raftkv.membership import MemberDirectory, NewerConfiguration
from raftkv.raft.configuration import Configuration
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState
from raftkv.server.background_work import ProgressLog
from raftkv.server.state.state_machine import StateMachine

_PATIENT_CHECKS: Final = 3  # failed checks before a warning, since a restart of a member takes a moment
_CHECKS_BETWEEN_LINES: Final = 30
_COMPARE_SECONDS: Final = 1.0  # after which an unapplied entry is a reason to ask the leader, and between questions
_NO_LEADER: Final = "no leader is known"


class Reachability:
    """Checks the connections to the other members at each election timeout; called in the driver's turns.

    :param join_addresses: ``raft.join``, the RPC addresses of members.
    :param former_members: returns those that are expected to be unreachable.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        directory: MemberDirectory,
        transport: IPeerTransport,
        forwarder: IForwarder,
        newer_configuration: NewerConfiguration,
        join_addresses: Sequence[str],
        election_ticks: int,
        former_members: Callable[[], frozenset[str]],
    ) -> None:
        self._node = node
        self._directory = directory
        self._transport = transport
        self._forwarder = forwarder
        self._newer_configuration = newer_configuration
        self._join_addresses = join_addresses
        self._former_members = former_members
        self._election_ticks = election_ticks
        self._ticks = 0
        self._failed_checks = 0
        self._quiet_checks = 0  # until the next line in the log
        self._logged = ""
        self._asked = 0
        self._asking = False

    # -- for operators and clients -----------------------------------------------------------------------------------

    def problem(self) -> str:
        """Return why this node cannot forward writes; empty if it can."""
        node = self._node
        if node.role is Role.LEADER:
            return ""
        if node.leader is None:
            return "; ".join((_NO_LEADER, *self._member_problems().values()))
        address = self._directory.addresses(node.leader).rpc_addr
        reason = self._forwarder.problem(address) if address else "its address is not known"
        return reason and f"{node.leader} leads, but its RPC port cannot be reached (rpcAddr): {reason}"

    def problems(self) -> list[str]:
        """Return a sentence for each missing connection."""
        problem = self.problem() if self._node.leader is not None else ""
        return [*self._member_problems().values(), *filter(None, (problem,))]

    def _member_problems(self) -> dict[str, str]:
        former = self._former_members()
        return {name: text for name, text in self._transport.problems().items() if name not in former}

    def error(self) -> NoLeader:
        """Return the error for requests that did not find a leader in time."""
        problem = self.problem()
        return NoLeader() if problem == _NO_LEADER else NoLeader(problem)

    # -- the driver's turn -------------------------------------------------------------------------------------------

    def soft_state_changed(self, state: SoftState) -> None:
        """Connect to the RPC port of a new leader before the first write needs it."""
        self._connect_to_leader()

    def tick(self) -> None:
        """Check the connections once in an election timeout."""
        self._ticks += 1
        if self._ticks % self._election_ticks == 0:
            self._connect_to_leader()
            self._connect_to_successors()
            self._check()

    def _connect_to_leader(self) -> None:
        address = self._directory.addresses(self._node.leader).rpc_addr
        if address and self._node.role is not Role.LEADER:
            self._forwarder.prepare(address)

    def _connect_to_successors(self) -> None:
        """Connect to the voters that may lead next. After a leader's end, its clients queue at their RPC ports."""
        node = self._node
        if node.role is Role.FOLLOWER and node.leader is not None:
            # A failed attempt while a voter is down would still count as a problem when it returns and leads.
            for name in sorted(node.configuration.voters - {node.node_id, node.leader, *self._transport.problems()}):
                if address := self._directory.addresses(name).rpc_addr:
                    self._forwarder.prepare(address)

    def _check(self) -> None:
        problems, leader = self.problems(), self._node.leader
        # A member that is connected needs no newer address.
        unreached = [peer for peer, why in self._member_problems().items() if PROCESS_SILENT not in why]
        if unreached and (leader in (None, self._node.node_id) or leader in unreached):
            self._ask()
        if leader is None and problems:
            problems.insert(0, _NO_LEADER)
        self._failed_checks = self._failed_checks + 1 if problems else 0
        self._quiet_checks = max(0, self._quiet_checks - 1)
        text = "; ".join(problems)
        if text == self._logged or self._quiet_checks or (problems and self._failed_checks < _PATIENT_CHECKS):
            return
        self._logged = text
        self._quiet_checks = _CHECKS_BETWEEN_LINES if problems else 0
        if problems:
            self._log.warn("{node_id}: {reason}", node_id=self._node.node_id, reason=text)
        else:
            self._log.info("{node_id} is connected to all other members", node_id=self._node.node_id)

    # -- asking others ------------------------------------------------------------------------------------------------

    def _ask(self) -> None:
        """Ask one member, a different one each time, for newer addresses and a later configuration."""
        node, directory, known_peers = self._node, self._directory, self._transport.known_peers()
        members = (directory.addresses(name).rpc_addr for name in sorted(node.configuration.members))
        own = directory.addresses(node.node_id).rpc_addr
        # The directory ignores the hello of a member that has got a new disk since. Our log may have no other address.
        announced = (hello.rpc_addr for name, hello in known_peers.items() if name in node.configuration.members)
        candidates = dict.fromkeys((*members, *self._join_addresses, *announced))
        addresses = [address for address in candidates if address not in ("", own)]
        if not self._asking and addresses:
            self._asking = True
            self._asked += 1
            asked = ensureDeferred(self._learn_from(addresses[self._asked % len(addresses)]))
            asked.addErrback(lambda failure: self._log.failure("asking a member failed", failure))

    async def applied_index_of(self, member: str) -> int | None:
        """Ask a member for its applied index; return ``None`` if it does not answer."""
        address = self._directory.addresses(member).rpc_addr
        try:
            return int((await self._forwarder.call(address, "status", {}))["applied_index"]) if address else None
        except (RaftKVError, ValueError, KeyError, TypeError) as reason:
            self._log.debug("no status from {peer}: {reason}", peer=member, reason=reason)
            return None

    async def _learn_from(self, address: str) -> None:
        try:
            self._transport.suggest(self._addresses_in(await self._forwarder.call(address, "cluster", {})))
            standing = await self._forwarder.call(address, "membership", {})
            configuration = Configuration.decode(str(standing["configuration"]).encode())
            self._newer_configuration.heard(configuration, int(standing["configuration_index"]))
        except RaftKVError as reason:
            self._log.debug("no response from {address} about the members: {reason}", address=address, reason=reason)
        except (ValueError, KeyError, TypeError) as error:
            self._log.warn(
                "malformed response from {address} about the members: {reason}", address=address, reason=error
            )
        finally:
            self._asking = False

    def _addresses_in(self, cluster: Any) -> dict[str, str]:
        """Return the Raft addresses of members in a response to ``cluster``.

        :raises KeyError: the response is malformed; likewise :exc:`TypeError`.
        """
        known = self._node.configuration.members
        found = {str(member["id"]): str(member["raft_addr"]) for member in cluster["members"]}
        return {name: address for name, address in found.items() if name in known}


Barrier = Callable[[Consistency, Callable[[RaftKVError | None], None]], None]


class CatchUpCheck:
    """Checks whether the state has caught up with the leader's, and keeps up with it; called in the driver's turns.

    The commit index that a node knows says little after a start or an isolation, since the leader's may be far ahead.
    So it sends a linearizable read to each new leader, and has caught up when that succeeds.

    Afterwards, unapplied entries are normal, and during a long command all nodes have them. So a node that waits for
    one compares itself with the leader's applied index. The leader never falls behind, so one node always stays ready.

    :param barrier: waits until a read can be served; see :meth:`raftkv.interfaces.IKeyValue.barrier`.
    :param applied_index_of: see :meth:`Reachability.applied_index_of`.
    :param seconds: a monotonic clock.
    :param lag_seconds: returns how long the node may lack an entry that the leader has applied.
    :ivar is_done: whether the node has caught up since the leader became known, and since it last fell behind.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        barrier: Barrier,
        state_machine: StateMachine,
        applied_index_of: Callable[[str], Coroutine[Deferred[Any], Any, int | None]],
        seconds: Callable[[], float],
        lag_seconds: Callable[[], float],
    ) -> None:
        self.is_done = False
        self._node = node
        self._barrier = barrier
        self._state_machine = state_machine
        self._applied_index_of = applied_index_of
        self._seconds = seconds
        self._lag_seconds = lag_seconds
        self._progress = ProgressLog("applied {count} of the {total} entries known to be committed", seconds=seconds)
        self._leader: str | None = None
        self._is_asking = False
        self._was_told = False
        self._awaited_index = 0  # a commit index
        self._next_comparison = 0.0  # if that is not applied by then
        self._leader_index = 0  # an applied index of the leader
        self._leader_seconds = 0.0  # when it was reported

    def soft_state_changed(self, state: SoftState) -> None:
        """Ask a new leader."""
        if state.leader != self._leader:
            self._leader, self._leader_index = state.leader, 0
            self.is_done = False
            self._ask()
            if self._state_machine.store.is_applying:
                self._compare()

    def tick(self) -> None:
        """Notice a lag, ask again after a failure, and log the progress."""
        applied, now = self._applied_index(), self._seconds()
        is_behind = applied < self._leader_index
        if self._state_machine.is_restoring or (is_behind and now - self._leader_seconds >= self._lag_seconds()):
            self.is_done = False
        if applied >= self._awaited_index:
            self._awaited_index, self._next_comparison = self._node.commit_index, now + _COMPARE_SECONDS
        elif now >= self._next_comparison and not is_behind:
            self._next_comparison = now + _COMPARE_SECONDS
            self._compare()
        if not self.is_done:
            self._ask()
            if applied < self._node.commit_index:
                self._progress(applied, self._node.commit_index)

    def _applied_index(self) -> int:
        return self._state_machine.store.applied_index

    def _compare(self) -> None:
        if self._was_told and self._leader is not None:
            compared = ensureDeferred(self._compare_with(self._leader))
            compared.addErrback(lambda failure: self._log.failure("asking the leader failed", failure))

    async def _compare_with(self, leader: str) -> None:
        index = self._applied_index() if leader == self._node.node_id else await self._applied_index_of(leader)
        if index is None or leader != self._leader or self._applied_index() < self._leader_index:
            return
        self._leader_index, self._leader_seconds = index, self._seconds()
        if self._state_machine.store.is_applying and self._applied_index() >= index:
            self.is_done = True  # the read for a new leader waits for the same long entry as the leader does

    def _ask(self) -> None:
        if self._leader is not None and not self._is_asking:
            self._is_asking = True
            self._barrier("linearizable", self._answered)

    def _answered(self, error: RaftKVError | None) -> None:
        self._is_asking = False
        if error is not None:
            self._log.debug("not known to have caught up yet: {reason}", reason=error)
            return
        self.is_done = True
        if not self._was_told:
            self._was_told = True
            self._log.info(
                "{node_id} has caught up with {leader}, at index {index}",
                node_id=self._node.node_id,
                leader=self._leader,
                index=self._applied_index(),
            )
