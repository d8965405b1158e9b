"""Dials a host on Twisted: the reactor's resolver looks it up, and ``HostnameEndpoint`` overlaps the attempts."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint, TCP6ClientEndpoint
from twisted.internet.error import ConnectError, ConnectingCancelledError
from twisted.internet.interfaces import (
    IHostResolution,
    IProtocol,
    IProtocolFactory,
    IReactorPluggableNameResolver,
    IResolutionReceiver,
    IStreamClientEndpoint,
)
from zope.interface import directlyProvides, implementer

from raftkv.common.dialing.host_names import PATIENCE_SECONDS, Dialing, HostNames, address_text

_names: WeakKeyDictionary[object, HostNames] = WeakKeyDictionary()  # by reactor


@implementer(IStreamClientEndpoint)
class HostEndpoint:
    """An endpoint for a host name or an IP address. A failed lookup is an :exc:`OSError`.

    :param timeout_seconds: for each address.
    :param lookup_seconds: see :meth:`Dialing.look_up`.
    :ivar dialing: the latest attempt.
    """

    def __init__(
        self, reactor: Any, host: str, port: int, timeout_seconds: float, lookup_seconds: float = PATIENCE_SECONDS
    ) -> None:
        self._reactor = reactor
        self._timeout_seconds = timeout_seconds
        self._lookup_seconds = lookup_seconds
        names = _names.setdefault(reactor, HostNames())
        resolver = partial(_resolve, reactor)
        self._begin = partial(Dialing, host, port, names=names, resolver=resolver, now=reactor.seconds)
        self.dialing = self._begin()

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        """Begin a new attempt."""
        dialing = self.dialing = self._begin()
        if not dialing.is_name:
            return self._endpoint([dialing.take()]).connect(protocolFactory)
        return Deferred.fromCoroutine(self.connect_next(dialing, protocolFactory))

    async def prepare(self, limit_seconds: float) -> None:
        """Wait for the first lookup of the name here, instead of within :meth:`connect` and its caller's time limit."""
        self._lookup_seconds = PATIENCE_SECONDS
        if self.dialing.is_new_name:
            await self._look_up(self.dialing, limit_seconds)

    async def _look_up(self, dialing: Dialing, limit_seconds: float) -> None:
        ended: Deferred[None] = Deferred()

        def wake() -> None:
            if not ended.called:
                ended.callback(None)

        with dialing.look_up(wake, limit_seconds) as seconds:
            if seconds:
                timer = None if seconds == math.inf else self._reactor.callLater(seconds, wake)
                try:
                    await ended
                finally:
                    if timer is not None and timer.active():
                        timer.cancel()

    async def connect_next(self, dialing: Dialing, factory: IProtocolFactory) -> Any:
        """Return the protocol of a connection to an address that an attempt has not tried yet."""
        await self._look_up(dialing, self._lookup_seconds)
        while addresses := list(iter(dialing.take, "")):
            if (protocol := await self._race(dialing, addresses, factory)) is not None:
                return protocol
        raise dialing.error()

    async def _race(self, dialing: Dialing, addresses: list[str], factory: IProtocolFactory) -> Any:
        """Return the protocol; ``None`` if all addresses have failed, or a late lookup has brought new ones."""
        attempt: Deferred[Any] = self._endpoint(addresses).connect(factory)
        is_outdated = False

        def resolved() -> None:
            nonlocal is_outdated
            if is_outdated := bool(dialing.untried):
                attempt.cancel()

        try:
            with dialing.look_up(resolved):
                protocol = await attempt
        except CancelledError, ConnectingCancelledError:
            if not is_outdated:
                raise CancelledError from None
            return None
        except ConnectError as error:
            dialing.failed(error.with_traceback(None))
            return None
        dialing.connected(addresses[0] if len(addresses) == 1 else _text(protocol.transport.getPeer()))
        return protocol

    def _endpoint(self, addresses: Sequence[str]) -> IStreamClientEndpoint:
        port, seconds = self.dialing.port, self._timeout_seconds
        if len(addresses) > 1:
            reactor = _ResolvedReactor(self._reactor, addresses)
            return HostnameEndpoint(reactor, "resolved", port, seconds, attemptDelay=PATIENCE_SECONDS)
        # HostnameEndpoint would report a refusal only after its delay.
        kind = TCP6ClientEndpoint if ":" in addresses[0] else TCP4ClientEndpoint
        return kind(self._reactor, addresses[0], port, seconds)


def _text(address: IPv4Address | IPv6Address) -> str:
    return address_text(address.host, scope=getattr(address, "scopeID", 0))


def _resolve(reactor: Any, name: str, done: Callable[[Sequence[str], str], None]) -> None:
    try:
        name.encode("idna")
    except UnicodeError:
        done((), "it is not a valid name")
    else:
        reactor.nameResolver.resolveHostName(_Receiver(done), name)


@implementer(IResolutionReceiver)
class _Receiver:
    """Collects the result of a lookup. Twisted does not report why there is none."""

    def __init__(self, done: Callable[[Sequence[str], str], None]) -> None:
        self._done = done
        self._addresses: list[str] = []

    def resolutionBegan(self, resolutionInProgress: IHostResolution) -> None:
        """A lookup is never cancelled."""

    def addressResolved(self, address: Any) -> None:
        self._addresses.append(_text(address))

    def resolutionComplete(self) -> None:
        self._done(self._addresses, "")


class _ResolvedReactor:
    """Stands for the reactor and its resolver in a ``HostnameEndpoint``, which takes no list of addresses."""

    def __init__(self, reactor: Any, addresses: Sequence[str]) -> None:
        self._reactor = reactor
        self._addresses = addresses
        directlyProvides(self, IReactorPluggableNameResolver)

    def __getattr__(self, name: str) -> Any:
        return self if name == "nameResolver" else getattr(self._reactor, name)

    def resolveHostName(self, receiver: IResolutionReceiver, name: str, portNumber: int) -> None:
        for address in self._addresses:
            receiver.addressResolved((IPv6Address if ":" in address else IPv4Address)("TCP", address, portNumber))
        receiver.resolutionComplete()
