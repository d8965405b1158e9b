"""Clients that get the addresses of their cluster from DNS, etcd or Consul."""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from queue import SimpleQueue
from threading import Thread
from typing import Final, Literal

from raftkv.client.routing.route import Route
from raftkv.common.discovery import open_source
from raftkv.common.discovery.certificate_names import use_names
from raftkv.common.discovery.source_model import SourceAccess, SourceFailed, SourceName
from raftkv.common.node_urls import needs_tls
from raftkv.common.tls import FilePath, refuse_content

#: How often a client without any address checks for the result of the lookup. The thread calls nothing in the client,
#: whose event loop may have ended.
LOOKUP_CHECK_SECONDS: Final = 0.01
_LOOKUP_SECONDS: Final = 1.0  # at least, between two lookups
_FILES: Final = ("token_file", "ca", "cert", "key")
_TLS_PREFIX: Final = "https+"
_PLAIN_PREFIX: Final = "http+"
_DEFAULT_PORTS: Final = {"http": 8080, "rpc": 8081}


def _without_prefix(source: str) -> str:
    return source.removeprefix(_TLS_PREFIX if source.startswith(_TLS_PREFIX) else _PLAIN_PREFIX)


@dataclass(frozen=True, slots=True)
class Discovery:
    """The keyword ``discover`` of a client, for a source that needs more than its name.

    :ivar source: ``dns:NAME``, ``etcd:URL/PREFIX`` or ``consul:URL/SERVICE``; after ``https+`` if the nodes use TLS,
        or ``http+`` to send a token or password to other machines without TLS.
    :ivar token_file: has ``user:password`` for etcd, or an ACL token for Consul.
    :ivar ca: trusted for an ``https`` source, besides the system's authorities; ``None``: the client's ``ca``.
    :ivar cert: presented to such a source, with ``key``; ``None``: the client's, if the source demands a certificate.
    :raises ValueError: the source is invalid.
    """

    source: str
    _: KW_ONLY
    token_file: FilePath | None = None
    ca: FilePath | None = None
    cert: FilePath | None = None
    key: FilePath | None = None

    @classmethod
    def with_variables(cls, source: str, variables: Mapping[str, str]) -> Discovery:
        """Return a source with the files that ``RAFTKV_DISCOVER_TOKEN_FILE`` and the like name."""
        return cls(
            source, **{name: variables.get(f"RAFTKV_DISCOVER_{name.upper()}", "").strip() or None for name in _FILES}
        )

    def __post_init__(self) -> None:
        try:
            SourceName.parse(_without_prefix(str(self.source)))
        except ValueError as expected:  # without the value, which may have a password
            raise ValueError(f"discover: expected {expected}") from None
        refuse_content({f"discover: {name}": getattr(self, name) for name in _FILES})
        if self.key and not self.cert:
            raise ValueError("discover: the key of the source needs a cert")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSource:
    """A source as one client uses it. It can be pickled.

    :ivar uses_tls: for all discovered nodes; a source cannot change that (B83).
    :ivar is_plain: whether the user has chosen plain text.
    :ivar has_secret: whether the client sends a token or a password.
    """

    text: str
    access: SourceAccess
    uses_tls: bool
    is_plain: bool = False
    has_secret: bool = False

    @property
    def full_text(self) -> str:
        """The name of the source, with the prefix for TLS or for plain text."""
        return (_TLS_PREFIX if self.uses_tls else _PLAIN_PREFIX if self.is_plain else "") + self.text

    def looking_up(self, port: Literal["http", "rpc"]) -> Callable[[], list[str]]:
        """Return a blocking function that returns URLs, or RPC addresses, or raises ``SourceFailed``."""
        source = open_source(SourceName.parse(self.text), self.access)
        scheme = "" if port == "rpc" else "https://" if self.uses_tls else "http://"

        def look_up() -> list[str]:
            addresses = source.addresses(port, _DEFAULT_PORTS[port])
            if self.has_secret and not self.uses_tls and not self.is_plain and any(map(needs_tls, addresses)):
                if port == "rpc":  # its client has chosen between TLS and plain text before the lookup
                    raise SourceFailed(
                        "it lists other machines, to which a token or password is not sent in plain text; write "
                        f"{_TLS_PREFIX}{self.text}, or {_PLAIN_PREFIX}{self.text} for a cluster without TLS"
                    )
                return self.with_tls().looking_up(port)()  # which accepts fewer answers
            if self.uses_tls and self.access.ca_file:
                use_names(getattr(source, "names", {}), self.access.ca_file)
            return [scheme + address for address in addresses]

        return look_up

    def with_secret(self) -> ClientSource:
        """Return the source for a client that sends a token or a password."""
        return replace(self, has_secret=True)

    def with_tls(self) -> ClientSource:
        """Return the source for a client that uses TLS, if necessary with the system's authorities."""
        return (
            self if self.uses_tls else replace(self, uses_tls=True, access=replace(self.access, stays_in_domain=True))
        )


def client_source(
    discover: str | Discovery | ClientSource | None,
    *,
    has_tls: bool,
    ca: FilePath | None,
    cert: FilePath | None = None,
    key: FilePath | None = None,
) -> ClientSource | None:
    """Return the source for a client's keywords.

    :param has_tls: whether any keyword for TLS is given.
    :raises ValueError: it is invalid.
    """
    if discover is None or isinstance(discover, ClientSource):
        return discover
    given = discover if isinstance(discover, Discovery) else Discovery(discover)
    is_plain = given.source.startswith(_PLAIN_PREFIX)
    uses_tls = (has_tls and not is_plain) or given.source.startswith(_TLS_PREFIX)
    paths = (given.token_file, given.ca or ca, *((given.cert, given.key) if given.cert else (cert, key)))
    token_file, ca_file, cert_file, key_file = (
        os.path.abspath(os.path.expanduser(path)) if path else "" for path in paths
    )
    access = SourceAccess(
        token_file=token_file,
        ca_file=ca_file,
        cert_file=cert_file,
        key_file=key_file,
        is_cert_on_demand=not given.cert,
        stays_in_domain=uses_tls and ca is None,
    )
    return ClientSource(text=_without_prefix(given.source), access=access, uses_tls=uses_tls, is_plain=is_plain)


class DiscoveredRoute(Route):
    """A route that asks its source, in a thread, if it has no addresses or one has failed.

    It keeps its addresses while the source fails, and calls do not wait for a lookup unless there are none.

    :param addresses: used until the first lookup; may be empty.
    """

    # The next lookup may find other addresses, or the names that their certificates have.
    refusal_seconds = 3 * _LOOKUP_SECONDS

    def __init__(
        self, addresses: Sequence[str], source: ClientSource, port: Literal["http", "rpc"], *, follow_leader: bool
    ) -> None:
        super().__init__(addresses, follow_leader=follow_leader, may_be_empty=True)
        self._name = source.text
        self._look_up = source.looking_up(port)
        self._results: SimpleQueue[list[str]] = SimpleQueue()
        self._thread: Thread | None = None
        self._next_lookup = -math.inf

    def find_addresses(self, now: float) -> bool:
        self._take_results()
        if not self.addresses:
            self.source_problem = self.source_problem or f"{self._name}: no answer yet"
            self._start_lookup(now)
        return bool(self.addresses)

    def candidates(self, now: float, *, prefer_leader: bool) -> list[str]:
        self._take_results()
        return super().candidates(now, prefer_leader=prefer_leader)

    def choose(self, now: float, *, prefer_leader: bool, backoff_until: Mapping[str, float] | None = None) -> str:
        self._take_results()
        return super().choose(now, prefer_leader=prefer_leader, backoff_until=backoff_until)

    def failed(self, address: str, now: float) -> None:
        super().failed(address, now)
        self._start_lookup(now)

    def _take_results(self) -> None:
        while not self._results.empty():
            addresses, self.source_problem = self._results.get(), ""
            self.replace_given(addresses)

    def _start_lookup(self, now: float) -> None:
        if now < self._next_lookup or (self._thread is not None and self._thread.is_alive()):
            return
        self._next_lookup = now + _LOOKUP_SECONDS
        self._thread = Thread(target=self._run_lookup, name="raftkv-discovery", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # it must not replace the error of a write, which has an outcome
            self.source_problem = f"{self._name}: {error}"

    def _run_lookup(self) -> None:
        try:
            self._results.put(self._look_up())
        except SourceFailed as error:
            self.source_problem = f"{self._name}: {error}"
