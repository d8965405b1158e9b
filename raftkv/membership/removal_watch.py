"""Detects that this node was removed from its cluster, so that it stops participating.

It learns this from the log, which the leader sends to it up to that entry. A node that was away at that time asks: if
it has had no leader for long, it requests the committed configuration from the other members.
"""

from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import OTHER_HISTORY, RaftKVError
from raftkv.interfaces import Identity, IForwarder
from raftkv.membership.member_directory import MemberDirectory
from raftkv.raft.configuration import Configuration
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role, SoftState

_SILENT_TIMEOUTS = 3  # election timeouts without a leader until other members are asked, one in each timeout


class RemovalWatch:
    """Checks whether this node is still a member, when the configuration changes.

    :param first_index: index of the configuration that made this node a member; earlier ones do not contain it.
    :param store: writes to disk that a committed configuration removed this node; fires when it is durable.
    :param removed: called once after that.
    :param fatal: called if it cannot be written.
    :param problems: returns why members are not connected, by their names.
    :ivar is_removed: whether this node knows that it was removed.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        node: RaftNode,
        directory: MemberDirectory,
        forwarder: IForwarder,
        first_index: int,
        store: Callable[[int], Deferred[None]],
        removed: Callable[[], None],
        fatal: Callable[[BaseException], None],
        election_ticks: int,
        problems: Callable[[], Mapping[str, str]],
    ) -> None:
        self.is_removed = False
        self._identity = identity
        self._node = node
        self._directory = directory
        self._forwarder = forwarder
        self._first_index = first_index
        self._store = store
        self._removed = removed
        self._fatal = fatal
        self._election_ticks = election_ticks
        self._problems = problems
        self._seen: tuple[Configuration | None, Configuration | None] = (None, None)
        self._silent_ticks = 0
        self._asked = 0
        self._asking = False

    def check_configuration(self) -> None:
        """Check the configurations in force and committed, if one of them has changed."""
        configuration, index = self._node.committed_configuration()
        in_force = self._node.configuration
        if configuration is self._seen[0] and in_force is self._seen[1]:
            return
        self._seen = (configuration, in_force)
        # A member of the old side of a joint configuration still votes. A member that a later, uncommitted
        # configuration adds again has to wait for its outcome.
        named = any(self._names_us(known) for known in (configuration, in_force))
        if index > self._first_index and not named:
            self._is_out(index)

    def soft_state_changed(self, state: SoftState) -> None:
        """A leader was found: no need to ask."""
        self._silent_ticks = 0

    def tick(self) -> None:
        """Ask another member if there has been no leader for long."""
        node = self._node
        if node.role is Role.LEADER or node.leader is not None:
            self._silent_ticks = 0
            return
        self._silent_ticks += 1
        is_time = self._silent_ticks % self._election_ticks == 0
        if is_time and self._silent_ticks >= _SILENT_TIMEOUTS * self._election_ticks and not self.is_removed:
            self._ask()

    def _ask(self) -> None:
        own = self._identity.node_id
        addresses = [self._directory.addresses(name).rpc_addr for name in sorted(self._node.configuration.members)]
        others = [address for address in addresses if address and address != self._directory.addresses(own).rpc_addr]
        if not others or self._asking:
            return
        self._asking = True
        self._asked += 1
        asked: Deferred[Any] = self._forwarder.call(others[self._asked % len(others)], "membership", {})
        asked.addCallbacks(self._answered, self._not_answered)

    def _answered(self, answer: Any) -> None:
        self._asking = False
        try:
            index = int(answer["configuration_index"])
            configuration = Configuration.decode(str(answer["configuration"]).encode())
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            self._log.warn("malformed response about the members: {reason}", reason=error)
            return
        if index <= max(self._first_index, self._node.committed_configuration()[1]):
            return  # not newer than what this node knows
        if self._may_be_other_history(configuration):
            return  # this node may have the only copy of its own
        if not self._names_us(configuration):
            self._is_out(index)

    def _may_be_other_history(self, configuration: Configuration) -> bool:
        """Return whether members refuse this node for its history, and no data directory proves a common one."""
        known = {member.incarnation for member in self._node.configuration.members.values() if member.incarnation}
        is_refused = any(OTHER_HISTORY in text for text in self._problems().values())
        return is_refused and known.isdisjoint(member.incarnation for member in configuration.members.values())

    def _names_us(self, configuration: Configuration) -> bool:
        """Return whether a configuration contains this node, and not one with another data directory in its place."""
        member = configuration.members.get(self._identity.node_id)
        return member is not None and member.incarnation in ("", self._identity.incarnation)

    def _not_answered(self, failure: Failure) -> None:
        self._asking = False
        failure.trap(RaftKVError)

    def _is_out(self, index: int) -> None:
        if self.is_removed:
            return
        self.is_removed = True
        self._log.warn(
            "{node_id} was removed from the cluster by the configuration at index {index}; "
            "it serves no requests, and cannot start again with this data directory",
            node_id=self._identity.node_id,
            index=index,
        )
        self._store(index).addCallback(lambda _: self._removed()).addErrback(self._not_stored)

    def _not_stored(self, failure: Failure) -> None:
        if failure.value is not None:
            self._fatal(failure.value)
