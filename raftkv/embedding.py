"""Runs a node inside an application on Twisted, beside the application's own services.

Signals, log output, the garbage collector, the memory and the end of the process remain the application's.
"""

import json
import os
import resource
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger, globalLogPublisher

from raftkv.common.free_ports import reserve_port
from raftkv.config import NodeConfig, load_config, parse_config
from raftkv.config.live_config import LiveConfig
from raftkv.daemon.composition import compose_node
from raftkv.daemon.node_process import FatalErrorObserver
from raftkv.daemon.process_memory import ProcessMemory
from raftkv.persistence.disk import LocalDisk
from raftkv.server.bootstrap import OrderedServices


def embed_node(
    settings: str | os.PathLike[str] | Mapping[str, Any],
    *,
    on_failure: Callable[[BaseException], object],
    reactor: Any = None,
) -> EmbeddedNode:
    """Create a node that runs in this process, as a service.

    It reads its data directory and binds its ports at once, and serves when it is started.

    The node cannot tell its memory from the application's. So it raises the alarm ``memory_nearly_full`` based on the
    memory of the whole process, but refuses no writes unless ``limits.maxMemoryBytes`` is set.

    :param settings: the path of a configuration file, or its content as a mapping such as
        ``{"httpAddr": "127.0.0.1:0", "raft": {"nodeID": "n1", "dataDir": "data"}}``. In a mapping, port 0 stands for a
        free port.
    :param on_failure: called with the error after the node has stopped itself because it could not continue safely, as
        after a failure of its disk. The application decides whether it ends, continues without a node, or creates
        another one.
    :param reactor: ``None``: the global one.
    :raises raftkv.errors.ConfigurationError: a setting is wrong, or the data directory or a port cannot be used.
    :raises raftkv.errors.StorageError: the data cannot be read or trusted.
    """
    if reactor is None:
        from twisted.internet import reactor
    with ExitStack() as reserved:
        if isinstance(settings, Mapping):
            text = json.dumps(_choose_ports(settings, reserved), default=os.fspath, ensure_ascii=False)
            config, path = parse_config(text, "settings"), None
        else:
            path = os.fspath(settings)
            config = load_config(path)
        return EmbeddedNode(config, reactor, on_failure, path=path)


class EmbeddedNode(OrderedServices):
    """A node inside an application; created by :func:`embed_node`.

    Add it to the application with ``setServiceParent``, or call ``startService`` and later ``stopService``.

    :param path: of the configuration file, for a reload.
    :ivar config: its configuration, with the chosen ports.
    :ivar error: the error that has stopped it; ``None`` if there was none.
    """

    _node_log = Logger()

    def __init__(
        self,
        config: NodeConfig,
        reactor: Any,
        on_failure: Callable[[BaseException], object],
        *,
        path: str | None = None,
        make_disk: Callable[[str], LocalDisk] = LocalDisk,
        wall_seconds: Callable[[], float] = time.time,
    ) -> None:
        super().__init__()
        self.config = config
        self.error: BaseException | None = None
        self._reactor = reactor
        self._on_failure = on_failure
        self._trigger: Any = None
        self._observer = FatalErrorObserver(lambda error: reactor.callFromThread(self._fail, error))
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)  # the application's, so it is not raised
        live = LiveConfig(config, path)
        live.require_restart("raft.logLevel")  # the log is the application's
        compose_node(
            self,
            live,
            MonotonicReactor(reactor),
            self._fail,
            open_files=lambda: open_files,
            memory=ProcessMemory(includes_application=True),
            make_disk=make_disk,
            wall_seconds=wall_seconds,
        )

    @property
    def http_addr(self) -> str:
        """Address and port for HTTP clients; ``"http://"`` and this is an address for ``KVClient``."""
        return self.config.http_advertised_addr

    @property
    def rpc_addr(self) -> str:
        """Address and port for ``NativeClient``."""
        return self.config.rpc_advertised_addr

    @property
    def raft_addr(self) -> str:
        """Address and port for the other members of the cluster."""
        return self.config.raft_advertised_addr

    def startService(self) -> None:
        """Start the node. It stops with the reactor, also if it has no parent service."""
        globalLogPublisher.addObserver(self._observer)
        self._trigger = self._reactor.addSystemEventTrigger("before", "shutdown", self._reactor_stops)
        super().startService()

    def stopService(self) -> Deferred[Any]:
        """Stop the node; fires when it has stopped. A leader transfers its leadership first."""
        globalLogPublisher.removeObserver(self._observer)
        trigger, self._trigger = self._trigger, None
        if trigger is not None:
            self._reactor.removeSystemEventTrigger(trigger)
        return super().stopService()

    def _reactor_stops(self) -> Deferred[Any]:
        self._trigger = None
        return self.stopService()

    def _fail(self, error: BaseException) -> None:
        """Stop because of an error, and report it; only the first call has an effect."""
        if self.error is None:
            self.error = error
            self._node_log.critical("{node_id} stops: {reason}", node_id=self.config.node_id, reason=error)
            self._reactor.callLater(0, self._stop_failed, error)

    def _stop_failed(self, error: BaseException) -> None:
        def failed(_: object) -> None:
            self._on_failure(error)

        self.stopService().addCallback(failed).addErrback(
            lambda failure: self._node_log.failure("error in a function passed to embed_node", failure)
        )


class MonotonicReactor:
    """A reactor whose clock cannot jump, unlike the wall clock, which Twisted uses by default.

    The application's other services keep the clock that they know.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor

    @staticmethod
    def seconds() -> float:
        """Return the time in seconds."""
        return time.clock_gettime(time.CLOCK_MONOTONIC)  # freezegun replaces time.monotonic

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)


def _choose_ports(settings: Mapping[str, Any], reserved: ExitStack) -> dict[str, Any]:
    """Replace port 0 in the addresses of listening ports.

    :param reserved: keeps the chosen ports reserved until the node listens.
    """

    def choose(section: Mapping[str, Any], *keys: str) -> dict[str, Any]:
        chosen = dict(section)
        for key in keys:
            address = section.get(key)
            if isinstance(address, str) and address.endswith(":0"):
                host = address.removesuffix(":0")
                port = reserve_port(host.strip("[]"), reserved)
                chosen[key] = f"{host}:{port}"
        return chosen

    raft = settings.get("raft")
    chosen = choose(settings, "httpAddr", "rpcAddr")
    return {**chosen, "raft": choose(raft, "bindAddr")} if isinstance(raft, Mapping) else chosen
