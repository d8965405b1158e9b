"""Host names and silent machines on the loopback interface."""

import socket
import threading
from itertools import count

from twisted.internet.address import IPv4Address

_numbers = count()


def silent_port(test, address, port):
    """Let an address drop all attempts to connect, by filling its backlog."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    test.addCleanup(socket.create_server((address, port), family=family, backlog=0).close)
    for _ in range(3):
        waiting = socket.socket(family)
        test.addCleanup(waiting.close)
        waiting.setblocking(False)
        waiting.connect_ex((address, port))


class FakeDns:
    """Replaces the system's resolver, and that of a reactor, for one new name.

    :ivar addresses: of that name; without any, lookups fail.
    :ivar answers: lookups wait while this is not set.
    """

    def __init__(self, test, reactor=None):
        self.name = f"kv{next(_numbers)}.test"
        self.addresses = ["127.0.0.1"]
        self.lookups = 0
        self.answers = threading.Event()
        self.answers.set()
        self._reactor = reactor
        test.addCleanup(self.answers.set)
        test.patch(socket, "getaddrinfo", self._getaddrinfo)
        if reactor is not None:
            reactor.installNameResolver(self)

    def _look_up(self, name):
        if name != self.name:
            return [name]
        self.lookups += 1
        self.answers.wait(30)
        return self.addresses

    def _getaddrinfo(self, name, port, *arguments, **keywords):
        if not (found := self._look_up(name)):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in found]

    def resolveHostName(self, receiver, name, portNumber=0):
        def run():
            for each in self._look_up(name):
                self._reactor.callFromThread(receiver.addressResolved, IPv4Address("TCP", each, portNumber))
            self._reactor.callFromThread(receiver.resolutionComplete)

        threading.Thread(target=run, daemon=True).start()
