"""A node inside an application."""

import gc
import signal
import socket
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from twisted.application.service import MultiService
from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.trial.unittest import SkipTest, TestCase

from raftkv.client import KVClient
from raftkv.daemon.process_memory import ProcessMemory
from raftkv.embedding import EmbeddedNode, embed_node
from raftkv.errors import ConfigurationError, InvariantViolation
from tests import marks


class EmbeddingTests(TestCase):
    """The application is the test, on trial's reactor."""

    timeout = 60

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.failures: list[BaseException] = []

    def make_node(self, **more: Any) -> EmbeddedNode:
        """Create a node on free ports."""
        raft = {"nodeID": "n1", "dataDir": self.folder, "bindAddr": "127.0.0.1:0", "diskReserve": 0}
        ports = {"httpAddr": "127.0.0.1:0", "rpcAddr": "127.0.0.1:0"}
        return embed_node({**ports, "raft": raft, **more}, on_failure=self.failures.append)

    async def use(self, node: EmbeddedNode) -> int:
        """Write through the node, and return the revision."""
        async with KVClient(f"http://{node.http_addr}") as client:
            return (await client.set("key", "value")).revision

    @marks.long
    @inlineCallbacks
    def test_service(self) -> Any:
        """A node runs as one of the application's services, on free ports, and keeps its data."""
        application = MultiService()
        application.startService()
        for revision in (1, 2):
            node = self.make_node()
            node.setServiceParent(application)
            addresses = {node.http_addr, node.rpc_addr, node.raft_addr}
            self.assertEqual(len({address.rpartition(":")[2] for address in addresses} - {"0"}), 3)
            self.assertEqual((yield Deferred.fromCoroutine(self.use(node))), revision)
            yield node.disownServiceParent()
        yield application.stopService()
        self.assertEqual(self.failures, [])

    @inlineCallbacks
    def test_memory_of_the_application(self) -> Any:
        """A node accepts writes although its application uses all the memory."""
        self.patch(ProcessMemory, "limit_bytes", lambda memory: memory.own_bytes())
        node = self.make_node()
        node.startService()
        self.addCleanup(node.stopService)
        self.assertEqual((yield Deferred.fromCoroutine(self.use(node))), 1)

    def test_engine_without_children(self) -> None:
        """A node with an engine is refused at once if the application's program cannot run its jobs."""
        if find_spec("lmdb") is None:
            raise SkipTest("lmdb is not installed")
        self.patch(sys, "executable", "/bin/false")
        raft = {"nodeID": "n1", "dataDir": self.folder, "bindAddr": "127.0.0.1:0", "engine": "lmdb"}
        self.assertIn("/bin/false", str(self.assertRaises(ConfigurationError, self.make_node, raft=raft)))

    @marks.long
    @inlineCallbacks
    def test_failure(self) -> Any:
        """A node that cannot continue stops itself and reports the error. The reactor runs on."""
        node = self.make_node()
        node.startService()
        failed: Deferred[BaseException] = Deferred()
        node._on_failure = failed.callback
        Logger().failure("an error in a callback", Failure(InvariantViolation("for a test")))
        error = yield failed
        self.assertIsInstance(error, InvariantViolation)
        self.assertIs(node.error, error)
        self.assertEqual(len(self.flushLoggedErrors(InvariantViolation)), 1)
        host, _, port = node.http_addr.rpartition(":")
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection((host, int(port)), timeout=5)
        successor = self.make_node()
        successor.startService()
        yield Deferred.fromCoroutine(self.use(successor))
        yield successor.stopService()

    @marks.long
    @inlineCallbacks
    def test_process_is_untouched(self) -> Any:
        """Signal handlers, the garbage collector and the reactor's clock remain the application's."""

        def state() -> Any:
            handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
            return handlers, gc.get_threshold(), gc.get_freeze_count(), reactor.seconds

        yield deferLater(reactor, 0)  # the reactor installs its own signal handlers when it starts
        before = state()
        node = self.make_node()
        node.startService()
        yield Deferred.fromCoroutine(self.use(node))
        self.assertEqual(state(), before)
        yield node.stopService()

    def test_refused(self) -> Any:
        """A wrong setting or a port in use is an error of the call, which leaves nothing open."""
        error = self.assertRaises(ConfigurationError, self.make_node, httpAddr="nowhere")
        self.assertIn("settings, line 1: httpAddr: found text 'nowhere', expected host:port", str(error))
        with socket.create_server(("127.0.0.1", 0)) as taken:
            address = f"127.0.0.1:{taken.getsockname()[1]}"
            error = self.assertRaises(ConfigurationError, self.make_node, httpAddr=address)
            self.assertEqual(str(error), f"httpAddr: cannot listen on {address}: the port is in use")
        return self.make_node(httpAddr=address).stopService()
