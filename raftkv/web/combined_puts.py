"""Combines the small puts of HTTP/1.1, of which each connection has only one at a time, into few writes."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftkv.access.caller_access import Access
from raftkv.config import Limits
from raftkv.interfaces import Command, Result

_COMBINED_BYTES: Final = 4096  # of the largest put that waits for others; no limit of a port counts these


AfterEvents = Callable[[Callable[[], None]], object]  #: calls a function after the events of this iteration


class CombinedPuts[Request]:
    """Combines the small puts that one caller has sent in the same iteration of the reactor, on any connections.

    :param written: gets requests and their commands, with the results or with the error of all. It must not raise.
    """

    def __init__(
        self,
        limits: Limits,
        after_events: AfterEvents,
        written: Callable[[Sequence[tuple[Request, Command]], Sequence[Result] | Exception], None],
    ) -> None:
        self._limits = limits
        self._after_events = after_events
        self._done = written
        self._waiting: dict[Access, list[tuple[Request, Command]]] = {}

    def add(self, access: Access, request: Request, command: Command, size_bytes: int) -> None:
        """Write a valid command, whose value has a size."""
        if size_bytes > _COMBINED_BYTES:
            self._write(access, [(request, command)])
        elif access in self._waiting:
            self._waiting[access].append((request, command))
        else:
            self._waiting[access] = [(request, command)]
            self._after_events(partial(self._write_waiting, access))

    def _write_waiting(self, access: Access) -> None:
        puts, limits = self._waiting.pop(access), self._limits
        fitting = min(limits.max_batch_bytes, limits.max_pending_bytes) // (_COMBINED_BYTES + limits.max_key_bytes)
        size = min(limits.max_combined_commands, fitting) or 1
        for start in range(0, len(puts), size):
            self._write(access, puts[start : start + size])

    def _write(self, access: Access, puts: list[tuple[Request, Command]]) -> None:
        try:
            access.write_each(puts, [command for _, command in puts], self._done)
        except Exception as error:
            self._done(puts, error)
