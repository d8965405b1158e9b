"""The process of an HTTP worker: receives sockets from the node, adds TLS, and ends with its link."""

import os
import socket
import time
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import connectionDone
from twisted.logger import LogEvent, LogLevel, eventAsText, globalLogBeginner
from twisted.python.failure import Failure

from raftkv.config import NodeConfig
from raftkv.daemon.garbage_collector import GarbageCollector, freeze_long_lived, tune_collector
from raftkv.daemon.node_process import use_monotonic_clock
from raftkv.daemon.process_memory import keep_large_blocks
from raftkv.daemon.workers.client_relay import ClientRelay, LinkToNode
from raftkv.errors import ConfigurationError
from raftkv.transport.descriptors import descriptors_for, raise_limit
from raftkv.transport.node_tls import NodeTls
from raftkv.transport.tls_endpoints import CallingFactory, TlsListener


class _Worker(LinkToNode):
    """A link that is also the endpoint of the worker's :class:`TlsListener`.

    :param sockets: receives one descriptor before each message ``adopt``.
    """

    def __init__(self, reactor: Any, sockets: socket.socket) -> None:
        super().__init__(reactor)
        self._reactor = reactor
        self._sockets = sockets
        self._number = 0
        # Not started: the node watches the files.
        self._tls = NodeTls(
            NodeConfig(node_id="", data_dir=""), clock=reactor, wall_seconds=time.time, warn_seldom=self._tls_refused
        )
        relays = CallingFactory(lambda _: ClientRelay(self, self._number))
        TlsListener(self._tls, self, "http").listen(relays)  # type: ignore[arg-type]  # only calls listen

    def listen(self, factory: CallingFactory) -> Deferred[None]:
        self._factory = factory
        return succeed(None)

    def configure(self, config: NodeConfig) -> None:
        super().configure(config)
        raise_limit(descriptors_for(config.limits.max_connections))
        self._tls.prepare(config)()

    def dataReceived(self, data: bytes) -> None:
        try:
            super().dataReceived(data)
        except ConfigurationError as error:  # the previous files could admit a certificate that the node rejects
            self.send("error", 0, str(error))
            self.flush()
            os._exit(1)

    def on_adopt(self, number: int) -> None:
        self._number = number
        try:
            _, (descriptor,), _, _ = socket.recv_fds(self._sockets, 1, 1)
            with socket.socket(fileno=descriptor) as client:
                self._reactor.adoptStreamConnection(descriptor, client.family, self._factory)
        except OSError, ValueError:  # the client has reset the connection, or no descriptor is free
            self.send("lost", number)

    def _tls_refused(self, message: str, *, subject: tuple[str, str], **fields: object) -> None:
        self.send("tls_refused", 0, *subject)

    def forward_error(self, event: LogEvent) -> None:
        """Send an error to the node's log. The node has its own lines about certificates."""
        if event["log_level"] >= LogLevel.error:
            self.send("error", 0, eventAsText(event, includeTimestamp=False, includeSystem=False))
            self.flush()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Exit, which closes all connections without a response: the outcome of their writes is unknown."""
        os._exit(0)


def run_worker(reactor: Any, link_descriptor: int, sockets_descriptor: int) -> None:
    """Serve until the node closes the link, or ends."""
    use_monotonic_clock(reactor)
    tune_collector()
    keep_large_blocks()
    worker = _Worker(reactor, socket.socket(fileno=sockets_descriptor))
    link = socket.socket(fileno=link_descriptor)
    worker.attach(link)
    link.setblocking(True)  # input that the node cannot take yet stays in the clients' sockets; the node never blocks
    # This includes standard error, on which a write could block.
    globalLogBeginner.beginLoggingTo([worker.forward_error])  # type: ignore[list-item]  # a function will do
    freeze_long_lived()
    # The node counts the freed buffers of a worker as used, and measures them once a second.
    GarbageCollector(reactor, trim_seconds=1.0).startService()
    reactor.run(installSignalHandlers=False)
