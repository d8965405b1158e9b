"""Replaces the state of a node in quarantine by the leader's: a snapshot, and then the entries after it.

The node asks the leader, which sends only a snapshot that can be trusted: its state has been equal to the majority's at
an index after the snapshot's. If there is none, the leader takes a snapshot, and proposes an entry at which all nodes
compare. It announces the index beforehand, so that the node accepts no other file. The node removes all its own
snapshots, because it is unknown which of them are wrong, and applies the entries after the new one from its own log,
which is correct.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, Conflict, NotLeader, RaftKVError, ShuttingDown
from raftkv.interfaces import Identity, IForwarder
from raftkv.membership import MemberDirectory
from raftkv.raft.messages import SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.server.state.quarantine import Quarantine
from raftkv.server.state.state_repair import StateRepair

_PATIENCE: Final = 10  # election timeouts to wait for the snapshot, or for the comparison after it
#: Name of the call by which a member requests the leader's state; part of the protocol between releases.
SEND_STATE: Final = "lend_state"

_MAX_BACKOFF: Final = 600  # election timeouts between two attempts, if each ends with another difference


class Resync:
    """Both sides of it: requests a state during a quarantine, sends one otherwise. Called in the driver's turns.

    :param send_snapshot: sends the newest snapshot to a member.
    :param rebuild: replaces the state by that of a snapshot.
    :param wake: requests a turn of the driver.
    :param checkpoint: proposes an entry at which all nodes record a digest.
    :param fatal: called with an error after which the node must stop.
    :ivar fetched: number of states that were received since the start; ``sent`` is the number of those that were sent.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        node: RaftNode,
        quarantine: Quarantine,
        repair: StateRepair,
        directory: MemberDirectory,
        forwarder: IForwarder,
        snapshotter: Snapshotter,
        send_snapshot: Callable[[str], None],
        rebuild: Callable[[SnapshotMeta], None],
        wake: Callable[[], None],
        checkpoint: Callable[[], None],
        fatal: Callable[[BaseException], None],
        election_ticks: int,
    ) -> None:
        self.fetched = 0
        self.sent = 0
        self._identity = identity
        self._node = node
        self._quarantine = quarantine
        self._repair = repair
        self._directory = directory
        self._forwarder = forwarder
        self._snapshotter = snapshotter
        self._send_snapshot = send_snapshot
        self._rebuild = rebuild
        self._wake = wake
        self._checkpoint = checkpoint
        self._fatal = fatal
        self._election_ticks = election_ticks
        self._asking = False
        self._wait_ticks = 0
        self._differences = 0
        self._trusted_index = 0  # up to which the leader's snapshots can be trusted, by its latest response

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {"states_fetched": self.fetched, "states_lent": self.sent}

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {SEND_STATE: self.send_state}

    # -- asking --------------------------------------------------------------------------------------------------

    def soft_state_changed(self, state: SoftState) -> None:
        """Forget the trusted index, which was reported by the former leader."""
        self._trusted_index = 0

    def tick(self) -> None:
        """Ask the leader for its state while this node is in quarantine."""
        quarantine, node = self._quarantine, self._node
        if not quarantine.is_fenced:
            self._differences = self._trusted_index = self._wait_ticks = 0
            return
        if quarantine.repeated_differences != self._differences:
            # The cause of the difference persists, so wait longer before each further attempt.
            self._differences = quarantine.repeated_differences
            self._wait_ticks = self._election_ticks * min(_PATIENCE * 2 ** (self._differences - 1), _MAX_BACKOFF)
        if self._snapshotter.states.is_replacing or self._repair.is_rebuilding:
            self._wait_ticks = self._election_ticks
        if self._wait_ticks:
            self._wait_ticks -= 1
        elif not self._asking and node.leader not in (None, node.node_id):
            self._ask(node.leader)

    def _ask(self, leader: str | None) -> None:
        address = self._directory.addresses(leader).rpc_addr
        if not address:
            return
        own = self._identity
        document = {
            "member": own.node_id,
            "incarnation": own.incarnation,
            "from": self._snapshotter.min_snapshot_index,
            "trusted": self._trusted_index,
            # A state that was already received only needs a comparison, which no other node requests in an idle
            # cluster.
            "compare": self._quarantine.was_replaced,
        }
        if self._repair.is_lost:
            document["lost"] = True
        if self._repair.wrong_index:
            document["wrong"] = self._repair.wrong_index
        self._asking = True
        self._wait_ticks = self._election_ticks
        asked: Deferred[Any] = self._forwarder.call(address, SEND_STATE, document)
        asked.addCallbacks(self._answered, self._not_answered)

    def _answered(self, answer: Any) -> None:
        self._asking = False
        if not isinstance(answer, Mapping) or type(answer.get("trusted")) is not int:
            self._log.warn("malformed response about the leader's state: {what!r:.100}", what=answer)
            return
        if answer.get("sent"):
            self._wait_ticks = _PATIENCE * self._election_ticks
        elif self._trusted_index != answer["trusted"]:
            self._trusted_index = answer["trusted"]
            self._wait_ticks = 0

    def _not_answered(self, failure: Failure) -> None:
        self._asking = False
        failure.trap(RaftKVError)
        self._log.debug("the leader sends no state: {reason}", reason=failure.value)

    def wants(self, snapshot: SnapshotMeta) -> bool:
        """Return whether an offered snapshot is the one that this node has requested."""
        return (
            self._quarantine.is_fenced
            and self._snapshotter.min_snapshot_index <= snapshot.index <= self._node.last_applied
            and snapshot.index < self._trusted_index
            and not self._quarantine.was_replaced
            and not self._snapshotter.states.is_replacing
        )

    def received(self, snapshot: SnapshotMeta) -> None:
        """A snapshot of another member is complete on our disk; the core is informed after this call."""
        if not self.wants(snapshot):
            return  # the core has requested it, because the log lags behind
        self._log.info(
            "{node_id} replaces its state by the snapshot at index {index}",
            node_id=self._identity.node_id,
            index=snapshot.index,
        )
        self._snapshotter.keep_only(snapshot).addCallback(self._replace, snapshot).addErrback(self._not_replaced)

    def _replace(self, _: object, snapshot: SnapshotMeta) -> None:
        self.fetched += 1
        self._wait_ticks = _PATIENCE * self._election_ticks
        self._rebuild(snapshot)
        self._node.apply_again(snapshot.index)
        self._wake()

    def _not_replaced(self, failure: Failure) -> None:
        if failure.value is not None and not failure.check(ShuttingDown):
            self._fatal(failure.value)

    # -- sending -------------------------------------------------------------------------------------------------

    def send_state(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Send our newest snapshot to a member if it can be trusted; otherwise prepare one.

        :param document: ``member`` and ``incarnation`` of the caller; ``from``: the smallest index that its log can
            continue from; ``trusted``: the index that we last announced, and after which it accepts no snapshot;
            ``compare``: whether it already has a state and waits for the comparison; ``lost``: whether its state is
            damaged. Then no digest contradicts ours, and it gets our snapshot like a follower that lags behind;
            ``wrong``: the index of a snapshot that it could not load.
        :raises NotLeader: the caller has to ask another node.
        """
        node, quarantine = self._node, self._quarantine
        member, first_index, trusted_index = _request(document)
        known = node.configuration.members.get(member)
        if known is None or known.incarnation not in ("", document.get("incarnation")):
            raise Conflict(f"{member} is not a member, or has a different data directory than the member of that name")
        if node.role is not Role.LEADER or quarantine.is_fenced:
            raise NotLeader(node.leader, node.current_term)
        newest = node.snapshot_index
        is_compared = document.get("compare") is True
        agreed_index = node.last_index + 1 if document.get("lost") is True else quarantine.agreed_index
        wrong_index = document.get("wrong")
        if not is_compared and not self._repair.may_send(wrong_index if type(wrong_index) is int else 0):
            return {"trusted": trusted_index, "sent": False}
        is_sent = not is_compared and first_index <= newest < min(trusted_index, agreed_index)
        if is_compared:
            self._compare()
        elif is_sent:
            self.sent += 1
            self._snapshotter.send_at_least(first_index)
            self._send_snapshot(member)
        elif newest < first_index:
            self._snapshotter.take().addCallbacks(lambda _: self._compare(), self._not_taken)
        elif newest >= agreed_index:
            self._compare()
        return {"trusted": agreed_index, "sent": is_sent}

    def _compare(self) -> None:
        if not self._quarantine.is_tied:
            self._checkpoint()

    def _not_taken(self, failure: Failure) -> None:
        # A disk error has already stopped this node; otherwise, the member asks again.
        self._log.debug("no snapshot to send: {reason}", reason=failure.value)


def _request(document: Mapping[str, Any]) -> tuple[str, int, int]:
    member, first_index, trusted_index = document.get("member"), document.get("from"), document.get("trusted")
    if type(member) is not str or type(first_index) is not int or type(trusted_index) is not int:
        raise BadRequest(f"{SEND_STATE}: member must be a string, from and trusted must be numbers")
    return member, max(first_index, 1), trusted_index
