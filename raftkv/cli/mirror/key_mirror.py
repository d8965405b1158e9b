"""Copies the keys of a range, and follows their changes with a watch.

Each transaction compares and writes the checkpoint. So a delayed or repeated transaction has no effect, and a second
process is noticed. After a failure the mirror does the same as after a restart: it continues from the checkpoint.
First it checks that the source is the same, and that no program has changed the destination.
A transaction also compares each key that it changes, so that it never replaces the value of a program.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any, Final, NoReturn, Protocol

from raftkv.cli.mirror.etcd_endpoint import EndpointError
from raftkv.cli.mirror.foreign_writes import ForeignWrites
from raftkv.cli.mirror.lease_copies import TTL_REFUSAL, LeaseCopies
from raftkv.cli.mirror.mirrored_range import MirrorCheckpoint, MirroredRange, MirrorError, SourceInDoubt, quoted_key
from raftkv.cli.mirror.source_watch import Change, ChangesMissed, SourceWatch
from raftkv.etcd.etcd_errors import INVALID_ARGUMENT, UNAUTHENTICATED, UNAVAILABLE
from raftkv.etcd.etcd_messages import CompareResult, CompareTarget

MAX_CHANGES: Final = 127  #: of a transaction; with the checkpoint, etcd's limit of operations and of comparisons
MAX_BYTES: Final = 1024 * 1024  #: of the changes of a transaction

_RETRY_SECONDS: Final = 0.5
_WAIT_SECONDS: Final = 0.2  # for events, before leases and lag are checked again
_SAMPLE_SECONDS: Final = 1.0  # between two measurements of the lag
_STALL_SECONDS: Final = 3.0  # for which a watch may omit a change before all keys are compared
_PROOF_SHARE: Final = 0.1  # of the time, for proofs that nothing has changed: each one makes the source read the range


class MirrorReport(Protocol):
    """Receives the progress of a mirror."""

    def comparing(self, keys: int) -> None:
        """The check of an earlier copy has reached this number of keys."""

    def copying(self, keys: int) -> None:
        """A copy of the whole range has reached this number of keys."""

    def copied(self, keys: int, written: int, revision: int) -> None:
        """The destination has all keys of a revision. ``written`` keys had to be set or deleted."""

    def following(self, revision: int, lag_revisions: int, lag_seconds: float) -> None:
        """The destination is at this revision of the source. Called once a second."""

    def retrying(self, reason: str) -> None:
        """The mirror is recovering from a failure."""


class Mirror:
    """Keeps the destination of a range equal to its source.

    :param owner: a random name without a slash.
    :param now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        mirrored: MirroredRange,
        report: MirrorReport,
        *,
        owner: str,
        now: Callable[[], float],
        sleep: Callable[[float], None],
    ) -> None:
        self._range = mirrored
        self._report = report
        self._owner = owner
        self._now = now
        self._sleep = sleep
        self._leases = LeaseCopies(mirrored, now)
        self._foreign = ForeignWrites(mirrored)
        self._is_owner = False
        self._is_verified = False  # whether this process has compared the destination with a checkpoint
        self._history_id = ""  # of the source
        self._refusal = ""  # that has yet to be written to the checkpoint
        self._revision = 0  # of the source, in the checkpoint
        self._written_at = 0  # mod revision of the checkpoint
        self._pending: dict[bytes, Any] = {}  # changes for the next transaction
        self._pending_bytes = 0
        self._pending_revision = 0  # of the source, after these changes
        self._exact_from = 0  # the copy may have changes up to this revision that the watch has yet to deliver
        self._samples: deque[tuple[float, int]] = deque()  # times at which the source had revisions not yet copied
        self._counted = (0, 0)  # a revision of the source, and the number of keys in the range at it
        self._next_proof = 0.0
        self._missing_since: float | None = None  # when a change was first noticed that the watch has not delivered

    def run(self) -> NoReturn:
        """Run until interrupted.

        :raises MirrorError: a decision of the user is needed.
        :raises EndpointError: a call has failed permanently.
        """
        while True:
            try:
                with closing(self._foreign):
                    self._resume()
                    self._mirror()
            except SourceInDoubt as doubt:
                self._refusal = str(doubt)
            except EndpointError as error:
                if not error.is_temporary and error.code != UNAUTHENTICATED and not error.is_compacted:
                    raise
                self._report.retrying(str(error))
                self._sleep(_RETRY_SECONDS)

    def _mirror(self) -> None:
        """Continue from the checkpoint. Return if the whole range has to be copied again."""
        try:
            with closing(SourceWatch(self._range, self._revision or self._range.source_revision())) as watch:
                if not self._revision:
                    self._copy(watch)
                self._follow(watch)
        except ChangesMissed as reason:
            self._report.retrying(f"{reason}; comparing all keys")
            self._commit((), 0, is_exact=False)

    def _resume(self) -> None:
        """Read the checkpoint, and write it again, which invalidates all transactions that are still on their way."""
        checkpoint, self._written_at, header = self._range.read_checkpoint()
        if self._is_owner and checkpoint.owner != self._owner + self._leases.salt:
            key = quoted_key(self._range.checkpoint_key)
            raise MirrorError(f"another mirror has taken over this range, or {key} was deleted in the destination")
        if self._refusal:
            self._store(replace(checkpoint, refusal=self._refusal))
            raise self._range.conflict(self._refusal)
        self._refuse_foreign_keys(checkpoint, header.revision)
        if checkpoint.refusal:
            raise self._range.conflict(f"an earlier check has failed: {checkpoint.refusal}")
        self._foreign.restart(header.revision)
        current, history_id = self._range.source_revision(), self._range.source.history_id
        if history_id and checkpoint.history_id not in ("", history_id):
            raise self._range.conflict("the source has another history than the copy: it was founded or restored again")
        if checkpoint.revision > current:
            raise SourceInDoubt(
                f"the source is at revision {current}, but revision {checkpoint.revision} was copied from it"
            )
        self._leases.salt = checkpoint.lease_salt if checkpoint.owner else f"/{self._owner}"
        self._store(replace(checkpoint, owner=self._owner + self._leases.salt))
        self._foreign.record((), self._written_at)
        self._is_owner = True
        if header.cluster_id == self._range.source_cluster_id:
            self._refuse_loop()
        if checkpoint.revision and not (self._is_verified and history_id and history_id == checkpoint.history_id):
            is_equal = self._range.verify(checkpoint, self._compared)
            # Only a copy finds the leases of an earlier process, and the keys that have expired since.
            if not is_equal or (checkpoint.has_leases and not self._is_verified):
                checkpoint = MirrorCheckpoint()
        self._history_id = history_id or checkpoint.history_id
        self._pending, self._pending_bytes, self._pending_revision = {}, 0, checkpoint.revision
        self._exact_from = 0 if checkpoint.is_exact else current
        self._commit((), checkpoint.revision, is_exact=checkpoint.is_exact)
        self._is_verified = True

    def _refuse_foreign_keys(self, checkpoint: MirrorCheckpoint, revision: int) -> None:
        """Fail if the destination has a key that none of the mirror's transactions has written."""
        checked = self._written_at if checkpoint.checked_revision is None else checkpoint.checked_revision
        own = {self._written_at, *checkpoint.own_revisions}
        while checked + 1 in own:  # etcd reads the whole range for each page of results
            checked += 1
        newer = self._range.copies(revision, min_mod_revision=checked and checked + 1, keys_only=True)
        if (found := next((record for record in newer if record.mod_revision not in own), None)) is None:
            return
        if not self._written_at:
            raise MirrorError(f"the destination must be empty at the first start, but has {quoted_key(found.key)}")
        raise self._range.conflict(f"{quoted_key(found.key)} was written in the destination, and not by this mirror")

    def _compared(self, keys: int) -> None:
        self._report.comparing(keys)
        self._leases.renew()

    def _refuse_loop(self) -> None:
        """Fail if copies would be copied again. Equal ids are no proof: etcd derives them from its configuration."""
        shorter, longer = sorted((self._range.prefix, self._range.destination_prefix), key=len)
        if longer.startswith(shorter) and self._range.source.call("Range", key=self._range.checkpoint_key).kvs:
            self._range.destination.call("DeleteRange", key=self._range.checkpoint_key)
            raise MirrorError("source and destination are the same cluster, and their prefixes overlap")

    def _copy(self, watch: SourceWatch) -> None:
        """Write all differences between the source and the destination.

        A pass may take longer than the source keeps a revision. So each page is current, and the watch is followed
        meanwhile. The copy is equal to a revision once the watch has reached that of the last page.
        """
        self._leases.renew()
        self._leases.was_lost = False
        keys = written = 0
        watched: set[bytes] = set()  # keys ahead that the watch has changed, perhaps after their page was read
        for key, original, copy in self._range.pairs(0):
            if key in watched:
                watched.remove(key)
            elif not (
                original
                and copy
                and original.value == copy.value
                and self._leases.holds(original, copy.lease, copy.mod_revision)
            ):
                self._add([(key, original)], 0)
                written += 1
            keys += original is not None
            self._report.copying(keys)
            self._leases.renew()
            while (revisions := watch.receive(0)) is not None:
                for _, changes in revisions:
                    self._add(changes, 0)
                    watched.update(changed for changed, _ in changes if changed > key)
        self._exact_from, self._pending_revision = self._range.source_revision(), watch.revision
        self._flush()
        self._report.copied(keys, written, watch.revision)

    def _follow(self, watch: SourceWatch) -> NoReturn:
        """Apply the changes after the checkpoint.

        :raises ChangesMissed: the whole range has to be copied again.
        """
        heard_at = next_sample = self._now()
        self._counted, self._missing_since = (0, 0), None
        while not self._leases.was_lost:
            revisions = watch.receive(0 if self._pending else _WAIT_SECONDS)
            if revisions is not None:
                for revision, changes in revisions:
                    if revision > self._pending_revision:
                        self._add(changes, revision)
                heard_at, self._missing_since = self._now(), None
            is_idle = revisions is None and not self._pending
            if self._pending and (revisions is None or self._now() >= next_sample):
                self._flush()
            if self._now() >= next_sample:
                self._report_lag(is_quiet=is_idle and self._now() - heard_at >= _SAMPLE_SECONDS)
                next_sample = self._now() + _SAMPLE_SECONDS
                if self._missing_since is not None and self._now() - self._missing_since >= _STALL_SECONDS:
                    raise ChangesMissed("the watch does not deliver the latest changes, as behind a proxy that buffers")
            self._leases.renew()
        raise ChangesMissed("a lease has expired in the destination")

    def _report_lag(self, *, is_quiet: bool) -> None:
        """Report the lag. Revisions without an event count until it is proven that they did not change the range."""
        current, now = self._range.source_revision(), self._now()
        if not self._pending and now >= self._next_proof:
            self._prove_unchanged(current, is_quiet=is_quiet)
            self._next_proof = now + (self._now() - now) / _PROOF_SHARE
        lag = current - (self._revision if self._pending else self._pending_revision)
        self._samples.append((now, current))
        while self._samples and self._samples[0][1] <= current - lag:
            self._samples.popleft()
        self._report.following(self._revision, lag, now - self._samples[0][0] if self._samples else 0.0)
        if is_quiet:
            _, written_at, header = self._range.read_checkpoint()
            if written_at != self._written_at:
                raise EndpointError(UNAVAILABLE, "the checkpoint has changed")
            self._foreign.check(header.revision)

    def _prove_unchanged(self, current: int, *, is_quiet: bool) -> None:
        """Skip the revisions up to the current one if they have left the range as it was, or note that events are late.

        Silence proves nothing, since a proxy may hold events back. Nor does a progress notice: etcd before 3.4.31 can
        send it ahead of earlier events.
        """
        copied = self._pending_revision
        if not is_quiet and copied != current:
            return
        try:
            if self._counted[0] != copied:  # early, since the source may compact this revision
                self._counted = (copied, self._count_copied(copied))
            is_unchanged = copied == current or self._range.is_unchanged(*self._counted, current)
        except EndpointError as error:
            if not error.is_compacted:
                raise
            is_unchanged = False
        if is_unchanged:
            self._pending_revision, self._counted, self._missing_since = current, (current, self._counted[1]), None
        elif self._missing_since is None:
            self._missing_since = self._now()

    def _count_copied(self, revision: int) -> int:
        """Return the number of copied keys. The source is preferred, since others may write to the destination."""
        try:
            if revision >= self._exact_from:
                return self._range.count(revision)
        except EndpointError as error:
            if not error.is_compacted:
                raise
        return self._range.count_copies()

    def _add(self, changes: Sequence[Change], revision: int) -> None:
        """Queue the changes of a revision. They share a transaction if they fit into one."""
        # A key is in a comparison and in an operation.
        sizes = [2 * len(key) + (len(record.value) if record else 0) for key, record in changes]
        if not self._fits(len(changes), sum(sizes)):
            self._flush()
        for (key, record), size_bytes in zip(changes, sizes, strict=True):
            if not self._fits(1, size_bytes):
                self._flush(is_exact=False)
            self._pending[key] = record
            self._pending_bytes += size_bytes
        self._pending_revision = revision

    def _fits(self, count: int, size_bytes: int) -> bool:
        is_within = len(self._pending) + count <= MAX_CHANGES and self._pending_bytes + size_bytes <= MAX_BYTES
        return is_within or not self._pending

    def _flush(self, *, is_exact: bool = True) -> None:
        self._write(list(self._pending.items()), self._pending_revision, is_exact=is_exact)
        self._pending, self._pending_bytes = {}, 0
        self._foreign.check(self._written_at)
        self._leases.renew()

    def _write(self, changes: Sequence[Change], revision: int, *, is_exact: bool) -> None:
        """Commit changes. If they are refused, halve them: either a limit is lower than ours, or one key is invalid."""
        try:
            self._commit(changes, revision, is_exact=is_exact)
        except EndpointError as error:
            if "lease not found" in str(error):
                self._leases.renew(everything=True)
                raise EndpointError(UNAVAILABLE, str(error)) from error
            # etcd's gRPC layer refuses a much too large request itself, with another code.
            is_refusal = error.code == INVALID_ARGUMENT or "larger than max" in str(error) or TTL_REFUSAL in str(error)
            if not is_refusal or not changes:
                raise
            if len(changes) == 1:
                self._commit((), 0, is_exact=False)  # else the next start would replay this change
                key = quoted_key(changes[0][0])
                advice = "; raise its limits.maxLeaseTTL, or use a shorter lease" if TTL_REFUSAL in str(error) else ""
                raise MirrorError(f"the destination refuses the key {key}: {error}{advice}") from error
            half = len(changes) // 2
            self._write(changes[:half], self._revision, is_exact=False)
            self._write(changes[half:], revision, is_exact=is_exact)

    def _commit(self, changes: Sequence[Change], revision: int, *, is_exact: bool) -> None:
        operations = [
            {"request_put": {"key": key, "value": record.value, "lease": self._leases.copy_of(record)}}
            if record
            else {"request_delete_range": {"key": key}}
            for key, record in changes
        ]
        was_lost = self._leases.was_lost
        checkpoint = MirrorCheckpoint(
            revision=revision,
            is_exact=is_exact and not was_lost and revision >= self._exact_from,
            has_leases=bool(self._leases) or was_lost,
            owner=self._owner + self._leases.salt,
            history_id=self._history_id,
        )
        unchanged = [
            {
                "key": key,
                "target": CompareTarget.MOD,
                "result": CompareResult.LESS,
                "mod_revision": self._foreign.own_until(key) + 1,
            }
            for key, _ in changes
        ]
        self._store(checkpoint, unchanged, operations)
        self._foreign.record((key for key, record in changes if record), self._written_at)

    def _store(
        self, checkpoint: MirrorCheckpoint, compares: Sequence[Any] = (), operations: Sequence[Any] = ()
    ) -> None:
        key = self._range.checkpoint_key
        checkpoint = replace(
            checkpoint, checked_revision=self._foreign.checked_revision, own_revisions=self._foreign.own_revisions()
        )
        response = self._range.destination.call(
            "Txn",
            compare=[{"key": key, "target": CompareTarget.MOD, "mod_revision": self._written_at}, *compares],
            success=[*operations, {"request_put": {"key": key, "value": checkpoint.encode()}}],
        )
        if not response.succeeded:
            raise EndpointError(UNAVAILABLE, "the checkpoint or a key has changed in the destination")
        self._revision, self._written_at = checkpoint.revision, response.header.revision
