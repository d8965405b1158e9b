"""Logs the configuration of a node at its start and at a reload, with warnings about risky settings."""

from twisted.logger import Logger

from raftkv.config import Address, NodeConfig
from raftkv.config.file_warnings import refused_machines
from raftkv.config.live_config import LiveConfig
from raftkv.config.node_config import WAIVERS
from raftkv.errors import ConfigurationError
from raftkv.persistence.disk import copying_file_system

_log = Logger()


def listeners(config: NodeConfig) -> dict[str, Address]:
    """Return the addresses that a node listens on, by setting: Raft, RPC and HTTP."""
    return {"raft.bindAddr": config.raft_bind_addr, "rpcAddr": config.rpc_addr, "httpAddr": config.http_addr}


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
    for waiver in config.waivers:
        _log.warn("with {setting}, {reason}", setting=waiver, reason=WAIVERS[waiver])
    if note := refused_machines(config):
        _log.info("{reason}", reason=note)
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
