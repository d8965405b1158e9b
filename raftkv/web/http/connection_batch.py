"""Runs each step for all busy connections of a port before the next step: receive, serve, send.

Alternating between the kernel and the interpreter for each small request evicts both from the processor's caches, and
wakes a client with many connections once for each response. TLS has its own batches, in
:mod:`raftkv.transport.tls_connection`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from twisted.logger import Logger

BATCHED_BYTES: Final = 4096  #: largest read or response that waits for its batch; no limit of a port counts these


class BatchedConnection(Protocol):
    """What a batch uses of a connection."""

    def abort(self) -> None:
        """Close at once."""


_Step = tuple[BatchedConnection, Callable[[], None]]


class ConnectionBatch:
    """Steps that are due before the reactor waits for events, and so before it can notice that a client has closed.

    :param after_events: calls a function after the events of this iteration, and before the driver's turn.
    :param at_turn_end: see :meth:`raftkv.interfaces.IKeyValue.at_turn_end`.
    """

    _log = Logger()

    def __init__(
        self, after_events: Callable[[Callable[[], None]], object], at_turn_end: Callable[[Callable[[], None]], bool]
    ) -> None:
        self._after_events = after_events
        self._at_turn_end = at_turn_end
        self._readers: list[_Step] = []
        self._writers: list[_Step] = []
        self._will_send = False

    def serve_later(self, connection: BatchedConnection, serve: Callable[[], None]) -> None:
        """Call ``serve`` when all connections have received their input."""
        if not self._readers:
            self._after_events(self._serve)
        self._readers.append((connection, serve))

    def send_later(self, connection: BatchedConnection, send: Callable[[], None]) -> None:
        """Call ``send`` when the other responses of this batch or turn are ready; at once outside of both."""
        if self._will_send or self._at_turn_end(self._send):
            self._will_send = True
            self._writers.append((connection, send))
        else:
            send()

    def _serve(self) -> None:
        readers, self._readers, self._will_send = self._readers, [], True
        self._run(readers)
        self._send()

    def _send(self) -> None:
        writers, self._writers, self._will_send = self._writers, [], False
        self._run(writers)

    def _run(self, steps: Iterable[_Step]) -> None:
        for connection, step in steps:
            try:
                step()
            except Exception:  # as the reactor handles it, without affecting the other connections
                self._log.failure("error in an HTTP connection")
                connection.abort()
