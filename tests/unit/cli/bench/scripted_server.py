"""A server whose responses to the load generator a test decides."""

import socket
import threading
from collections.abc import Callable

import msgpack

Answer = Callable[["Server", int, tuple[object, ...]], object]


def good(_server: Server, number: int, message: tuple[object, ...]) -> object:
    """Return a successful response."""
    return (20, number, [[0, 7]]) if message[0] == 2 else (20, number, [[b"v", 1, 1, 1, 0]])


class Server:
    """A node as a load sees it, with a thread for each connection.

    :param answer: returns the response to a request; ``None`` closes the connection.
    :ivar most: maximum number of requests in one read.
    :ivar requests: all received requests, in order.
    """

    def __init__(self, answer: Answer = good) -> None:
        self._answer = answer
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections: list[socket.socket] = []
        self.requests: list[tuple[object, ...]] = []
        self.most = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                made, _ = self._listener.accept()
            except OSError:
                return
            self.connections.append(made)
            threading.Thread(target=self._serve, args=(made,), daemon=True).start()

    def _serve(self, made: socket.socket) -> None:
        unpacker = msgpack.Unpacker(use_list=False)
        try:
            while data := made.recv(65536):
                unpacker.feed(data)
                asked = [each for each in unpacker if each != 10 and each[0] != 0]
                self.most = max(self.most, len(asked))
                for message in asked:
                    self.requests.append(message)
                    told = self._answer(self, message[1], message)
                    if told is None:
                        made.shutdown(socket.SHUT_RDWR)
                        return
                    made.sendall(msgpack.packb(told) + b"\n")
        except OSError:
            return  # the load has ended
        finally:
            made.close()

    def close(self) -> None:
        """Accept no more connections."""
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
