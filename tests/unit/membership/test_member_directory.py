"""Addresses of members, and their updates in the configuration."""

import dataclasses

from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Identity
from raftkv.membership import MemberAddresses, MemberDirectory
from raftkv.raft.configuration import Configuration, Member


def identity(name: str, incarnation: str = "i", port: int = 1) -> Identity:
    """Make what a node says of itself."""
    return Identity(
        cluster_id="c",
        node_id=name,
        incarnation=incarnation,
        raft_addr=f"{name}:{port}",
        rpc_addr=f"{name}:{port + 1}",
        http_addr=f"{name}:{port + 2}",
    )


class DirectoryTests(SynchronousTestCase):
    """The directory of node a in a cluster of a and b."""

    def setUp(self) -> None:
        self.met: dict[str, Identity] = {}
        self.configuration = Configuration(
            members={"a": Member(id="a", raft_addr="a:1"), "b": Member(id="b", raft_addr="b:1")},
            voters=frozenset("ab"),
        )
        self.directory = MemberDirectory(
            identity=identity("a"), configuration=lambda: self.configuration, met=lambda: self.met
        )

    def test_from_the_configuration(self) -> None:
        """A member that this node has not met has the address in the configuration."""
        self.assertEqual(self.directory.addresses("b"), MemberAddresses(raft_addr="b:1"))

    def test_from_its_own_words(self) -> None:
        """The address that a member announces takes precedence over the configuration."""
        self.met["b"] = identity("b", port=5)
        self.assertEqual(self.directory.addresses("b").http_addr, "b:7")

    def test_feature_levels(self) -> None:
        """The feature level of a member is known once it has connected."""
        self.assertIsNone(self.directory.feature_level("b"))
        self.met["b"] = dataclasses.replace(identity("b"), feature_level=1)
        self.assertEqual(self.directory.feature_level("b"), 1)

    def test_unknown_member(self) -> None:
        """``None`` and nodes that are not members have no address."""
        self.assertEqual(self.directory.addresses(None), MemberAddresses())
        self.assertEqual(self.directory.addresses("z"), MemberAddresses())

    def test_renewed(self) -> None:
        """New addresses are added once, and the roles do not change (B25)."""
        self.met["b"] = identity("b")
        updated_configuration = self.directory.updated_configuration()
        assert updated_configuration is not None
        self.assertEqual(updated_configuration.members["b"].rpc_addr, "b:2")
        self.assertEqual(updated_configuration.members["b"].incarnation, "i")
        self.assertEqual((updated_configuration.voters, updated_configuration.learners), (frozenset("ab"), frozenset()))
        self.configuration = updated_configuration
        self.assertIsNone(self.directory.updated_configuration())

    def test_new_address(self) -> None:
        """A member that comes back under another address, the same incarnation, gets its new address."""
        self.met["b"] = identity("b")
        self.configuration = self.directory.updated_configuration() or self.configuration
        self.met["b"] = identity("b", port=50)
        updated_configuration = self.directory.updated_configuration()
        assert updated_configuration is not None
        self.assertEqual(updated_configuration.members["b"].raft_addr, "b:50")

    def test_new_address_of_a_learner(self) -> None:
        """B25: a new address of a learner changes neither its role nor its pending promotion."""
        for promoting in (frozenset("b"), frozenset[str]()):
            self.configuration = Configuration(
                members={"a": Member(id="a", raft_addr="a:1"), "b": Member(id="b", incarnation="i", raft_addr="b:1")},
                voters=frozenset("a"),
                learners=frozenset("b"),
                promoting=promoting,
            )
            self.met["b"] = identity("b", port=50)
            updated_configuration = self.directory.updated_configuration()
            assert updated_configuration is not None
            self.assertEqual(updated_configuration.members["b"].raft_addr, "b:50")
            self.assertEqual(
                (updated_configuration.voters, updated_configuration.learners, updated_configuration.promoting),
                (frozenset("a"), frozenset("b"), promoting),
            )

    def test_address_of_another_incarnation(self) -> None:
        """An address from another incarnation of a member is ignored, since writes would be sent there."""
        self.met["b"] = identity("b")
        self.configuration = self.directory.updated_configuration() or self.configuration
        self.met["b"] = identity("b", incarnation="another", port=50)
        self.assertEqual(self.directory.addresses("b").rpc_addr, "b:2")

    def test_nonsense(self) -> None:
        """An invalid address is not written to the log, from which every node would get it."""
        for nonsense in ("", "nonsense", ":1", "b:", "b:99999", "b c:1"):
            for name in ("raft_addr", "rpc_addr", "http_addr"):
                self.met["b"] = dataclasses.replace(identity("b"), **{name: nonsense})
                updated_configuration = self.directory.updated_configuration()
                assert updated_configuration is not None  # for it holds our own addresses
                self.assertEqual(updated_configuration.members["b"], self.configuration.members["b"])
                self.assertEqual(self.directory.addresses("b"), MemberAddresses(raft_addr="b:1"))

    def test_other_incarnation(self) -> None:
        """A member with another incarnation than the configuration's is a stranger under an old name (B24)."""
        self.met["b"] = identity("b")
        self.configuration = self.directory.updated_configuration() or self.configuration
        self.met["b"] = identity("b", incarnation="wiped", port=50)
        self.assertIsNone(self.directory.updated_configuration())
