"""Builds what clients reach on a node: the authorizer, the HTTP API with etcd's API, and the RPC port.

It opens no socket. A process, ``MemoryStore``, the simulator, tests and benchmarks differ only in the
:class:`PortEnvironment` that they pass, and in how connections arrive.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random, SystemRandom

from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred, execute, fail
from twisted.internet.interfaces import IListeningPort, IProtocolFactory, IReactorTime, IStreamServerEndpoint
from zope.interface import implementer

from raftkv.access.access_journal import Append, append_to_file
from raftkv.access.authorizer import Authorizer
from raftkv.access.passwords import RunBlocking
from raftkv.config import NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.errors import ConfigurationError
from raftkv.etcd.etcd_api import EtcdApi
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_calls import node_calls
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings, frame_limits
from raftkv.protocols.rpc_port.rpc_service import RpcService
from raftkv.server.limit_alarms import Usage
from raftkv.server.replica import Replica
from raftkv.server.startup_log import logged_reload
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.transport.descriptors import ConnectionQuota
from raftkv.web import Api, ApiSite
from raftkv.web.host_check import HostCheck


@implementer(IStreamServerEndpoint)
class _NoEndpoint:
    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        return fail(ConfigurationError("rpcAddr: the environment of this node has no endpoint for the RPC port"))


@dataclass(frozen=True, slots=True, kw_only=True)
class PortEnvironment:
    """The external dependencies of the client ports.

    :ivar clock: the reactor, or a test's clock.
    :ivar wall_seconds: returns Unix time.
    :ivar random: for the secrets of tokens and for lease ids; only tests and simulations pass a seeded one.
    :ivar run_blocking: calls a function in a thread; by default it blocks the caller.
    :ivar append: appends to the audit file; by default it blocks the caller.
    :ivar rpc_endpoint: where the RPC port listens when it is started.
    :ivar quota: of the connections to all ports.
    :ivar machine_name: the host name of the machine, by which clients may reach the node.
    :ivar collectors: additional metrics, such as those of the process.
    """

    clock: IReactorTime
    wall_seconds: Callable[[], float]
    random: Random = field(default_factory=SystemRandom)
    run_blocking: RunBlocking = execute
    append: Append = append_to_file
    rpc_endpoint: IStreamServerEndpoint = field(default_factory=_NoEndpoint)
    quota: ConnectionQuota = field(default_factory=ConnectionQuota)
    machine_name: str = ""
    collectors: tuple[Collector, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientPorts:
    """The client ports of one node; none of its services is started.

    :ivar authorizer: a service, whose timer ends expired tokens and writes the audit file.
    :ivar site: creates connections for HTTP and gRPC; :class:`~raftkv.web.HttpService` listens with it.
    :ivar rpc: a service that listens. Without an endpoint, its ``build_connection`` serves connections in memory.
    """

    authorizer: Authorizer
    api: Api
    site: ApiSite
    rpc: RpcService


def client_ports(
    node: Replica | UnavailableNode, config: NodeConfig | LiveConfig, environment: PortEnvironment
) -> ClientPorts:
    """Build the ports of a node. With a :class:`LiveConfig`, they follow its reloads."""
    live = config if isinstance(config, LiveConfig) else LiveConfig(config)
    config, clock = live.current, environment.clock
    authorizer = Authorizer(
        node,
        node,
        clock=clock,
        wall_seconds=environment.wall_seconds,
        config=config,
        run_blocking=environment.run_blocking,
        random_bytes=environment.random.randbytes,
        append=environment.append,
    )
    etcd = EtcdApi(
        authorizer=authorizer,
        node=node,
        backups=node.backups,
        limits=config.limits,
        account=node.account,
        clock=clock,
        random=environment.random,
        version=config.etcd_version,
        guessed_http_addr=config.guessed_http_addr,
    )
    etcd.memory.has_values_in_memory = config.engine == "memory"
    hosts = HostCheck(config, authorizer, environment.machine_name)
    api = Api(
        authorizer=authorizer,
        node=node,
        limits=config.limits,
        account=node.account,
        access_log=config.http_access_log,
        clock=clock,
        wall_seconds=environment.wall_seconds,
        collectors=environment.collectors,
        backups=node.backups,
        etcd=etcd if config.etcd_api else None,
        hosts=hosts,
        guessed_http_addr=config.guessed_http_addr,
        reload=lambda: logged_reload(live),
    )
    site = ApiSite(reactor=clock, api=api, quota=environment.quota)
    rpc = RpcService(
        identity=node.identity,
        endpoint=environment.rpc_endpoint,
        clock=clock,
        authorizer=authorizer,
        calls={**node_calls(node), **node.calls()},
        settings=rpc_settings(live),
        account=node.account,
        quota=environment.quota,
    )
    if isinstance(node, Replica):
        node.follow_limits(partial(_connection_usages, site, rpc, environment.quota))
        node.follow_access(authorizer.missing_login)
    live.subscribe(authorizer.configure)
    live.subscribe(hosts.configure)
    live.subscribe(lambda _: rpc.limits_changed())
    return ClientPorts(authorizer=authorizer, api=api, site=site, rpc=rpc)


def _connection_usages(site: ApiSite, rpc: RpcService, quota: ConnectionQuota) -> list[Usage]:
    http_count, rpc_count, files = site.count_busy(), rpc.client_count(), "the limit of open files"
    count, what = max((http_count, "busy HTTP connections"), (rpc_count, "RPC connections"))
    return [
        Usage("connections", what, count, site.api.limits.max_connections, "limits.maxConnections"),
        Usage("connections", what, count, quota.port_limit, files),
        Usage("connections", "connections", http_count + rpc_count, quota.client_limit, files),
    ]


def rpc_settings(live: LiveConfig) -> RpcSettings:
    """Return the settings of the RPC port, which follow the reloads of the limits."""
    limits = live.current.limits
    frames = frame_limits(max_transaction_operations=limits.max_transaction_operations)
    # The unpackers of open connections keep their limit, and a longer array would close these.
    live.require_restart("limits.maxTransactionOperations", lambda count: count > frames.max_array_length)
    return RpcSettings(
        limits=limits,
        frames=live.derive(lambda limits: replace(frames, hello_seconds=limits.header_timeout_seconds)),
        rules=CommandRules(limits),
    )
