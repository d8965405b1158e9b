"""Chooses a free port for a node that starts later."""

import socket
import sys
from contextlib import ExitStack

_unprotected: set[int] = set()  # reserved ports without a socket, which the system may offer again


def reserve_port(host: str, reservations: ExitStack) -> int:
    """Return a free port, on which a node can listen.

    :param host: an address of this machine; empty for all interfaces.
    :param reservations: until they are closed, no other program gets the port by chance. That works only on Linux:
        other systems do not let a second socket bind to the same address. There, only this function avoids it.
    """
    found = socket.getaddrinfo(host or "0.0.0.0", 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = found[0]
    reserved = reservations.enter_context(socket.socket(family, socket.SOCK_STREAM))
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(address)
    port: int = reserved.getsockname()[1]
    if sys.platform != "linux":
        with reserved:
            if port in _unprotected:
                return reserve_port(host, reservations)
        _unprotected.add(port)
        reservations.callback(_unprotected.discard, port)
    return port
