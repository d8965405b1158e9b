"""Logs the configuration of a node at its start and at a reload, with warnings about risky settings."""

from __future__ import annotations

from twisted.application.service import Service
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftkv.config import Address, NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.errors import ConfigurationError
from raftkv.interfaces import INode
from raftkv.persistence.disk import copying_file_system

_log = Logger()
_READY_CHECK_SECONDS = 0.2


def listeners(config: NodeConfig) -> dict[str, Address]:
    """Return the addresses that a node listens on, by setting: Raft, RPC and HTTP."""
    return {"raft.bindAddr": config.raft_bind_addr, "rpcAddr": config.rpc_addr, "httpAddr": config.http_addr}


def exposed_listeners(config: NodeConfig) -> str:
    """Return the listeners that other machines can reach, for a message; empty if there are none."""
    return ", ".join(f"{key} {address}" for key, address in listeners(config).items() if not address.is_loopback)


def _log_plain_text(config: NodeConfig) -> None:
    """Warn if connections may be plain text, unless that was chosen."""
    if config.tls_mode == "migrating":
        _log.warn(
            "{setting} is migrating: anyone may connect in plain text, also as a member; "
            "remove the setting when all nodes and clients use TLS",
            setting="tls.mode",
        )
    elif not config.tls_mode and exposed_listeners(config):
        _log.warn(
            "connections to {address} are not encrypted; set tls.dir, or tls.mode: plaintext to accept this",
            address=exposed_listeners(config),
        )


def log_configuration(config: NodeConfig, *, port_limit: int, open_files: int) -> None:
    """Log the directories, and warn about settings that an operator may want to change.

    :param port_limit: client connections that each port can accept.
    :param open_files: file descriptors that the process may have open.
    """
    url = f"{'https' if config.has_tls else 'http'}://{config.http_advertised_addr}"
    _log.info("{node_id} serves HTTP at {address}", node_id=config.node_id, address=url)
    _log.info("data directory: {path}", path=config.data_dir)
    if config.archive_dir:
        _log.info("archive directory: {path}", path=config.archive_dir)
    file_system = copying_file_system(config.data_dir)
    if file_system:
        _log.warn(
            "{path} is on {what}, which copies what is overwritten: the node stops when the disk is full; "
            "see 'Copy-on-write file systems' in the manual",
            path=config.data_dir,
            what=file_system,
        )
    for warning in config.warnings:
        _log.warn("{reason}", reason=warning)
    log_reloadable_settings(config, port_limit=port_limit, open_files=open_files)


class OpenClusterWarning(Service):
    """Warns once if other machines can reach an open cluster. A node knows the accounts only when it is ready."""

    def __init__(self, config: NodeConfig, node: INode, clock: IReactorTime) -> None:
        self._exposed = exposed_listeners(config)
        self._node = node
        self._checking = LoopingCall(self._check)
        self._checking.clock = clock

    def startService(self) -> None:
        """Wait until the node can serve."""
        super().startService()
        if self._exposed:
            self._checking.start(_READY_CHECK_SECONDS, now=False)

    def stopService(self) -> None:
        """Stop waiting."""
        super().stopService()
        if self._checking.running:
            self._checking.stop()

    def _check(self) -> None:
        if self._node.can_serve():
            self._checking.stop()
            if self._node.status()["open"]:
                _log.warn(
                    "there is no authentication: anyone who can connect to {address} can read and write all data; "
                    "see 'TLS and authentication' in the manual",
                    address=self._exposed,
                )


def logged_reload(live: LiveConfig) -> dict[str, list[str]]:
    """Reload the configuration like :meth:`LiveConfig.reload`, and log the outcome."""
    try:
        changes = live.reload()
    except ConfigurationError as error:
        _log.error("the configuration is not reloaded: {reason}", reason=error)
        raise
    _log.info("reloaded the configuration; applied: {setting}", setting=", ".join(changes["applied"]) or "no change")
    if changes["restart"]:
        _log.warn("these changes need a restart: {setting}", setting=", ".join(changes["restart"]))
    return changes


def log_reloadable_settings(config: NodeConfig, *, port_limit: int, open_files: int) -> None:
    """Warn about those settings that a reload can change."""
    _log_plain_text(config)
    if config.encryption_gap:
        _log.info("{reason}", reason=config.encryption_gap)
    if port_limit < config.limits.max_connections:
        _log.warn(
            "this process may open {total} files, which leaves {count} connections for the clients of each port, "
            "less than limits.maxConnections ({limit}); raise the limit with ulimit -n, or LimitNOFILE of systemd",
            total=open_files,
            count=port_limit,
            limit=config.limits.max_connections,
        )
