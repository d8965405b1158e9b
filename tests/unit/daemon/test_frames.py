"""The limits of the RPC ports that follow from the settings."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import parse_config
from raftkv.config.live_config import LiveConfig
from raftkv.server.client_ports import rpc_settings


class FrameTests(SynchronousTestCase):
    """The frames of clients."""

    def test_long_transactions(self) -> None:
        """The port accepts a client's message with the longest transaction."""
        config = parse_config("raft:\n  nodeID: n\n  dataDir: d\nlimits:\n  maxTransactionOperations: 5000\n", "f")
        limits = rpc_settings(LiveConfig(config)).frames
        self.assertEqual(limits.max_array_length, 5000)
        self.assertEqual(limits.hello_seconds, config.limits.header_timeout_seconds)

    def test_limits(self) -> None:
        """The limits for memory and unread responses apply to RPC connections as to HTTP connections."""
        config = parse_config("raft:\n  nodeID: n\n  dataDir: d\nlimits:\n  idleTimeout: 7\n", "f")
        self.assertIs(rpc_settings(LiveConfig(config)).limits, config.limits)
