"""Reads a range in small steps, all at one revision, so that a million keys do not block the reactor.

The same code serves the HTTP API and the RPC port. The caller decides when the next step runs; later changes of the
store are not visible in the response.
"""

import sys
from collections.abc import Callable, Generator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from raftkv.access.reads.continue_tokens import ContinueTokens, not_ours
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.errors import FutureRevision, RaftKVError
from raftkv.interfaces import Consistency
from raftkv.kvstore.page_cache import PAGE_LOOKS, EncodedPage, Encoding, PageCache
from raftkv.kvstore.read_results import RangePage
from raftkv.kvstore.work_steps import Pauses

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store


STEP_RECORDS: Final = 400  #: in a step, which takes one or two milliseconds
STEP_BYTES: Final = 64 * 1024  #: size of keys and values in a step; a single value can be larger
STEP_LOOKS: Final = PAGE_LOOKS  #: keys to examine in a step


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeRequest:
    """The range of a request.

    :ivar start: first key.
    :ivar end: key after the last one; ``b""`` for no upper end.
    :ivar prefix: the delimiter is searched after it.
    :ivar delimiter: ``b""`` for no folders.
    """

    start: bytes
    end: bytes
    reverse: bool = False
    keys_only: bool = False
    prefix: bytes = b""
    delimiter: bytes = b""

    def identity(self) -> tuple[Any, ...]:
        """Return the fields that must be the same in the request for the next page."""
        prefix = self.prefix if self.delimiter else b""
        return ("range", self.start, self.end, self.reverse, self.keys_only, prefix, self.delimiter)

    def holds(self, place: bytes) -> bool:
        """Return whether a position is within the range or at its end."""
        return self.start <= place and (not self.end or place <= self.end)

    def from_place(self, place: bytes | None) -> tuple[bytes, bytes]:
        """Return start and end of the rest of the range, from a position in a page of the store."""
        if place is None:
            return self.start, self.end
        return (self.start, place) if self.reverse else (place, self.end)


class RangePosition(NamedTuple):
    """Where the next page starts.

    :ivar revision: of the whole range.
    :ivar keys: number of keys in the whole range.
    :ivar place: see :meth:`RangeRequest.from_place`.
    """

    revision: int
    keys: int
    place: bytes


class RangeSteps:
    """The steps of one range at one revision.

    :param state: returns the current state; called for each step.
    :param position: where to start; ``None`` for the start of the range.
    :ivar request: the range.
    :ivar revision: of all steps.
    :ivar beginning: the position to start at; ``None`` for the start of the range.
    """

    def __init__(
        self, request: RangeRequest, state: Callable[[], Store], *, revision: int, position: RangePosition | None
    ) -> None:
        self.request = request
        self.revision = revision
        self.beginning = None if position is None else position.place
        self._state = state
        self._position = position

    def counted(self) -> Generator[bytes, None, int]:
        """Count the keys; yields an empty ``bytes`` after each step.

        :return: the number of keys.
        :raises Compacted: the revision was compacted; likewise :exc:`raftkv.errors.FutureRevision`.
        """
        if self._position is not None:
            while self._state().load_history_for(self.revision):
                yield b""
            return self._position.keys
        steps = self._state().count_in_steps(self.request.start, self.request.end, self.revision)
        for _ in (pauses := Pauses(steps)):
            yield b""
        return pauses.result

    def page(self, place: bytes | None, left: int, max_bytes: int = STEP_BYTES) -> RangePage:
        """Read one step.

        :param place: the start of the page: :attr:`beginning`, or ``next`` of the previous page.
        :param left: remaining number of records and folders; 0 for no limit.
        :raises Compacted: as for :meth:`counted`.
        """
        request = self.request
        start, end = request.from_place(place)
        state = self._state()
        page = state.page(
            start,
            end,
            min(left, STEP_RECORDS) if left else STEP_RECORDS,
            revision=self.revision,
            reverse=request.reverse,
            prefix=request.prefix,
            delimiter=request.delimiter,
            max_bytes=max_bytes,
            max_looks=STEP_LOOKS,
            keys_only=request.keys_only,
        )
        if page.next is not None:
            state.will_continue(self.revision)
        return page

    def encoded_page(
        self, place: bytes | None, left: int, max_bytes: int, encoding: Encoding, cache: PageCache
    ) -> EncodedPage:
        """Read one step like :meth:`page`, and encode its records.

        :param max_bytes: remaining size of the response; the last record may exceed it.
        """
        request = self.request
        if request.reverse or request.delimiter:
            found = self.page(place, left, min(max_bytes, 2 * STEP_BYTES))
            return encoding.page(found.items, found.next, found.folders)
        state, (start, end) = self._state(), request.from_place(place)
        page = state.encoded_page(
            start, end, left or sys.maxsize, encoding, cache=cache, revision=self.revision, max_bytes=max_bytes
        )
        if page.next is not None:
            state.will_continue(self.revision)
        return page


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeQuery:
    """One request for a range.

    :ivar limit: maximum number of records and folders; 0 for no limit.
    :ivar revision: 0 for the current one, or that of the token.
    :ivar token: from the previous page; ``None`` for the first one.
    """

    request: RangeRequest
    limit: int = 0
    revision: int = 0
    count_only: bool = False
    token: bytes | None = None


class ReadableStore(Protocol):
    """The methods of :class:`~raftkv.access.caller_access.Access` that a range needs."""

    def read(
        self,
        consistency: Consistency,
        done: Callable[[RaftKVError | None], None],
        *,
        max_stale_seconds: float | None = None,
    ) -> None: ...

    def barrier(self, consistency: Consistency, done: Callable[[RaftKVError | None], None]) -> None: ...

    def revision(self) -> int: ...

    def state(self) -> Store: ...


def when_history_is_loaded(
    store: ReadableStore,
    turns: TurnBudget,
    revision: int,
    ready: Callable[[RaftKVError | None], None],
    error: RaftKVError | None,
) -> None:
    """Pass on the result of a barrier when a key can be read at a revision without a long pause.

    That takes some turns only on a node that has just started.
    """
    try:
        is_loading = error is None and store.state().load_history_for(revision)
    except RaftKVError as problem:
        ready(problem)
        return
    if is_loading:
        turns.later(partial(store.barrier, "stale", partial(when_history_is_loaded, store, turns, revision, ready)))
    else:
        ready(error)


class RangeReads:
    """Reads ranges of one store.

    :param turns: limits the work of all reads in one turn.
    """

    def __init__(self, key_value: ReadableStore, tokens: ContinueTokens, turns: TurnBudget) -> None:
        self._key_value = key_value
        self._tokens = tokens
        self._turns = turns

    def position_of(self, question: RangeQuery) -> RangePosition | None:
        """Return the position in the token of a query; ``None`` without a token.

        :raises BadRequest: the token is invalid, or was made for another request.
        """
        token, request = question.token, question.request
        if token is None:
            return None
        position = RangePosition(*self._tokens.open(request.identity(), token, (int, int, bytes)))
        is_same = question.revision in (0, position.revision) and not question.count_only
        if not is_same or position.revision < 1 or not request.holds(position.place):
            raise not_ours(token)
        return position

    def when_readable(
        self,
        position: RangePosition | None,
        consistency: Consistency,
        max_stale_seconds: float | None,
        ready: Callable[[RaftKVError | None], None],
    ) -> None:
        """Wait until a range can be read.

        :param ready: called when there is time for a step, with ``None`` or an error.
        """

        def readable(error: RaftKVError | None) -> None:
            if error is None and position is not None and position.revision > self._key_value.revision():
                # The token was made by another node, and this one lags behind its revision: wait for the leader's
                # state.
                self._key_value.barrier("lease", soon)
            else:
                soon(error)

        def soon(error: RaftKVError | None) -> None:
            # A later state is as consistent.
            self._turns.soon(lambda: ready(error))

        self._key_value.read(consistency, readable, max_stale_seconds=max_stale_seconds)

    def begin(self, question: RangeQuery, position: RangePosition | None) -> RangeSteps:
        """Choose the revision, and return the steps; call it in ``ready``.

        :raises FutureRevision: the revision does not exist yet.
        """
        state = self._key_value.state
        revision = question.revision or state().revision if position is None else position.revision
        if revision > state().revision:
            raise FutureRevision(state().revision)
        return RangeSteps(question.request, state, revision=revision, position=position)

    def go_on(self, step: Callable[[RaftKVError | None], None], *, is_wanted: Callable[[], bool]) -> None:
        """Run the next step in a later turn of the reactor.

        :param step: called with ``None``, or with an error: since the start, the node may have been removed or put in
            quarantine.
        :param is_wanted: returns whether the client still waits; called just before the step.
        """

        def take() -> None:
            if is_wanted():
                self._key_value.barrier("stale", step)

        self._turns.later(take)

    def seal(self, request: RangeRequest, position: RangePosition) -> str:
        """Return the token for a position."""
        return self._tokens.seal(request.identity(), position)
