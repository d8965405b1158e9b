"""Lets a node without data join a running cluster.

It asks one address after the other until a leader has committed it as a member, and passes on the response. The caller
writes it to disk and starts the node.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger, LogLevel

from raftkv.config import NodeConfig
from raftkv.errors import LOST_MAJORITY_ADVICE, TO_DO, BadRequest, Conflict, NotFound, RaftKVError
from raftkv.interfaces import IForwarder, Joined
from raftkv.raft.configuration import Configuration

_FIRST_WAIT_SECONDS = 0.25
_LONGEST_WAIT_SECONDS = 4.0
_ASKING = "asking to join the cluster"
_ADVICE = (
    f"if this lasts, check the address, and start a majority of the members; {LOST_MAJORITY_ADVICE}. "
    "For a new cluster, give all nodes the same raft.peers"
)


class JoinRefused(Exception):
    """The cluster rejects this node permanently; the message says why."""


def join_request(config: NodeConfig, incarnation: str, *, encrypts: bool) -> dict[str, Any]:
    """Return the request of a node that wants to join.

    :param encrypts: whether it has an active key for its files.
    """
    return {
        "id": config.node_id,
        "incarnation": incarnation,
        "raft_addr": config.raft_advertised_addr,
        "rpc_addr": config.rpc_advertised_addr,
        "http_addr": config.http_advertised_addr,
        "encrypts": encrypts,
    }


def joined_from(answer: Any, incarnation: str) -> Joined:
    """Return the content of a response to :func:`join_request`.

    :raises ValueError: the response is malformed.
    """
    if not isinstance(answer, Mapping) or not isinstance(answer.get("cluster_id"), str) or not answer["cluster_id"]:
        raise ValueError("the response has no cluster_id")
    try:
        configuration = Configuration.decode(str(answer["configuration"]).encode())
        index = int(answer["configuration_index"])
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"the response has no valid configuration: {error!r}") from error
    return Joined(
        incarnation=incarnation,
        cluster_id=answer["cluster_id"],
        configuration=configuration,
        configuration_index=index,
    )


class Joining(Service):
    """Sends join requests until one is accepted.

    :param request: see :func:`join_request`.
    :param addresses: returns the known RPC addresses of the cluster.
    :param joined: called once, with the response.
    :param refused: called once instead, with the permanent error.
    :ivar reason: the reason for waiting, as a text for operators.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        request: Mapping[str, Any],
        addresses: Callable[[], Sequence[str]],
        forwarder: IForwarder,
        clock: IReactorTime,
        joined: Callable[[Joined], None],
        refused: Callable[[Exception], None],
    ) -> None:
        self.reason = f"asking {', '.join(addresses())} to join the cluster"
        self._has_advised = False
        self._request = request
        self._addresses = addresses
        self._forwarder = forwarder
        self._clock = clock
        self._joined = joined
        self._refused = refused
        self._asking: Deferred[Joined] | None = None

    def startService(self) -> None:
        super().startService()
        self._asking = ensureDeferred(self._ask())
        self._asking.addCallback(self._joined).addErrback(self._ended)

    def stopService(self) -> Deferred[None]:
        super().stopService()
        if self._asking is not None:
            self._asking.cancel()
        return succeed(None)

    def _ended(self, failure: Any) -> None:
        if not failure.check(CancelledError):
            self._refused(failure.value)

    async def _ask(self) -> Joined:
        wait_seconds = _FIRST_WAIT_SECONDS
        node_id = self._request["id"]
        self._log.info(
            "{node_id} asks to join the cluster at {address}", node_id=node_id, address=", ".join(self._addresses())
        )
        while True:
            for address in self._addresses():
                joined = await self._ask_one(address)
                if joined is not None:
                    self._log.info(
                        "{node_id} is a member of cluster {cluster_id}", node_id=node_id, cluster_id=joined.cluster_id
                    )
                    return joined
            await deferLater(self._clock, wait_seconds)
            wait_seconds = min(2 * wait_seconds, _LONGEST_WAIT_SECONDS)

    async def _ask_one(self, address: str) -> Joined | None:
        try:
            answer = await self._forwarder.call(address, "join", self._request)
            return joined_from(answer, self._request["incarnation"])
        except (BadRequest, Conflict, NotFound) as error:
            raise JoinRefused(f"{self._request['id']} cannot join: {address} refused: {error}") from None
        except (RaftKVError, ValueError) as error:
            # Nodes that name only each other would quote each other's reasons without an end.
            why = str(error).partition(f": {_ASKING}")[0].partition(TO_DO)[0]
            self.reason = f"{_ASKING}: {address}: {why}{TO_DO}{_ADVICE}"
            self._log.emit(
                LogLevel.info if self._has_advised else LogLevel.warn,
                "{node_id} cannot join yet, and will try again: {address}: {reason}",
                node_id=self._request["id"],
                address=address,
                reason=why if self._has_advised else f"{why}{TO_DO}{_ADVICE}",
            )
            self._has_advised = True
            return None
