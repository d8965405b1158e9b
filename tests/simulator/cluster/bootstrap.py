"""A simulated process without a data directory: it asks the other nodes whether the cluster exists already.

It runs :class:`raftkv.server.bootstrap.Bootstrap`; only the connections are simulated.
"""

from raftkv.interfaces import Identity, Joined, Standing
from raftkv.persistence.key_file import NO_KEY
from raftkv.protocols.raft_port.state_probe import ANSWER_SECONDS
from raftkv.protocols.rpc_port.rpc_calls import node_calls
from raftkv.server.bootstrap import SearchEnvironment, Services
from raftkv.server.unavailable_node import UnavailableNode
from tests.simulator.cluster.simulated_node import SimulatedNode
from tests.simulator.network import ProcessConnections, SimulatedNetwork
from tests.simulator.transport import SimulatedForwarder


def search_environment(
    node: SimulatedNode, identity: Identity, network: SimulatedNetwork, process: ProcessConnections
) -> SearchEnvironment:
    """Return the disk and the simulated connections with which a process looks for its cluster."""
    forwarder = SimulatedForwarder(network, process)

    def client_ports(_: UnavailableNode) -> Services:
        # The reason is part of the trace, and a reworded message must not change the digests of seeds.
        waiting = UnavailableNode(identity=identity, reason=lambda: "asking", seconds=process.clock.seconds)
        process.key_value = process.node = waiting
        process.calls = {
            **node_calls(waiting),
            **waiting.calls(),
            "standing": lambda _: Standing(identity=identity, holds=False),
        }
        return ()

    def make_client() -> SimulatedForwarder:
        network.trace.note(f"{node.name} rejoins")
        return forwarder

    def found(joined: Joined) -> None:
        network.trace.note(f"{node.name} begins as {'a founder' if joined.is_founder else 'a learner'}")

    return SearchEnvironment(
        disk=node.disk,
        encrypts=lambda: node.keys.active != NO_KEY,
        client_ports=client_ports,
        raft_port=lambda report: (),  # the call "standing" answers in its place
        ask=lambda peer, address: forwarder.call(peer, "standing", {"asker": identity}).addTimeout(
            ANSWER_SECONDS, process.clock
        ),
        make_client=make_client,
        found=found,
    )
