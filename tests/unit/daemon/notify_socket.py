"""A socket that receives notifications in the place of systemd."""

import socket


class Receiver:
    """The socket of a service manager.

    :ivar lines: all lines that were received, without repeated watchdog messages.
    """

    def __init__(self, address: str) -> None:
        self.lines: list[str] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(address)
        self._socket.setblocking(False)
        self.close = self._socket.close

    def receive(self) -> list[str]:
        """Return all lines so far."""
        while True:
            try:
                message = self._socket.recv(4096)
            except BlockingIOError:
                return self.lines
            self.lines += [line for line in message.decode().split("\n") if self.lines[-1:] != [line]]
