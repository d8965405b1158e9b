"""Identities of nodes, for the tests of the membership."""

from raftkv.interfaces import Identity


def identity(name: str) -> Identity:
    """Make what a node says of itself."""
    return Identity(
        cluster_id="c",
        node_id=name,
        incarnation=f"i{name}",
        raft_addr=f"{name}:1",
        rpc_addr=f"{name}:2",
        http_addr=f"{name}:3",
    )
