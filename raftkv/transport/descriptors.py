"""Limits the number of client connections, so that the process keeps enough file descriptors for its files and peers.

A node that cannot open its next log segment has to stop. So descriptors for files, peers and libraries are reserved.
The clients of the HTTP port and the RPC port share the others.
"""

import resource
from collections.abc import Callable
from typing import Final

#: Descriptors that client connections do not get: log, snapshots and archive, connections to and from the peers,
#: backups that are being read, and the files that Python and its libraries open.
RESERVED: Final = 128
MAX_PEER_CONNECTIONS: Final = 256  #: incoming ones, on the port of Raft; less if there are few descriptors
_MAX_SPARE: Final = 64
_MIN_CLIENTS: Final = 8


def descriptors_for(max_connections: int) -> int:
    """Return how many descriptors a node needs if all of its connections are open.

    :param max_connections: of each of the two ports for clients.
    """
    return RESERVED + MAX_PEER_CONNECTIONS + 2 * (max_connections + _MAX_SPARE)


def raise_limit(wanted: int) -> int:
    """Allow the process as many open files as it may need, as far as the hard limit goes; return the limit.

    :param wanted: descriptors for connections and files together.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft == resource.RLIM_INFINITY or soft >= target:
        return wanted if soft == resource.RLIM_INFINITY else soft
    while target > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            return target
        except ValueError:  # macOS has a lower limit (kern.maxfilesperproc) than the hard one that it reports
            target -= target // 8 + 1
    return soft


def peer_connections(limit: int) -> int:
    """Return how many incoming connections the port of Raft may have.

    :param limit: of open files.
    """
    return min(MAX_PEER_CONNECTIONS, limit // 8)


class ConnectionQuota:
    """Counts the client connections of both ports.

    The last few descriptors are spare: for connections that are being refused or closed, and for other nodes, which
    forward writes.

    :param limit: maximum number of open connections.
    :ivar open_count: number of open connections.
    :ivar closing_count: number of open connections that :attr:`make_room` is closing.
    :ivar make_room: starts closing idle connections; called if only spare descriptors are left.
    """

    def __init__(self, limit: int = 2**31) -> None:
        self.limit = limit
        self.open_count = 0
        self.closing_count = 0
        self.make_room: Callable[[], object] = lambda: None

    @property
    def client_limit(self) -> int:
        """How many connections both ports serve together."""
        return self.limit - min(_MAX_SPARE, self.limit // 4)

    @classmethod
    def of_process(cls, limit: int) -> ConnectionQuota:
        """Return the quota for a process.

        :param limit: of open files.
        """
        return cls(max(_MIN_CLIENTS, limit - RESERVED - peer_connections(limit)))

    @property
    def port_limit(self) -> int:
        """How many connections one port serves: clients of one port cannot take all places from those of the other."""
        return self.client_limit * 3 // 4

    @property
    def is_full(self) -> bool:
        """Whether another client has to be refused."""
        return self.open_count - self.closing_count > self.client_limit

    def has_room(self) -> bool:
        """Return whether one more connection may be accepted, if only to refuse it with an error."""
        if self.open_count - self.closing_count >= self.client_limit:
            self.make_room()
        return self.open_count < self.limit

    def opened(self) -> None:
        """Count a connection."""
        self.open_count += 1

    def closed(self) -> None:
        """Remove a closed connection from the count."""
        self.open_count -= 1
