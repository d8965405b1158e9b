"""Parses the addresses of nodes: URLs for HTTP, and ``host:port`` for the RPC port."""

import os
import re
from collections.abc import Callable, Iterable
from typing import Final
from urllib.parse import quote, unquote_to_bytes, urlsplit

from raftkv.common.host_port import join_address, split_address
from raftkv.common.node_urls import split_addresses, without_secrets

_SCHEMES: Final = ("http", "https")
_NAMESPACE_PATH: Final = re.compile(r"(/ns/[^/]+)?")
UNIX_SCHEME: Final = "http+unix"  #: of URLs whose host is the percent-encoded path of a socket


def parse_addresses(addresses: str | Iterable[str]) -> tuple[str, ...]:
    """Parse the URLs of a cluster.

    :param addresses: one URL such as ``http://localhost:8080``, several separated by commas, or a list of either.
        A URL can end with ``/ns/NAME``; ``unix:PATH`` is a socket.
    :return: the URLs, without a final slash.
    :raises ValueError: an address is invalid.
    """
    given = [addresses] if isinstance(addresses, str) else addresses
    return tuple(map(_parse_address, _split(given, example="http://localhost:8080")))


def _split(texts: Iterable[str], *, example: str) -> list[str]:
    """Return the addresses in a caller's argument; at least one."""
    given = list(texts)
    for text in given:
        if not isinstance(text, str):
            raise ValueError(f"address {without_secrets(repr(text))}: expected a string such as {example!r}")
    if not (addresses := split_addresses(given)):
        raise ValueError(f"no address given; expected something like {example!r}")
    return addresses


def split_namespace(addresses: Iterable[str], namespace: str | None) -> tuple[list[str], str | None]:
    """Return parsed addresses without ``/ns/NAME``, and their namespace.

    :param namespace: the client's keyword.
    :raises ValueError: they do not agree.
    """
    bare, names = [], set() if namespace is None else {namespace}
    for address in addresses:
        path = "" if address.startswith("unix:") else urlsplit(address).path
        bare.append(address.removesuffix(path))
        names.add(path.removeprefix("/ns/") or namespace or "default")
    if len(names) > 1:
        raise ValueError(f"namespace: found {' and '.join(sorted(names))}, expected the same for all addresses")
    return bare, None if names <= {"default"} else names.pop()


def url_of_socket(address: str) -> str:
    """Return the URL for ``unix:PATH``, to which the path of a request can be appended."""
    return f"{UNIX_SCHEME}://{quote(os.fsencode(address.removeprefix('unix:')), safe='')}"


def path_of_socket(host: str | bytes) -> str:
    """Return the path of a socket, given the host in its URL."""
    return os.fsdecode(unquote_to_bytes(host))


def leader_address(named: str, *, asked: str) -> str | None:
    """Return the URL of the leader.

    :param named: the value of ``X-Raft-Leader``: ``host:port``, or empty. An invalid address counts as empty.
    :param asked: the URL of the node that responded, which has the same scheme.
    """
    scheme = urlsplit(asked).scheme
    if not named or scheme == "unix":  # the rights of a control socket do not extend to the leader's port
        return None
    try:
        # Always the same scheme, so that credentials never move from TLS to plain text.
        [address] = parse_addresses(f"{scheme}://{named.rpartition('://')[2]}")
    except ValueError:
        return None
    return address


def _parse_address(text: str) -> str:
    def wrong(problem: str) -> ValueError:
        shown = without_secrets(text)
        return ValueError(f"address {shown!r}: {problem}; expected something like 'http://localhost:8080'")

    if text.startswith("unix:"):
        path = text.removeprefix("unix:").removeprefix("//")
        if not path or "\0" in path:
            raise ValueError(f"address {text!r}: expected something like 'unix:/var/lib/raftkv/control.sock'")
        return f"unix:{path}"
    if "://" not in text:
        raise wrong("the scheme is missing")
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError as error:
        raise wrong(str(error)) from None
    if parts.scheme not in _SCHEMES:
        raise wrong(f"the scheme {parts.scheme!r} is neither http nor https")
    if not parts.hostname:
        raise wrong("the host is missing")
    if port == 0:
        raise wrong("port 0 cannot be connected to")
    if parts.query or parts.fragment or not _NAMESPACE_PATH.fullmatch(parts.path.rstrip("/")):
        raise wrong("unexpected text after the host and port")
    if any(character.isspace() or not character.isprintable() for character in text) or not text.isascii():
        raise wrong("it contains an invalid character")
    return f"{parts.scheme}://{parts.netloc}{parts.path.rstrip('/')}"


#: For the fixtures: called with the addresses of each new ``NativeClient``.
RPC_OBSERVERS: list[Callable[[set[str]], None]] = []


def parse_rpc_addresses(addresses: Iterable[str]) -> tuple[str, ...]:
    """Parse the ``rpcAddr`` of several nodes.

    :raises ValueError: an address is invalid.
    """
    parsed = list(map(parse_rpc_address, _split(addresses, example="localhost:8081")))
    for observer in RPC_OBSERVERS:
        observer(set(parsed))
    return tuple(parsed)


def parse_rpc_address(text: str) -> str:
    """Parse a ``host:port``.

    :raises ValueError: it is invalid.
    """
    shown = without_secrets(text)
    if "://" in text or text.startswith("unix:/"):
        raise ValueError(f"address {shown!r}: expected the rpcAddr of a node, such as 'localhost:8081', not a URL")
    try:
        return join_address(*split_address(text.strip()))
    except ValueError:
        raise ValueError(f"address {shown!r}: expected something like 'localhost:8081'") from None


def parse_rpc_address_or_none(text: object) -> str | None:
    """Parse an address that a node returned; ``None`` if it is missing or invalid."""
    if not isinstance(text, str) or not text:
        return None
    try:
        return parse_rpc_address(text)
    except ValueError:
        return None
