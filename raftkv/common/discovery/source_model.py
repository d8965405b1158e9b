"""The names of sources, the interfaces of sources, and the checks of the addresses that they return."""

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, Protocol, runtime_checkable

from raftkv.common.host_port import join_address, split_address

PortName = Literal["raft", "rpc", "http"]

SOURCE_FORMS: Final = "dns:NAME, etcd:URL/PREFIX or consul:URL/SERVICE"
MAX_ADDRESSES: Final = 128  #: a node connects to all of them at once

_FORMS: Final = {
    "dns": (r"()(?://([^/]*)/|//)?([^/]+)", "dns:kv.example, or dns://10.0.0.2:53/kv.example with a server's address"),
    "etcd": (r"(https?)://([^/]+)/(/*[^\s/?#][^\s?#]*?)/?", "etcd:http://10.0.0.2:2379/PREFIX"),
    "consul": (r"(https?)://([^/]+)/([\w.-]+)/?", "consul:http://127.0.0.1:8500/SERVICE"),
}
_SERVER_PORTS: Final = {"": 53, "http": 80, "https": 443}


class SourceFailed(Exception):
    """A source has not returned a usable answer; the message says why."""


def usable_addresses(entries: Iterable[object]) -> tuple[str, ...]:
    """Return the entries of a source that are ``host:port``, sorted. A malformed one does not hide the others.

    :raises SourceFailed: there are none, or too many.
    """
    found, problem = set(), "it lists no nodes"
    for entry in entries:
        try:
            found.add(join_address(*split_address(entry)))
        except ValueError:
            problem = f"it lists {entry!r:.80}, expected host:port"
    if len(found) > MAX_ADDRESSES:
        raise SourceFailed(f"it lists {len(found)} addresses, expected at most {MAX_ADDRESSES}")
    if not found:
        raise SourceFailed(problem)
    return tuple(sorted(found))


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceName:
    """The parts of a text such as ``etcd:http://10.0.0.2:2379/kv``.

    :ivar server: host and port; the host is empty for the system's name servers.
    :ivar name: the domain with an optional port, the prefix, or the service.
    """

    kind: str
    is_https: bool
    server: tuple[str, int]
    name: str

    @classmethod
    def parse(cls, text: str) -> SourceName:
        """Parse the name of a source.

        :raises ValueError: with the expected value.
        """
        kind, _, rest = text.partition(":")
        if kind not in _FORMS:
            raise ValueError(SOURCE_FORMS)
        if "@" in rest:
            raise ValueError("a source without credentials, which belong in a token file")
        form, example = _FORMS[kind]
        wrong = ValueError(f"something like {example}")
        match = re.fullmatch(form, rest, re.ASCII)
        if match is None or not rest.isprintable():
            raise wrong
        scheme, authority, name = match.groups()
        try:
            server = split_address(authority, _SERVER_PORTS[scheme]) if authority else ("", 0)
            if kind == "dns":
                split_address(name, 0)
                if authority:
                    ipaddress.ip_address(server[0])
        except ValueError:
            raise wrong from None
        return cls(kind=kind, is_https=scheme == "https", server=server, name=name)


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceAccess:
    """How to use a source. The files are read at each use, so they can be replaced.

    :ivar token_file: with ``user:password`` for etcd, or an ACL token for Consul.
    :ivar ca_file: trusted for an ``https`` source, besides the system's CAs.
    :ivar cert_file: presented to such a source; its key is in ``key_file``, or else in the same file.
    :ivar is_cert_on_demand: present it only to a source that demands a certificate. It was issued for the cluster, and
        a source that works without one may refuse it.
    :ivar stays_in_domain: whether DNS may return only host names within the given domain. Public CAs also certify the
        hosts that a forged answer names.
    :ivar timeout_seconds: for each request, from connecting to the last byte.
    """

    token_file: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    is_cert_on_demand: bool = False
    stays_in_domain: bool = False
    timeout_seconds: float = 3.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEntry:
    """The registration of a node, with its advertised addresses."""

    node_id: str
    addresses: dict[PortName, str]
    has_tls: bool
    requires_client_cert: bool


class AddressSource(Protocol):
    """Lists nodes."""

    def addresses(self, port: PortName, default_port: int) -> tuple[str, ...]:
        """Return ``host:port`` of one port of each node; at least one.

        :param default_port: for nodes of which the source knows only the host.
        :raises SourceFailed: there is none.
        """


@runtime_checkable
class NodeRegistry(Protocol):
    """A source with which a node registers itself. Both methods raise :exc:`SourceFailed`."""

    def register(self, entry: NodeEntry) -> None:
        """Create, renew or restore the registration."""

    def deregister(self) -> None:
        """Remove the registration, if there is one."""
