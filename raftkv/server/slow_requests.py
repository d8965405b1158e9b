"""Logs the slow requests that the ports report, with their causes, and keeps the latest ones for the status."""

from collections.abc import Callable
from typing import Any, Final

from twisted.logger import Logger

from raftkv.interfaces import RequestReport
from raftkv.monitoring.hidden_keys import hiding_keys
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.server.wait_history import Cause, WaitHistory

INTERVAL_SECONDS: Final = 10.0
MAX_LINES: Final = 30  #: in an interval
MAX_SIMILAR_LINES: Final = 10  #: of one operation and caller, so that delayed requests do not hide the one at fault
MAX_LISTED: Final = 10
LISTED_SECONDS: Final = 15 * 60.0

_MAX_KEY_BYTES: Final = 100
_SENDING: Final = Cause("node", "the node's own work on a large response, or for the client to read it")


class SlowRequests:
    """The slow requests of one node; called in the driver's turns.

    :param seconds: a monotonic clock.
    :param is_encrypted: returns whether keys must stay out of the log.
    """

    _log = Logger()
    only_reports = True

    def __init__(self, *, waits: WaitHistory, seconds: Callable[[], float], is_encrypted: Callable[[], bool]) -> None:
        self._waits = waits
        self._seconds = seconds
        self._is_encrypted = is_encrypted
        self._count = 0
        self._lines = RateLimitedLog(self._log, seconds, max_lines=MAX_LINES, interval_seconds=INTERVAL_SECONDS)
        # By operation and caller, and kind of cause; with their times, the oldest first.
        self._latest: dict[tuple[object, str], tuple[float, dict[str, Any]]] = {}

    def tick(self) -> None:
        """Record what the node waits for, and log how many lines an interval has suppressed."""
        self._waits.tick()
        if self._lines.suppressed and (suppressed := self._lines.take_suppressed()):
            self._log.warn("{suppressed} more slow requests were not logged", suppressed=suppressed)

    def report(self, request: RequestReport) -> None:
        """Count a slow request that ends now, and log and list it unless there are too many."""
        self._count += 1
        source = request.operation, request.user, request.client
        if not self._lines.admits(source, MAX_SIMILAR_LINES):
            if self._lines.written[source]:  # an older request may have had another cause
                self._count_unlogged(source)
            return
        cause = _SENDING if request.sending_seconds > request.seconds / 2 else self._waits.cause_of(request.seconds)
        self._write(request, cause)
        now, document = self._seconds(), _document(request, cause)
        ended, earlier = self._latest.pop((source, cause.kind), (now, None))
        document["count"] = earlier["count"] + 1 if earlier and now - ended < LISTED_SECONDS else 1
        self._latest[source, cause.kind] = now, document
        if len(self._latest) > MAX_LISTED:
            del self._latest[next(iter(self._latest))]

    def _count_unlogged(self, source: object) -> None:
        """Count a request with the latest listed one of its operation and caller, to save the search for its cause."""
        for (other, _), (_, document) in reversed(self._latest.items()):
            if other == source:
                document["count"] += 1
                return

    def _write(self, request: RequestReport, cause: Cause) -> None:
        key = "-"
        if request.key is not None:
            # In ASCII, since other characters can end lines and control terminals.
            key = repr(request.key[:_MAX_KEY_BYTES])[1:] + "..." * (len(request.key) > _MAX_KEY_BYTES)
        hiding_keys(self._log, self._is_encrypted()).warn(
            "slow request: {route} by {user} from {peer} took {duration_seconds} s "
            "(key {key}, {size_bytes} bytes, result {status}); it waited for {reason}",
            route=request.operation,
            key=key,
            user=request.user or "-",
            peer=request.client,
            duration_seconds=round(request.seconds, 3),
            size_bytes=request.size_bytes,
            status=request.result,
            reason=cause.reason,
        )

    def listed(self) -> list[dict[str, Any]]:
        """Return the JSON of the latest request of each operation, caller and kind of cause; the newest first."""
        ages = ((self._seconds() - ended, document) for ended, document in reversed(self._latest.values()))
        return [{**document, "age": round(age, 3)} for age, document in ages if age < LISTED_SECONDS]

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {"slow_requests": self._count}


def _document(request: RequestReport, cause: Cause) -> dict[str, Any]:
    """Leave out the key: the right ``monitor`` does not allow reading it."""
    return {
        "operation": request.operation,
        "user": request.user,
        "client": request.client,
        "size_bytes": request.size_bytes,
        "duration": round(request.seconds, 3),
        "result": request.result,
        "waited_for": cause.kind,
        "reason": cause.reason,
    }
