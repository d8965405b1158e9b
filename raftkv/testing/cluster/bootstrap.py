"""A simulated process without a data directory: it asks the other nodes whether the cluster exists already.

The decision is that of :class:`raftkv.membership.Founding`; only the connections are simulated.
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.defer import Deferred

from raftkv.config import NodeConfig
from raftkv.errors import StorageError
from raftkv.interfaces import Joined, Standing
from raftkv.membership import Founding, Joining, join_request
from raftkv.persistence.data_directory import store_joined
from raftkv.protocols.rpc_port.rpc_calls import node_calls
from raftkv.server.node_identity import identity_of_new_node
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.testing.cluster.simulated_node import Life, SimulatedNode
from raftkv.testing.network import SimulatedNetwork
from raftkv.testing.transport import SimulatedForwarder


class SimulatedBootstrap:
    """One process that finds out how its node starts.

    :param finished: called when the disk of the node says how it starts.
    :param failed: called with the error if the node cannot start.
    :raises raftkv.errors.StorageError: the disk fails.
    """

    def __init__(
        self,
        config: NodeConfig,
        node: SimulatedNode,
        life: Life,
        network: SimulatedNetwork,
        *,
        finished: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._config = config
        self._node = node
        self._clock = life.clock
        self._network = network
        self._finished = finished
        self._failed = failed
        self._identity = identity_of_new_node(
            config,
            node.disk,
            make_id=lambda: f"{node.random.getrandbits(128):032x}",
            feature_level=node.feature_level,
        )
        process = life.process = network.join(self._identity, life.clock)
        waiting = UnavailableNode(identity=self._identity, reason=lambda: "asking", seconds=life.clock.seconds)
        process.key_value = process.node = waiting
        process.calls = {
            **node_calls(waiting),
            **waiting.calls(),
            "standing": lambda _: Standing(identity=self._identity, holds=False),
        }
        self._forwarder = SimulatedForwarder(network, process)
        self._founding = Founding(
            own=self._identity,
            peers=config.initial_peers(),
            ask=self._ask,
            clock=life.clock,
            patience_seconds=3 * config.election_timeout_seconds,
            founded=self._joined,
            rejoin=self._rejoin,
            failed=failed,
        )
        life.clock.run(self._founding.startService)

    def _ask(self, peer: str, address: str) -> Deferred[Standing]:
        return self._forwarder.call(peer, "standing", {"asker": self._identity})

    def _rejoin(self) -> None:
        self._network.trace.note(f"{self._node.name} rejoins")
        joining = Joining(
            request=join_request(self._config, self._identity.incarnation, feature_level=self._identity.feature_level),
            addresses=lambda: self._founding.addresses,
            forwarder=self._forwarder,
            clock=self._clock,
            joined=self._joined,
            refused=self._failed,
        )
        joining.startService()

    def _joined(self, joined: Joined) -> None:
        self._network.trace.note(f"{self._node.name} begins as {'a founder' if joined.is_founder else 'a learner'}")
        try:
            store_joined(self._node.disk, joined)
        except StorageError as error:
            self._failed(error)
            return
        self._network.clock.callLater(0, self._finished)
