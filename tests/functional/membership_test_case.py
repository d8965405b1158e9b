"""The base class for tests that change the members of a cluster of real processes."""

from typing import Any

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import Node


class MembershipTestCase(ClusterTestCase):
    """Helpers for the tests below."""

    def join(self, name: str, *members: Node) -> Node:
        """Start a new node that joins through the RPC ports of others."""
        node = self.make_node(name, join=[f"127.0.0.1:{member.rpc_port}" for member in members])
        node.start()
        return node

    def members(self, node: Node) -> dict[str, dict[str, Any]]:
        """Return the members that a node reports, by id."""
        return {member["id"]: member for member in node.request("GET", "/v1/cluster").json["members"]}

    def wait_voters(self, node: Node, *names: str) -> None:
        """Wait until exactly these members are voters, and no change is in progress."""

        def are_equal() -> bool:
            members = self.members(node)
            roles = {(member["role"], member["promoting"]) for member in members.values()}
            return members.keys() == set(names) and roles == {("voter", False)}

        self.wait_until(are_equal, f"{names} to be the voters")

    def wait_removed(self, node: Node) -> None:
        """Wait until a node knows that it was removed."""
        self.wait_until(lambda: (node.status() or {}).get("role") == "removed", f"{node.name} to know")
