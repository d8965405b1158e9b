"""etcd's Watch service: any number of watches on one stream, each of them a watch of the store."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate
from typing import Final

from raftkv.errors import Compacted, RaftKVError, Unauthenticated
from raftkv.etcd import etcd_errors
from raftkv.etcd.encoded_revision import EncodedRevision
from raftkv.etcd.etcd_calls import Request, Response
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import METHODS, EventType, FilterType
from raftkv.etcd.etcd_streams import EtcdStream
from raftkv.etcd.kv_translation import key_value, watched_range
from raftkv.etcd.response_memory import LARGE_SHARE
from raftkv.interfaces.watches import MERGED_EVENTS, WatchEvent, WatchRequest, by_revision
from raftkv.transport.memory_account import MEMORY_SETTING, SHORTAGE

_NO_WATCH: Final = -1  # the id in a refusal, and in the progress of the whole stream
_DAY_SECONDS: Final = 86_400.0  # between two checks of a watch without notifications, so that idle ones cost no time
_FRAGMENT_BYTES: Final = 1024 * 1024
_MERGED_BYTES: Final = 64 * 1024  # of several revisions in one message
_ENCODED_AT_ONCE: Final = 256  # events; a revision with more is encoded while it arrives
_ENCODED_BYTES: Final = 4 * 1024 * 1024  # likewise of their values
_PREVIOUS_SHARE: Final = 1 / 3  # of the room for large revisions, up to which events get their previous records
_JSON_COPIES: Final = 3  # of a line, on its way to the socket
_EVENT_BYTES: Final = 96  # besides keys and values
_RESPONSE: Final = METHODS["/etcdserverpb.Watch/Watch"].response
#: Errors that end only one watch, by the names that Go's client expects in the reason. Others end the stream.
_CODE_NAMES: Final = {
    etcd_errors.INVALID_ARGUMENT: "InvalidArgument",
    etcd_errors.PERMISSION_DENIED: "PermissionDenied",
    etcd_errors.RESOURCE_EXHAUSTED: "ResourceExhausted",
    etcd_errors.UNAUTHENTICATED: "Unauthenticated",
}


async def watch(stream: EtcdStream) -> None:
    """Serve the requests in order, since clients match the notices of created watches by their order."""
    watches = _StreamWatches(stream)
    stream.on_resume = watches.resume
    store, caught_up = stream.call.store, partial(stream.call.barrier, "stale")
    try:
        while (request := await stream.next_request()) is not None:
            match request.WhichOneof("request_union"):
                case "create_request":
                    await stream.call.patiently(caught_up)
                    await watches.create(request.create_request)
                case "cancel_request":
                    watches.cancel(request.cancel_request.watch_id)
                case "progress_request":
                    if store.revision() < store.position().revision:
                        await stream.call.patiently(caught_up)
                    watches.request_progress()
        await stream.until(lambda: not watches.by_id)
    finally:
        for each in watches.by_id.values():
            each.cancel()
        watches.by_id.clear()


class _StreamWatches:
    """The watches of one stream.

    :ivar paused: the ids of those that wait until the client has caught up.
    """

    def __init__(self, stream: EtcdStream) -> None:
        self.stream = stream
        self.by_id: dict[int, _Watcher] = {}
        self.paused: dict[int, None] = {}
        self._next_id = 0
        self._unreported: set[int] = set()  # the watches that a progress request waits for

    def send(self, watch_id: int, revision: int = 0, **fields: object) -> None:
        self.stream.send({"header": self.stream.call.header(revision), "watch_id": watch_id, **fields})

    def refuse(self, reason: str) -> None:
        self.send(_NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    async def create(self, request: Request) -> None:
        if request.range_end not in (b"", b"\0") and request.range_end <= request.key:
            self.refuse("mvcc: watcher range is empty")
        elif request.watch_id == _NO_WATCH or (request.watch_id and request.watch_id in self.by_id):
            self.refuse("mvcc: duplicate watch ID provided on the WatchStream")
        elif request.start_revision < 0:
            self.refuse("etcdserver: mvcc: required revision has been compacted")
        else:
            try:
                start, end = watched_range(request)
            except RaftKVError as error:
                self.refuse(str(error))
                return
            watch_id = request.watch_id or self._new_id()
            watcher = self.by_id[watch_id] = _Watcher(self, watch_id, request, start, end)
            watcher.begin()
            await self.stream.until(lambda: watcher.is_created or watch_id not in self.by_id)

    def _new_id(self) -> int:
        while self._next_id in self.by_id:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def cancel(self, watch_id: int, **fields: object) -> None:
        if watch_id in self.by_id:
            self.by_id[watch_id].flush()
            self.send(watch_id, 0, canceled=True, **fields)
            self.remove(watch_id)

    def remove(self, watch_id: int) -> None:
        if watcher := self.by_id.pop(watch_id, None):  # the last message may have ended the whole stream
            watcher.cancel()
        self.paused.pop(watch_id, None)
        self.note_progress(watch_id)
        self.stream.wake()

    def resume(self) -> None:
        paused, self.paused = self.paused, {}
        for watcher in [self.by_id[watch_id] for watch_id in paused]:
            watcher.watch.go_on()

    def request_progress(self) -> None:
        """Send one revision for all watches, as soon as all of them have received their events."""
        self._unreported = {_NO_WATCH, *self.by_id}
        for each in [*self.by_id.values()]:
            each.watch.ask_progress()
        self._unreported.remove(_NO_WATCH)
        if self._unreported:
            return
        sent = {each.watch.sent_revision for each in self.by_id.values()} or {self.stream.call.store.revision()}
        # Clients resume after this revision. As in etcd since 2025, a watch that begins later prevents it.
        if len(sent) == 1 and (revision := sent.pop()) <= self.stream.call.store.revision():
            self.send(_NO_WATCH, max(1, revision))

    def note_progress(self, watch_id: int) -> bool:
        """Note that a watch has reported or ended; return whether a progress request waited for it."""
        if watch_id not in self._unreported:
            return False
        self._unreported.remove(watch_id)
        if not self._unreported:
            self.request_progress()  # the others may have fallen behind since their reports
        return True


class _Watcher:
    """One watch. Implements :class:`raftkv.interfaces.watches.WatchReceiver`."""

    def __init__(self, owner: _StreamWatches, watch_id: int, request: Request, start: bytes, end: bytes) -> None:
        self._owner = owner
        self._call = owner.stream.call
        self._id = watch_id
        self._encoded_id = _RESPONSE.encode({"watch_id": watch_id})
        self._starts_now = not request.start_revision
        self._with_previous = request.prev_kv
        self._notifies = request.progress_notify
        self._may_fragment = request.fragment
        self._events: list[WatchEvent] = []  # of an incomplete revision, unless they are encoded
        self._large: EncodedRevision | None = None
        self._fragment_bytes = 0  # of its current fragment
        self._unsent: list[WatchEvent] = []  # of complete revisions
        self._unsent_bytes = 0
        self._created_revision = 0
        self.is_created = False
        watched = WatchRequest(
            start=start,
            end=end,
            from_revision=request.start_revision or None,
            puts=FilterType.NOPUT not in request.filters,
            deletes=FilterType.NODELETE not in request.filters,
            with_previous=request.prev_kv,
            merges_revisions=owner.stream.is_binary,
            progress_seconds=self._call.member.limits.etcd_watch_progress_seconds if self._notifies else _DAY_SECONDS,
            needs_leader=False,
            shares_connection=owner.stream.is_binary,
        )
        self.watch = self._call.store.watch(watched, self)

    def begin(self) -> None:
        self.watch.begin()

    def begun(self, revision: int) -> None:
        self.is_created = True
        self._created_revision = self._call.store.revision()
        self._owner.send(self._id, revision if self._starts_now else 0, created=True)
        self._owner.stream.wake()

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        stream = self._owner.stream
        is_new = (
            is_whole
            and not (self._events or self._unsent or self._large)
            and events[0].revision >= self._created_revision
        )
        if is_new and stream.is_binary and not self._may_fragment and _are_small(events):
            shared, own = _encoded((*self._call.header(1).items(),), self._with_previous, *events), self._encoded_id
            stream.send_encoded([*map(own.join, shared)])
        elif events[0].revision == events[-1].revision:
            self._add(events, is_whole=is_whole)
        else:
            for part in by_revision([*events]):
                self._add(part, is_whole=True)
        if stream.is_writable or not is_whole:
            return True
        if self._id in self._owner.by_id:  # a revision that does not fit has cancelled it
            self._owner.paused[self._id] = None
        return False

    def _add(self, events: Sequence[WatchEvent], *, is_whole: bool) -> None:
        # Fragments wait for the whole revision too: Go's client drops other messages that arrive between them.
        self._events += events
        size_bytes = sum([event.size_bytes for event in self._events])
        is_large = len(self._events) > 1 and size_bytes > min(_ENCODED_BYTES, _PREVIOUS_SHARE * self._room_bytes())
        if self._large or is_large or len(self._events) > _ENCODED_AT_ONCE:
            self._encode_events(is_whole=is_whole)
            return
        if not is_whole:
            return
        whole, self._events = self._events, []
        size_bytes = sum(map(_size_of, whole))
        if self._unsent_bytes + size_bytes > _MERGED_BYTES:
            self.flush()
        self._unsent += whole
        self._unsent_bytes += size_bytes
        if whole[0].revision >= self._created_revision:
            self.flush()
        elif len(self._unsent) == len(whole):
            self._call.member.turns.later(self.flush)  # as in etcd, past revisions share a message

    def _encode_events(self, *, is_whole: bool) -> None:
        """Add the collected events to a large revision, and send it if it is complete."""
        events, self._events = self._events, []
        stream, member = self._owner.stream, self._call.member
        if self._large is None:
            fields = {"header": self._call.header(events[0].revision), "watch_id": self._id}
            self._large, self._fragment_bytes = EncodedRevision(fields, is_binary=stream.is_binary), 0
        large = self._large
        others_bytes, max_bytes = member.encoded_event_bytes - large.size_bytes, member.limits.max_unread_bytes
        room_bytes = self._room_bytes()
        # The values that a delete has replaced may exceed the memory. Most of the account is kept for the keys.
        left_bytes = min(LARGE_SHARE * max_bytes, _PREVIOUS_SHARE * room_bytes - others_bytes) - large.size_bytes
        for number, part in enumerate(_fragments(events, self._fragment_bytes) if self._may_fragment else (events,)):
            if number:
                large.end_message(is_fragment=True)
                self._fragment_bytes = 0
            if part:
                ends = [*accumulate(map(_size_of, part))]
                with_previous = bisect_right(ends, left_bytes) if self._with_previous else 0
                large.add([_message(event, position < with_previous) for position, event in enumerate(part)])
                self._fragment_bytes += ends[-1]
                left_bytes -= ends[-1]
        member.encoded_event_bytes = others_bytes + large.size_bytes
        # The watches of a stream count together: after its end, all of them would receive this revision again.
        if member.encoded_event_bytes > room_bytes and self._stream_bytes() > room_bytes:
            # Clients resume after the revision of their last event, so a part of the revision would skip the rest.
            text = f"the events of revision {events[0].revision} exceed {SHORTAGE}; read the keys, and watch again"
            member.memory.warnings.limit_reached(MEMORY_SETTING, text)
            error = etcd_errors.server_error(etcd_errors.RESOURCE_EXHAUSTED, text)
            self._owner.cancel(self._id, cancel_reason=_reason(error))
        elif is_whole:
            large.end_message(is_fragment=False)
            self._release()
            self.flush()
            stream.send_framed(large.pieces)
        elif others_bytes > min(max_bytes, max(room_bytes - large.size_bytes, 0)):
            setting = "limits.maxUnreadBytes" if others_bytes > max_bytes else MEMORY_SETTING
            name = SHORTAGE if setting == MEMORY_SETTING else setting
            member.memory.warnings.limit_reached(setting, f"the events of large revisions exceed {name}")
            # After this code, clients watch again from their last revision.
            stream.end(EtcdError(etcd_errors.UNAVAILABLE, "too many watches receive a large revision at once"))

    def _stream_bytes(self) -> int:
        """Return the size of the large revisions that the watches of this stream are encoding."""
        return sum([each._large.size_bytes for each in self._owner.by_id.values() if each._large])

    def _room_bytes(self) -> float:
        """Return how much of the node's account the large revisions of all watches may take."""
        copies = 1 if self._owner.stream.is_binary else _JSON_COPIES
        member = self._call.member
        room_bytes = LARGE_SHARE * member.account.responses.size_bytes / copies
        return max(room_bytes, 2 * member.limits.max_transaction_bytes)

    def _release(self) -> None:
        if self._large is not None:
            self._call.member.encoded_event_bytes -= self._large.size_bytes
            self._large = None

    def cancel(self) -> None:
        """End the watch without a message."""
        self._release()
        self.watch.cancel()

    def flush(self) -> None:
        """Send the events of the complete revisions."""
        events, self._unsent, self._unsent_bytes = self._unsent, [], 0
        if not events:
            return
        for part in _fragments(events) if self._may_fragment else (events,):
            messages = [_message(event, self._with_previous) for event in part]
            self._owner.send(self._id, events[-1].revision, fragment=part[-1] is not events[-1], events=messages)

    def progress(self, revision: int) -> None:
        self.flush()
        is_requested = self._owner.note_progress(self._id)
        # Clients resume after the reported revision, so a watch of future revisions reports none.
        if self._notifies and not is_requested and 0 < revision <= self._call.store.revision():
            self._owner.send(self._id, revision)

    def ended(self, error: RaftKVError) -> None:
        owner, translated = self._owner, self._call.translated(error)
        if isinstance(error, Compacted):
            if not self.is_created:
                owner.send(self._id, created=True)
            owner.cancel(self._id, compact_revision=error.compact_revision)
        elif translated.code not in _CODE_NAMES:
            owner.stream.end(translated)
        elif not self.is_created:
            owner.refuse(_reason(translated))
            owner.remove(self._id)
        elif isinstance(error, Unauthenticated):
            # etcd lets a watch outlive its token. Only after this code does Go's client log in again and resume.
            owner.stream.end(EtcdError(etcd_errors.UNAVAILABLE, translated.message))
        else:
            owner.cancel(self._id, cancel_reason=_reason(translated))


def _message(event: WatchEvent, with_previous: bool) -> Response:
    key, record, previous = event.change
    message: Response
    if record is None:
        message = {"type": EventType.DELETE, "kv": {"key": key, "mod_revision": event.revision}}
    else:
        message = {"kv": key_value(key, record)}
    if with_previous and previous is not None:
        message["prev_kv"] = key_value(key, previous)
    return message


def _are_small(events: Sequence[WatchEvent]) -> bool:
    if events[0].revision != events[-1].revision:
        return True  # only small revisions are merged
    return len(events) <= MERGED_EVENTS and sum([event.size_bytes for event in events]) <= _MERGED_BYTES


@lru_cache(maxsize=8)
def _encoded(
    header: tuple[tuple[str, int], ...], with_previous: bool, *events: WatchEvent
) -> list[tuple[bytes, bytes]]:
    """Return the message of each revision: the fields before and after the id, which watches of the same keys share."""
    return [
        (
            _RESPONSE.encode({"header": dict(header, revision=part[0].revision)}),
            _RESPONSE.encode({"events": [_message(event, with_previous) for event in part]}),
        )
        for part in by_revision([*events])
    ]


def _reason(error: EtcdError) -> str:
    return f"rpc error: code = {_CODE_NAMES[error.code]} desc = {error.message}"


def _size_of(event: WatchEvent) -> int:
    return event.size_bytes + 2 * len(event.change.key) + _EVENT_BYTES


def _fragments(events: list[WatchEvent], size_bytes: int = 0) -> Iterator[list[WatchEvent]]:
    """Divide events. The first part continues a fragment of ``size_bytes``, and may be empty."""
    first = 0
    for position, event in enumerate(events):
        event_bytes = _size_of(event)
        if size_bytes and size_bytes + event_bytes > _FRAGMENT_BYTES:
            yield events[first:position]
            first, size_bytes = position, 0
        size_bytes += event_bytes
    yield events[first:]
