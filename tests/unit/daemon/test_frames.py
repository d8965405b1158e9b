"""The limits of the RPC ports that follow from the settings."""

from __future__ import annotations

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.client_ports import rpc_settings
from raftkv.config import parse_config
from raftkv.config.live_config import LiveConfig
from raftkv.protocols.handshake import client_identity
from raftkv.server.peer_network import PeerNetwork


class FrameTests(SynchronousTestCase):
    """The frames of forwarded writes."""

    def test_long_transactions(self) -> None:
        """A node that forwards writes and the port accept messages with the longest transaction and its results."""
        config = parse_config("raft:\n  nodeID: n\n  dataDir: d\nlimits:\n  maxTransactionOperations: 5000\n", "f")
        nothing: Any = None
        forwarder = PeerNetwork(
            LiveConfig(config), Clock(), nothing, max_connections=1, secure=lambda plain: plain
        ).make_forwarder(client_identity())
        limits = rpc_settings(LiveConfig(config)).frames
        self.assertEqual((limits.max_array_length, forwarder._limits.max_array_length), (5000, 5000))
        self.assertEqual(limits.hello_seconds, config.limits.header_timeout_seconds)

    def test_limits(self) -> None:
        """The limits for memory and unread responses apply to RPC connections as to HTTP connections."""
        config = parse_config("raft:\n  nodeID: n\n  dataDir: d\nlimits:\n  idleTimeout: 7\n", "f")
        self.assertIs(rpc_settings(LiveConfig(config)).limits, config.limits)
