"""Creates the services that ``discovery.source`` adds to a node."""

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from raftkv.common.discovery import open_source
from raftkv.common.discovery.source_model import NodeEntry, NodeRegistry, SourceAccess, SourceFailed, SourceName
from raftkv.common.tls import ClientTls
from raftkv.config import Address, NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.errors import ConfigurationError
from raftkv.interfaces import Identity, IPeerTransport
from raftkv.membership.discovery_services import MemberSearch, NodeFinder, SourceRegistration, Surveyed
from raftkv.server.peer_network import PeerNetwork


def _access_of(config: NodeConfig, name: SourceName) -> SourceAccess:
    """Return the files for the source, whose paths are absolute.

    :raises ConfigurationError: one of them cannot be used.
    """
    from raftkv.common.discovery.source_requests import read_credentials  # with httptools; few nodes need it

    try:
        read_credentials(config.discovery_token_file, name.kind)
    except SourceFailed as error:
        raise ConfigurationError(f"discovery.tokenFile: {error}") from None
    ca, cert, key = config.discovery_ca_file, config.discovery_cert_file, config.discovery_key_file
    try:
        ClientTls(ca=ca or None, cert=cert or None, key=key or None)
    except ValueError as error:
        argument, _, reason = str(error).partition(": ")
        raise ConfigurationError(f"discovery.{argument}File: {reason}") from None
    if config.tls_dir:
        ca = ca or os.path.join(config.tls_dir, "ca.crt")
        if not cert:
            cert, key = (os.path.join(config.tls_dir, each) for each in ("tls.crt", "tls.key"))
            key = key if os.path.exists(key) else ""
    return SourceAccess(
        token_file=config.discovery_token_file,
        ca_file=ca,
        cert_file=cert,
        key_file=key,
        is_cert_on_demand=not config.discovery_cert_file,
    )


class NodeDiscovery:
    """The source of a node.

    :param run_blocking: calls a function in a thread.
    :raises ConfigurationError: the token file cannot be used.
    """

    def __init__(
        self,
        live: LiveConfig,
        network: PeerNetwork,
        *,
        run_blocking: Callable[[Callable[[], Any]], Deferred[Any]],
        clock: IReactorTime,
    ) -> None:
        config = self._config = live.current
        name = SourceName.parse(config.discovery_source)
        access = _access_of(config, name)
        self._open = partial(open_source, name, access)  # one for each service, since they use different threads
        self._live = live
        self._network = network
        self._run_blocking = run_blocking
        self._clock = clock

    def make_finder(self, identity: Identity) -> NodeFinder:
        """Return the finder of other nodes. Its probes have no cluster id, so that nodes of any cluster respond."""
        own_port = Address.parse(identity.raft_addr).port
        return NodeFinder(
            self._config.discovery_source,
            look_up=partial(self._run_blocking, partial(self._open().addresses, "raft", own_port)),
            ask=partial(self._network.ask, replace(identity, cluster_id=""), None),
            clock=self._clock,
        )

    def make_search(self, identity: Identity, transport: IPeerTransport, surveyed: Surveyed | None) -> MemberSearch:
        """Return the service that looks for members that moved."""
        finder = self.make_finder(identity)
        return MemberSearch(
            cluster_id=identity.cluster_id, transport=transport, finder=finder, clock=self._clock, surveyed=surveyed
        )

    def make_registrations(self) -> list[SourceRegistration]:
        """Return the service that registers the node, if there is one."""
        source = self._open()
        if not self._config.discovery_announce or not isinstance(source, NodeRegistry):
            return []
        return [SourceRegistration(source, entry=self._entry, run_blocking=self._run_blocking, clock=self._clock)]

    def _entry(self) -> NodeEntry:
        config = self._live.current
        raft, rpc, http = config.raft_advertised_addr, config.rpc_advertised_addr, config.http_advertised_addr
        return NodeEntry(
            node_id=config.node_id,
            addresses={"raft": raft, "rpc": rpc, "http": http},
            has_tls=config.has_tls,
            requires_client_cert=config.tls_requires_client_cert,
        )
