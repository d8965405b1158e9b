"""Sends events to watches, a limited number in each turn of the reactor.

:class:`NewEvents` holds events that were just applied, for the watches that are synced; all of them share the same
    objects. If too many are pending, their watches read the history instead.

:class:`LaggingWatches` reads the history once for many watches. A pass begins at the smallest position, and each watch
    joins at its own. The events that are found are sent before the pass continues, so it never holds more than one
    slice. A watch whose receiver cannot take more leaves the pass. The watches that remain at its end are synced.

:class:`NamespacePasses` gives each namespace its own pass, and shares the time equally among them.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from math import ceil
from typing import Final, Protocol

from raftkv.interfaces.watches import MERGED_EVENTS, WatchEvent, by_revision
from raftkv.kvstore import Store
from raftkv.kvstore.namespaces import number_of
from raftkv.kvstore.read_results import Change
from raftkv.kvstore.revision_slots import is_on_disk
from raftkv.server.watching.watch import ServerWatch, State
from raftkv.server.watching.watch_index import Bounds, Group, WatchIndex

TURN_CALLS: Final = 256  #: calls of receivers in one turn: a few milliseconds of work
TURN_BYTES: Final = 1024 * 1024  #: size of the values in one turn; a single watch may exceed it
MAX_PENDING: Final = 50_000  #: pending events, each counted once per watch
_SYNCED: Final = State.SYNCED  # members of an enum are slow to look up

Send = Callable[
    [ServerWatch, list[WatchEvent], bool], bool
]  #: sends events; the flag says whether they complete their last revision


def read_values(store: Store, change: Change, groups: Iterable[Group]) -> Change:
    """Return a change with its values on disk, as far as some watches need them."""
    if is_on_disk(change.previous) and not any(
        each.request.with_previous for group in groups for each in group.watches
    ):
        change = change._replace(previous=None)
    return store.with_values(change)


class NewEvents:
    """Pending events of synced watches.

    :ivar count: number of events, each counted once per watch.
    """

    def __init__(self) -> None:
        self._events: dict[ServerWatch, list[WatchEvent]] = {}
        self.count = 0

    def __iter__(self) -> Iterator[ServerWatch]:
        return iter([*self._events])

    def add(self, groups: Iterable[Group], event: WatchEvent) -> None:
        """Add an event. Events are added in order, and all of one revision before the next turn."""
        events = self._events
        for group in groups:
            self.count += len(group.watches)
            for watch in group.watches:
                if watch in events:
                    events[watch].append(event)
                else:
                    events[watch] = [event]

    def first(self, watch: ServerWatch) -> WatchEvent | None:
        """Return the next event of a watch, ``None`` if there is none."""
        events = self._events.get(watch)
        return events[0] if events else None

    def drop(self, watch: ServerWatch) -> None:
        """Remove the pending events of a watch."""
        self.count -= len(self._events.pop(watch, ()))

    def send(self, send: Send, finished: Callable[[ServerWatch], None], merged_bytes: int) -> None:
        """Send the events of one turn.

        :param merged_bytes: largest size of the values of several revisions in one call.
        :param finished: called with each watch that has no more pending events.
        """
        bytes_left = TURN_BYTES
        # Copied first: removing from the front one by one would make the dictionary skip its removed items again and
        # again.
        for watch in [*islice(self._events, TURN_CALLS)]:
            events = self._events.pop(watch, None)
            if events is None:
                continue  # it was cancelled during this loop
            self.count -= len(events)
            size_bytes = sum([event.size_bytes for event in events])
            bytes_left -= size_bytes
            parts: Iterable[list[WatchEvent]]
            if not watch.request.merges_revisions:
                parts = by_revision(events)
            elif size_bytes <= merged_bytes and len(events) <= MERGED_EVENTS:
                parts = (events,)
            else:
                parts = _merged(events, merged_bytes * watch.request.merge_factor)
            for part in parts:
                if watch.state is not _SYNCED or not send(watch, part, True):
                    break
            else:
                finished(watch)
            if bytes_left <= 0:
                return


def _merged(events: list[WatchEvent], max_bytes: int) -> Iterator[list[WatchEvent]]:
    """Split events between revisions, into parts that are within the limits or have only one revision."""
    start = boundary = size_bytes = boundary_bytes = revision = 0
    for position, event in enumerate(events):
        if event.revision != revision:
            revision, boundary, boundary_bytes = event.revision, position, size_bytes
        size_bytes += event.size_bytes
        if boundary > start and (size_bytes > max_bytes or position - start >= MERGED_EVENTS):
            yield events[start:boundary]
            start, size_bytes = boundary, size_bytes - boundary_bytes
    yield events[start:]


SLICE_CHANGES: Final = 256  #: changes read in one turn, besides those of the last revision
_EVENT_BYTES: Final = 256  # an event counts as so many bytes besides its values, since it has to be encoded
SLICE_MATCHES: Final = 20_000  #: matches in one turn; a single change may have more
# Work is counted in changes that are read, or small events that are sent.
_CALL_WORK: Final = 4  # of a step, and of a call of a receiver
_SKIPPED_AS_CHANGE: Final = 8  # so many changes outside the bounds are passed in the time that one is read
_NAMESPACE_WORK: Final = TURN_BYTES // _EVENT_BYTES  # before the next namespace is served; as much as a full step
_HOLDING_NAMESPACES: Final = 16  # at most so many wait for their turn with a slice of unsent events


class DeliveryHost(Protocol):
    """The methods of :class:`~raftkv.server.watching.watch_hub.Watches` that a pass calls."""

    @property
    def merged_bytes(self) -> int:
        """Largest size of the values of several revisions in one call."""

    def compacted(self, watch: ServerWatch, compact_revision: int) -> None:
        """The next event of a watch was compacted."""

    def send(self, watch: ServerWatch, events: list[WatchEvent], is_whole: bool) -> bool:
        """Send events; return whether the receiver can take more.

        If not, the watch has left the pass, and may have ended.
        """

    def synced(self, watches: WatchIndex) -> None:
        """All events of these watches have been sent."""


class LaggingWatches:
    """Watches that lag behind, and the pass over the history that some of them are in.

    :param host: the object that manages the watches.
    """

    def __init__(self, *, store: Callable[[], Store], host: DeliveryHost) -> None:
        self._store = store
        self._host = host
        self._waiting = WatchIndex()
        self._waits_from = (0, 0)  # the smallest position of them
        self._members = WatchIndex()
        self._bounds: Bounds | None = None  # include the keys of all watches
        # Position of the pass, and its events that were not sent yet. Until a revision is complete, the last event of
        # each watch is held back, since it may be the one that ends the revision.
        self._revision = 0
        self._sub_revision = 0
        self._found: dict[ServerWatch, list[WatchEvent]] = {}
        self._held: dict[ServerWatch, list[WatchEvent]] = {}

    @property
    def is_busy(self) -> bool:
        """Whether there are watches."""
        return self._members.count > 0 or self._waiting.count > 0

    @property
    def holds_events(self) -> bool:
        """Whether a slice has been read, but not sent to all its watches."""
        return bool(self._found)

    # -- adding and removing watches ---------------------------------------------------------------------------------

    def add(self, watch: ServerWatch) -> None:
        """Add a watch that needs the events after its position."""
        watch.state, watch.queue = State.BEHIND, self
        cursor = (watch.revision, watch.sub_revision)
        self._waits_from = min(self._waits_from, cursor) if self._waiting.count else cursor
        self._waiting.add(watch)
        span = watch.span
        start, end = self._bounds or (span.start, span.end)
        self._bounds = (min(start, span.start), end and span.end and max(end, span.end))

    def discard(self, watch: ServerWatch) -> None:
        """Remove a watch."""
        if watch.state is State.BEHIND:
            self._waiting.discard(watch)
        else:
            self._members.discard(watch)
            self._found.pop(watch, None)
            self._held.pop(watch, None)

    def clear(self) -> Iterator[ServerWatch]:
        """Remove all watches, set their exact positions, and return them."""
        for watch in self._members:
            self._set_position(watch)
        everybody = [*self._members, *self._waiting]
        self._members, self._waiting = WatchIndex(), WatchIndex()
        self._found, self._held = {}, {}
        return iter(everybody)

    def sent_revision(self, watch: ServerWatch) -> int:
        """Return the revision up to which all events of a watch in the pass have been sent."""
        pending = self._found.get(watch) or self._held.get(watch)
        if pending:
            return max(pending[0].revision, watch.revision) - 1
        return max(self._revision, watch.revision) - 1

    def _set_position(self, watch: ServerWatch) -> None:
        """Set the position of a watch in the pass to its first event that was not sent."""
        pending = self._found.get(watch) or self._held.get(watch)
        if pending:
            watch.move_to(pending[0].revision, pending[0].sub_revision)
        else:
            watch.move_to(self._revision, self._sub_revision)

    # -- the pass ----------------------------------------------------------------------------------------------------

    def step(self) -> int:
        """Do at most the work of one turn, and return how much that was."""
        work = _CALL_WORK
        if not self._members.count:
            if not self._waiting.count:
                return work
            self._begin()
        if not self._found:
            work += self._look()
        work += self._send_found()
        if not self._found and not self._held and self._revision > self._store().revision:
            self._end()
        return work

    def _begin(self) -> None:
        self._members, self._waiting = self._waiting, WatchIndex()
        self._revision, self._sub_revision = self._waits_from
        for watch in self._members:
            watch.state = State.CATCHING_UP

    def _end(self) -> None:
        members, self._members = self._members, WatchIndex()
        if members.count:
            self._host.synced(members)

    def _look(self) -> int:
        """Read the history until there are enough events to send, and return the work."""
        store = self._store()
        if self._revision < store.compact_revision and not self._drop_compacted(store.compact_revision):
            return _NAMESPACE_WORK
        store.check_not_discarded()
        if store.records.history.load_towards(self._revision):
            return _NAMESPACE_WORK
        self._found, self._held = self._held, {}
        changes_left, matches_left, bytes_left = SLICE_CHANGES, SLICE_MATCHES, TURN_BYTES
        while self._revision <= store.revision and changes_left > 0 and matches_left > 0 and self._members.count:
            if work := self._skip_unwatched(store, changes_left):
                changes_left -= work
                continue
            changes = store.changes_of(self._revision, self._sub_revision, changes_left, with_values=False)
            for change in changes:
                if bytes_left <= 0 or matches_left <= 0:
                    return SLICE_CHANGES
                groups = self._members.concerned(change.key, is_delete=change.record is None)
                if groups:
                    event = WatchEvent(self._revision, self._sub_revision, read_values(store, change, groups))
                    matches_left -= self._find(groups, event)
                    bytes_left -= event.size_bytes
                self._sub_revision += 1
            if len(changes) < changes_left:
                self._revision += 1
                self._sub_revision = 0
            changes_left -= len(changes) + 1
        return SLICE_CHANGES - changes_left

    def _skip_unwatched(self, store: Store, max_work: int) -> int:
        """Pass revisions that are outside the bounds, such as those of other namespaces, and return the work."""
        assert self._bounds is not None  # for mypy: there is a watch
        revisions, changes = store.records.history.skip_outside(
            self._revision, *self._bounds, max_work * _SKIPPED_AS_CHANGE
        )
        if revisions:
            self._revision += revisions
            self._sub_revision = 0
        return ceil(changes / _SKIPPED_AS_CHANGE)

    def _find(self, groups: list[Group], event: WatchEvent) -> int:
        found, matches, revision, sub_revision = self._found, 0, event.revision, event.sub_revision
        for group in groups:
            matches += len(group.watches)
            for watch in group.watches:
                if watch.revision < revision or (watch.revision == revision and watch.sub_revision <= sub_revision):
                    if watch in found:
                        found[watch].append(event)
                    else:
                        found[watch] = [event]
        return matches

    def _drop_compacted(self, compact_revision: int) -> bool:
        """End the watches whose next event is compacted, as many as fit into a turn; return whether that were all."""
        lost = [*islice((watch for watch in self._members if watch.revision < compact_revision), TURN_CALLS + 1)]
        for watch in lost[:TURN_CALLS]:
            if watch.state is State.CATCHING_UP:
                self._set_position(watch)
                self._host.compacted(watch, compact_revision)
        if len(lost) > TURN_CALLS:
            return False
        self._revision, self._sub_revision = compact_revision, 0
        return True

    def _send_found(self) -> int:
        """Send the events of one turn, and return the work."""
        bytes_left = TURN_BYTES
        calls = 0
        for watch in [*islice(self._found, TURN_CALLS)]:
            events = self._found.pop(watch, None)
            if events is None:
                continue  # it was cancelled during this loop
            bytes_left -= sum([event.size_bytes for event in events]) + _EVENT_BYTES * len(events)
            calls += 1
            self._send(watch, events)
            if bytes_left <= 0:
                break
        return (TURN_BYTES - bytes_left) // _EVENT_BYTES + _CALL_WORK * calls

    def _send(self, watch: ServerWatch, events: list[WatchEvent]) -> None:
        """Send the events that were found for a watch, while its receiver can take them."""
        may_merge = watch.request.merges_revisions and not watch.sub_revision and events[-1].revision < self._revision
        max_bytes = self._host.merged_bytes * watch.request.merge_factor
        for part in _merged(events, max_bytes) if may_merge else by_revision(events):
            is_whole = part[-1].revision < self._revision
            if not is_whole:
                self._held[watch] = [part.pop()]
            if part and not self._host.send(watch, part, is_whole):
                return
            if watch.state is not State.CATCHING_UP:
                return


class NamespacePasses:
    """The lagging watches of all namespaces. These take turns, so that one waits for no pass of another.

    :param host: the object that manages the watches.
    """

    def __init__(self, *, store: Callable[[], Store], host: DeliveryHost) -> None:
        self._store = store
        self._host = host
        self._by_namespace: OrderedDict[int, LaggingWatches] = OrderedDict()  # the first one is being served
        self._work = 0  # for that one, since it became the first

    @property
    def is_busy(self) -> bool:
        """Whether there are watches."""
        return any(each.is_busy for each in self._by_namespace.values()) if self._by_namespace else False

    def add(self, watch: ServerWatch) -> None:
        """Add a watch that needs the events after its position."""
        namespace = number_of(watch.span.start)
        if namespace not in self._by_namespace:
            self._by_namespace[namespace] = LaggingWatches(store=self._store, host=self._host)
        self._by_namespace[namespace].add(watch)

    def clear(self) -> list[ServerWatch]:
        """Remove all watches, set their exact positions, and return them."""
        return [watch for each in self._by_namespace.values() for watch in each.clear()]

    def step(self) -> None:
        """Do the work of one turn."""
        work_left = SLICE_CHANGES
        while self._by_namespace and work_left > 0:
            namespace, lagging = next(iter(self._by_namespace.items()))
            work = lagging.step()
            work_left -= work
            self._work += work
            if not lagging.is_busy:
                del self._by_namespace[namespace]
                self._work = 0
            elif self._work >= _NAMESPACE_WORK and self._may_wait(lagging):
                self._by_namespace.move_to_end(namespace)
                self._work = 0
            else:
                return

    def _may_wait(self, lagging: LaggingWatches) -> bool:
        """Return false if a namespace has to send its slice first, since too many hold one."""
        holding = (each.holds_events for each in self._by_namespace.values())
        return not lagging.holds_events or sum(holding) <= _HOLDING_NAMESPACES
