"""A range of keys in the source and its copy in the destination: reading both, and comparing them.

Nothing here writes. The checkpoint, a key in the destination, says which revision of the source the copy has.
"""

import hashlib
import heapq
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

import msgspec

from raftkv.cli.mirror.etcd_endpoint import EndpointError, EtcdEndpoint

CHECKPOINT_PREFIX: Final = b"raftkv-mirror/"
MAX_DIFFERENCES: Final = 10  #: that a comparison reports

_PAGE_BYTES: Final = 2 * 1024 * 1024
_MAX_PAGE_KEYS: Final = 2000
_SETTLE_SECONDS: Final = 3.0  # without a new checkpoint for this time, the mirror is idle or not running
_POLL_SECONDS: Final = 0.1


class MirrorError(Exception):
    """The mirror cannot continue without a decision of its user."""


class SourceInDoubt(Exception):
    """The source may have lost what was copied from it. Later writes and a compaction can erase the evidence."""


@dataclass(frozen=True, kw_only=True)
class MirrorCheckpoint:
    """The state of a copy. Each transaction on the destination writes it.

    :ivar revision: all changes of the source up to this revision are copied; 0 while the whole range is being copied.
    :ivar is_exact: whether the copy has no later changes. It has while a large revision takes several transactions.
    :ivar has_leases: whether copied keys may expire while no mirror runs.
    :ivar owner: identifies the process that wrote it, followed by the :attr:`lease_salt`.
    :ivar history_id: of the source; empty if it has shown none.
    :ivar checked_revision: of the destination; a key with a later mod revision is a program's, unless it has that of
        the checkpoint or one of ``own_revisions``. ``None``, as in ``{}``, stands for the checkpoint's mod revision.
    :ivar refusal: the text of a :exc:`SourceInDoubt`; no mirror continues until the user has reset the checkpoint.
    """

    revision: int = 0
    is_exact: bool = False
    has_leases: bool = False
    owner: str = ""
    history_id: str = ""
    checked_revision: int | None = None
    own_revisions: Sequence[int] = ()
    refusal: str = ""

    def encode(self) -> bytes:
        """Return the stored form."""
        return msgspec.json.encode(self)

    @property
    def lease_salt(self) -> str:
        """Distinguishes the lease ids of this copy from those of other tenants; empty if 0.4.0 began the copy."""
        return "".join(self.owner.partition("/")[1:])


@dataclass(frozen=True, kw_only=True)
class RangeComparison:
    """The result of a comparison.

    :ivar keys: number of compared keys.
    :ivar differences: the first differing keys of the destination, each with a description.
    """

    source_revision: int
    destination_revision: int
    keys: int
    differences: list[tuple[bytes, str]]


def prefix_bounds(prefix: bytes) -> dict[str, bytes]:
    """Return the fields of a request for all keys with a prefix."""
    stem = prefix.rstrip(b"\xff")
    return {"key": prefix or b"\0", "range_end": stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"}


def quoted_key(key: bytes) -> str:
    """Return a key for a message, in quotes and without control characters."""
    try:
        return repr(key.decode())
    except UnicodeDecodeError:
        return repr(key)[1:]


def _scan(endpoint: EtcdEndpoint, prefix: bytes, revision: int, **filters: int) -> Iterator[Any]:
    """Yield the records with a prefix. The API limits pages only in keys, so their number follows their size."""
    bounds, limit = prefix_bounds(prefix), 16
    while True:
        page = endpoint.call("Range", **bounds, limit=limit, revision=revision, **filters)
        yield from page.kvs
        if not page.more:
            return
        bounds["key"] = page.kvs[-1].key + b"\0"
        limit = max(1, min(2 * limit, limit * _PAGE_BYTES // page.ByteSize(), _MAX_PAGE_KEYS))


def _count(endpoint: EtcdEndpoint, prefix: bytes, revision: int) -> int:
    """Return the number of keys with a prefix, without checkpoints."""
    found = endpoint.call("Range", **prefix_bounds(prefix), revision=revision, count_only=True)
    if not CHECKPOINT_PREFIX.startswith(prefix):
        return int(found.count)
    checkpoints = endpoint.call("Range", **prefix_bounds(CHECKPOINT_PREFIX), revision=revision, count_only=True)
    return int(found.count - checkpoints.count)


class MirroredRange:
    """The keys with ``prefix`` in the source, and those with ``destination_prefix`` in the destination."""

    def __init__(
        self, source: EtcdEndpoint, destination: EtcdEndpoint, *, prefix: bytes, destination_prefix: bytes
    ) -> None:
        self.source = source
        self.destination = destination
        self.prefix = prefix
        self.destination_prefix = destination_prefix
        self._highest_revision = 0  # that the source has reported
        self.source_cluster_id: int = self._source_header().cluster_id
        name = repr((self.source_cluster_id, prefix, destination_prefix)).encode()
        self.checkpoint_key = CHECKPOINT_PREFIX + hashlib.sha256(name).hexdigest()[:16].encode()

    def source_revision(self) -> int:
        """Return the current revision of the source.

        :raises SourceInDoubt: it is lower than an earlier one.
        """
        header = self._source_header()
        if header.cluster_id != self.source_cluster_id:
            raise MirrorError("the source has another cluster id than at the start; check its addresses")
        if header.revision < self._highest_revision:
            raise SourceInDoubt(f"the source has gone back from revision {self._highest_revision} to {header.revision}")
        self._highest_revision = header.revision
        return self._highest_revision

    def count(self, revision: int) -> int:
        """Return the number of keys that the source had in the range at a revision."""
        return _count(self.source, self.prefix, revision)

    def count_copies(self) -> int:
        """Return the current number of keys in the destination's range."""
        return _count(self.destination, self.destination_prefix, 0)

    def is_unchanged(self, since: int, keys: int, revision: int) -> bool:
        """Return whether the range of the source is the same at two revisions.

        If no key was written after the first one, the range can differ only by deletes, which lower the count.

        :param keys: the count at the revision ``since``.
        """
        written = {"min_mod_revision": since + 1, "keys_only": True, "limit": 1}
        return (
            self.count(revision) == keys
            and not self.source.call("Range", **prefix_bounds(self.prefix), revision=revision, **written).kvs
        )

    def destination_key(self, key: bytes) -> bytes | None:
        """Return the name of a key's copy; ``None`` for checkpoints, which are neither copied nor overwritten."""
        copy = self.destination_prefix + key[len(self.prefix) :]
        return None if key.startswith(CHECKPOINT_PREFIX) or copy.startswith(CHECKPOINT_PREFIX) else copy

    def read_checkpoint(self) -> tuple[MirrorCheckpoint, int, Any]:
        """Return the checkpoint, the revision of its last change (0 if there is none), and the response's header."""
        found = self.destination.call("Range", key=self.checkpoint_key)
        if not found.kvs:
            return MirrorCheckpoint(), 0, found.header
        try:
            return MirrorCheckpoint(**msgspec.json.decode(found.kvs[0].value)), found.kvs[0].mod_revision, found.header
        except ValueError, TypeError, RecursionError:
            key = quoted_key(self.checkpoint_key)
            raise MirrorError(f"{key} in the destination is malformed; set it to {{}} to copy again") from None

    def copies(self, revision: int = 0, **filters: int) -> Iterator[Any]:
        """Yield the records of the destination in order. With revision 0, each page is current.

        :param filters: further fields of a ``RangeRequest``.
        """
        records = _scan(self.destination, self.destination_prefix, revision, **filters)
        return (record for record in records if not record.key.startswith(CHECKPOINT_PREFIX))

    def pairs(self, source_revision: int, destination_revision: int = 0) -> Iterator[tuple[bytes, Any, Any]]:
        """Yield each key, as the destination names it, with the original and the copy. One may be ``None``.

        With revision 0, each page is current.
        """
        records = _scan(self.source, self.prefix, source_revision)
        originals = ((name, 0, each) for each in records if (name := self.destination_key(each.key)) is not None)
        copies = ((record.key, 1, record) for record in self.copies(destination_revision))
        for key, group in groupby(heapq.merge(originals, copies), key=itemgetter(0)):
            sides = {side: record for _, side, record in group}
            yield key, sides.get(0), sides.get(1)

    def verify(self, checkpoint: MirrorCheckpoint, progress: Callable[[int], None]) -> bool:
        """Check that the destination has what a checkpoint says; return whether all keys were found equal.

        If the revision of the checkpoint cannot be compared, only the keys that have not changed since then are.

        :param progress: is called with the number of compared keys.
        :raises SourceInDoubt: a key differs, so the source is another one, or a program has changed the destination.
        """
        try:
            if checkpoint.is_exact:
                return self._verify_at(checkpoint.revision, checkpoint.revision, progress)
        except EndpointError as error:
            if not error.is_compacted:
                raise
        self._verify_at(0, checkpoint.revision, progress)
        return False

    def _verify_at(self, revision: int, copied: int, progress: Callable[[int], None]) -> bool:
        is_equal = True
        for keys, (key, original, copy) in enumerate(self.pairs(revision), 1):
            progress(keys)
            if original and original.lease and not copy:  # it may have expired
                is_equal = False
                continue
            was_copied = revision or (original and original.mod_revision <= copied)
            if was_copied and (difference := self._difference(original, copy)):
                raise SourceInDoubt(
                    f"{quoted_key(key)} is not as it was copied ({difference}), so a program has changed the "
                    "destination, or the source was bootstrapped again"
                )
        return is_equal

    def conflict(self, problem: str) -> MirrorError:
        """Return the error for a destination that may have the only copy of some data."""
        return MirrorError(
            f"{problem}. To replace the destination's keys by those of the source, set "
            f"{quoted_key(self.checkpoint_key)} to {{}} in the destination"
        )

    def compare(self, sleep: Callable[[float], None], progress: Callable[[int], None]) -> RangeComparison:
        """Compare the destination with a revision of the source that has all writes made before this call.

        :param progress: is called with the number of compared keys.
        :raises MirrorError: a side has compacted the revision meanwhile.
        """
        wanted = self.source_revision()
        while True:
            checkpoint, written_at, header = self._wait_for(wanted, sleep)
            # An older checkpoint is right if the later revisions have changed only keys outside the range.
            try:
                result = self._compare_at(max(wanted, checkpoint.revision), header.revision, progress)
            except EndpointError as error:
                if not error.is_compacted:
                    raise
                raise MirrorError(
                    f"the comparison has no result: {error}; pause the writes or the compactions of that cluster, or "
                    "compare smaller prefixes"
                ) from error
            has_caught_up = checkpoint.is_exact and checkpoint.revision >= wanted
            if has_caught_up or not result.differences or self.read_checkpoint()[1] == written_at:
                return result

    def _wait_for(self, revision: int, sleep: Callable[[float], None]) -> tuple[MirrorCheckpoint, int, Any]:
        """Read the checkpoint until it has reached a revision, or has stopped changing."""
        previous, idle_seconds = 0, 0.0
        while True:
            checkpoint, written_at, _ = found = self.read_checkpoint()
            idle_seconds = idle_seconds + _POLL_SECONDS if written_at == previous else 0.0
            if (checkpoint.is_exact and checkpoint.revision >= revision) or idle_seconds >= _SETTLE_SECONDS:
                return found
            previous = written_at
            sleep(_POLL_SECONDS)

    def _compare_at(self, revision: int, destination_revision: int, progress: Callable[[int], None]) -> RangeComparison:
        keys, differences = 0, []
        for key, original, copy in self.pairs(revision, destination_revision):
            keys += 1
            progress(keys)
            if difference := self._difference(original, copy):
                differences.append((key, difference))
                if len(differences) == MAX_DIFFERENCES:
                    break
        return RangeComparison(
            source_revision=revision, destination_revision=destination_revision, keys=keys, differences=differences
        )

    def _difference(self, original: Any, copy: Any) -> str | None:
        if original is None:
            return "only in the destination"
        if copy is None:
            has_expired = original.lease and self.source.call("LeaseTimeToLive", ID=original.lease).TTL < 0
            return None if has_expired else "only in the source"
        if original.value != copy.value:
            return "the values differ"
        return "only one has a lease" if bool(original.lease) != bool(copy.lease) else None

    def _source_header(self) -> Any:
        return self.source.call("Range", key=prefix_bounds(self.prefix)["key"], count_only=True).header
