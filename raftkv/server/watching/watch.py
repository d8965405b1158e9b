"""One watch: its position in the history of the store, and its state."""

import enum
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from raftkv.common.key_text import key_fields
from raftkv.interfaces.watches import NO_RECEIVER, WatchEvent, WatchReceiver, WatchRequest
from raftkv.kvstore import prefix_end
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.namespaces import DEFAULT, number_of

PUTS: Final = 1
DELETES: Final = 2
KEY: Final = 0
PREFIX: Final = 1
RANGE: Final = 2


class Span(NamedTuple):
    """The keys and kinds of changes that a watch selects.

    :ivar table: whether it is one key, a prefix or another range.
    :ivar kinds: of changes, as bits.
    """

    table: int
    start: bytes
    end: bytes
    kinds: int

    @classmethod
    def of(cls, request: WatchRequest) -> Span:
        """Return the span of a request."""
        start, end = request.start, request.end
        kinds = PUTS * request.puts + DELETES * request.deletes
        if end == start + b"\0":
            return cls(KEY, start, end, kinds)
        return cls(PREFIX if end == (prefix_end(start) or b"") else RANGE, start, end, kinds)

    def document(self, accounts: Accounts) -> dict[str, str | None]:
        """Return the query parameters that select this span as a JSON object; with its namespace unless ``default``."""
        namespace = accounts.namespace_by_number(number_of(self.start)) or DEFAULT
        first, last = namespace.strip(self.start), namespace.strip(self.end).removeprefix(b"\xff")
        table = Span.of(WatchRequest(start=first, end=last)).table
        keys = key_fields(first, {KEY: "key", PREFIX: "prefix", RANGE: "start"}[table])
        if table == RANGE:
            keys |= key_fields(last, "end")
        where = {"namespace": namespace.name} if namespace.number else {}
        return {**where, **keys, "filter": {PUTS: "put", DELETES: "delete"}.get(self.kinds)}


class State(enum.Enum):
    """The state of a watch."""

    NEW = "new"  #: not begun yet
    SYNCED = "synced"  #: all applied events have been sent, or do not concern it
    BEHIND = "behind"  #: waits for a pass over the history
    CATCHING_UP = "catching up"  #: in a pass over the history
    FULL = "full"  #: its receiver cannot take more events
    AHEAD = "ahead"  #: its first revision does not exist yet
    ENDED = "ended"


class WatchOwner(Protocol):
    """The methods of :class:`~raftkv.server.watching.watch_hub.Watches` that a watch calls."""

    def begin(self, watch: ServerWatch) -> None:
        """Send the first event."""

    def forget(self, watch: ServerWatch) -> None:
        """Remove a cancelled watch."""

    def go_on(self, watch: ServerWatch) -> None:
        """Resume a watch whose receiver can take events again."""

    def request_progress(self, watch: ServerWatch) -> None:
        """Send a progress notification as soon as the watch is synced."""

    def sent_revision(self, watch: ServerWatch) -> int:
        """Return the revision up to which all events of a watch have been sent."""


class DeliveryQueue(Protocol):
    """The queue of a watch that lags behind."""

    def discard(self, watch: ServerWatch) -> None:
        """Remove the watch."""

    def sent_revision(self, watch: ServerWatch) -> int:
        """Return the revision up to which all events of a watch have been sent."""


class ServerWatch:
    """Implements :class:`raftkv.interfaces.watches.IWatch`.

    :ivar revision: with ``sub_revision`` the position: all earlier events have been sent or do not concern the watch.
        The position of a synced watch is really after all applied entries, and that of one in a pass is the position of
        the pass.
    :ivar sub_revision: number of changes of that revision that have been sent or skipped.
    :ivar state: its state.
    :ivar queue: the queue that delivers its events while it lags behind.
    :ivar wants_progress: whether to send a progress notification as soon as it is synced.
    :ivar quiet_since: time of the last event or notification; ``reported_at`` is that of the last notification.
    :ivar full_since: when its receiver could not take more events.
    :ivar begun_at: when it was begun.
    """

    __slots__ = (
        *("_owner", "begun_at", "full_since", "quiet_since", "receiver", "reported_at", "sub_revision"),
        *("queue", "request", "revision", "span", "state", "wants_progress"),
    )

    def __init__(self, request: WatchRequest, receiver: WatchReceiver, owner: WatchOwner) -> None:
        self._owner = owner
        self.request = request
        self.receiver = receiver
        self.span = Span.of(request)
        self.revision = request.from_revision or 0
        self.sub_revision = 0
        self.state = State.NEW
        self.queue: DeliveryQueue | None = None
        self.wants_progress = False
        self.quiet_since = 0.0
        self.reported_at = 0.0
        self.full_since = 0.0
        self.begun_at = 0.0

    # -- called by the client (IWatch) -------------------------------------------------------------------------------

    def begin(self) -> None:
        self._owner.begin(self)

    def cancel(self) -> None:
        if self.state is not State.ENDED:
            self._owner.forget(self)
        self.receiver = NO_RECEIVER

    def go_on(self) -> None:
        if self.state is State.FULL:
            self._owner.go_on(self)

    def ask_progress(self) -> None:
        if self.state is not State.ENDED:
            self.wants_progress = True
            self._owner.request_progress(self)

    @property
    def sent_revision(self) -> int:
        return self._owner.sent_revision(self)

    # -- called by the delivery --------------------------------------------------------------------------------------

    def move_to(self, revision: int, sub_revision: int = 0) -> None:
        """Set the position; it never goes back."""
        if (revision, sub_revision) > (self.revision, self.sub_revision):
            self.revision = revision
            self.sub_revision = sub_revision

    def is_due(self, event: WatchEvent) -> bool:
        """Return whether an event is after the position."""
        return event.revision > self.revision or (
            event.revision == self.revision and event.sub_revision >= self.sub_revision
        )

    def send(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        """Send events, advance the position, and return whether the receiver can take more."""
        last = events[-1]
        if is_whole:
            self.move_to(last.revision + 1)
        else:
            self.move_to(last.revision, last.sub_revision + 1)
        return self.receiver.changed(events, is_whole=is_whole)
