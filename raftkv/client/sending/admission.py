"""Limits the concurrent requests of one client."""

from collections import OrderedDict
from typing import Protocol

from raftkv.client.sending.runtime import Flag


class Applicant(Protocol):
    """A call, or a group of calls that share a request."""

    @property
    def queues(self) -> bool: ...
    def admit(self) -> bool: ...


class Admission:
    """Limits concurrent calls, in order of arrival. A write that waits for a sequence number does not hold up reads.

    Each call of a group takes a place, so that a slow link or node gets no more calls at once than without groups.

    :ivar credit: further places, only for the calls of groups.
    """

    def __init__(self, max_inside: int) -> None:
        self.max_inside = max_inside
        self.credit = 0
        self._joined = 0  # the calls of the admitted groups, except one of each
        self._limit = max_inside  # of requests, beside those calls
        self.inside: set[Applicant] = set()
        self._waiting: OrderedDict[Applicant, Flag] = OrderedDict()
        self._waiting_for_number: OrderedDict[Applicant, Flag] = OrderedDict()
        self._is_closed = False
        self._is_admitting = False

    def enter(self, call: Applicant) -> Flag | None:
        """Admit a call and return ``None``; or queue it, and return a flag that is set when it is admitted."""
        if not call.queues:
            if call.admit():
                return None
        elif len(self.inside) < self._limit and not (self._waiting or self._waiting_for_number) and call.admit():
            self.inside.add(call)
            return None
        if call in self.inside or self._is_closed:  # see put_first; after the end, nothing would wake it
            return None
        turn = self._waiting[call] = Flag()
        self.admit()
        return turn

    def put_first(self, call: Applicant) -> None:
        """Give the next free place to a call that continues without its group, even before it calls :meth:`enter`."""
        self._waiting[call] = Flag()
        self._waiting.move_to_end(call, last=False)

    def leave(self, call: Applicant) -> None:
        """Remove a call that is waiting or admitted."""
        self.inside.discard(call)
        if self._waiting or self._waiting_for_number:
            self._waiting.pop(call, None)
            self._waiting_for_number.pop(call, None)
            self.admit()

    def count_joined(self, count: int) -> None:
        """Count the further calls of a group that is admitted; negative before it leaves."""
        self._joined += count
        self._limit = self.max_inside - max(0, self._joined - self.credit)

    def close(self) -> None:
        """Wake all waiting calls, so that they notice that the client is closed."""
        self._is_closed = True
        for turn in [*self._waiting.values(), *self._waiting_for_number.values()]:
            turn.set()

    def admit(self) -> None:
        """Admit waiting calls, up to the limit."""
        if self._is_admitting:  # in Twisted, a call that leaves at once would recurse through the whole queue
            return
        self._is_admitting = True
        try:
            while len(self.inside) < self._limit and not self._is_closed and (found := self._next()):
                call, turn = found
                self.inside.add(call)
                turn.set()
        finally:
            self._is_admitting = False

    def _next(self) -> tuple[Applicant, Flag] | None:
        if self._waiting_for_number and next(iter(self._waiting_for_number)).admit():
            return self._waiting_for_number.popitem(last=False)
        while self._waiting:
            call, turn = self._waiting.popitem(last=False)
            if call.admit():
                return call, turn
            self._waiting_for_number[call] = turn
        return None
