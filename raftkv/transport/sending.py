"""Socket options, and immediate sends and reads, in addition to Twisted's TCP transports.

Twisted sends written data in the next turn of the reactor, which takes two more system calls to watch the socket. If no
data is waiting in the transport, it can be sent at once.
"""

import socket
import struct
import sys
from typing import Any, Final

from twisted.internet import tcp
from twisted.internet.abstract import FileDescriptor
from twisted.internet.interfaces import ITCPTransport, IUNIXTransport

SILENCE_SECONDS: Final = 60  #: after this time without a response, the other machine has failed
#: Of a transport's buffer that are offered to its socket in one turn. Twisted's 128 KiB are less than a turn reads.
SEND_BYTES: Final = 4 * 1024 * 1024

# When and how often the kernel probes an idle connection: first after, interval, number of probes. The first has
# another name on macOS.
_PROBES: Final = (("TCP_KEEPIDLE", 30), ("TCP_KEEPALIVE", 30), ("TCP_KEEPINTVL", 10), ("TCP_KEEPCNT", 3))
# Of Linux's tcp_info: retransmits, probes, backoff, and the milliseconds since the last acknowledgement.
_TCP_INFO: Final = struct.Struct("=2x3B51xI")
_RECENT_MS: Final = 2500
# The only private attribute of Twisted in use: the data that is waiting. Without it, the transport sends.
_KNOWS_WAITING: Final = hasattr(FileDescriptor(object()), "_tempDataBuffer")  # type: ignore[arg-type]  # no reactor
# Only these classes: subclasses and TLS do more than send.
_OWN_SOCKET: Final = frozenset({tcp.Server, tcp.Client} if _KNOWS_WAITING else ())


def set_up_socket(transport: Any) -> None:
    """Send small writes at once, and close the connection a minute after the other machine has failed.

    A client may wait for an hour without sending anything, and would keep its place in a queue for as long.
    """
    if ITCPTransport.providedBy(transport) and not IUNIXTransport.providedBy(transport):
        transport.setTcpNoDelay(True)
        transport.setTcpKeepAlive(True)
        for name, value in _PROBES:
            _set_option(transport, name, value)
        limit_silence(transport, is_limited=True)
    if isinstance(transport, FileDescriptor):
        transport.SEND_LIMIT = SEND_BYTES


def limit_silence(transport: Any, *, is_limited: bool) -> None:
    """Close the connection if sent data is not acknowledged within a minute, rather than the system's fifteen.

    :param is_limited: ``False`` while the other side does not read: the kernel would count this time, too, but the
        settings have their own limit for it.
    """
    _set_option(transport, "TCP_USER_TIMEOUT", SILENCE_SECONDS * 1000 if is_limited else 0)


def host_responds(transport: Any) -> bool:
    """Return whether the other machine acknowledges a connection on which this one sends every second.

    It does so even while its process is paused. ``False`` if this is unknown, as on systems other than Linux.
    """
    handle = _tcp_socket(transport)
    if handle is None or sys.platform != "linux":
        return False
    try:
        info = _TCP_INFO.unpack(handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
    except OSError, struct.error:  # an emulation of Linux
        return False
    retransmits, unanswered_probes, backoff, acknowledged_ms = info
    # If the receiver's buffer is full, the kernel only sends probes, at growing intervals. One may be on its way.
    is_full = backoff > unanswered_probes and unanswered_probes <= 1
    return bool(retransmits <= 1 and acknowledged_ms < _RECENT_MS) or (is_full and not retransmits)


def has_peer_left(transport: Any) -> bool:
    """Return whether the next read would find the end of a TCP connection."""
    handle = _tcp_socket(transport)
    try:
        return handle is not None and not handle.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


def _tcp_socket(transport: Any) -> socket.socket | None:
    handle = getattr(transport, "getHandle", lambda: None)()
    return handle if isinstance(handle, socket.socket) and handle.family != socket.AF_UNIX else None


def _set_option(transport: Any, name: str, value: int) -> None:
    option = getattr(socket, name, None)  # not every system has them
    if option is not None and (handle := _tcp_socket(transport)) is not None:
        handle.setsockopt(socket.IPPROTO_TCP, option, value)


def send_at_once(transport: Any, data: bytes) -> None:
    """Write to any transport. If possible, a TCP transport sends the data before this returns.

    The transport sends the rest. It also handles errors: it gets the same error, and closes the connection in a later
    turn.
    """
    if (
        type(transport) in _OWN_SOCKET
        and transport.connected
        and not (transport._tempDataBuffer or transport.dataBuffer or transport.disconnecting or transport.TLS)
    ):
        try:
            sent = transport.socket.send(data)
        except OSError:
            sent = 0
        if sent == len(data):
            return
        data = data[sent:]
    transport.write(data)


def abort_at_once(transport: Any) -> None:
    """Abort any transport. A TCP transport also frees its unsent data before this returns.

    Twisted keeps that data until a later turn, and one turn can fill and evict hundreds of connections.
    """
    transport.abortConnection()
    if type(transport) in _OWN_SOCKET and (transport._tempDataBuffer or transport.dataBuffer):
        transport.disconnecting = True  # or send_at_once would continue the stream after the gap
        transport._tempDataBuffer.clear()
        transport.dataBuffer = b""


def receive_at_once(transport: Any, max_bytes: int) -> bytes:
    """Return data that a TCP transport would read in the next turn; empty if there is none, and for other transports.

    After an error or the end of the stream, the transport's next read closes the connection.
    """
    if type(transport) not in _OWN_SOCKET or not transport.connected or transport.disconnecting or transport.TLS:
        return b""
    try:
        data: bytes = transport.socket.recv(max_bytes)
    except OSError:
        return b""
    return data
