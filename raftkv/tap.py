"""The plugin's options and service: ``twistd raftkv --config node.yaml``.

``twist`` and ``.tac`` files can use them, too; these have their own pid file and log.

This module selects the reactor and the log, so it imports nothing that would install Twisted's default reactor.
"""

import os
import sys
from importlib import import_module

from twisted.application.service import IService
from twisted.logger import LogLevel
from twisted.python import usage

from raftkv.daemon.quick_imports import quick_imports

with quick_imports():
    from raftkv.common.file_kinds import NOT_CONTENT, is_content
    from raftkv.config import Address, NodeConfig, load_config
    from raftkv.config.live_config import LiveConfig
    from raftkv.daemon.garbage_collector import freeze_long_lived
    from raftkv.daemon.log_output import OBSERVER_NAME, LogDestination, choose, is_journal, set_level, with_priority
    from raftkv.daemon.node_process import (
        exclude_unused_libraries,
        install_reactor,
        trace_fatal_signals,
        tune_interpreter,
        use_monotonic_clock,
    )
    from raftkv.daemon.service_user import ServiceUser
    from raftkv.errors import ConfigurationError, StorageError
    from raftkv.monitoring.hidden_keys import without_keys
    from raftkv.persistence.data_directory import load_joined, load_meta
    from raftkv.persistence.disk import LocalDisk

_TWISTD_PIDFILE = "twistd.pid"
_SINGLE_NODE_ID = "node1"


class Options(usage.Options):
    """The options of ``twistd raftkv`` and ``twist raftkv``.

    :ivar config: the configuration of the node, available after parsing; ``data_dir`` is absolute.
    :ivar live: reloads it.
    :ivar pidfile: path of the pid file, or ``None``.
    :ivar user: the user that the node runs as.
    """

    synopsis = "[options]"
    longdesc = "Runs one node of a replicated, linearizable key-value store."
    optFlags = (("json", None, "Write each line of the log as JSON, unless it goes to syslog."),)
    optParameters = (
        ("config", "c", None, "The YAML file that configures the node."),
        ("data-dir", "d", None, "Instead of --config: the data directory of a cluster of one."),
        ("http-addr", None, "127.0.0.1:8080", "With --data-dir: the address of the HTTP server."),
        ("tls-dir", None, None, "tls.dir, unless the file has settings for TLS."),
        ("memory-shared-by", None, 1, "The number of nodes that share the machine's memory equally.", int),
    )

    config: NodeConfig
    live: LiveConfig
    pidfile: str | None
    user: ServiceUser

    def postOptions(self) -> None:
        """Load the configuration, and set twistd's defaults for log and pid file.

        :raises SystemExit: with one line that describes the error.
        """
        is_plain_twistd = self.parent is not None and self.parent.get("logger", "") is None
        if is_plain_twistd and "twisted.internet.reactor" not in sys.modules:  # no code of the user runs here
            exclude_unused_libraries()
        with quick_imports():
            install_reactor()
        if self["config"] is None and self["data-dir"] is None:
            raise SystemExit(
                "raftkv: --config is missing; expected: twistd -n raftkv --config node.yaml, "
                "or --data-dir DIR for a cluster of one"
            )
        if self["memory-shared-by"] < 1:
            raise SystemExit(f"raftkv: --memory-shared-by: found {self['memory-shared-by']}, expected at least 1")
        for option in ("data-dir", "tls-dir"):
            if is_content(self[option] or ""):
                raise SystemExit(f"raftkv: --{option}: expected {NOT_CONTENT}")
        try:
            self.user = ServiceUser.from_options(self.parent or {})
            if self["config"] is None:
                config = _single_node(self["data-dir"], self["http-addr"])
            else:
                config = load_config(self["config"])
        except ConfigurationError as error:
            raise _refusal(error, self) from None
        self.live = LiveConfig(config, self["config"], tls_dir=self["tls-dir"])
        self.config = self.live.current
        self.pidfile = None
        twistd = self.parent if self.parent is not None else usage.Options()
        if "nodaemon" in twistd:
            is_daemon = not (twistd["nodaemon"] or twistd["debug"])
            self.pidfile = self._choose_pidfile(twistd, is_daemon)
            self._choose_log(twistd, is_daemon)
        elif twistd.get("logLevel") is LogLevel.info:  # the default of twist
            twistd["logLevel"] = LogLevel.lookupByName(self.config.log_level)
        if twistd.get("logger") == OBSERVER_NAME:
            self.live.subscribe(lambda config: set_level(config.log_level))
        else:
            self.live.require_restart("raft.logLevel")

    def _choose_pidfile(self, twistd: usage.Options, is_daemon: bool) -> str | None:
        wanted, twistd["pidfile"] = twistd["pidfile"], ""  # replaced by PidFile
        if wanted != _TWISTD_PIDFILE or _is_on_command_line("--pidfile"):
            return os.path.abspath(wanted) if wanted else None
        # In the foreground no pid file is needed, and several nodes may share the working directory.
        return os.path.join(self.config.data_dir, "raftkv.pid") if is_daemon else None

    def _choose_log(self, twistd: usage.Options, is_daemon: bool) -> None:
        if twistd["logger"] is not None:
            return
        path = twistd["logfile"]
        if is_daemon and path == "-":
            raise SystemExit("raftkv: --logfile: found '-', expected a file, as a daemon has no standard output")
        if not path and is_daemon:
            path = os.path.join(self.config.data_dir, "raftkv.log")
        syslog_prefix = twistd["prefix"] if twistd["syslog"] else None
        path = None if path in (None, "", "-") else os.path.abspath(path)
        choose(
            LogDestination(
                level=self.config.log_level,
                path=path,
                syslog_prefix=syslog_prefix,
                user=self.user,
                as_json=bool(self["json"]),
                is_encrypted=lambda: bool(self.live.current.encryption_key_file),
            )
        )
        twistd["logger"] = OBSERVER_NAME


def makeService(options: Options) -> IService:
    """Create the service of a node; twistd calls this before it forks.

    :raises SystemExit: the node cannot start; with one line that describes the reason.
    """
    tune_interpreter()
    trace_fatal_signals()
    with quick_imports():
        from twisted.internet import reactor

        from raftkv.daemon.composition import compose

    is_confined = options.user.uid is not None or (options.parent is not None and options.parent.get("chroot"))
    if is_confined:  # Python's files may become unreadable
        import_module("raftkv.transport.tls_contexts")
        import_module("cryptography.hazmat.primitives.ciphers.aead")
        import_module("raftkv.etcd.etcd_messages").MESSAGES["Empty"].create()
    use_monotonic_clock(reactor)
    try:
        with options.user.effective():
            service = compose(
                options.live, reactor, pidfile=options.pidfile, memory_shared_by=options["memory-shared-by"]
            )
    except (ConfigurationError, StorageError) as error:
        raise _refusal(error, options) from None
    freeze_long_lived()
    return service


def _refusal(error: Exception, options: Options) -> SystemExit:
    text = f"raftkv: {error}"
    if isinstance(error, StorageError) and options.config.encryption_key_file:
        text = without_keys(text)
    return SystemExit(with_priority("error", text) if is_journal(sys.stderr) and not options["json"] else text)


def _single_node(data_dir: str, http_addr: str) -> NodeConfig:
    """Return the configuration of a cluster of one. The RPC port and the Raft port follow the HTTP port.

    :raises raftkv.errors.ConfigurationError: an option is invalid, or the directory belongs to a member of a cluster.
    """
    try:
        http = Address.parse(http_addr)
        rpc, raft = (Address.parse(str(Address(http.host, http.port + offset))) for offset in (1, 2))
    except ValueError:
        raise ConfigurationError(
            f"--http-addr: found {http_addr!r}, expected host:port, or :port for every interface, "
            "with a port from 1 to 65533"
        ) from None
    disk = LocalDisk(data_dir)
    meta = load_meta(disk)
    if load_joined(disk) is not None:
        raise ConfigurationError(
            f"--data-dir: {data_dir} has the data of a node that belongs to a cluster; expected the node's --config"
        )
    node_id = _SINGLE_NODE_ID if meta is None else meta.node_id
    return NodeConfig(node_id=node_id, data_dir=data_dir, http_addr=http, rpc_addr=rpc, raft_bind_addr=raft)


def _is_on_command_line(option: str) -> bool:
    """Return whether an option was given to twistd, possibly abbreviated. Its parser does not store this."""
    names = (argument.partition("=")[0] for argument in sys.argv[1:])
    return any(len(name) > len("--p") and option.startswith(name) for name in names if name.startswith("--"))
