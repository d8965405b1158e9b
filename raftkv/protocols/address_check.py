"""Checks after the start that the advertised addresses of a node can be reached."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.protocols.connecting import connection_problem

_ATTEMPTS: Final = 3  # since a node that joins a cluster closes its ports for a moment
_PAUSE_SECONDS: Final = 2.0


@dataclass(frozen=True, slots=True, kw_only=True)
class AdvertisedAddress:
    """One advertised address.

    :ivar setting: name of its setting.
    :ivar address: the address, as ``host:port``.
    :ivar listener: the address where the node listens, with the name of that setting.
    """

    setting: str
    address: str
    listener: str


class _HangUp(Protocol):
    """Closes each connection immediately."""

    def connectionMade(self) -> None:
        """Close; called by Twisted."""
        if self.transport is not None:
            self.transport.loseConnection()


class AddressCheck(Service):
    """Connects once to each advertised address, and logs a warning for each that cannot be reached.

    :param connect: makes an endpoint for a ``host:port``.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        advertised: Sequence[AdvertisedAddress],
        connect: Callable[[str], IStreamClientEndpoint],
        clock: IReactorTime,
    ) -> None:
        self._advertised = advertised
        self._connect = connect
        self._clock = clock
        self._factory = Factory.forProtocol(_HangUp)
        self._factory.noisy = False
        self._checks: list[Deferred[None]] = []

    def startService(self) -> None:
        """Start the checks."""
        super().startService()
        self._checks = [ensureDeferred(self._check(each)).addErrback(_cancelled) for each in self._advertised]

    def stopService(self) -> None:
        """Cancel the checks."""
        super().stopService()
        for check in self._checks:
            check.cancel()

    async def _check(self, advertised: AdvertisedAddress) -> None:
        problem = ""
        for _ in range(_ATTEMPTS):
            await deferLater(self._clock, _PAUSE_SECONDS)
            try:
                await self._connect(advertised.address).connect(self._factory)
            except CancelledError:
                raise
            except Exception as error:  # any failure means that other machines cannot connect either
                problem = connection_problem(Failure(error))
            else:
                return
        self._log.warn(
            "{setting}: this node cannot connect to its advertised address {address} ({reason}); it listens on {what}",
            setting=advertised.setting,
            address=advertised.address,
            reason=problem,
            what=advertised.listener,
        )


def _cancelled(failure: Failure) -> None:
    failure.trap(CancelledError)
