"""The transport and the forwarder of a node without a network. A member that is added to its cluster never answers."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from zope.interface import implementer

from raftkv.errors import NoLeader, RaftKVError
from raftkv.interfaces import Command, Identity, IForwarder, IPeerReceiver, IPeerTransport, Position, Result
from raftkv.kvstore.callers import CallerRuns
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Message


@implementer(IPeerTransport)
class NoTransport:
    """Discards all messages."""

    def start(self, receiver: IPeerReceiver) -> None:
        pass

    def send(self, messages: Sequence[Message]) -> None:
        pass

    def set_members(self, configuration: Configuration) -> None:
        pass

    def leave(self) -> None:
        pass

    def send_snapshot(self, peer: str) -> None:
        pass

    def known_peers(self) -> Mapping[str, Identity]:
        return {}

    def suggest(self, addresses: Mapping[str, str]) -> None:
        pass

    def trust(self, later: Callable[[], Mapping[str, Member]]) -> None:
        pass

    def problems(self) -> Mapping[str, str]:
        return {}

    def connected_peers(self) -> frozenset[str]:
        return frozenset()


@implementer(IForwarder)
class NoForwarder:
    """Fails each request in a later turn, as if its connection had been refused."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock

    def write(
        self,
        rpc_addr: str,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        callers: CallerRuns = (),
        term: int = 0,
    ) -> None:
        self._clock.callLater(0, done, NoLeader())

    def on_position(self, listener: Callable[[Position], None]) -> None:
        pass

    def call(self, rpc_addr: str, name: str, arguments: Mapping[str, Any]) -> Deferred[Any]:
        refused: Deferred[Any] = Deferred()
        self._clock.callLater(0, refused.errback, NoLeader())
        return refused

    def prepare(self, rpc_addr: str) -> None:
        pass

    def suspect(self, rpc_addr: str) -> None:
        pass

    def problem(self, rpc_addr: str) -> str:
        return ""

    def stop(self) -> Deferred[None]:
        return succeed(None)
