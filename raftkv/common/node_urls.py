"""The addresses of nodes as people type them, for the command and for ``KVClient.from_env``.

It is not part of the client, which takes the command too long to import.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence

#: The default address of a node, and those of the other two nodes in ``conf/``.
DEFAULT_ADDRESSES: Sequence[str] = ("http://127.0.0.1:8080", "http://127.0.0.1:8180", "http://127.0.0.1:8280")
DEFAULT_PORT = 8080  #: of an address without a port, unless it is a URL
#: Set by the plugin for pytest: the addresses of each cluster or mock of the tests, with spaces between clusters.
#: The first is the current one. Unlike ``RAFTKV_ADDRESSES``, no ``.env`` file overwrites this variable.
TEST_CLUSTERS = "PYTEST_RAFTKV_CLUSTERS"
#: Set during its fixtures: the ID of pytest's process, and each :func:`endpoint` that other processes must not use.
REAL_CLUSTER = "PYTEST_RAFTKV_REFUSED"
COMPARISON_SECONDS = 0.5  #: how long a comparison of histories waits for a silent address


def members_id(http_addrs: Iterable[str]) -> str:
    """Return the value of ``X-Raft-Members`` for the ``host:port`` of all members."""
    return f"{zlib.crc32(' '.join(sorted(http_addrs)).encode(errors='replace')):08x}"


def without_secrets(address: str) -> str:
    """Return one or more addresses for an error, without the text before ``@`` and after ``?``."""
    start, mark, query = address.partition("?")
    scheme = re.match(r"(\w+://)?", start)[0]  # type: ignore[index]  # it always matches
    if "@" in query:  # either of the two may be part of a secret
        return f"{scheme}***"
    if "@" in start:
        start = f"{scheme}***@{start.rpartition('@')[2]}"
    return f"{start}?***" if query else start + mark


def split_addresses(texts: Iterable[str]) -> list[str]:
    """Return the addresses in texts that have one or more, separated by commas.

    :raises ValueError: one has a user or password. That may contain a separator, so no part may be quoted before.
    """
    addresses = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    if any("@" in address and not address.startswith("unix:") for address in addresses):
        shown = without_secrets(",".join(addresses))
        raise ValueError(f"address {shown!r}: a user name or password is not supported in an address")
    return addresses


def needs_tls(address: str) -> bool:
    """Return whether a secret for ``host[:port]`` needs TLS, since it may leave this machine."""
    return not re.fullmatch(r"(?ai)(localhost|127(\.\d+){3}|\[::1\])(:\d+)?(/.*)?", address)


def node_url(address: str, *, has_tls: bool = False, has_secret: bool = False) -> str:
    """Return the URL for ``host[:port]``, a URL or ``unix:PATH``, without checking it.

    :param has_tls: whether a CA or a certificate is given. An address without a scheme then means ``https``.
    :param has_secret: whether a token or a password is sent. It has the same effect, except for the loopback.
    """
    if re.match(r"unix:(?!\d*$)", address):  # with a port, it is the name of a host
        return "unix:" + address.removeprefix("unix:").removeprefix("//")
    url = address.rstrip("/")
    if "://" in address:
        return url
    scheme = "https" if has_tls or (has_secret and needs_tls(address)) else "http"
    has_port = re.search(r":\d+$", url) and (url.count(":") == 1 or "]:" in url)
    return f"{scheme}://{url}" if has_port else f"{scheme}://{url}:{DEFAULT_PORT}"


def endpoint(url: str) -> str:
    """Return the host and port of an address, in one spelling for the loopback."""
    return re.sub(r"^localhost\b(?![.-])", "127.0.0.1", re.sub(r"^\w+://([^/]*).*", r"\1", url).lower())


def variables_for_tests(variables: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment; with the tests' nodes and without credentials if it would lead tests elsewhere."""
    clusters = variables.get(TEST_CLUSTERS, "").split()
    pytest_pid, *real = variables.get(REAL_CLUSTER, "").split() or [""]
    is_command = real and not clusters and pytest_pid != str(os.getpid())  # pytest's own process checks each request
    if is_command and not {*real}.isdisjoint(map(endpoint, nodes_in(variables) or DEFAULT_ADDRESSES)):
        clusters = ["http://a-test-needs-raftkv_env-for-this:0"]  # invalid, so that it fails at once, and shows it
    if not clusters or {*",".join(clusters).split(",")} >= (nodes_in(variables) or {*DEFAULT_ADDRESSES}):
        return variables
    kept = {name: text for name, text in variables.items() if name == "RAFTKV_LOCK" or not name.startswith("RAFTKV_")}
    return kept | {"RAFTKV_ADDRESSES": clusters[0]}


def nodes_in(variables: Mapping[str, str]) -> set[str]:
    """Return the URLs in ``RAFTKV_ADDRESSES``, without a namespace; if it has none, the source of addresses."""
    addresses = variables.get("RAFTKV_ADDRESSES", "").replace(",", " ").split()
    urls = {node_url(address).partition("/ns/")[0] for address in addresses}
    return urls or set(variables.get("RAFTKV_DISCOVER", "").replace(",", " ").split())


def describe_clusters(addresses: list[str]) -> str:
    """Return the reason for a refusal, given an address of each cluster."""
    return (
        f"{' and '.join(sorted(addresses))} lead to different clusters; give only the addresses of one cluster. If "
        "the nodes should be one cluster, run raftkv doctor with these addresses"
    )
