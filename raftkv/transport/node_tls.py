"""The TLS of a node: keeps its certificates current, and closes the connections that a change forbids."""

import hashlib
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from twisted.application.service import Service
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.transport.connection_facts import ConnectionFacts, facts_of
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.tls_connection import TlsConnection, TlsRefusal

if TYPE_CHECKING:
    from raftkv.transport.tls_contexts import Chain, TlsContexts

CHECK_SECONDS: Final = 2.0  #: between two looks at the files; a change counts when two of them have seen it
_FILES: Final = ("tls.crt", "tls.key", "http.crt", "http.key", "ca.crt", "crl.pem")


class NodeTls(Service):
    """Loads ``tls.dir``, and again when its files change. :mod:`raftkv.transport.tls_endpoints` uses it.

    :param wall_seconds: returns Unix time.
    :param warn_seldom: logs a warning that other machines can cause, a limited number of times for each ``subject``.
    :raises ConfigurationError: the files cannot be used.
    :ivar contexts: the latest valid files; missing until TLS is first turned on.
    :ivar encrypted: the open TLS connections.
    :ivar unchecked: those that have yet to pass :meth:`check` after a change.
    :ivar plain: the transports of connections without TLS, including some that are closed.
    :ivar on_change: called after each reload, of the configuration or only of the files.
    """

    _log = Logger()
    contexts: TlsContexts

    def __init__(
        self,
        config: NodeConfig,
        *,
        clock: IReactorTime,
        wall_seconds: Callable[[], float],
        warn_seldom: Callable[..., None],
    ) -> None:
        self.clock = clock
        self.encrypted: dict[TlsConnection, tuple[Chain, ConnectionFacts]] = {}
        self.unchecked: set[TlsConnection] = set()
        self.plain: WeakSet[Any] = WeakSet()
        self.on_change: Callable[[], object] = lambda: None
        self._config = config
        self._wall_seconds = wall_seconds
        self._warn_seldom = warn_seldom
        self._loaded: list[object] = []  # fingerprint of the files in use
        self._seen: list[object] = []  # at the last look
        self._problem = ""
        self._checking = LoopingCall(self._check_files)
        self._checking.clock = clock
        self.prepare(config)()

    @property
    def is_on(self) -> bool:
        """Whether the ports accept TLS, and members are dialled with it."""
        return self._config.has_tls

    @property
    def is_required(self) -> bool:
        """Whether plain text is refused."""
        return self._config.tls_mode == "required"

    def refuses(self, plain: ConnectionFacts) -> bool:
        """Return whether a node without TLS refuses the other side of a connection to or from a Raft or RPC port."""
        return not self._config.tls_mode and not plain.is_local

    @property
    def handshake_seconds(self) -> float:
        """Time from the start of a connection to the end of its handshake."""
        return self._config.limits.header_timeout_seconds

    def status(self) -> dict[str, Any]:
        """Return the fields for the node's status."""
        return {
            "alarms": ["certificate"] if self._problem else [],
            "tls_mode": self._config.tls_mode or "plaintext",
            "certificate_expires": int(self.contexts.expires.timestamp()) if self.is_on else None,
        }

    def log_refusal(self, host: str, reason: str) -> None:
        """Log a failed connection, once an hour for each host and reason."""
        self._warn_seldom("no TLS with {peer}: {reason}", subject=(host, reason), peer=host, reason=reason)

    def prepare(self, config: NodeConfig) -> Callable[[], None]:
        """Load the files of a configuration, and return the function that puts it in force.

        :raises ConfigurationError: the files cannot be used.
        """
        fingerprint, contexts = [], None
        if config.has_tls:
            from raftkv.transport.tls_contexts import TlsContexts  # a node without TLS starts sooner without it

            fingerprint = _fingerprint(config.tls_dir)  # first, so that a change during the load is seen later
            contexts = TlsContexts(config, now=self._now())

        def apply() -> None:
            loses_waiver = self._config.waives_tls and not config.waives_tls
            self._config, self._loaded = config, fingerprint
            if contexts is not None:
                self.contexts = contexts
                for path, description in contexts.descriptions().items():
                    self._log.info("loaded {path}: {what}", path=path, what=description)
                self._close_forbidden()
            elif loses_waiver:
                for transport in [each for each in self.plain if self.refuses(facts_of(each))]:
                    transport.abortConnection()
            self._set_problem(contexts.problem(self._now()) if contexts else "")
            self.on_change()

        return apply

    def loaded_files(self) -> object:
        """Return a fingerprint of the files in force; it is empty without TLS."""
        return self._loaded

    def startService(self) -> None:
        """Watch the files."""
        super().startService()
        self._checking.start(CHECK_SECONDS, now=False)

    def stopService(self) -> None:
        """Stop watching the files."""
        super().stopService()
        if self._checking.running:
            self._checking.stop()

    def _check_files(self) -> None:
        if not self.is_on:
            return
        before, self._seen = self._seen, _fingerprint(self._config.tls_dir)
        if self._seen == self._loaded:
            self._set_problem(self.contexts.problem(self._now()))
        elif self._seen == before:  # else they may be half copied
            try:
                self.prepare(self._config)()
            except Exception as error:  # whatever is wrong with these files, later ones must still be loaded
                self._set_problem(f"{error}; the previous files stay in use")

    def _close_forbidden(self) -> None:
        scheduler = reactor_calls(self.clock).scheduler
        self._judge = cache(self.contexts.facts)  # thousands of connections may have one certificate
        self.unchecked.update(self.encrypted)
        scheduler.run_each(self.check, self.encrypted)
        if self.is_required:
            scheduler.run_each(lambda transport: transport.abortConnection(), self.plain)
            self.plain.clear()

    def check(self, connection: TlsConnection) -> None:
        """Close an unchecked connection if its certificate is not accepted any more."""
        if connection not in self.unchecked:
            return
        self.unchecked.remove(connection)
        chain, facts = self.encrypted[connection]
        try:
            if self._judge(chain, facts.host) != facts:
                connection.fail("tls.nodeName has changed what its certificate proves")
        except TlsRefusal as refusal:
            connection.fail(str(refusal))

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self._problem:
            self._log.warn("{reason}", reason=problem, alarm="certificate")
        self._problem = problem

    def _now(self) -> datetime:
        return datetime.fromtimestamp(self._wall_seconds(), UTC)


def _fingerprint(folder: str) -> list[object]:
    """Return what changes with the files. Their times are not enough, since copies may keep them."""
    found: list[object] = []
    for name in _FILES:
        try:
            found.append(hashlib.sha256(Path(folder, name).read_bytes()).digest())
        except OSError as error:
            found.append(error.errno)
    return found
