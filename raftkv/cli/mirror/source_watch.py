"""Watches the source of a mirror, and turns its events into changes of the destination."""

from itertools import groupby
from typing import Any

from raftkv.cli.mirror.etcd_endpoint import EndpointError, WatchResponses
from raftkv.cli.mirror.mirrored_range import MirroredRange, prefix_bounds
from raftkv.etcd.etcd_errors import UNAVAILABLE
from raftkv.etcd.etcd_messages import EventType

Change = tuple[bytes, Any]  #: a key of the destination, and the record of the source or ``None`` to delete it


class ChangesMissed(Exception):
    """Following the watch does not make the destination equal to the source. The argument says why."""


class SourceWatch:
    """The changes of a range after a revision.

    :ivar revision: all changes up to this one were returned.
    """

    def __init__(self, mirrored: MirroredRange, revision: int) -> None:
        self.revision = revision
        self._range = mirrored
        # One revision early: if etcd has compacted exactly the first revision of a watch, it omits its deletes.
        self._responses = self._open(revision)

    def receive(self, timeout_seconds: float) -> list[tuple[int, list[Change]]] | None:
        """Return the revisions of the next response with their changes; ``None`` if there is no response in time.

        :raises ChangesMissed: the source has compacted the next revision.
        :raises EndpointError: the watch has ended.
        """
        response = self._responses.receive(timeout_seconds)
        if response is None:
            return None
        if response.compact_revision == self._start_revision == self.revision:
            self.close()
            self._responses = self._open(self.revision + 1)
            return []
        if response.compact_revision:
            raise ChangesMissed(f"the source has compacted revision {self.revision + 1}")
        if response.canceled:
            # The reason is only a text. A read renews the login, and fails permanently if a right is missing.
            self._range.source.call("Range", **prefix_bounds(self._range.prefix), count_only=True)
            raise EndpointError(UNAVAILABLE, f"the source has canceled the watch: {response.cancel_reason}")
        revisions = []
        for revision, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
            if revision > self.revision:
                self.revision = revision
                changes = [
                    (key, event.kv if event.type == EventType.PUT else None)
                    for event in events
                    if (key := self._range.destination_key(event.kv.key)) is not None
                ]
                revisions.append((revision, changes))
        return revisions

    def close(self) -> None:
        """End the watch."""
        self._responses.close()

    def _open(self, start_revision: int) -> WatchResponses:
        self._start_revision = start_revision
        return self._range.source.watch(**prefix_bounds(self._range.prefix), start_revision=start_revision)
