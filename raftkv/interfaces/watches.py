"""The interface between a watch and its client.

:mod:`raftkv.server.watching` sends the events. The client is the HTTP API, or a simulated client. A watch has a
    position in the history of the store and no queue: after each revision, its receiver says whether it can accept
    more.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from raftkv.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.kvstore.read_results import Change

PROGRESS_SECONDS = 10.0  #: default interval of progress reports without events
MERGED_EVENTS = 64  #: of several revisions in one call of a receiver
MERGED_BYTES = 32 * 1024  #: of their values


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchRequest:
    """The parameters of a watch.

    :ivar start: the first key; with ``end``, a range ``start <= key < end``. ``b""`` for no upper end.
    :ivar from_revision: the first revision, which may be in the future; ``None`` to start after the revision of a
        linearizable read.
    :ivar resumes: whether the client has received everything before ``from_revision``, maybe from another node. Then a
        store whose linearizable state is older has another history.
    :ivar puts: whether to send puts; likewise ``deletes``.
    :ivar with_previous: whether the events need the previous records; if not, those on disk are left out.
    :ivar progress_seconds: the longest time between two reports of the progress, without events.
    :ivar is_progress_regular: whether to report the progress as often with events, too.
    :ivar merges_revisions: whether the receiver accepts several small revisions in one call.
    :ivar merge_factor: multiplies the size of the values in such a call; 4 allows a whole buffer of the watch.
    :ivar needs_leader: if false, the node's own revision and accounts count when the leader does not answer. The
        caller has to pass the barrier of a stale read first.
    :ivar shares_connection: whether its connection can have other watches, as with gRPC.
    :ivar host: the client's address, for the log.
    """

    start: bytes = b""
    end: bytes = b""
    from_revision: int | None = None
    resumes: bool = False
    puts: bool = True
    deletes: bool = True
    with_previous: bool = True
    progress_seconds: float = PROGRESS_SECONDS
    is_progress_regular: bool = False
    merges_revisions: bool = False
    merge_factor: int = 1
    needs_leader: bool = True
    shares_connection: bool = False
    host: str = ""


class WatchEvent:
    """One change of one key. All watches that receive it at the same time share this object.

    :ivar revision: of the change.
    :ivar sub_revision: number of changes before it in its revision.
    :ivar size_bytes: total size of its values.
    :ivar forms: the encoded event by format, so that it is encoded once for all watches.
    """

    __slots__ = ("_stripped", "change", "forms", "revision", "size_bytes", "sub_revision")

    def __init__(self, revision: int, sub_revision: int, change: Change) -> None:
        self.revision = revision
        self.sub_revision = sub_revision
        self.change = change
        _, record, previous = change
        self.size_bytes = (len(record[0]) if record else 0) + (len(previous[0]) if previous else 0)
        self.forms: dict[object, bytes] | None = None
        self._stripped: WatchEvent | None = None

    def without_prefix(self, size_bytes: int) -> WatchEvent:
        """Return the event without the prefix of its namespace; all watches share that one too."""
        if self._stripped is None:
            change = self.change._replace(key=self.change.key[size_bytes:])
            self._stripped = WatchEvent(self.revision, self.sub_revision, change)
        return self._stripped

    @property
    def is_delete(self) -> bool:
        """Whether the key was deleted."""
        return self.change.record is None


def by_revision(events: list[WatchEvent]) -> Iterator[list[WatchEvent]]:
    """Split events into those of each revision."""
    if events[0].revision == events[-1].revision:
        yield events
        return
    start = 0
    for position, event in enumerate(events):
        if event.revision != events[start].revision:
            yield events[start:position]
            start = position
    yield events[start:]


class IWatch(Protocol):
    """A watch, for its client."""

    def begin(self) -> None:
        """Start the watch; call it once. Events, and even the end, may be reported before this returns."""

    def cancel(self) -> None:
        """End the watch; nothing more is reported. After its end this does nothing."""

    def go_on(self) -> None:
        """Continue after :meth:`WatchReceiver.changed` has returned false."""

    def ask_progress(self) -> None:
        """Call :meth:`WatchReceiver.progress` once, when all events that this node knows now were sent."""

    @property
    def sent_revision(self) -> int:
        """The last revision whose events were all sent."""


class WatchReceiver(Protocol):
    """Receives the events of a watch. All methods are called in the reactor's thread, and must not block."""

    def begun(self, revision: int) -> None:
        """The watch has started; events up to ``revision`` are not sent. This is the first call, unless :meth:`ended`
        is.
        """

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        """Process the events of one revision, at least one, in order.

        With ``merges_revisions``, they can be those of several whole revisions.

        :param is_whole: whether these are the last events of the revision; those of a large one are sent in parts.
        :return: whether to send more. If not, no events are sent until :meth:`IWatch.go_on`.
        """

    def progress(self, revision: int) -> None:
        """All events up to ``revision`` were sent."""

    def ended(self, error: RaftKVError) -> None:
        """The watch has ended by itself.

        :param error: :exc:`~raftkv.errors.Compacted` if the next events were compacted, :exc:`~raftkv.errors.Overflow`
            if the receiver was too slow, or an error as for a read.
        """


class _NoReceiver:
    def begun(self, revision: int) -> None:
        pass

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        return True

    def progress(self, revision: int) -> None:
        pass

    def ended(self, error: RaftKVError) -> None:
        pass


#: Replaces the receiver of a watch that has ended, since the two refer to each other.
NO_RECEIVER: Final[WatchReceiver] = _NoReceiver()
