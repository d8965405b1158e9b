"""Distinguishes the puts of a mirror from those of programs in its destination. Deletes are ignored, as leases expire.

Invariant: a key has the mirror's value if, and only if, its mod revision is at most :meth:`ForeignWrites.own_until`.
Each transaction compares that for its keys, so a late or silent watch delays only the notice of a program's put.
"""

from collections.abc import Iterable
from typing import Any, Final

from raftkv.cli.mirror.etcd_endpoint import EndpointError, WatchResponses
from raftkv.cli.mirror.mirrored_range import CHECKPOINT_PREFIX, MirroredRange, prefix_bounds, quoted_key
from raftkv.etcd.etcd_errors import UNAVAILABLE
from raftkv.etcd.etcd_messages import FilterType

MAX_UNCHECKED: Final = 256  #: transactions by which the watch may lag before the range is read instead


class ForeignWrites:
    """Checks the revisions of the destination for puts that are not the mirror's.

    :ivar checked_revision: no key has a value that a program has put up to this revision of the destination.
    """

    def __init__(self, mirrored: MirroredRange) -> None:
        self.checked_revision = 0
        self._range = mirrored
        self._own: dict[bytes, int] = {}  # the revision of the mirror's last put, if it is after the checked one
        self._watch: WatchResponses | None = None
        self._may_watch = True  # false from a refusal until the next read of the range

    def own_until(self, key: bytes) -> int:
        """Return the highest mod revision that a key can have without a program's put."""
        return self._own.get(key, self.checked_revision)

    def own_revisions(self) -> list[int]:
        """Return the mod revisions after the checked one that the mirror has given to keys."""
        return sorted(set(self._own.values()))

    def restart(self, revision: int) -> None:
        """Forget all puts, and continue after a revision at which the range had no value of a program."""
        self.close()
        self._may_watch = True
        self._own = {}
        self.checked_revision = revision

    def record(self, keys: Iterable[bytes], revision: int) -> None:
        """Note the keys that a transaction of the mirror has put."""
        if revision == self.checked_revision + 1:
            self._mark_checked(revision)
        else:
            self._own.update(dict.fromkeys(keys, revision))

    def check(self, revision: int) -> None:
        """Check the puts that have been reported so far. All transactions of the mirror must have been recorded.

        :param revision: the latest known one of the destination.
        :raises EndpointError: a temporary one for another's put. Only the checkpoint shows if that was a second mirror.
        """
        if self._watch is None and self._may_watch and revision > self.checked_revision:
            # Only once the destination has another writer, since the watch returns each copied value.
            self._watch = self._range.destination.watch(
                **prefix_bounds(self._range.destination_prefix),
                start_revision=self.checked_revision + 1,
                filters=[FilterType.NODELETE],
            )
        while self._watch is not None and (response := self._watch.receive(0)) is not None:
            if response.compact_revision:
                self._read_range(revision)
            elif response.canceled and response.created:  # refused, as by a quota; a retry would meet the same
                self.close()
                self._may_watch = False
            elif response.canceled:
                raise EndpointError(UNAVAILABLE, f"the destination has canceled the watch: {response.cancel_reason}")
            elif response.events:
                self._require_own(event.kv for event in response.events)
                self._mark_checked(max(self.checked_revision, response.events[-1].kv.mod_revision))
        if len(self.own_revisions()) > MAX_UNCHECKED:
            self._read_range(revision)

    def close(self) -> None:
        """End the watch."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _mark_checked(self, revision: int) -> None:
        self.checked_revision = revision
        self._own = {key: put_at for key, put_at in self._own.items() if put_at > revision}

    def _read_range(self, revision: int) -> None:
        self._require_own(self._range.copies(min_mod_revision=self.checked_revision + 1, keys_only=True))
        self.restart(revision)

    def _require_own(self, records: Iterable[Any]) -> None:
        for record in records:
            if record.mod_revision > self.own_until(record.key) and not record.key.startswith(CHECKPOINT_PREFIX):
                raise EndpointError(UNAVAILABLE, f"{quoted_key(record.key)} has changed in the destination")
