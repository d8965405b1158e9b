"""What clients have written, as the measure for reads, watches and restored backups."""

import threading
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from random import Random
from typing import NamedTuple


class Stored(NamedTuple):
    """A key with its value and ``mod_revision``."""

    key: str
    value: bytes
    revision: int


class Ledger:
    """The writes of single keys. Each key has one writer, which never deletes it and never repeats a value.

    :ivar revision: the highest that was acknowledged, or at which a recovered cluster began.
    :ivar recovered_at: the first revision of the last recovered cluster; 0 if there is none.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.recovered_at = 0
        self._acknowledged: dict[str, dict[int, int]] = defaultdict(dict)  # checksums by key and revision
        self._sent: Counter[tuple[str, int]] = Counter()  # how often a key and checksum may be applied
        self._seen: dict[tuple[str, int], set[int]] = defaultdict(set)  # the revisions at which it was
        self._lock = threading.Lock()

    def sent(self, key: str, value: bytes) -> None:
        """Note a write that may be applied once from now on."""
        self._sent[key, zlib.crc32(value)] += 1

    def refused(self, key: str, value: bytes) -> str | None:
        """Note that a write was reported as not applied; return the problem if a client has seen it."""
        del self._sent[key, zlib.crc32(value)]
        seen = self._seen.get((key, zlib.crc32(value)))
        return f"{key} has a value at revision {min(seen)} that was refused" if seen else None

    def acknowledged(self, written: Stored) -> None:
        """Note a successful write."""
        with self._lock:
            self._acknowledged[written.key][written.revision] = zlib.crc32(written.value)
            self._seen[written.key, zlib.crc32(written.value)].add(written.revision)
            self.revision = max(self.revision, written.revision)

    def lose(self, last_kept: int, continued: int) -> int:
        """Forget the writes after a revision, for a cluster that continues at another one; return their number."""
        lost = self.revisions(last_kept + 1, self.revision)
        with self._lock:
            for key, writes in self._acknowledged.items():
                self._acknowledged[key] = {each: writes[each] for each in writes.keys() - lost}
            for seen in self._seen.values():
                seen -= {each for each in seen if each > last_kept}
            self.revision = self.recovered_at = max(self.revision + 1, continued)  # the printed one is a lower bound
        return len(lost)

    def revisions(self, first: int, last: int) -> set[int]:
        """Return the acknowledged revisions in a range, including its ends."""
        with self._lock:
            return {each for writes in self._acknowledged.values() for each in writes if first <= each <= last}

    def problem(self, key: str, found: Stored | None, revision: int) -> str | None:
        """Return what is wrong with a key in a state that has at least the writes up to a revision."""
        with self._lock:
            writes = dict(self._acknowledged.get(key, {}))
        last = max((each for each in writes if each <= revision), default=0)
        if found is None:
            return f"{key} is missing, but was written at revision {last}" if last else None
        if found.revision < last:
            return f"{key} has revision {found.revision}, but was written at revision {last}"
        checksum = zlib.crc32(found.value)
        if writes.get(found.revision, checksum) != checksum or (key, checksum) not in self._sent:
            return f"{key} has a value at revision {found.revision} that was not written there, or was refused"
        with self._lock:
            seen = self._seen[key, checksum]
            seen.add(found.revision)
            if len(seen) > self._sent[key, checksum]:
                return f"one write of {key} was applied at the revisions {sorted(seen)}"
        return None

    def problems(self, records: Iterable[Stored], revision: int) -> list[str]:
        """Likewise for all keys."""
        found = {record.key: record for record in records}
        with self._lock:
            keys = sorted({*self._acknowledged, *found})
        return [problem for key in keys if (problem := self.problem(key, found.get(key), revision))]


@dataclass(frozen=True, kw_only=True)
class Batch:
    """Keys that are loaded and deleted together. Their values follow from the seed, and cannot be compressed."""

    prefix: str
    count: int
    value_bytes: int
    seed: int

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield the keys in order, with their values."""
        random = Random(self.seed)
        return ((f"{self.prefix}{number:06}", random.randbytes(self.value_bytes)) for number in range(self.count))

    def problems(self, records: Iterable[Stored]) -> list[str]:
        """Return how the records of its prefix differ from it."""
        expected, found = set(self.items()), {(record.key, record.value) for record in records}
        if expected == found:
            return []
        return [
            f"{len(expected - found)} of {self.count} keys under {self.prefix} are missing or wrong, {len(found)} exist"
        ]
