"""Lets reference counting free Twisted's outgoing connections.

A connector forms cycles with its factory and its transport. If the node has frozen them, a lost link to a peer would
stay in memory with its unsent data.
"""

from typing import Any

from twisted.internet.interfaces import IAddress
from twisted.protocols.policies import WrappingFactory
from zope.interface import directlyProvides, providedBy


class DialingReactor:
    """Stands for the reactor in client endpoints, which do not expose their connectors."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        directlyProvides(self, providedBy(reactor))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def connectTCP(self, host: str, port: int, factory: Any, **options: Any) -> Any:
        return self._reactor.connectTCP(host, port, _SingleUseFactory(factory), **options)


class _SingleUseFactory(WrappingFactory):
    """Breaks the cycles when its only attempt has failed, or its connection is lost."""

    noisy = False

    def startedConnecting(self, connector: Any) -> None:
        self._connector, self._transport = connector, connector.transport
        super().startedConnecting(connector)

    def buildProtocol(self, addr: IAddress | None) -> Any:
        return self.wrappedFactory.buildProtocol(addr)

    def doStop(self) -> None:
        super().doStop()
        # doConnect stores itself as the other two, and the reactor may call any of them after a failed attempt.
        self._transport.doConnect = self._transport.doRead = self._transport.doWrite = lambda: None
        self._connector.transport = None
        del self._connector, self._transport, self.wrappedFactory
