"""Parses and formats ``host:port``, for settings, members, discovery and the clients."""

import re
from ipaddress import ip_address
from typing import Final

from raftkv.common.node_urls import without_secrets

# Not urlsplit: it accepts any character in a name, and changes its case, on which a cluster's id depends.
_ADDRESS: Final = re.compile(
    r"(?:(?P<name>(?!-)(?:[\w-]{1,63}\.)*[\w-]{1,63}(?<!-)\.?)|\[(?P<ip>[\w:.%-]+)\])(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)
_MAX_CHARACTERS: Final = 260


def split_address(text: object, default_port: int | None = None) -> tuple[str, int]:
    """Return the host, without brackets, and the port of ``host:port``.

    An IPv6 address needs brackets. An IPv4 address may have them, so that one template serves both.

    :param default_port: for a text without a port; by default, the port is required.
    :raises ValueError: it is anything else, such as a URL.
    """
    match = _ADDRESS.fullmatch(text) if isinstance(text, str) and len(text) <= _MAX_CHARACTERS else None
    if match is not None:
        host = match["name"] or match["ip"]
        if match["ip"]:
            ip_address(host)
        if match["port"] is None and default_port is not None:
            return host, default_port
        if 0 < (port := int(match["port"] or 0)) < 65536:
            return host, port
    shown = without_secrets(text) if isinstance(text, str) else text
    raise ValueError(f"expected host:port with a port from 1 to 65535, got {shown!r:.80}")


def join_address(host: str, port: int) -> str:
    """Return ``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether a host name or IP address can only be reached from this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"
