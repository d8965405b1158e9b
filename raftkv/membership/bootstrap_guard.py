"""Protects a cluster from a member whose file names no other node.

With an empty data directory, such a node has no peer to ask, and bootstraps a second cluster. The danger begins with
the first voter on another machine, since only then does the cluster outlive this node's disk.
"""

from collections.abc import Callable, Iterable

from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.errors import Conflict
from raftkv.monitoring.alarms import WOULD_BOOTSTRAP
from raftkv.raft.configuration import Configuration
from raftkv.raft.node import RaftNode

_log = Logger()


class BootstrapGuard:
    """Refuses the first voter on another machine, and raises ``would_bootstrap`` if the cluster has one anyway.

    :param config: the configuration in force.
    :param last_read: returns the content of the file, with the changes that wait for a restart. The node would start
        with these after the loss of its disk.
    :param is_recovered: whether a restore or ``raftkv recover`` has made the data directory.
    """

    def __init__(
        self, config: NodeConfig, *, node: RaftNode, last_read: Callable[[], NodeConfig], is_recovered: bool
    ) -> None:
        self._config = config
        self._node = node
        self._last_read = last_read
        self._is_recovered = is_recovered
        self._is_raised = False

    def check_change(self, before: Configuration, target: Configuration) -> None:
        """Refuse a change by which a member on another machine becomes the first to vote, now or when it has caught up.

        A recovered node refuses none, since its cluster has to regain its voters at once.

        :raises Conflict: the file of this node names no other node.
        """
        if self._is_recovered or not self._last_read().is_alone:
            return
        if self._elsewhere(before, before.voters | before.promoting):
            return
        if addresses := self._elsewhere(target, target.voters | target.promoting):
            node_id = self._config.node_id
            raise Conflict(
                f"the file of {node_id} names no other node, so after the loss of its disk it would bootstrap a second "
                f"cluster beside the voter at {addresses[0]}; first write all nodes into raft.peers of {node_id}, and "
                "restart it. See 'From one node to three' in the manual"
            )

    def tick(self) -> None:
        """Raise or end the alarm."""
        was_raised, configuration = self._is_raised, self._node.configuration
        self._is_raised = self._last_read().is_alone and bool(self._elsewhere(configuration, configuration.voters))
        if self._is_raised and not was_raised:
            reason = f"{WOULD_BOOTSTRAP.meaning}; {WOULD_BOOTSTRAP.advice}"
            _log.warn("{node_id}: {reason}", node_id=self._config.node_id, reason=reason, alarm=WOULD_BOOTSTRAP.name)

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return [WOULD_BOOTSTRAP.name] if self._is_raised else []

    def _elsewhere(self, configuration: Configuration, names: Iterable[str]) -> list[str]:
        """Return the addresses of those members that are on other machines."""
        others = sorted(configuration.members[name].raft_addr for name in names if name != self._config.node_id)
        return self._config.on_other_machines(others) if others else []
