"""The former place of the fake node, until ``tests/protocols/test_rpc.py`` uses the shared one."""

from tests.support.fake_node import FakeNode

WithoutAccounts = FakeNode
