"""A cluster for tests on free ports and temporary folders. Subclasses run its nodes in threads or in processes.

``raftkv-client`` has this module too, so it imports nothing of the server.
"""

import os
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final, Protocol, Self

from raftkv.client import sync
from raftkv.client.sending.runtime import monotonic_clock
from raftkv.common.free_ports import reserve_port
from raftkv.common.node_urls import TEST_CLUSTERS, TEST_ENDPOINTS, TEST_NODES, endpoint
from raftkv.testing.fork_server import pass_on_variables

PATIENCE_SECONDS: Final = 30.0
MEMORY_ADDRESS: Final = "http://localhost:1"  #: of the clients of a ``MemoryStore``, which connect to nothing
TEST_ENDPOINTS.add(endpoint(MEMORY_ADDRESS))
_POLL_SECONDS: Final = 0.005
_SETTINGS: Final = {  # quick elections and small files
    "raft.heartbeatInterval": "50ms",
    "raft.electionTimeout": "500ms",
    "raft.logSegmentBytes": "4MiB",
    "raft.diskReserve": "16MiB",
}


class ClusterNode(Protocol):
    """What a cluster uses of its nodes."""

    address: str

    def start(self) -> None: ...

    def kill(self) -> None: ...

    def _end_faults(self) -> None: ...

    def status(self) -> dict[str, Any]: ...

    @property
    def is_ready(self) -> bool: ...


class TemporaryCluster[Node: ClusterNode](ABC):
    """Starts and stops the nodes, and makes clients for them."""

    def __init__(self, nodes: int = 1, *, settings: Mapping[str, Any] | None = None) -> None:
        if type(nodes) is not int or nodes < 1:
            raise ValueError(f"nodes: found {nodes!r}, expected at least 1")
        self._names = [f"node{number}" for number in range(1, nodes + 1)]
        self._settings = {**_SETTINGS, **(settings or {})}
        self._resources = ExitStack()
        self._clients = ExitStack()
        self.nodes: list[Node] = []

    def start(self) -> Self:
        """Start the nodes with empty data directories, and wait until all are ready.

        :raises raftkv.errors.ConfigurationError: a setting is wrong.
        """
        if self.nodes:
            raise RuntimeError("the cluster is running already")
        with ExitStack() as resources:
            folder = resources.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-"))
            resources.callback(self._end_nodes)

            def free_address() -> str:
                return f"127.0.0.1:{reserve_port('127.0.0.1', resources)}"

            peers = {name: free_address() for name in self._names}
            for name, address in peers.items():
                raft = {"nodeID": name, "dataDir": f"{folder}/{name}", "bindAddr": address, "peers": peers}
                rpc_address = free_address()
                own = {"httpAddr": free_address(), "rpcAddr": rpc_address, "raft": raft}
                self.nodes.append(self._make_node({**self._settings, **own}))
                _allow(self.nodes[-1].address, rpc_address, f"unix:{folder}/{name}/control.sock")
            self._start_nodes()
            wait_for("the nodes to be ready", lambda: all(node.is_ready for node in self.nodes))
            resources.enter_context(self._listed(is_current=False))
            resources.push(self._clients)
            self._resources = resources.pop_all()
        return self

    def stop(self) -> None:
        """Close the clients, stop the nodes, and delete their data."""
        self._resources.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *error: object) -> None:
        self.stop()

    @property
    def addresses(self) -> list[str]:
        """The addresses for ``KVClient``."""
        return [node.address for node in self.nodes]

    def client(self, **options: Any) -> sync.KVClient:
        """Return a new blocking client, which is closed with the cluster."""
        return self._clients.enter_context(sync.KVClient(self.addresses, **options))

    @contextmanager
    def environment(self) -> Iterator[Self]:
        """Point ``from_env()`` and the command ``raftkv`` at these nodes during a ``with`` block.

        All other variables ``RAFTKV_*`` are hidden. A client or a process that exists already keeps its addresses.
        """
        if not self.nodes:  # an empty variable would select the default addresses
            raise RuntimeError("the cluster is not running; use 'with', or start() first")
        pass_on_variables()
        hidden = _remove_variables()
        os.environ["RAFTKV_ADDRESSES"] = ",".join(self.addresses)
        try:
            with self._listed(is_current=True):
                yield self
        finally:
            _remove_variables()
            os.environ.update(hidden)

    def leader(self) -> Node:
        """Wait until there is exactly one leader, and return it."""

        def only_leader() -> Node | None:
            leaders = [node for node in self.nodes if node.status().get("role") == "leader"]
            return leaders[0] if len(leaders) == 1 else None

        return wait_for("a leader", only_leader)

    @contextmanager
    def _listed(self, *, is_current: bool) -> Iterator[None]:
        """Add this cluster to :data:`raftkv.common.node_urls.TEST_CLUSTERS` during a block, if that variable is set."""
        own = ",".join(self.addresses)
        if (others := os.environ.get(TEST_CLUSTERS)) is not None:
            os.environ[TEST_CLUSTERS] = f"{own} {others}" if is_current else f"{others} {own}"
        try:
            yield
        finally:
            if own in (clusters := os.environ.get(TEST_CLUSTERS, "").split()):
                clusters.remove(own)
                os.environ[TEST_CLUSTERS] = " ".join(clusters)

    def _start_nodes(self) -> None:
        for node in self.nodes:
            node.start()

    def _end_nodes(self) -> None:
        nodes, self.nodes = self.nodes, []
        for node in nodes:
            node.kill()

    @abstractmethod
    def _make_node(self, settings: dict[str, Any]) -> Node:
        """Return a node that is not started, from the content of its configuration file."""


def _allow(*addresses: str) -> None:
    """Let all processes of this run of pytest use a node; only this process if it cannot write the file."""
    TEST_ENDPOINTS.update(map(endpoint, addresses))
    with suppress(OSError), open(os.environ.get(TEST_NODES, os.devnull), "a", encoding="utf-8") as listed:
        listed.writelines(f"{endpoint(address)}\n" for address in addresses)


def _remove_variables() -> dict[str, str]:
    """Remove the variables of raftkv from the environment, and return them."""
    return {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("RAFTKV_")}


def wait_for[T](what: str, find: Callable[[], T | None]) -> T:
    """Return the first result of ``find`` that is true."""
    now = monotonic_clock()
    deadline = now() + PATIENCE_SECONDS
    while not (found := find()):
        if now() > deadline:
            raise TimeoutError(f"waited {PATIENCE_SECONDS:g} s for {what}")
        time.sleep(_POLL_SECONDS)
    return found
