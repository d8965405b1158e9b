"""Creates and connects all services of a node, with the real reactor, disk, threads and sockets.

Whatever can prevent a start (configuration, data directory, ports) is detected here, while the process still has a
terminal. After that, it may fork and start the services in the child.
"""

import random
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from prometheus_client import ProcessCollector
from twisted.application.service import IService
from twisted.internet.defer import Deferred, execute
from twisted.internet.threads import blockingCallFromThread, deferToThreadPool
from twisted.logger import Logger

from raftkv.access.access_journal import append_to_file
from raftkv.access.authorizer import Authorizer
from raftkv.config import NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.daemon.garbage_collector import GarbageCollector
from raftkv.daemon.listening_ports import BoundEndpoint
from raftkv.daemon.lock_files import DirectoryLock, PidFile
from raftkv.daemon.log_output import process_writer
from raftkv.daemon.machine_figures import MachineFigures
from raftkv.daemon.node_process import (
    Supervisor,
    steady_seconds,
)
from raftkv.daemon.process_memory import ProcessMemory
from raftkv.daemon.service_user import FileOwner, make_data_directory, refuse_foreign_files, starting_user
from raftkv.daemon.systemd_notifier import SystemdNotifier
from raftkv.daemon.workers.worker_pool import HttpWorkerPool, WorkerEndpoint
from raftkv.engine.engine_directory import check_host, load_engine
from raftkv.errors import ConfigurationError, CorruptData, DamagedLog
from raftkv.interfaces import Identity, INode, IPeerTransport
from raftkv.membership.discovery_services import Surveyed
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.persistence.data_directory import (
    BOUNDS_FILE,
    COMMIT_FOLDER,
    ENGINE_FOLDER,
    FENCED_FILE,
    HISTORY_FILE,
    JOINED_FILE,
    JOINING_FILE,
    META_FILE,
    NEW_FILE,
    REMOVED_FILE,
    SNAPSHOT_FOLDER,
    refuse_removed,
)
from raftkv.persistence.disk import LOCK_FILE, LocalDisk
from raftkv.persistence.disk_reserve import RESERVE_FILE
from raftkv.persistence.hard_state import HARD_STATE_FILE
from raftkv.persistence.key_file import MasterKeys, load_keys
from raftkv.persistence.key_file_watch import KeyFileWatch
from raftkv.persistence.node_keyring import NodeKeyring
from raftkv.persistence.segmented_log import LOG_FOLDER, LogSettings
from raftkv.persistence.worker import SyncLatency, ThreadWorker
from raftkv.protocols.raft_port.state_probe import EmptyNodePort
from raftkv.server.background_work import ProgressLog
from raftkv.server.bootstrap import Bootstrap, OrderedServices, SearchEnvironment, StopStep, add_parts
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment, NewestSnapshot
from raftkv.server.log_repair_service import assemble_repair
from raftkv.server.node import assemble
from raftkv.server.node_discovery import NodeDiscovery
from raftkv.server.node_identity import has_begun, identity_of_new_node
from raftkv.server.peer_network import PeerNetwork
from raftkv.server.replica import Replica
from raftkv.server.snapshots.engine_jobs import EngineEnvironment
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.server.startup_log import (
    listeners,
    log_configuration,
    log_reloadable_settings,
    logged_reload,
)
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.transport.control_socket import ControlSocket
from raftkv.transport.descriptors import ConnectionQuota, descriptors_for, peer_connections, raise_limit
from raftkv.transport.node_tls import NodeTls
from raftkv.transport.tls_endpoints import MemberDialer, TlsListener
from raftkv.web import HttpService
from raftkv.web.prometheus_metrics import CounterMetric, DurationMetric

_log = Logger()
_ENGINE_FILES: Final = 2048
#: Files and folders of the node in its data directory.
_DATA_FILES: Final = (
    *(LOCK_FILE, META_FILE, JOINED_FILE, NEW_FILE, REMOVED_FILE, FENCED_FILE, HARD_STATE_FILE, RESERVE_FILE),
    *(JOINING_FILE, BOUNDS_FILE, HISTORY_FILE, LOG_FOLDER, SNAPSHOT_FOLDER, COMMIT_FOLDER, ENGINE_FOLDER),
)


def compose(live: LiveConfig, reactor: Any, *, pidfile: str | None = None, memory_shared_by: int = 1) -> IService:
    """Create all services of a process that only runs a node.

    :param memory_shared_by: number of nodes that share the system's memory limit.
    :raises raftkv.errors.ConfigurationError: see :func:`compose_node`, like the next one.
    :raises raftkv.errors.StorageError: the data cannot be read or trusted.
    """
    config = live.current
    supervisor = Supervisor(reactor=reactor, node_id=config.node_id, reload=partial(logged_reload, live))
    notifier, collector = SystemdNotifier(reactor), GarbageCollector(reactor)

    def process_services() -> list[Any]:
        pid_files = [PidFile(pidfile)] if pidfile else []
        return [supervisor, FileOwner(config.data_dir, _DATA_FILES), collector, notifier, *pid_files]

    def node_changed(node: INode) -> None:
        notifier.node = node
        notifier.is_loading = lambda: isinstance(node, Replica) and node.state_machine.is_restoring
        collector.is_urgent = lambda: isinstance(node, Replica) and node.state().is_applying
        if not collector.running and isinstance(node, Replica):
            collector.is_loading = lambda: node.state_machine.is_restoring

    services = OrderedServices()
    compose_node(
        services,
        live,
        reactor,
        supervisor.fatal,
        open_files=lambda: raise_limit(descriptors_for(config.limits.max_connections) + _engine_files(config)),
        memory=ProcessMemory(shared_by=memory_shared_by),
        process_services=process_services,
        node_changed=node_changed,
    )
    return services


def compose_node(
    services: OrderedServices,
    live: LiveConfig,
    reactor: Any,
    fatal: Callable[[BaseException], None],
    *,
    open_files: Callable[[], int],
    memory: ProcessMemory,
    process_services: Callable[[], Iterable[Any]] = list,
    node_changed: Callable[[INode], object] = lambda node: None,
    make_disk: Callable[[str], LocalDisk] = LocalDisk,
    wall_seconds: Callable[[], float] = time.time,
) -> None:
    """Create all services of a node. They start in the order in which they are added, and stop in reverse.

    A node without data first looks for its cluster; the services of the node follow when it has found one.

    :param services: where they are added.
    :param fatal: called in the reactor thread with an error after which all of them must stop.
    :param open_files: returns how many file descriptors the process may have open.
    :param memory: measures the process.
    :param process_services: creates services that start before those of the node, after its ports are bound.
    :param node_changed: called with the node, and again when it has found its cluster or repaired its log.
    :param make_disk: creates the data directory from its path.
    :raises raftkv.errors.ConfigurationError: the data directory or a port cannot be used with this configuration.
    :raises raftkv.errors.StorageError: the data cannot be read or trusted.
    """
    config = live.current
    _require_tls(config)
    # A new node would use its engine only after it has found its cluster, and accepted writes.
    engine = None if config.engine == "memory" else load_engine(config.engine, config.data_dir)
    make_data_directory(config.data_dir)
    refuse_foreign_files(config.data_dir, _DATA_FILES)
    disk = make_disk(config.data_dir)
    endpoints: list[BoundEndpoint] = []
    try:
        disk.prepare()
        refuse_removed(disk)
        if engine is not None:
            check_host(engine)
        with starting_user():  # root can listen on port 80
            for setting, address in listeners(config).items():
                endpoints.append(BoundEndpoint(reactor=reactor, setting=setting, address=address))
        add_parts(services, [DirectoryLock(disk), *process_services()])
        _NodeServices(
            live,
            reactor,
            fatal,
            disk=disk,
            endpoints=endpoints,
            open_files=open_files,
            memory=memory,
            node_changed=node_changed,
            wall_seconds=wall_seconds,
        ).add_to(services)
    except BaseException:  # the process may continue without the node
        for endpoint in endpoints:
            endpoint.close()
        disk.release()
        raise


class _NodeServices:
    """Creates the services for each state of a node, from what lasts as long as the process: TLS, keys and sockets."""

    def __init__(
        self,
        live: LiveConfig,
        reactor: Any,
        fatal: Callable[[BaseException], None],
        *,
        disk: LocalDisk,
        endpoints: Iterable[BoundEndpoint],
        open_files: Callable[[], int],
        memory: ProcessMemory,
        node_changed: Callable[[INode], object],
        wall_seconds: Callable[[], float],
    ) -> None:
        config = self._config = live.current
        self._live, self._reactor, self._fatal, self._disk = live, reactor, fatal, disk
        self._open_files, self._memory, self._node_changed = open_files, memory, node_changed
        self._wall_seconds = wall_seconds
        tls = self._tls = NodeTls(
            config,
            clock=reactor,
            wall_seconds=wall_seconds,
            warn_seldom=RateLimitedLog(_log, reactor.seconds).warn_seldom,
        )
        live.subscribe_checked(self._prepare_tls)
        self._keyring = NodeKeyring(_master_keys(config), secrets.token_bytes)
        live.subscribe_checked(lambda config: self._keyring.prepare(_master_keys(config)))
        live.report_content("tls.dir", tls.loaded_files)
        live.report_content("encryption.keyFile", lambda: self._keyring.keys)
        self._key_file = KeyFileWatch(self._keyring, reactor)
        raft_socket, rpc_socket, self._http_socket = endpoints
        self._raft_port = TlsListener(tls, raft_socket, "raft")
        self._rpc_port = TlsListener(tls, rpc_socket, "rpc")
        self._workers = HttpWorkerPool(lambda: live.current, tls, reactor)
        self._quota = _connection_quota(live, open_files)
        self._network = PeerNetwork(
            live,
            reactor,
            self._raft_port,
            max_connections=peer_connections(open_files()),
            secure=partial(MemberDialer, tls),
        )
        self._log_writes = DurationMetric("raftkv_log_write_duration_seconds")
        self._sync_latency = SyncLatency(limit_seconds=config.quick_sync_seconds, observe=self._log_writes.observe)
        self._authorizer: Authorizer | None = None  # of the present state
        self._discovery: NodeDiscovery | None = None
        if config.discovery_source:
            self._discovery = NodeDiscovery(live, self._network, run_blocking=self._run_blocking, clock=reactor)

    def _prepare_tls(self, config: NodeConfig) -> Callable[[], None]:
        """Prepare a reload, unless it would cut the node off from its cluster."""
        _require_tls(config, self._authorizer.peers() if self._authorizer else ())
        return self._tls.prepare(config)

    def add_to(self, services: OrderedServices) -> None:
        """Add the services of the process, and those of the node's first state."""
        config, network, discovery = self._config, self._network, self._discovery
        add_parts(services, [self._tls, self._key_file, network.make_self_check(config)])
        add_parts(services, discovery.make_registrations() if discovery else ())
        add_parts(services, [self._workers] if config.http_workers else ())
        bootstrap = Bootstrap(
            config,
            services=services,
            clock=self._reactor,
            make_node=self._running,
            make_repair=self._repairing,
            fatal=self._fatal,
        )
        if config.is_alone or has_begun(self._disk):
            bootstrap.run_node()
        else:
            identity = identity_of_new_node(config, self._disk, make_id=_make_id)
            bootstrap.find_cluster(identity, self._search_environment(identity))
        log_configuration(config, port_limit=self._quota.port_limit, open_files=self._open_files())

    def _search_environment(self, identity: Identity) -> SearchEnvironment:
        network = self._network
        port = partial(
            EmptyNodePort, identity=identity, endpoint=self._raft_port, clock=self._reactor, limits=network.frame_limits
        )
        return SearchEnvironment(
            disk=self._disk,
            encrypts=self._keyring.encrypts,
            client_ports=self._client_ports,
            raft_port=lambda report: [port(report=report)],
            ask=partial(network.ask, identity),
            make_client=network.make_client,
            make_finder=partial(self._discovery.make_finder, identity) if self._discovery else None,
        )

    def _repairing(self, damage: DamagedLog, repaired: Callable[[], None]) -> list[Any]:
        repair = assemble_repair(self._config, self._environment(), damage, repaired=repaired)
        return [*self._peer_services(repair.identity, repair.transport), repair, *self._client_ports(repair.waiting)]

    def _running(self) -> list[Any]:
        node = assemble(self._config, self._environment())
        members = node.driver.node.configuration.members
        _require_tls(
            self._live.current, [each.raft_addr for name, each in members.items() if name != node.identity.node_id]
        )
        node.driver.node.set_leader_priority(self._live.current.leader_priority)  # it may have been reloaded already
        self._live.subscribe(lambda config: node.driver.node.set_leader_priority(config.leader_priority))
        return [
            *self._peer_services(node.identity, node.transport, node.replacement.surveyed),
            node,
            *self._client_ports(node),
            StopStep(node.hand_over),
        ]

    def _peer_services(
        self, identity: Identity, transport: IPeerTransport, surveyed: Surveyed | None = None
    ) -> list[Any]:
        searches = [self._discovery.make_search(identity, transport, surveyed)] if self._discovery else []
        return [transport, *searches, StopStep(self._network.stop_forwarding)]

    def _client_ports(self, node: Replica | UnavailableNode) -> list[Any]:
        self._node_changed(node)
        dropped_lines = CounterMetric("raftkv_dropped_log_lines_total", lambda: process_writer.dropped)
        environment = PortEnvironment(
            clock=self._reactor,
            wall_seconds=self._wall_seconds,
            run_blocking=self._run_blocking,
            append=self._append_to_audit_file,
            rpc_endpoint=self._rpc_port,
            quota=self._quota,
            machine_name=socket.gethostname(),
            collectors=(ProcessCollector(registry=None), self._log_writes, self._workers, dropped_lines),
        )
        ports = client_ports(node, self._live, environment)
        self._authorizer = ports.authorizer
        site, bound, control = ports.site, self._http_socket, self._config.control_socket_path
        http_port = WorkerEndpoint(self._workers, bound, site) if self._config.http_workers else bound
        return [
            ports.authorizer,
            ports.rpc,
            HttpService(endpoint=TlsListener(self._tls, http_port, "http"), site=site),
            *([ControlSocket(control, site=site, reactor=self._reactor)] if control else []),
        ]

    def _environment(self) -> Environment:
        config, reactor = self._config, self._reactor
        return Environment(
            clock=reactor,
            random=random.Random(secrets.randbits(64)),
            steady_seconds=steady_seconds,
            wall_seconds=self._wall_seconds,
            disk=self._disk,
            log_worker=ThreadWorker(reactor, "raftkv-log", latency=self._sync_latency),
            log_reader=ThreadWorker(reactor, "raftkv-log-reader"),
            snapshot_worker=ThreadWorker(reactor, "raftkv-snapshot"),
            engine=lambda name: _engine(name, config, reactor, self._open_files()),
            transport=self._network.make_transport,
            forwarder=self._network.make_forwarder,
            make_id=_make_id,
            fatal=self._fatal,
            progress=ProgressLog("read {percent} % of the log, {count} of {total} bytes", seconds=reactor.seconds),
            log_settings=LogSettings.sized(config.log_segment_bytes),
            unreadable=_log_unreadable_snapshot,
            check_snapshots=_in_thread,
            cpu_seconds=time.process_time,
            machine=MachineFigures(
                config.data_dir,
                max_open_files=self._open_files,
                log_write_seconds=lambda: self._sync_latency.recent_seconds,
            ),
            memory=self._memory,
            tls_status=self._security_status,
            archive=_archive(config, reactor),
            keyring=self._keyring,
            last_read_config=lambda: self._live.last_read,
        )

    def _security_status(self) -> dict[str, Any]:
        status = self._tls.status() | (self._authorizer.status() if self._authorizer else {})
        of_accounts = self._authorizer.alarms() if self._authorizer else ()
        return {**status, "alarms": [*status.get("alarms", ()), *of_accounts, *self._key_file.alarms()]}

    def _run_blocking(self, work: Callable[[], Any]) -> Deferred[Any]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def _append_to_audit_file(self, path: str, data: bytes) -> Deferred[None]:
        """Append in a daemon thread. The reactor would wait for a thread of its pool at the exit, also if it hangs."""
        appended: Deferred[None] = Deferred()

        def append() -> None:
            self._reactor.callFromThread(execute(append_to_file, path, data).chainDeferred, appended)

        threading.Thread(target=append, name="raftkv-audit-file", daemon=True).start()
        return appended


@contextmanager
def _in_thread(work: NewestSnapshot) -> Iterator[NewestSnapshot]:
    """Start a function in a thread, which has ended after the block, before the process may fork."""
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(work).result


def _require_tls(config: NodeConfig, members: Iterable[str] = ()) -> None:
    if expected := config.missing_tls(members):
        raise ConfigurationError(f"tls.dir: found nothing, expected {expected}")


def _make_id() -> str:
    """Return a new unique id, as hex."""
    return secrets.token_hex(16)


def _engine_files(config: NodeConfig, open_files: int = 2**31) -> int:
    """Return how many descriptors of the process are for the storage engine."""
    return min(_ENGINE_FILES, open_files // 4) if config.engine == "rocksdb" else 0


def _engine(name: str, config: NodeConfig, reactor: Any, open_files: int) -> EngineEnvironment:
    table_files = _engine_files(config, open_files) // 2  # two tables are open at the end of a commit
    return EngineEnvironment(
        engine=load_engine(name, config.data_dir, cache_bytes=config.engine_cache_bytes, open_files=table_files),
        commit_worker=ThreadWorker(reactor, "raftkv-commit"),
        export_worker=ThreadWorker(reactor, "raftkv-export"),
        in_reactor=partial(blockingCallFromThread, reactor),
    )


def _master_keys(config: NodeConfig) -> MasterKeys:
    if config.encryption_gap and not config.readable_key_names:  # a reload leaves the running engine in force
        raise ConfigurationError(f"encryption.readableKeyNames: expected true, to accept that {config.encryption_gap}")
    return load_keys(config.encryption_key_file)


def _archive(config: NodeConfig, reactor: Any) -> ArchiveEnvironment | None:
    if not config.archive_dir:
        return None
    return ArchiveEnvironment(disk=LocalDisk(config.archive_dir), worker=ThreadWorker(reactor, "raftkv-archive"))


def _connection_quota(live: LiveConfig, open_files: Callable[[], int]) -> ConnectionQuota:
    def current() -> ConnectionQuota:
        return ConnectionQuota.of_process(open_files() - _engine_files(live.current, open_files()))

    quota = current()

    def reloaded(config: NodeConfig) -> None:
        quota.limit = current().limit
        log_reloadable_settings(config, port_limit=quota.port_limit, open_files=open_files())

    live.subscribe(reloaded)
    return quota


def _log_unreadable_snapshot(error: CorruptData) -> None:
    _log.warn("a snapshot cannot be used, looking for an older one: {reason}", reason=error)
