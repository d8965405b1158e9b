"""What one node records about its clients: the recent callers, warnings about refusals, and the audit file.

The audit trail of writes, which all nodes share, is the log itself (:mod:`raftkv.access.reads.audit_trail`). All
records are bounded, and at each bound the user with the most records loses some, not the others.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from raftkv.errors import RaftKVError
from raftkv.monitoring.hidden_keys import hiding_keys
from raftkv.monitoring.line_backlog import LineBacklog

MAX_LISTED_CALLERS: Final = 1_000

_MAX_TALLIES: Final = 10_000
_MAX_LINE_BYTES: Final = 16 * 1024
_SHORTENED_CHARACTERS: Final = 200  # of each text in a line that is too long; JSON takes up to six bytes for each
_MAX_UNWRITTEN_BYTES: Final = 32 * 1024 * 1024
_WARNING_SECONDS: Final = 60.0
_MAX_WARNED: Final = 50  # callers of one user in that time
_FINISH_SECONDS: Final = 5.0

#: Appends to the file with a path. It blocks, or returns a ``Deferred``.
Append = Callable[[str, bytes], Deferred[None] | None]
#: A user and a result. With the result, wrong passwords for a user do not count against the user's own requests.
_Source = tuple[str | None, str]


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

    :ivar records_writes: whether permitted writes belong in the audit file; likewise ``records_reads``.
    :ivar has_failed: whether the audit file cannot be written.
    :ivar is_encrypted: whether the names of keys must stay out of the log; the audit file has them anyway.
    """

    _log = Logger()

    def __init__(self, append: Append, wall_seconds: Callable[[], float]) -> None:
        self.records_writes = self.records_reads = self.has_failed = self.is_encrypted = False
        self._append = append
        self._wall_seconds = wall_seconds
        self._tallies: dict[str | None, dict[tuple[str, str], CallerTally]] = {}  # by user, the most recent last
        self._tally_count = 0
        self._unreported: dict[str | None, dict[CallerTally, int]] = {}  # by user: refusals since a caller's warning
        self._reported_at = wall_seconds()
        self._path = ""
        self._unwritten: LineBacklog[_Source, bytes] = LineBacklog(_MAX_UNWRITTEN_BYTES)
        self._retried_line = b""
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
        tallies = self._tallies.setdefault(user, {})
        tally = tallies.pop((how, address), None)
        if tally is None:
            tally = CallerTally(user, how, address)
            self._tally_count += 1
        tallies[how, address] = tally
        if self._tally_count > _MAX_TALLIES:
            self._tally_count -= 1
            largest = max(self._tallies.values(), key=len)
            oldest = largest.pop(next(iter(largest)))
            if not largest:
                del self._tallies[oldest.user]
        return tally

    def callers(self, user: str) -> list[dict[str, Any]]:
        """Return the JSON of the callers, the most recent first.

        :param user: empty for all users.
        """
        groups = [self._tallies.get(user, {})] if user else self._tallies.values()
        found = [each for group in groups for each in group.values() if each.requests]
        found.sort(key=lambda each: -each.last)
        return [
            {**each.document(), "requests": each.requests, "refused": each.refused, "last": time_text(each.last)}
            for each in found[:MAX_LISTED_CALLERS]
        ]

    def refused(self, tally: CallerTally, error: RaftKVError, fields: Mapping[str, object]) -> None:
        """Record a refusal. Only the first one of a caller in a minute is logged at once."""
        tally.refused += 1
        unreported = self._unreported.setdefault(tally.user, {})
        if tally in unreported:
            unreported[tally] += 1
        elif len(unreported) < _MAX_WARNED:
            unreported[tally] = 0
            hiding_keys(self._log, self.is_encrypted).warn(
                "refused {user} at {peer}: {reason}", user=_shown(tally), peer=tally.address, reason=error
            )
        self.record(tally, error.code, fields)

    def record(self, tally: CallerTally, result: str, fields: Mapping[str, object]) -> None:
        """Add a line to the audit file, if there is one."""
        if not self._path:
            return
        line = self._line({**tally.document(), **fields, "result": result})
        if not self._unwritten.add((tally.user, result), line, len(line)):
            self._fail("it does not keep up with the requests")

    def _line(self, fields: Mapping[str, object]) -> bytes:
        """Return a line of the file. If it would be too long, it has only the beginnings of its texts and lists."""
        document = {"time": time_text(self._wall_seconds()), **fields}
        line, items = msgspec.json.encode(document) + b"\n", 128
        while len(line) > _MAX_LINE_BYTES and items:
            items //= 2
            document = {**_shortened(document, items), "truncated": True}
            line = msgspec.json.encode(document) + b"\n"
        return line

    def tick(self) -> None:
        """Write the new records, and log the sums of repeated refusals."""
        if not self._writing.locked:
            self._writing.run(self._write)
        now = self._wall_seconds()
        if abs(now - self._reported_at) >= _WARNING_SECONDS:
            self._reported_at = now
            sums = [(tally, count) for each in self._unreported.values() for tally, count in each.items() if count]
            self._unreported = {}
            for tally, count in sums:
                self._unreported.setdefault(tally.user, {})[tally] = 0
                self._log.warn(
                    "refused {user} at {peer} {count} more times", user=_shown(tally), peer=tally.address, count=count
                )

    def finish(self, clock: IReactorTime) -> Deferred[None]:
        """Write the last records; fires afterwards, also if that has failed, or after a few seconds."""
        return self._writing.run(self._write).addTimeout(
            _FINISH_SECONDS, clock, lambda *_: self._fail("it is too slow for the stop")
        )

    async def _write(self) -> None:
        lines, dropped = self._unwritten.take()
        for (user, result), count in dropped.items():
            lines.append(self._line({"user": user, "dropped": count, "result": result}))
        path, data, self._retried_line = self._path, b"".join([self._retried_line, *lines]), b""
        lines.clear()  # frees their memory while the write blocks
        if not path or not (data or self._is_path_new):  # a wrong path is reported before the first record
            return
        self._is_path_new = False
        try:
            await maybeDeferred(self._append, path, data)
        except OSError as error:
            self._fail(error.strerror or str(error))
            self._is_path_new = not data
            self._retried_line = data[data.rfind(b"\n", 0, -1) + 1 :]  # to notice when the file works again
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


def _shortened(value: Any, items: int) -> Any:
    """Return a JSON value with short texts, and at most so many items in each list."""
    if isinstance(value, dict):
        return {name: _shortened(each, items) for name, each in value.items()}
    if isinstance(value, list):
        return [_shortened(each, items) for each in value[:items]]
    return value[:_SHORTENED_CHARACTERS] if isinstance(value, str) else value


def _shown(tally: CallerTally) -> str:
    return tally.user or f"an unknown user ({tally.how})"
