"""The host names behind the IP addresses that DNS discovery has returned, for the check of certificates.

A client dials each address itself, but a certificate usually has only the name. Like a cache of a resolver, the names
are shared by the process.
"""

import socket
from collections.abc import Mapping
from typing import Final

from raftkv.common.discovery.source_model import MAX_ADDRESSES
from raftkv.common.host_port import split_address
from raftkv.common.tls import ClientTls, server_name

_PROBE_SECONDS: Final = 1.0
_MAX_PROBES: Final = 3
_MAX_NAMES: Final = 8 * MAX_ADDRESSES

_names: dict[tuple[str, int], str] = {}


def certificate_name(host: str, port: int) -> str:
    """Return the name or address that the certificate of a server must have."""
    return server_name(_names.get((host, port), host))


def use_names(names: Mapping[str, str], ca_file: str) -> None:
    """Expect names at some addresses, unless the nodes' certificates have only their IP addresses. Blocks.

    :param names: the host name for each ``address:port``.
    """
    global _names  # replaced as a whole, since other threads read it
    found = {split_address(address): name for address, name in names.items()}
    verdicts = (_has_name(address, name, ca_file) for address, name in [*found.items()][:_MAX_PROBES])
    has_names = next((verdict for verdict in verdicts if verdict is not None), None)
    if has_names is not None:
        others = [item for item in _names.items() if item[0] not in found][-_MAX_NAMES:]
        _names = dict(others) | (found if has_names else {})


def _has_name(address: tuple[str, int], name: str, ca_file: str) -> bool | None:
    """Return whether a server has a valid certificate for a name; ``None`` if it cannot be asked."""
    try:
        context = ClientTls(ca=ca_file).context()
    except ValueError:
        return None  # the file is being replaced
    try:
        with (
            socket.create_connection(address, _PROBE_SECONDS) as plain,
            context.wrap_socket(plain, server_hostname=name),
        ):
            return True
    except ValueError:  # which includes a certificate that is not accepted
        return False
    except OSError:
        return None  # the client reports it when it connects
