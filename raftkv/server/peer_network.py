"""Connections of a node to the other members and to the leader."""

import math
import random
import secrets
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IStreamClientEndpoint, IStreamServerEndpoint
from twisted.logger import Logger

from raftkv.common.dialing.host_endpoint import HostEndpoint
from raftkv.config import Address, NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.interfaces import Identity, Standing
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.address_check import AddressCheck, AdvertisedAddress
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.handshake import Purpose, client_identity
from raftkv.protocols.raft_port.peer_links import PeerSettings
from raftkv.protocols.raft_port.peer_service import PeerService
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotSink, ISnapshotSource, TransferSettings
from raftkv.protocols.raft_port.state_probe import ANSWER_SECONDS, probe_state
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.protocols.rpc_port.rpc_messages import NODE_LIMITS, RPC_LIMITS
from raftkv.server.startup_log import listeners
from raftkv.transport.dialing import DialingReactor

_log = Logger()
_DIAL_SECONDS = 1.0  # at least; a new attempt comes sooner than the kernel would repeat a lost SYN
_SILENT_ELECTION_TIMEOUTS = 3
_FIRST_LOOKUP_SECONDS = 15.0  # by which one name may delay a round of probes; enough for two silent name servers


class PeerNetwork:
    """Creates the connections of a node to the other members and to the leader.

    :param endpoint: the Raft port.
    :param max_connections: of other members to the Raft port.
    :param secure: adds TLS to the endpoint of a member, if the node uses TLS.
    """

    def __init__(
        self,
        live: LiveConfig,
        reactor: Any,
        endpoint: IStreamServerEndpoint,
        *,
        max_connections: int,
        secure: Callable[[IStreamClientEndpoint], IStreamClientEndpoint],
    ) -> None:
        config = live.current
        self._secure = secure
        self._limits = config.limits
        self._dial_seconds = max(_DIAL_SECONDS, config.election_timeout_seconds)
        silence = _SILENT_ELECTION_TIMEOUTS * config.election_timeout_seconds
        self._settings = PeerSettings(
            limits=live.derive(
                lambda limits: FrameLimits(hello_seconds=limits.header_timeout_seconds, silence_seconds=silence)
            ),
            transfer=TransferSettings(bytes_per_second=config.snapshot_rate_bytes),
            max_connections=max_connections,
        )
        self._reactor = reactor
        self._dialing_reactor = DialingReactor(reactor)
        self._endpoint = endpoint
        self._probe_warnings = RateLimitedLog(_log, reactor.seconds)
        self._forwarder: RpcForwarder | None = None
        live.subscribe(self._reloaded)

    def make_transport(
        self, identity: Identity, source: ISnapshotSource, sink: ISnapshotSink, current_term: Callable[[], int]
    ) -> PeerService:
        """Return the transport for messages of Raft."""
        return PeerService(
            identity=identity,
            endpoint=self._endpoint,
            connect=self._connect,
            clock=self._reactor,
            random=random.Random(secrets.randbits(64)),
            settings=self._settings,
            source=source,
            sink=sink,
            current_term=current_term,
            forget=self._forget,
        )

    def make_forwarder(self, identity: Identity) -> RpcForwarder:
        """Return the client that forwards writes to the leader."""
        self._forwarder = RpcForwarder(
            identity=identity,
            connect=self._connect,
            clock=self._reactor,
            request_timeout_seconds=self._limits.request_timeout_seconds,
            limits=replace(NODE_LIMITS, silence_seconds=self.frame_limits.silence_seconds),
        )
        return self._forwarder

    def make_client(self) -> RpcForwarder:
        """Return a client for a cluster that this node is not a member of."""
        return RpcForwarder(
            identity=client_identity(),
            purpose=Purpose.CLIENT,
            connect=self._connect,
            clock=self._reactor,
            request_timeout_seconds=self._limits.request_timeout_seconds,
            limits=RPC_LIMITS,
        )

    def make_self_check(self, config: NodeConfig) -> AddressCheck:
        """Return the service that checks the advertised addresses."""
        bound = listeners(config)
        advertised = {
            "raft.advertisedAddr": ("raft.bindAddr", config.raft_advertised_addr),
            "rpcAdvertisedAddr": ("rpcAddr", config.rpc_advertised_addr),
            "httpAdvertisedAddr": ("httpAddr", config.http_advertised_addr),
        }
        return AddressCheck(
            advertised=[
                AdvertisedAddress(setting=setting, address=address, listener=f"{bound[listener]} ({listener})")
                for setting, (listener, address) in advertised.items()
            ],
            connect=self._connect_socket,  # sends nothing
            clock=self._reactor,
        )

    @property
    def frame_limits(self) -> FrameLimits:
        """The limits of connections to the Raft port."""
        return self._settings.limits

    def ask(self, identity: Identity, peer: str | None, address: str) -> Deferred[Standing]:
        """Ask a node whether it has data; ``peer`` is ``None`` if any node may respond."""
        plain = self._connect_socket(address)
        prepared = succeed(None)
        if isinstance(plain, HostEndpoint):
            prepared = Deferred.fromCoroutine(plain.prepare(_FIRST_LOOKUP_SECONDS))
        return prepared.addCallback(
            lambda _: probe_state(
                self._secure(plain),
                peer=peer,
                identity=identity,
                clock=self._reactor,
                limits=self.frame_limits,
                warnings=self._probe_warnings,
                timeout_seconds=ANSWER_SECONDS * self._dial_seconds / _DIAL_SECONDS,
            )
        )

    def stop_forwarding(self) -> Deferred[None]:
        """Close the connections to leaders."""
        return succeed(None) if self._forwarder is None else self._forwarder.stop()

    def _reloaded(self, config: NodeConfig) -> None:
        if self._forwarder is not None:
            self._forwarder.set_request_timeout(config.limits.request_timeout_seconds)

    def _connect(self, address: str) -> IStreamClientEndpoint:
        return self._secure(self._connect_socket(address))

    def _connect_socket(self, address: str) -> IStreamClientEndpoint:
        target = Address.parse(address)
        return HostEndpoint(self._dialing_reactor, target.host, target.port, self._dial_seconds, math.inf)

    def _forget(self, address: str) -> bool:
        plain = self._connect_socket(address)
        return isinstance(plain, HostEndpoint) and plain.dialing.forget()
