"""Checks of this machine for the node that a configuration file describes; the node need not run."""

import os
import resource
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv.cli.cluster_checks import Finding, disk_space, ok, problem, warning
from raftkv.cli.file_checks import all_warnings
from raftkv.common.dialing.host_names import Dialing
from raftkv.common.dialing.socket_race import connect_socket
from raftkv.common.private_files import sync_file
from raftkv.config import Address, NodeConfig
from raftkv.transport.descriptors import descriptors_for

_SYNCS: Final = 20
_SYNCED_BYTES: Final = 4096
_SLOW_SYNC_SECONDS: Final = 0.05
_CONNECT_SECONDS: Final = 2.0


def check_machine(config: NodeConfig) -> Iterator[Finding]:
    """Yield the results of all checks. This writes a few temporary kilobytes, and connects to the other members."""
    found = False
    if expected := config.missing_tls():
        found = True
        yield problem("configuration", "tls.dir: missing, so the node does not start", f"expected {expected}")
    for key, text in all_warnings(config):
        found = True
        message, _, expected = text.partition("; expected ")
        yield warning(
            "configuration", f"{key}: {message}", f"expected {expected}" if expected else "check this setting"
        )
    if not found:
        yield ok("configuration", "no errors and no warnings")
    yield from _disk(config.data_dir)
    yield _file_limit(config)
    yield from _members(config)


def _disk(data_dir: str) -> Iterator[Finding]:
    # The data directory may not exist yet; its parent is usually on the same disk.
    folder = Path(data_dir).absolute()
    while not folder.exists():
        folder = folder.parent
    try:
        seconds = _sync_seconds(folder)
    except OSError as error:
        yield problem("data directory", f"{folder}: {error.strerror}", "make it writable for the user of the node")
        return
    message = f"this machine writes and syncs a block in {seconds * 1000:.1f} ms"
    if seconds < _SLOW_SYNC_SECONDS:
        yield ok("syncs", message)
    else:
        yield problem("syncs", message, "use a faster disk, or move other programs from it")
    disk = os.statvfs(folder)
    yield disk_space("this machine", free_bytes=disk.f_bavail * disk.f_frsize, disk_bytes=disk.f_blocks * disk.f_frsize)


def _sync_seconds(folder: Path) -> float:
    """Return the median time to write and sync a small block."""
    durations = []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        for _ in range(_SYNCS):
            began = time.perf_counter()
            file.write(bytes(_SYNCED_BYTES))
            sync_file(file.fileno())
            durations.append(time.perf_counter() - began)
    return statistics.median(durations)


def _file_limit(config: NodeConfig) -> Finding:
    wanted = descriptors_for(config.limits.max_connections)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if hard == resource.RLIM_INFINITY or hard >= wanted:
        return ok("file limit", f"enough for limits.maxConnections ({config.limits.max_connections})")
    return warning(
        "file limit",
        f"{hard} open files are allowed here; limits.maxConnections ({config.limits.max_connections}) needs {wanted}",
        "raise the hard limit (ulimit -Hn, LimitNOFILE= of systemd), or lower limits.maxConnections",
    )


def _members(config: NodeConfig) -> Iterator[Finding]:
    """Connect to the other members of the configuration."""
    others = {name: address for name, address in config.peers.items() if name != config.node_id}
    others |= {address: address for address in config.join}
    found = []
    for name, text in others.items():
        address = Address.parse(text)
        try:
            connect_socket(Dialing(address.host, address.port), _CONNECT_SECONDS).close()
        except OSError as error:
            reason = "no response" if isinstance(error, TimeoutError) else error.strerror or error
            where = text if name == text else f"{name} ({text})"
            found.append(problem("connections", f"{where}: {reason}", "start the node, or open this port"))
    if others:
        yield from found or [ok("connections", "this machine can connect to the other members")]
