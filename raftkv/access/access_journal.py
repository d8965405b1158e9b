"""What one node records about its clients: the recent callers, warnings about refusals, and the audit file.

The audit trail of writes, which all nodes share, is the log itself (:mod:`raftkv.reading.audit_trail`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import orjson
from twisted.internet.defer import Deferred, DeferredLock
from twisted.logger import Logger

from raftkv.access.passwords import RunBlocking, remember
from raftkv.errors import RaftKVError

MAX_LISTED_CALLERS: Final = 1_000

_MAX_UNWRITTEN_BYTES: Final = 32 * 1024 * 1024
_WARNING_SECONDS: Final = 60.0
_MAX_WARNED: Final = 50  # callers in that time


def time_text(seconds: float) -> str | None:
    """Return Unix time in the form of RFC 3339; ``None`` for 0, which stands for never."""
    if not seconds:
        return None
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


@dataclass(slots=True, eq=False)
class CallerTally:
    """The requests of one user from one address.

    :ivar user: ``None`` if the credentials name no user. The name in them is not kept: it may be a misplaced password.
    :ivar last: Unix time of the last request.
    """

    user: str | None
    how: str
    address: str
    requests: int = 0
    refused: int = 0
    last: float = 0.0

    def document(self) -> dict[str, Any]:
        """Return the JSON fields that say who the caller is."""
        return {"user": self.user, "how": self.how, "address": self.address}


def append_to_file(path: str, data: bytes) -> None:
    """Append to a private file; blocks. It is opened each time, so that it can be rotated without a signal."""
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK, 0o600)) as file:
        file.write(data)


class AccessJournal:
    """The records of one node. Requests never wait for the audit file.

    :param append: appends to the file with this path.
    :ivar records_writes: whether permitted writes belong in the audit file; likewise ``records_reads``.
    :ivar has_failed: whether the audit file cannot be written.
    """

    _log = Logger()

    def __init__(
        self, run: RunBlocking, append: Callable[[str, bytes], None], wall_seconds: Callable[[], float]
    ) -> None:
        self.records_writes = self.records_reads = self.has_failed = False
        self._run = run
        self._append = append
        self._wall_seconds = wall_seconds
        self._tallies: dict[tuple[str | None, str, str], CallerTally] = {}
        self._unreported: dict[CallerTally, int] = {}  # refusals since the caller's warning
        self._reported_at = wall_seconds()
        self._path = ""
        self._unwritten = bytearray()
        self._is_path_new = False
        self._writing = DeferredLock()

    def configure(self, path: str, level: str) -> None:
        """Set ``audit.file`` and ``audit.level``."""
        self._is_path_new = path != self._path
        self._path = path
        self.records_writes = bool(path) and level != "refusals"
        self.records_reads = bool(path) and level == "all"
        if not path:
            self.has_failed = False

    def tally(self, user: str | None, how: str, address: str) -> CallerTally:
        """Return the counters of a caller."""
        key = user, how, address
        return remember(self._tallies, key, self._tallies.get(key) or CallerTally(*key))

    def callers(self, user: str) -> list[dict[str, Any]]:
        """Return the JSON of the callers, the most recent first.

        :param user: empty for all users.
        """
        found = [each for each in self._tallies.values() if each.requests and user in ("", each.user)]
        found.sort(key=lambda each: -each.last)
        return [
            {**each.document(), "requests": each.requests, "refused": each.refused, "last": time_text(each.last)}
            for each in found[:MAX_LISTED_CALLERS]
        ]

    def refused(self, tally: CallerTally, error: RaftKVError, fields: Mapping[str, object]) -> None:
        """Record a refusal. Only the first one of a caller in a minute is logged at once."""
        tally.refused += 1
        if tally in self._unreported:
            self._unreported[tally] += 1
        elif len(self._unreported) < _MAX_WARNED:
            self._unreported[tally] = 0
            self._log.warn(
                "refused {user} at {peer}: {reason}", user=_shown(tally), peer=tally.address, reason=str(error)
            )
        self.record(tally, error.code, fields)

    def record(self, tally: CallerTally, result: str, fields: Mapping[str, object]) -> None:
        """Add a line to the audit file, if there is one."""
        if len(self._unwritten) > _MAX_UNWRITTEN_BYTES:
            self._fail("it does not keep up with the requests")
        elif self._path:
            line = {"time": time_text(self._wall_seconds()), **tally.document(), **fields, "result": result}
            self._unwritten += orjson.dumps(line, None, orjson.OPT_APPEND_NEWLINE)

    def tick(self) -> None:
        """Write the new records, and log the sums of repeated refusals."""
        if not self._writing.locked:
            self.flush()
        now = self._wall_seconds()
        if abs(now - self._reported_at) >= _WARNING_SECONDS:
            self._reported_at = now
            self._unreported = {tally: count for tally, count in self._unreported.items() if count}
            for tally, count in self._unreported.items():
                self._unreported[tally] = 0
                self._log.warn(
                    "refused {user} at {peer} {count} more times", user=_shown(tally), peer=tally.address, count=count
                )

    def flush(self) -> Deferred[None]:
        """Write the new records; fires afterwards, also if that has failed."""
        return self._writing.run(self._write)

    async def _write(self) -> None:
        path, data = self._path, bytes(self._unwritten)
        self._unwritten.clear()
        if not path or not (data or self._is_path_new):  # a wrong path is reported before the first record
            return
        self._is_path_new = False
        try:
            await self._run(lambda: self._append(path, data))
        except OSError as error:
            self._fail(error.strerror or str(error))
            self._is_path_new = not data
            self._unwritten[:0] = data[data.rfind(b"\n", 0, -1) + 1 :]  # retried, to notice when the file works again
        else:
            self.has_failed = False

    def _fail(self, reason: str) -> None:
        if not self.has_failed:
            self.has_failed = True
            self._log.error(
                "cannot write {path} (audit.file), so records are lost: {reason}",
                path=self._path,
                reason=reason,
                alarm="audit_failed",
            )


def _shown(tally: CallerTally) -> str:
    return tally.user or f"an unknown user ({tally.how})"
