"""The correct history of a run by revision, and checks of what watchers receive.

The rules are those of etcd's robustness tests for watches: events are ordered, unique, atomic by revision, reliable and
resumable, and progress is a bookmark. In addition, previous values are correct, and a watch without a start revision
begins after everything that any client has already seen.
"""

from collections.abc import Sequence

from raftkv.errors import Compacted, FutureRevision, Overflow, RaftKVError
from raftkv.interfaces import Record
from raftkv.interfaces.watches import WatchRequest
from raftkv.kvstore import Store
from raftkv.kvstore.commands import Result
from raftkv.kvstore.read_results import Change
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.corruption import POISON

_ALL = 2**40
_STRAY = b"stray "  # prefix of keys that were added to corrupt a state


class WatchHistory(ClusterObserver):
    """All changes by revision, from all applied entries; compacted ones are kept.

    :ivar revision: the latest revision.
    :ivar compact_revision: as the log says.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.compact_revision = 0
        self._store = Store()
        self._changes: list[list[Change]] = [[]]
        self._live: dict[bytes, Record] = {}

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """See :class:`ClusterObserver`."""
        self.applied(entry)

    def entry_paused(self, name: str, entry: Entry) -> None:
        """The first revisions of the entry may be sent already."""
        self.applied(entry)

    def applied(self, entry: Entry) -> None:
        """Apply an entry, if it is new."""
        store = self._store
        if entry.index <= store.applied_index:
            return
        if entry.index != store.applied_index + 1:
            raise ValueError(f"expected entry {store.applied_index + 1}, got {entry.index}")
        if entry.kind is not EntryKind.COMMANDS:
            store.skip(entry.index)
            return
        for _ in store.apply_by_command(entry.index, entry.payload):
            self._add_changes()  # after each command, since the next one may compact them
        self.compact_revision = store.compact_revision

    def _add_changes(self) -> None:
        """Add the changes of new revisions."""
        store = self._store
        for revision in range(self.revision + 1, store.revision + 1):
            changes = store.changes_of(revision, 0, _ALL)
            for change in changes:
                self._note(revision, change)
            self._changes.append(changes)
        self.revision = store.revision

    def _note(self, revision: int, change: Change) -> None:
        """Check that the reported previous value of a key is correct."""
        before = self._live.pop(change.key, None)
        if before != change.previous:
            raise Violation("previous value", f"at {revision} {change.key!r} had {before}, not {change.previous}")
        if change.record is not None:
            self._live[change.key] = change.record

    def matching(self, request: WatchRequest, above: int, up_to: int) -> list[tuple[int, list[Change]]]:
        """Return the changes that match a request, after one revision and up to another."""
        found = []
        for revision in range(above + 1, min(up_to, self.revision) + 1):
            wanted = [change for change in self._changes[revision] if is_wanted(request, change)]
            if wanted:
                found.append((revision, wanted))
        return found


def is_wanted(request: WatchRequest, change: Change) -> bool:
    """Return whether a change matches a request."""
    is_in_range = request.start <= change.key and (not request.end or change.key < request.end)
    return is_in_range and (request.puts if change.record is not None else request.deletes)


class WatchTranscript:
    """Checks what one watcher receives, over all its streams. Each method may raise :exc:`Violation`.

    :ivar last_revision: the last id, after which it would resume; -1 if there is none.
    """

    def __init__(self, name: str, request: WatchRequest, expected: WatchHistory) -> None:
        self.last_revision = -1
        self._name = name
        self._request = request
        self._expected = expected
        self._part: list[Change] = []  # the first changes of a revision that arrives in parts
        self._part_revision = 0
        self._at_least = 0
        self._first: int | None = None
        self._is_open = False

    # -- requests --------------------------------------------------------------------------------------------

    def asked_now(self, *, at_least: int) -> None:
        """The watcher requests everything from now on.

        :param at_least: a revision that a client has already seen.
        """
        self._at_least, self._first, self.last_revision = at_least, None, -1

    def asked_from(self, first: int) -> None:
        """The watcher requests everything from a revision on."""
        self._at_least, self._first, self.last_revision = 0, first, -1

    def stream_over(self) -> None:
        """The stream has ended; an incomplete revision is discarded, since it had no id yet."""
        self._is_open = False
        self._part = []

    # -- messages -----------------------------------------------------------------------------------------------

    def begun(self, revision: int) -> int:
        """A stream begins after a revision; return its id."""
        if self._is_open:
            raise Violation("watch order", self._of(f"a stream begins twice, at {revision}"))
        self._is_open = True
        if self.last_revision >= 0:
            if revision != self.last_revision:
                raise Violation(
                    "watch resumed", self._of(f"last revision {self.last_revision}, resumed after {revision}")
                )
        elif self._first is not None:
            if revision != self._first - 1:
                raise Violation("watch begun", self._of(f"requested {self._first}, begins after {revision}"))
        elif not self._at_least <= revision <= self._expected.revision:
            raise Violation("stale watch", self._of(f"begins after {revision}, but {self._at_least} was already known"))
        self.last_revision = revision
        return revision

    def changed(self, changes: Sequence[tuple[int, Change]], *, is_whole: bool) -> int | None:
        """Changes of one revision arrive; return its id, or ``None`` if the revision is incomplete."""
        self._expect_open()
        revision = changes[0][0]
        if any(number != revision for number, _ in changes) or (self._part and revision != self._part_revision):
            raise Violation("watch atomic", self._of(f"{changes} after a part of {self._part_revision}"))
        if revision <= self.last_revision:
            raise Violation("watch unique", self._of(f"revision {revision} after {self.last_revision}"))
        self._part_revision = revision
        self._part += [change for _, change in changes]
        if not is_whole:
            return None
        part, self._part = [change for change in self._part if not change.key.startswith(_STRAY)], []
        if not part:
            return None
        expected = self._expected.matching(self._request, self.last_revision, revision)
        if len(expected) != 1 or expected[0][0] != revision or not are_alike(part, expected[0][1]):
            raise Violation(
                "watch reliable",
                self._of(f"got {part} at {revision} after {self.last_revision}, expected {expected}"),
            )
        self.last_revision = revision
        return revision

    def progress(self, revision: int) -> int:
        """The node reports that the watcher has received everything up to a revision; return the id."""
        self._expect_open()
        if self._part:
            raise Violation("watch atomic", self._of(f"progress {revision} in the middle of {self._part_revision}"))
        if revision < self.last_revision:
            raise Violation("watch order", self._of(f"progress {revision} after {self.last_revision}"))
        missing = self._expected.matching(self._request, self.last_revision, revision)
        if missing:
            raise Violation("watch bookmark", self._of(f"progress {revision}, but these are missing: {missing}"))
        self.last_revision = revision
        return revision

    def ended(self, error: RaftKVError) -> None:
        """A stream ends with an error."""
        if isinstance(error, Compacted):
            is_true = self._next() < error.compact_revision <= self._expected.compact_revision
            if not is_true:
                raise Violation("watch compacted", self._of(f"{error}, but next is {self._next()}"))
        elif isinstance(error, FutureRevision):
            raise Violation("watch resumed", self._of(f"last revision {self.last_revision}, but {error}"))
        elif isinstance(error, Overflow):
            missing = self._expected.matching(self._request, self.last_revision, error.revision)
            if missing:
                raise Violation("watch overflow", self._of(f"{error}, but these are missing: {missing}"))

    def _next(self) -> int:
        return self.last_revision + 1 if self.last_revision >= 0 else self._first or 0

    def _expect_open(self) -> None:
        if not self._is_open:
            raise Violation("watch order", self._of("a message before the stream has begun"))

    def _of(self, what: str) -> str:
        return f"{self._name}, {self._request}: {what}"


def are_alike(received: Sequence[Change], correct: Sequence[Change]) -> bool:
    """Compare changes, except for values of a corrupted state that was not detected yet."""
    return len(received) == len(correct) and all(
        one == other or (one[:2] == other[:2] and one.previous is not None and one.previous[0].startswith(POISON))
        for one, other in zip(received, correct, strict=True)
    )
