"""Compares this node's state with those of the other members, and stops serving it if it differs from the majority's.

Every node records the digest of its state at fixed indexes of the log, and exchanges the latest one with each other
member. The digest of a majority of the voters is correct. A node with a different one is in quarantine: it serves no
requests, takes and sends no snapshots, and transfers leadership. It continues to vote and to acknowledge entries, since
its log is correct. If the voters differ without a majority, all of them stop serving, because it is unknown which state
is correct.

:mod:`~raftkv.server.state.resync` fetches the correct state. The quarantine ends when a later digest of this node
    equals the majority's.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, Conflict, DigestTie, Fenced, NotLeader, RaftKVError, ShuttingDown
from raftkv.interfaces import Consistency, Identity, IForwarder
from raftkv.membership import MemberDirectory
from raftkv.raft.node import RaftNode
from raftkv.raft.quorum import has_quorum
from raftkv.raft.ready import Role

DIGEST_INTERVAL: Final = 1024  #: indexes between two digests; the same on all nodes, so that they can compare
KEPT_NOTES: Final = 64  #: digests of each member


@dataclass(frozen=True, slots=True, kw_only=True)
class DigestComparison:
    """The result of comparing our digests with those of the voters.

    :ivar index: the latest index with both our digest and a majority's; 0 if there is none.
    :ivar agrees: whether the two are equal.
    :ivar tied_index: the latest index at which the voters differ without a majority, if there is no majority at a later
        one; 0 if there is none.
    """

    index: int = 0
    agrees: bool = False
    tied_index: int = 0


class StateDigests:
    """The latest digests of all members, as known to one of them.

    :param own: our member id.
    :param kept: number of digests that are kept for each member.
    """

    def __init__(self, own: str, *, kept: int = KEPT_NOTES) -> None:
        self._own = own
        self._kept = kept
        self._digests: dict[str, dict[int, str]] = {own: {}}

    def note(self, member: str, index: int, digest: str) -> None:
        """Add a member's digest; it replaces an earlier one for the same index, since the state may have been
        replaced.
        """
        digests = self._digests.setdefault(member, {})
        digests[index] = digest
        if len(digests) > self._kept:
            del digests[min(digests)]

    def digest_at(self, member: str, index: int) -> str | None:
        """Return a member's digest at an index, if known."""
        return self._digests.get(member, {}).get(index)

    def newest(self) -> int:
        """Return the index of our latest digest; 0 if there is none."""
        return max(self._digests[self._own], default=0)

    def start_over(self) -> None:
        """Remove our own digests, because the state was replaced."""
        self._digests[self._own] = {}

    def keep_only(self, members: Collection[str]) -> None:
        """Remove the digests of former members."""
        for member in self._digests.keys() - members - {self._own}:
            del self._digests[member]

    def judge(self, voters: Collection[str], outgoing: Collection[str]) -> DigestComparison:
        """Compare our state with that of a majority.

        Learners have no vote. In a joint configuration, majorities of both sides have to agree.

        :param outgoing: the voters of the old configuration if it is joint; otherwise empty.
        """
        tied_index = 0
        is_decided = False
        own = self._digests[self._own]
        for index in self._indexes(voters, outgoing):
            holders = self._holders(index, voters, outgoing)
            right = next((digest for digest, who in holders.items() if has_quorum(voters, outgoing, who)), None)
            if right is None:
                if len(holders) > 1 and not is_decided and not tied_index:
                    tied_index = index
                continue
            is_decided = True
            if index in own:
                return DigestComparison(index=index, agrees=own[index] == right, tied_index=tied_index)
        return DigestComparison(tied_index=tied_index)

    def disputed(self, voters: Collection[str], outgoing: Collection[str]) -> int:
        """Return the latest index at which voters differ; 0 if a majority agrees after it."""
        for index in self._indexes(voters, outgoing):
            holders = self._holders(index, voters, outgoing)
            if len(holders) > 1:
                return index
            if any(has_quorum(voters, outgoing, who) for who in holders.values()):
                return 0
        return 0

    def _indexes(self, voters: Collection[str], outgoing: Collection[str]) -> Iterator[int]:
        names = {*voters, *outgoing}
        return iter(sorted({i for name in names for i in self._digests.get(name, ())}, reverse=True))

    def _holders(self, index: int, voters: Collection[str], outgoing: Collection[str]) -> dict[str, set[str]]:
        holders: dict[str, set[str]] = {}
        for name in {*voters, *outgoing}:
            digest = self.digest_at(name, index)
            if digest is not None:
                holders.setdefault(digest, set()).add(name)
        return holders


class Quarantine:
    """Compares the state of one node and decides whether it can be served; called in the driver's turns.

    :param applied_index: returns the index of the state.
    :param interrupt: fails all pending requests with an error of this class.
    :param store: writes the index of the difference to disk; ``erase`` removes it.
    :param checkpoint: proposes an entry at which all nodes record a digest.
    :param wake: requests a turn of the driver.
    :param fatal: called with an error after which the node must stop.
    :param fenced_index: the index that the previous process has stored; 0 if it was not in quarantine.
    :param recovered_index: index of the snapshot that this process starts with; 0 if there is none.
    :ivar is_fenced: whether the state differs from the majority's, or has not been compared since it did.
    :ivar is_tied: whether the voters differ without a majority.
    :ivar agreed_index: the latest index at which this state was equal to the majority's; 0 if there is none. Snapshots
        before it can be trusted.
    :ivar was_replaced: whether the state was replaced since the difference was found.
    :ivar repeated_differences: how often a replaced state differed again during the quarantine.
    :ivar recorded: number of digests since the start; ``closed`` is the number of quarantines.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        node: RaftNode,
        directory: MemberDirectory,
        forwarder: IForwarder,
        applied_index: Callable[[], int],
        interrupt: Callable[[type[RaftKVError]], None],
        store: Callable[[int], Deferred[None]],
        erase: Callable[[], Deferred[None]],
        checkpoint: Callable[[], None],
        wake: Callable[[], None],
        fatal: Callable[[BaseException], None],
        election_ticks: int,
        fenced_index: int,
        recovered_index: int,
    ) -> None:
        self.is_fenced = fenced_index > 0
        self.is_tied = False
        self.agreed_index = 0
        self.was_replaced = False
        self.repeated_differences = 0
        self.recorded = 0
        self.closed = 0
        self._identity = identity
        self._node = node
        self._directory = directory
        self._forwarder = forwarder
        self._applied_index = applied_index
        self._interrupt = interrupt
        self._store = store
        self._erase = erase
        self._checkpoint = checkpoint
        self._wake = wake
        self._fatal = fatal
        self._election_ticks = election_ticks
        self._fenced_index = fenced_index
        self._recovered_index = recovered_index
        self._notes = StateDigests(identity.node_id)
        self._verdict = DigestComparison()
        self._reached = 0  # applied index before the state was replaced; reads must not go back before it
        self._sent_index: dict[str, int] = {}  # index of the latest digest that each member has from us
        self._calling: set[str] = set()
        self._ticks = 0
        self._tied_ticks = 0
        self._disputed_index = 0  # for which this leader has proposed another checkpoint
        self._has_differed = self.is_fenced  # in this quarantine
        self._is_rebuilt = False
        self._opening = False
        self._stopped = False
        self._opened: list[Callable[[], None]] = []

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {"states_noted": self.recorded, "states_diverged": self.closed}

    # -- consequences for requests -------------------------------------------------------------------------------

    def refusal(self, consistency: Consistency | None = None) -> RaftKVError | None:
        """Return why a request cannot be served, or ``None``.

        In a tie, stale reads are served: they promise only what this node holds, and an operator needs to see it.

        :param consistency: of a read; ``None`` for a write.
        """
        if self.is_fenced:
            return Fenced()
        return DigestTie() if self.is_tied and consistency != "stale" else None

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        raised = (("digest_tie", self.is_tied), ("fenced", self.is_fenced))
        return [name for name, is_raised in raised if is_raised]

    def reason_not_ready(self) -> str:
        """Return why this node is not ready; empty if it is."""
        if self.is_fenced:
            return f"the state differs from the majority's at index {self._fenced_index} and is being replaced"
        return "the states of the nodes differ and no majority agrees on one" if self.is_tied else ""

    def on_lifted(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` each time that the quarantine has ended."""
        self._opened.append(listener)

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {"compare_state": self.compare}

    # -- notes ---------------------------------------------------------------------------------------------------

    def note(self, index: int, digest: str) -> None:
        """The state machine has recorded a digest."""
        self.recorded += 1
        self._notes.note(self._identity.node_id, index, digest)
        self._judge()
        self._exchange_all(again=False)

    def replaced(self, index: int) -> None:
        """The state was replaced by a snapshot: the digests of the former state do not apply to it."""
        is_start, self._recovered_index = 0 < index == self._recovered_index, 0
        self._notes.start_over()
        self._sent_index.clear()
        self.agreed_index = 0
        self._verdict = DigestComparison()
        self._reached = max(self._reached, self._node.commit_index)
        self.was_replaced = self.is_fenced and not is_start

    def compare(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Receive the digest of another member, and return ours for the same index."""
        member, index, digest = _parse_digest(document)
        self._admit(member, str(document.get("incarnation", "")))
        if digest:
            self._notes.note(member, index, digest)
            self._judge()
        own = "" if self._is_silent else self._notes.digest_at(self._identity.node_id, index) or ""
        return {
            "member": self._identity.node_id,
            "incarnation": self._identity.incarnation,
            "index": index,
            "digest": own,
        }

    def _admit(self, member: str, incarnation: str) -> None:
        known = self._node.configuration.members.get(member)
        if known is None or known.incarnation not in ("", incarnation):
            raise Conflict(f"{member} is not a member, or has a different data directory than the member of that name")

    @property
    def _is_silent(self) -> bool:
        """Whether our digests are withheld: a state that is known to be wrong has no vote."""
        return self.is_fenced and not self.was_replaced

    def _exchange_all(self, *, again: bool) -> None:
        """Exchange our latest digest with each member that lacks it; with ``again``, also with each whose own is
        unknown.
        """
        index = self._notes.newest()
        own = self._identity.node_id
        members = self._node.configuration.members
        if self._stopped or not index or own not in members:
            return
        for peer in sorted(members.keys() - {own} - self._calling):
            if self._sent_index.get(peer, 0) < index or (again and self._notes.digest_at(peer, index) is None):
                self._send_digest(peer, index)

    def _send_digest(self, peer: str, index: int) -> None:
        address = self._directory.addresses(peer).rpc_addr
        if not address:
            return
        own = self._identity
        digest = "" if self._is_silent else self._notes.digest_at(own.node_id, index) or ""
        document = {"member": own.node_id, "incarnation": own.incarnation, "index": index, "digest": digest}
        self._calling.add(peer)
        asked: Deferred[Any] = self._forwarder.call(address, "compare_state", document)
        asked.addCallbacks(self._answered, self._not_answered, callbackArgs=(peer, index), errbackArgs=(peer,))
        asked.addErrback(lambda failure: self._log.failure("comparing with {peer} failed", failure, peer=peer))

    def _answered(self, answer: Any, peer: str, index: int) -> None:
        self._calling.discard(peer)
        try:
            member, answered_index, digest = _parse_digest(answer)
            if member != peer or answered_index != index:
                raise BadRequest(f"{member} answered for {answered_index}")
            self._admit(member, str(answer.get("incarnation", "")))
        except RaftKVError as error:
            self._log.warn("malformed response from {peer} about its state: {reason}", peer=peer, reason=error)
            return
        self._sent_index[peer] = max(self._sent_index.get(peer, 0), index)
        if digest:
            self._notes.note(peer, index, digest)
            self._judge()
        self._exchange_all(again=False)  # there may be a newer one by now

    def _not_answered(self, failure: Failure, peer: str) -> None:
        self._calling.discard(peer)
        failure.trap(RaftKVError)  # the next round asks again

    # -- the verdict ---------------------------------------------------------------------------------------------

    def _judge(self) -> None:
        try:
            self._act_on_digests()
        except Exception as error:  # the verdict may be half carried out, and a peer's call would only log that
            self._fatal(error)

    def _act_on_digests(self) -> None:
        configuration = self._node.committed_configuration()[0]
        verdict = self._verdict = self._notes.judge(configuration.voters, configuration.outgoing_voters)
        if not verdict.index:
            return
        if verdict.agrees:
            self.agreed_index = max(self.agreed_index, verdict.index)
            self._open_if_due()
        else:
            self._close(verdict.index)

    def _close(self, index: int) -> None:
        self._has_differed = True
        if self.is_fenced:
            if self.was_replaced:
                self.was_replaced = False
                self.repeated_differences += 1
                self._log.error(
                    "{node_id}: the state that was fetched differs from the majority's too, at index {index}",
                    node_id=self._identity.node_id,
                    index=index,
                    alarm="fenced",
                )
            self._fenced_index = max(self._fenced_index, index)
            return
        self.is_fenced, self._fenced_index = True, index
        self.was_replaced = False
        self.closed += 1
        self._log.error(
            "{node_id}: the state at index {index} differs from that of the majority; it serves nothing until it has "
            "fetched theirs",
            node_id=self._identity.node_id,
            index=index,
            alarm="fenced",
        )
        self._store(index).addErrback(self._stop_node)
        self._stop_serving()

    def state_lost(self) -> None:
        """Serve nothing until the state is replaced and compared, because its engine or its snapshot is damaged.

        Nothing is stored: after a restart, the node detects the damage again.
        """
        self.replaced(0)
        self._fenced_index = max(self._fenced_index, self._applied_index(), 1)
        self.is_fenced, self.was_replaced, self._is_rebuilt = True, False, False
        self._stop_serving()

    def state_rebuilt(self) -> None:
        """A lost state was loaded from the node's own files. As after a restart, it is served without a comparison."""
        self._is_rebuilt = True

    def _stop_serving(self) -> None:
        self._interrupt(Fenced)
        self._wake()

    def _open_if_due(self) -> None:
        if self._is_rebuilt and not self._has_differed:
            if self._applied_index() >= self._reached:
                self._lift(self._applied_index(), "rebuilt")
            return
        verdict = self._verdict
        is_due = verdict.agrees and verdict.index >= self._fenced_index and self._applied_index() >= self._reached
        if self.is_fenced and is_due and not self._opening:
            self._opening = True
            self._erase().addCallback(self._erased).addErrback(self._stop_node)

    def _erased(self, _: None) -> None:
        self._opening = False
        if not self._verdict.agrees:
            self._store(self._fenced_index).addErrback(self._stop_node)
            return
        self._lift(self._verdict.index, "that of the majority")

    def _lift(self, index: int, what: str) -> None:
        self.is_fenced = self.was_replaced = self._has_differed = self._is_rebuilt = False
        self.repeated_differences = 0
        self._log.info(
            "{node_id}: the state at index {index} is {what}; it serves again",
            node_id=self._identity.node_id,
            index=index,
            what=what,
        )
        for listener in self._opened:
            listener()

    def _stop_node(self, failure: Failure) -> None:
        if failure.value is not None and not failure.check(ShuttingDown):
            self._fatal(failure.value)

    # -- the driver's turn ---------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Repeat unanswered calls, and transfer leadership away from a node in quarantine."""
        self._ticks += 1
        is_time = self._ticks % self._election_ticks == 0
        if is_time:
            self._notes.keep_only(self._node.configuration.members.keys())
            self._judge()
            self._exchange_all(again=True)
        self._watch_tie()
        if is_time and not self.is_fenced:
            self._ask_for_notes()
        if self.is_fenced:
            self._open_if_due()
            self._yield_leadership(is_time=is_time)

    def _watch_tie(self) -> None:
        """Report a tie only after an election timeout: the deciding digest may be on its way."""
        self._tied_ticks = self._tied_ticks + 1 if self._verdict.tied_index else 0
        is_tied = self._tied_ticks >= self._election_ticks
        if is_tied is self.is_tied:
            return
        self.is_tied = is_tied
        if is_tied:
            self._log.error(
                "{node_id}: the states of the nodes differ at index {index} and no majority agrees on one; writes stop",
                node_id=self._identity.node_id,
                index=self._verdict.tied_index,
                alarm="digest_tie",
            )
            self._interrupt(DigestTie)
        else:
            self._log.info("{node_id}: a majority agrees on a state again", node_id=self._identity.node_id)

    def _ask_for_notes(self) -> None:
        """As leader, propose a checkpoint if the digests differ and another one could decide.

        A voter that started after an index has no digest there, and during a tie there are no writes that would lead to
        new digests.
        """
        node = self._node
        configuration = node.committed_configuration()[0]
        index = self._notes.disputed(configuration.voters, configuration.outgoing_voters)
        if node.role is not Role.LEADER or index <= self._disputed_index:
            return
        lacking = [name for name in configuration.voters if self._notes.digest_at(name, index) is None]
        if self._verdict.tied_index and not any(self._is_heard(name) for name in lacking):
            return
        self._disputed_index = index
        self._checkpoint()

    def _is_heard(self, name: str) -> bool:
        if name == self._node.node_id:
            return True
        progress = self._node.progress().get(name)
        return progress is not None and progress.ticks_since_contact < self._election_ticks

    def _yield_leadership(self, *, is_time: bool) -> None:
        node = self._node
        if node.role is not Role.LEADER or node.transferring_to is not None:
            return
        others = (node.configuration.voters | node.configuration.outgoing_voters) - {node.node_id}
        if not others:
            # The only voter is its own majority: its state is correct by definition.
            if is_time:
                self._checkpoint()
            return
        try:
            node.transfer_leadership(None)
        except (Conflict, NotLeader) as reason:
            self._log.debug("leadership stays here for now: {reason}", reason=reason)
        else:
            self._wake()

    def stop(self) -> None:
        """Send no more calls."""
        self._stopped = True


def _parse_digest(document: Any) -> tuple[str, int, str]:
    """Return member, index and digest (may be empty) of a message.

    :raises BadRequest: the message is invalid.
    """
    if not isinstance(document, Mapping):
        raise BadRequest("state digest: expected an object")
    member, index, digest = document.get("member"), document.get("index"), document.get("digest")
    if type(member) is not str or type(digest) is not str or len(digest) > 64:
        raise BadRequest("state digest: member and digest must be short strings")
    if type(index) is not int or not 0 < index < 2**63:
        raise BadRequest(f"state digest: index must be a positive number, found {index!r}")
    return member, index, digest
