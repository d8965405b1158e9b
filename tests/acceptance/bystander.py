"""An ordinary application beside the load of a test. The test fails for any harm to it that the manual does not state.

::

    with Bystander(self.nodes, expects={"large put: DiskFull": "a sentence of the manual"}):
        ...

The name of a harm is an activity (``lock``, ``watch``, ``expiry``, ``delete``, ``queue``, ``large put``, ``cleanup``)
and the class of an error: the client's, :class:`Late` or :class:`Wrong`.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any, NamedTuple, Self

from twisted.trial.unittest import FailTest, SkipTest

from raftkv.client import LockNotHeld, Put, RaftKVError, RequestTimeout
from raftkv.client.sync import KVClient
from raftkv.errors import LeaseNotFound
from tests.functional.processes import ROOT, Node
from tests.tools.rehearsal.machine import Stalls

PREFIX = "bystander/"
MOST_KEYS = 310  #: at any time; none stays after the block
_BATCH_KEYS = 100
_LEASE_SECONDS = 3
_LATE_SECONDS = 5  # after the end of a lease
_CALL_SECONDS = 10  # the client's default, also for the time to live of a lock


class Late(Exception):
    """The keys of an expired lease still exist, or an event has not arrived."""


class Wrong(Exception):
    """A result contradicts an acknowledged write."""


class Harm(NamedTuple):
    """An error that an activity has met.

    :ivar is_doubtful: whether a stall of the machine explains it.
    :ivar began: when its time limit began, on the monotonic clock.
    """

    name: str
    message: str
    is_doubtful: bool
    began: float


class Bystander:
    """Works during a ``with`` block, in threads that share one default client. Each activity runs at least once.

    As in the rehearsal, a delay is inconclusive if a process was paused for half of its time limit. The test is then
    skipped, which ``make acceptance`` counts as no success.

    :param nodes: those whose stalls count; the list may grow.
    :param addresses: such as a proxy's; by default the nodes', unless ``discover`` is given.
    :param expects: by the name of a harm, in which ``*`` matches anything, the words of the manual that state it.
    :param options: of the client, such as ``ca``, ``token`` and ``namespace``.
    :ivar rounds: by activity, how many ended without harm.
    """

    def __init__(self, nodes: Sequence[Node], *addresses: str, expects: Mapping[str, str] = {}, **options: Any) -> None:
        manual = " ".join(word for page in ROOT.glob("docs/**/*.md") for word in page.read_text().split())
        for name, sentence in expects.items():
            if not sentence or sentence not in manual:
                raise FailTest(f"{name!r} is expected, but the manual does not say {sentence!r}")
        self.harms: list[Harm] = []
        self.rounds: Counter[str] = Counter()
        self._expects = expects
        if not addresses and "discover" not in options:
            addresses = tuple(node.url for node in nodes)
        self._client = KVClient(*addresses, **options)
        self._stalls = Stalls()
        self._stalls.nodes = nodes
        self._stopped = threading.Event()
        self._holds, self._watches = threading.Event(), threading.Event()
        self._jobs: deque[tuple[int, float]] = deque()  # revision and time of the writes that the watch awaits

    def __enter__(self) -> Self:
        self._began = time.monotonic()
        activities = {  # with the pause after each round
            "lock": (self._hold_lock, 1),
            "watch": (self._watch, 1),
            "expiry": (self._let_lease_expire, 1),
            "delete": (self._delete_prefix, 3),
            "queue": (self._poll_queue, 1),
            "large put": (self._put_large_value, 15),
        }
        self._pool = ThreadPoolExecutor(len(activities) + 1, "bystander")
        self._running = [self._pool.submit(self._repeat, name, *each) for name, each in activities.items()]
        self._sampling = self._pool.submit(self._sample_stalls)
        for started in (self._holds, self._watches):
            started.wait(_CALL_SECONDS)  # a failure is a harm
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._stopped.set()
        with self._client:
            self._pool.shutdown()
            self._attempt("cleanup", lambda: self._client.delete_prefix(PREFIX))
        for each in (*self._running, self._sampling):
            each.result()
        print(
            f"\n      bystander: {dict(self.rounds)}; harm: {dict(Counter(each.name for each in self.harms))} ", end=""
        )
        found = [harm for harm in self.harms if not any(fnmatchcase(harm.name, each) for each in self._expects)]
        report = "".join(f"\n{harm.name} {harm.message}" for harm in found)
        if error is not None:
            error.add_note(f"harm to the bystander: {report or 'none'}")
        elif not all(harm.is_doubtful for harm in found):
            raise FailTest(f"the bystander was harmed:{report}")
        elif found:
            raise SkipTest(f"inconclusive, since the machine stalled:{report}")

    def _sample_stalls(self) -> None:
        while not all(each.done() for each in self._running):
            time.sleep(0.5)
            self._stalls.sample()

    def _repeat(self, activity: str, work: Callable[[], object], pause_seconds: float) -> None:
        self._attempt(activity, work)
        while not self._stopped.wait(pause_seconds):
            self._attempt(activity, work)

    def _attempt(self, activity: str, work: Callable[[], object]) -> None:
        try:
            work()
        except (RaftKVError, Late, Wrong) as error:
            now, limit = time.monotonic(), _LATE_SECONDS if activity == "expiry" else _CALL_SECONDS
            is_delay = isinstance(error, (RequestTimeout, LockNotHeld, Late))
            is_doubtful = is_delay and self._stalls.longest_pause(now - limit) >= limit / 2
            message = f"after {now - self._began:.0f} s: {error}"
            self.harms.append(Harm(f"{activity}: {type(error).__name__}", message, is_doubtful, now - limit))
        else:
            self.rounds[activity] += 1

    def _hold_lock(self) -> None:
        with self._client.lock(f"{PREFIX}lock", wait=2 * _CALL_SECONDS) as lock:
            self._holds.set()
            while not self._stopped.is_set():
                if lock.when_lost(0.5):
                    raise LockNotHeld(f"{PREFIX}lock".encode(), 0)

    def _watch(self) -> None:
        """Read without a pause. Each job that is queued after the start of the watch must arrive."""
        with self._client.watch(prefix=PREFIX) as watch:
            jobs = self._jobs = deque()
            self._watches.set()
            seen = set()
            while jobs or not self._stopped.is_set():
                seconds = _CALL_SECONDS if jobs and jobs[0][0] not in seen else 1
                with suppress(RequestTimeout):  # no event; the jobs show whether one is due
                    seen.update(event.revision for event in watch.next_batch(timeout=seconds))
                while jobs and jobs[0][0] in seen:
                    jobs.popleft()
                if jobs:
                    revision, written = jobs[0]
                    if revision < max(seen, default=0):
                        raise Wrong(f"the watch has skipped revision {revision}")
                    if time.monotonic() > written + _CALL_SECONDS:
                        raise Late(f"no event of revision {revision} within {_CALL_SECONDS} s")

    def _put_batch(self, prefix: str, lease: int | None = None) -> None:
        self._client.transaction(success=[Put(f"{prefix}{each}", "v", lease=lease) for each in range(_BATCH_KEYS)])

    def _let_lease_expire(self) -> None:
        prefix, asked = f"{PREFIX}leased/", time.monotonic()
        end = asked + _LEASE_SECONDS
        try:
            lease = self._client.grant_lease(_LEASE_SECONDS).id
            end = time.monotonic() + _LEASE_SECONDS
            for part in "ab":
                self._put_batch(prefix + part, lease)
        except LeaseNotFound:  # a write, or a repeated grant, may take longer than this short lease
            if time.monotonic() < asked + _LEASE_SECONDS:
                raise
        time.sleep(max(end - time.monotonic(), 0))
        # The time of the reads does not count: the long command that delays a read also delays the expiry.
        overdue = time.monotonic() - end
        while count := self._client.count(prefix=prefix):
            if overdue > _LATE_SECONDS:
                raise Late(f"{count} keys exist {overdue:.1f} s after the end of their lease")
            time.sleep(0.5)
            overdue += 0.5

    def _delete_prefix(self) -> None:
        self._put_batch(f"{PREFIX}small/")
        if (deleted := self._client.delete_prefix(f"{PREFIX}small/").deleted) != _BATCH_KEYS:
            raise Wrong(f"{deleted} of {_BATCH_KEYS} keys were deleted")

    def _poll_queue(self) -> None:
        """The first job has a successor, so the page offers a continuation that is never requested."""
        prefix, jobs = f"{PREFIX}queue/", self._jobs
        written = self._client.transaction(success=[Put(prefix + each, "job") for each in "12"])
        jobs.append((written.revision, time.monotonic()))
        if (keys := [each.key for each in self._client.page(prefix=prefix, limit=1).records]) != [prefix + "1"]:
            raise Wrong(f"the queue begins with {keys}")
        self._client.delete(prefix + "1")

    def _put_large_value(self) -> None:
        self._client.set(f"{PREFIX}large", b"v" * 1_000_000)
