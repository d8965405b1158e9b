"""The addresses of nodes as people type them, for the command and for ``KVClient.from_env``.

It is not part of the client, which takes the command too long to import.
"""

import os
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

#: The default address of a node, and those of the other two nodes in ``conf/``.
DEFAULT_ADDRESSES: Sequence[str] = ("http://127.0.0.1:8080", "http://127.0.0.1:8180", "http://127.0.0.1:8280")
DEFAULT_PORT = 8080  #: of an address without a port, unless it is a URL
#: Set by the plugin for pytest: the addresses of each cluster of the tests, with spaces between clusters.
#: The first is the current one. Unlike ``RAFTKV_ADDRESSES``, no ``.env`` file overwrites this variable.
TEST_CLUSTERS = "PYTEST_RAFTKV_CLUSTERS"
#: Set during its fixtures: the ID of pytest's process, and each :func:`endpoint` that other processes must not use.
REAL_CLUSTER = "PYTEST_RAFTKV_REFUSED"
#: Set with ``raftkv_session``: a file with the :func:`endpoint` of each node that ``raftkv.testing`` has started.
#: Unlike a variable, it also shows a process the nodes that are younger than itself.
TEST_NODES = "PYTEST_RAFTKV_NODES"
TEST_ENDPOINTS: set[str] = set()  #: those that this process has started, or has read in that file
REFUSAL = (
    "a test has tried to use the real cluster at {}, so nothing was sent; "
    "use the fixture's client(), or from_env() with 'raftkv_session = true' in pytest's configuration"
)
_MOCKS: set[str] = set()  # each is asked once, since it may serve one connection at a time
COMPARISON_SECONDS = 0.5  #: how long a comparison of histories waits for a silent address
_PROBE_SECONDS = 1.0
_LOOPBACK_IP = r"127(?:\.(?:25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)){3}|\[::1\]"  # 127.0.0.999 is the name of a host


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
    return not re.fullmatch(rf"(?ai)(localhost|{_LOOPBACK_IP})(:\d+)?(/.*)?", address)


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
    """Return the environment; with the tests' nodes and without credentials if it would lead tests elsewhere.

    During a test, the addresses may also be those of a mock or an outage.
    """
    clusters = variables.get(TEST_CLUSTERS, "").split()
    real, is_command = variables.get(REAL_CLUSTER, "").split()[1:], not is_pytest(variables)
    if not clusters and not (real and is_command):
        return variables
    others = (nodes_in(variables) or {*DEFAULT_ADDRESSES}).difference(",".join(clusters).split(","))
    is_real = not {*real}.isdisjoint(map(endpoint, others))
    if not others or not (clusters or is_real):
        return variables
    addresses = variables.get("RAFTKV_ADDRESSES", "").replace(",", " ").split()
    may_be_mock = addresses and not is_real and "PYTEST_CURRENT_TEST" in variables and all(map(_is_spare_port, others))
    if may_be_mock and not any(is_node(url, if_silent=is_command) for url in others):
        # With the scheme that was probed, since a node with TLS does not respond to plain HTTP.
        return {**variables, "RAFTKV_ADDRESSES": ",".join(map(node_url, addresses))}
    kept = {name: text for name, text in variables.items() if name == "RAFTKV_LOCK" or not name.startswith("RAFTKV_")}
    invalid = "http://a-test-needs-raftkv_env-for-this:0"  # so that it fails at once, and shows it
    return kept | {"RAFTKV_ADDRESSES": clusters[0] if clusters else invalid}


def _is_spare_port(url: str) -> bool:
    """Return whether an address is a loopback port other than the default ones."""
    found = re.fullmatch(rf"(?a)(?:{_LOOPBACK_IP}):(\d+)", endpoint(url))
    return found is not None and f"http://127.0.0.1:{found[1]}" not in DEFAULT_ADDRESSES


def is_pytest(variables: Mapping[str, str]) -> bool:
    """Return whether this is pytest's own process during a fixture, in which the plugin checks each request."""
    return variables.get(REAL_CLUSTER, "").partition(" ")[0] == str(os.getpid())


def is_test_node(address: str) -> bool:
    """Return whether ``raftkv.testing`` has started a node at an address, in this process or this run of pytest."""
    if endpoint(address) not in TEST_ENDPOINTS and TEST_NODES in os.environ:
        with suppress(OSError), open(os.environ[TEST_NODES], encoding="utf-8") as listed:  # the run may have ended
            TEST_ENDPOINTS.update(listed.read().splitlines())
    return endpoint(address) in TEST_ENDPOINTS


def refusal_in_tests(url: str) -> str:
    """Return why ``raftkv_session`` forbids requests to a URL, if it does. A silent server may be a busy node."""
    if TEST_NODES not in os.environ or url in _MOCKS or is_test_node(url):
        return ""
    found = endpoint(url) in os.environ.get(REAL_CLUSTER, "").split() or is_node(url, if_silent=True)
    if found is False:
        _MOCKS.add(url)
    return REFUSAL.format(url) if found else ""


def is_node(url: str, *, if_silent: bool) -> bool | None:
    """Return whether a node listens at an address, and not a mock; ``None`` if nothing does.

    Only a plain HTTP server can be asked.

    :param if_silent: the result without a response in time. A mock may be waiting for the caller's event loop.
    """
    import socket
    from urllib.parse import urlsplit

    if url.startswith("unix:"):
        return os.path.exists(url.removeprefix("unix:")) or None
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
        with socket.create_connection((parts.hostname, port), _PROBE_SECONDS) as probe:
            if parts.scheme != "http":
                return True
            request = f"GET {parts.path.partition('/ns/')[0]}/health/live HTTP/1.1\r\nHost: {parts.netloc}\r\n"
            probe.sendall(f"{request}Connection: close\r\n\r\n".encode())
            response = probe.recv(65536)  # empty from a tunnel whose node is down
            return b"\r\nx-raft-" in response.lower() if response else None
    except TimeoutError:
        return if_silent
    except OSError, ValueError:  # a request will fail as well
        return None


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
