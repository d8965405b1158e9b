"""Carries out changes of the members and transfers of leadership.

Any node accepts the requests and forwards them to the leader; the response follows when the change is committed.
:mod:`~raftkv.membership.member_changes` computes the configurations, and the Raft core handles joint consensus and the
transfer itself.
"""

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import (
    BadRequest,
    Conflict,
    NoLeader,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    ProposalDropped,
    RaftKVError,
    RequestTimeout,
    ShuttingDown,
)
from raftkv.interfaces import Identity, IForwarder
from raftkv.membership.bootstrap_guard import BootstrapGuard
from raftkv.membership.learner_promotion import LearnerPromoter
from raftkv.membership.member_changes import (
    SILENT_TIMEOUTS,
    MemberChange,
    checked_address,
    checked_id,
    next_configuration,
    parse_change,
    refuse_loss_of_quorum,
    with_incarnation,
    with_joined_node,
)
from raftkv.membership.member_directory import MemberDirectory
from raftkv.membership.voter_choice import with_arrival
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

#: A call that other nodes make to the leader: takes its arguments, fires with a value for msgpack.
Call = Callable[[Mapping[str, Any]], Deferred[dict[str, Any]]]
_PATIENCE = 0.5  # share of the remaining time to wait for a new leader, only to report the cluster's state
_Plan = Callable[[Configuration], Configuration]
_Lead = Callable[[float], Coroutine[Deferred[Any], Any, dict[str, Any]]]


class Membership:
    """The membership requests of one node.

    :param describe: returns the JSON object of ``GET /v1/cluster`` as this node knows it.
    :param seconds: the monotonic clock for time-outs.
    :param wake: requests a turn of the driver.
    :param in_next_turn: has a function called once in the driver's next turn.
    :param request_timeout_seconds: returns the maximum time for a request.
    :param encrypts: returns whether this node encrypts its files.
    :param reuses_addresses: whether a node may join with the address of a silent member of another name.
    :param records_arrivals: whether the configuration keeps the order in which nodes join.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        node: RaftNode,
        directory: MemberDirectory,
        promoter: LearnerPromoter,
        guard: BootstrapGuard,
        forwarder: IForwarder,
        describe: Callable[[], dict[str, Any]],
        seconds: Callable[[], float],
        wake: Callable[[], None],
        in_next_turn: Callable[[Callable[[], None]], None],
        request_timeout_seconds: Callable[[], float],
        election_ticks: int,
        encrypts: Callable[[], bool],
        reuses_addresses: bool = False,
        records_arrivals: bool = False,
    ) -> None:
        self._identity = identity
        self._node = node
        self._directory = directory
        self._promoter = promoter
        self._guard = guard
        self._forwarder = forwarder
        self._describe = describe
        self._seconds = seconds
        self._wake = wake
        self._in_next_turn = in_next_turn
        self._request_timeout_seconds = request_timeout_seconds
        self._election_ticks = election_ticks
        self._encrypts = encrypts
        self._reuses_addresses = reuses_addresses
        self._records_arrivals = records_arrivals
        self._leading_ticks = 0
        self._changing = False
        self._stopped = False
        self._turns: list[Deferred[None]] = []

    # -- requests ------------------------------------------------------------------------------------------------

    def change(self, document: Mapping[str, Any], *, forwarded: bool = False) -> Deferred[dict[str, Any]]:
        """Change the members; fires with the state of the cluster when the change is committed.

        :param document: see :func:`raftkv.membership.member_changes.parse_change`.
        :param forwarded: whether another node sent it; if so, it is not forwarded again (B64).
        """

        async def lead(deadline: float) -> dict[str, Any]:
            if self._changing:
                raise Conflict("another change of the members is in progress; try again when it is done")
            busy = Conflict("another change of the members is in progress and not committed yet")
            await self._carry_out(lambda now: self._plan(change, now), deadline, busy)
            return await self._outcome(deadline)

        try:
            change = parse_change(document)
        except BadRequest as error:
            return _failed(error)
        return self._perform("change_members", document, lead, forwarded=forwarded)

    def join(self, document: Mapping[str, Any], *, forwarded: bool = False) -> Deferred[dict[str, Any]]:
        """Make the calling node a member; fires with the configuration and cluster id that it needs to start.

        If a member of this name has another data directory, it has lost that one, and the new node takes its place.

        :param document: ``id``, ``incarnation``, ``raft_addr``, ``rpc_addr`` and ``http_addr`` of the node, and
            whether it ``encrypts`` its files.
        """

        def plan(configuration: Configuration) -> Configuration:
            target = with_joined_node(member, configuration, gone=self._long_silent() if self._reuses_addresses else ())
            known = configuration.members.get(member.id)
            is_new = known is None or known.incarnation != member.incarnation
            return with_arrival(member.id, target) if is_new and self._records_arrivals else target

        async def lead(deadline: float) -> dict[str, Any]:
            busy = RequestTimeout("another change of the members is in progress", "not_applied")
            await self._wait_for_former_node(member, deadline)
            if self._reuses_addresses:
                await self._wait_for_address(member, deadline)
            while not await self._take_in(member, plan, deadline, busy):
                pass
            configuration, index = self._node.committed_configuration()
            return {
                "cluster_id": self._identity.cluster_id,
                "configuration": configuration.encode().decode(),
                "configuration_index": index,
            }

        try:
            member = _joining_member(document)
        except BadRequest as error:
            return _failed(error)
        if self._encrypts() and not document.get("encrypts"):
            advice = "set encryption.keyFile to a copy of the members' key file"
            return _failed(Conflict(f"the cluster encrypts its files, but {member.id} would not; {advice}"))
        return self._perform("join_at_leader", document, lead, forwarded=forwarded)

    def identify(self, document: Mapping[str, Any]) -> Deferred[dict[str, Any]]:
        """Record the incarnation of a member that was added by name. Only the leader is asked.

        The caller may have been removed without knowing it yet, and must not become a member again by this.

        :param document: as for :meth:`join`.
        """

        async def lead(deadline: float) -> dict[str, Any]:
            busy = RequestTimeout("another change of the members is in progress", "not_applied")
            while self._changing:
                await self._turn(deadline, busy)
            await self._carry_out(lambda now: with_incarnation(member, now), deadline, busy)
            return {}

        try:
            member = _joining_member(document)
        except BadRequest as error:
            return _failed(error)
        return self._perform("identify", document, lead, forwarded=True)

    def transfer(self, document: Mapping[str, Any], *, forwarded: bool = False) -> Deferred[dict[str, Any]]:
        """Transfer leadership; fires with ``{"leader", "term"}`` when there is a new leader.

        :param document: ``{"to": id}``, or nothing for the most up-to-date voter.
        """
        try:
            to = _transfer_target(document)
        except BadRequest as error:
            return _failed(error)
        return self._perform(
            "transfer_leadership", document, lambda deadline: self._transfer(to, deadline), forwarded=forwarded
        )

    def standing(self) -> dict[str, Any]:
        """Return the committed configuration, for a node that does not know whether it is still a member."""
        configuration, index = self._node.committed_configuration()
        return {"configuration": configuration.encode().decode(), "configuration_index": index}

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {
            "change_members": lambda document: self.change(document, forwarded=True),
            "transfer_leadership": lambda document: self.transfer(document, forwarded=True),
            "join": self.join,
            "join_at_leader": lambda document: self.join(document, forwarded=True),
            "identify": self.identify,
            "membership": lambda _: self.standing(),
        }

    # -- finding the leader --------------------------------------------------------------------------------------

    def _perform(
        self, name: str, document: Mapping[str, Any], lead: _Lead, *, forwarded: bool
    ) -> Deferred[dict[str, Any]]:
        return ensureDeferred(self._find_leader(name, document, lead, forwarded=forwarded))

    async def _find_leader(
        self, name: str, document: Mapping[str, Any], lead: _Lead, *, forwarded: bool
    ) -> dict[str, Any]:
        # A forwarded request times out slightly earlier, so that the first node still waits for the response.
        deadline = self._seconds() + self._request_timeout_seconds() * (0.8 if forwarded else 1.0)
        while True:
            try:
                if self._node.role is Role.LEADER:
                    return await lead(deadline)
                if forwarded:
                    raise NotLeader(self._node.leader, self._node.current_term)
                address = self._directory.addresses(self._node.leader).rpc_addr
                if address:
                    answer: dict[str, Any] = await self._forwarder.call(address, name, document)
                    return answer
            except NoLeader as refusal:
                # It had no effect, so it is safe to look for the leader again.
                if forwarded or self._stopped:
                    raise
                self._log.debug("{what} is tried again: {reason}", what=name, reason=refusal)
            await self._turn(deadline, NoLeader())

    # -- nodes that join -----------------------------------------------------------------------------------------

    async def _wait_for_former_node(self, member: Member, deadline: float) -> None:
        """Wait until the member with this name and another data directory has been silent for several election
        timeouts.

        Several, so that a slow node does not lose its name.

        :raises Conflict: it is alive: two nodes have the same name, and the new one must not take it.
        """
        node, ticks = self._node, self._leading_ticks
        patience_ticks = SILENT_TIMEOUTS * self._election_ticks
        while self._is_replaced_by(member):
            if member.id == node.node_id:
                raise Conflict(f"{member.id} is the leader, and has another data directory")
            progress = node.progress().get(member.id)
            silent_ticks = progress.ticks_since_contact if progress is not None else patience_ticks
            if silent_ticks >= patience_ticks:
                return
            if silent_ticks < self._leading_ticks - ticks and self._seconds() + 1.0 > deadline:
                raise Conflict(
                    f"{member.id} is a member already, and answers from another data directory; stop that node first, "
                    "or choose another raft.nodeID"
                )
            await self._turn(deadline, RequestTimeout(f"the former {member.id} may still be running", "not_applied"))
            if node.role is not Role.LEADER:
                raise NotLeader(node.leader, node.current_term)

    async def _wait_for_address(self, member: Member, deadline: float) -> None:
        """Wait until each other member with the address of a node has answered, or has been silent for long."""
        node, ticks = self._node, self._leading_ticks

        def is_in_doubt(name: str, silent_ticks: int) -> bool:
            has_address = name != member.id and self._directory.addresses(name).raft_addr == member.raft_addr
            return has_address and silent_ticks >= self._leading_ticks - ticks and name not in self._long_silent()

        while any(is_in_doubt(name, peer.ticks_since_contact) for name, peer in node.progress().items()):
            await self._turn(deadline, RequestTimeout(f"a member may still run at {member.raft_addr}", "not_applied"))

    def _long_silent(self) -> set[str]:
        limit_ticks = SILENT_TIMEOUTS * self._election_ticks
        return {name for name, peer in self._node.progress().items() if peer.ticks_since_contact >= limit_ticks}

    def _is_replaced_by(self, member: Member) -> bool:
        known = self._node.configuration.members.get(member.id)
        return known is not None and known.incarnation not in ("", member.incarnation)

    async def _take_in(self, member: Member, plan: _Plan, deadline: float, busy: Exception) -> bool:
        """Make one step towards a configuration that contains a node; return whether that is reached.

        :param plan: returns this configuration, or one that is closer to it.
        """
        while self._changing:  # nodes join one after the other
            await self._turn(deadline, busy)
        before = self._node.configuration.members.get(member.id)
        await self._carry_out(plan, deadline, busy)
        configuration, _ = self._node.committed_configuration()
        known = configuration.members.get(member.id)
        if known is None or known.incarnation != member.incarnation:
            if before is not None and before.incarnation:
                self._log.info("{peer} has lost its data directory, and joins again with an empty one", peer=member.id)
            else:  # the cluster was founded without it
                self._log.info("{peer} joins for the first time", peer=member.id)
            return False
        if before is None or before.incarnation != known.incarnation:
            self._log.info("{peer} is a member with data directory {what}", peer=member.id, what=known.incarnation)
        return True

    # -- leading -------------------------------------------------------------------------------------------------

    def _plan(self, change: MemberChange, configuration: Configuration) -> Configuration:
        target = next_configuration(change, configuration, caught_up=self._promoter.caught_up())
        if not change.force and target.voters != configuration.voters:
            refuse_loss_of_quorum(target, self._healthy())
        return target

    def _healthy(self) -> set[str]:
        node = self._node
        heard = (name for name, peer in node.progress().items() if peer.answers_within(self._election_ticks))
        return {node.node_id, *heard}

    async def _carry_out(self, plan: _Plan, deadline: float, busy: Exception) -> None:
        self._changing = True
        try:
            entry = await self._propose(plan, deadline, busy)
            if entry is not None:
                await self._committed(entry, deadline)
        finally:
            self._changing = False

    async def _propose(self, plan: _Plan, deadline: float, busy: Exception) -> Entry | None:
        """Propose the result of ``plan`` for the configuration in force; return ``None`` if nothing changes.

        Other changes (new addresses, promotions, those of an earlier leader) have to be committed first.

        :param busy: raised if they take too long.
        """
        node = self._node
        while True:
            if node.role is not Role.LEADER:
                raise NotLeader(node.leader, node.current_term)
            if not node.configuration.is_joint and node.configuration_index <= node.commit_index:
                try:
                    # Includes the latest addresses of the members.
                    before = self._directory.updated_configuration() or node.configuration
                    target = plan(before)
                    self._guard.check_change(before, target)
                    if target == node.configuration and target.standbys == node.configuration.standbys:
                        return None
                    entry = node.propose_configuration(target)
                except ProposalDropped as error:
                    self._log.debug("the change waits: {reason}", reason=error)
                except Conflict:
                    # A new leader has not heard from the members yet, so none seems healthy.
                    if self._leading_ticks >= self._election_ticks:
                        raise
                else:
                    self._wake()
                    return entry
            await self._turn(deadline, busy)

    async def _committed(self, entry: Entry, deadline: float) -> None:
        node = self._node
        while True:
            if node.commit_index >= entry.index:
                if node.term_at(entry.index) not in (None, entry.term):
                    raise ProposalDropped
                configuration, index = node.committed_configuration()
                if not configuration.is_joint and index >= entry.index:
                    return
            message = f"the change was not committed within {self._request_timeout_seconds():g} seconds; it may be yet"
            try:
                await self._turn(deadline, RequestTimeout(message, "unknown"))
            except ShuttingDown:
                raise OutcomeUnknown("the node stopped before the change was committed") from None

    async def _outcome(self, deadline: float) -> dict[str, Any]:
        """Return the state of the cluster as the leader sees it; the change may have caused an election."""
        node = self._node
        give_up = self._seconds() + _PATIENCE * (deadline - self._seconds())
        try:
            while node.leader is None and node.node_id in node.configuration.members:
                await self._turn(give_up, NoLeader())
            address = self._directory.addresses(node.leader).rpc_addr
            if node.role is not Role.LEADER and address:
                answer: dict[str, Any] = await self._forwarder.call(address, "cluster", {})
                return answer
        except RaftKVError as reason:
            # The change is committed, so an error here must not fail the request.
            self._log.debug("the next leader was not asked how the cluster is: {reason}", reason=reason)
        return self._describe()

    async def _transfer(self, to: str | None, deadline: float) -> dict[str, Any]:
        node = self._node
        if to is not None and to not in node.configuration.members:
            raise NotFound(f"to: there is no member {to}")
        if to != node.node_id:
            term = node.current_term
            while node.configuration.is_joint and node.role is Role.LEADER:
                # The successor may be a voter that the change removes, which would have to step down at once.
                await self._turn(deadline, RequestTimeout("the members are being changed", "not_applied"))
            node.transfer_leadership(to)
            self._wake()
            while node.role is Role.LEADER and node.current_term == term:
                if node.transferring_to is None:
                    raise RequestTimeout(
                        f"{to or 'no other voter'} did not take over within an election timeout; "
                        f"{node.node_id} remains the leader",
                        "not_applied",
                    )
                await self._turn(deadline, RequestTimeout("leadership is still being transferred", "unknown"))
        while node.leader is None:
            await self._turn(deadline, RequestTimeout("no new leader is known yet", "unknown"))
        if to is not None and node.leader != to:
            raise Conflict(f"{node.leader} leads now, and not {to}")
        return {"leader": node.leader, "term": node.current_term}

    # -- the driver's turn ---------------------------------------------------------------------------------------

    def _continue_requests(self) -> None:
        """Let waiting requests check for progress."""
        turns, self._turns = self._turns, []
        for turn in turns:
            turn.callback(None)

    def soft_state_changed(self, state: SoftState) -> None:
        """Restart the count of ticks as leader."""
        self._leading_ticks = 0

    def tick(self) -> None:
        """Let waiting requests check their time-outs."""
        self._leading_ticks += 1
        if self._leading_ticks % self._election_ticks == 0:
            self._send_incarnation()
        if self._turns:
            self._wake()

    def _send_incarnation(self) -> None:
        """Send our incarnation to the leader if this node was added by name while it was running.

        Usually a node sends it when it joins. Without it, the node could not become a voter.
        """
        node, identity = self._node, self._identity
        member = node.configuration.members.get(node.node_id)
        leader = self._directory.addresses(node.leader).rpc_addr
        if member is None or member.incarnation or node.node_id not in node.configuration.learners or not leader:
            return
        request = {
            "id": identity.node_id,
            "incarnation": identity.incarnation,
            "raft_addr": identity.raft_addr,
            "rpc_addr": identity.rpc_addr,
            "http_addr": identity.http_addr,
        }
        self._forwarder.call(leader, "identify", request).addErrback(self._not_told)

    def _not_told(self, failure: Failure) -> None:
        failure.trap(RaftKVError)
        self._log.debug("the leader did not accept our incarnation: {reason}", reason=failure.value)

    async def _turn(self, deadline: float, late: Exception) -> None:
        """Wait for the next turn.

        :param late: raised after the deadline.
        """
        if self._stopped:
            raise ShuttingDown
        if self._seconds() >= deadline:
            raise late
        if not self._turns:
            self._in_next_turn(self._continue_requests)
        turn: Deferred[None] = Deferred()
        self._turns.append(turn)
        await turn
        if self._stopped:
            raise ShuttingDown

    def stop(self) -> None:
        """Fail all pending requests."""
        self._stopped = True
        self._continue_requests()


def _failed(error: Exception) -> Deferred[dict[str, Any]]:
    failed: Deferred[dict[str, Any]] = Deferred()
    failed.errback(error)
    return failed


def _transfer_target(document: Mapping[str, Any]) -> str | None:
    for name in document:
        if name != "to":
            raise BadRequest(f"{str(name)[:80]}: unknown field; known here: to")
    to = document.get("to")
    return None if to is None else checked_id(to, "to")


def _joining_member(document: Mapping[str, Any]) -> Member:
    incarnation = document.get("incarnation")
    if not isinstance(incarnation, str) or not 1 <= len(incarnation) <= 128:
        raise BadRequest("incarnation: expected the random id of the node's data directory")
    return Member(
        id=checked_id(document.get("id"), "id"),
        incarnation=incarnation,
        raft_addr=checked_address(document.get("raft_addr"), "raft_addr"),
        rpc_addr=checked_address(document.get("rpc_addr"), "rpc_addr"),
        http_addr=checked_address(document.get("http_addr"), "http_addr"),
    )
