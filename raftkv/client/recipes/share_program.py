"""``share``: a worker runs a function for each partition that :mod:`~raftkv.client.recipes.assignment` gives it.

- A worker leads an election of its own, ``PREFIXworkers/ID``, whose value is its offer. Each term has a new ID.
- A partition is the election ``PREFIXNAME``, held with the lease of that term. Its fence alone keeps the writes of two
  functions apart, so a wrong plan can only delay work.
- One cache shows the offers and the holders at one revision. A worker that cannot read it offers nothing.
- A function is cancelled at most once, since a second cancellation would interrupt its cleanup.
"""

import _thread
import math
import socket
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from raftkv.client.fences.fencing import Scope
from raftkv.client.operations.operation import ELECTIONS
from raftkv.client.recipes.assignment import WORKERS, Offer, Partitions, read_offer, share_of
from raftkv.client.recipes.cache_program import CacheProgram
from raftkv.client.recipes.lead_program import STOP_SECONDS, exit_in, is_of_client, report_cleanup
from raftkv.client.recipes.lease_program import LeaseKeeper
from raftkv.client.recipes.lock_program import CampaignProgram, ElectionProgram
from raftkv.client.recipes.record_mapping import CacheSnapshot
from raftkv.client.recipes.recovery import Recovery
from raftkv.client.results import ClientClosed, name_bytes
from raftkv.client.routing.remedies import Remedy, is_refusal, remedy_of
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.runtime import Flag, Stopped, Task, wait_for_any
from raftkv.errors import Conflict, LeaseNotFound, LockHeld, LockNotHeld, RaftKVError

_AT_A_TIME: Final = 16  # claims, and stops; more would fill the client's queue, and could cost the worker its lease
_SLOW_SECONDS: Final = 0.1  # after which a function that should stop delays no other partition
_FAILURES: Final = 3  # of one partition, after which the worker rests
_FAILURES_SECONDS: Final = 600.0  # within which they count; each may follow a long time-out of the function
_REST_TTLS: Final = 6
_BEHIND_SECONDS: Final = 1.0  # before a request is repeated whose refusal the cache has not predicted
_CHECK_SECONDS: Final = 5.0  # the longest time between two looks at the cache
_MIN_STALE_SECONDS: Final = 20.0  # a watch needs half of it to leave a silent node
_GATHER_SECONDS: Final = 2e-6  # for each key before the next plan, whose cost grows with the keys
_WITHDRAWN: Final = Offer(0)


class ShareProgram:
    """One worker. :class:`~raftkv.client.recipes.lead_program.CandidateProgram` runs it.

    :param leadership: makes the object that ``work`` is called with.
    :ivar term: the worker's own leadership, while it has one.
    :ivar threads: those that run a blocking function at the moment.
    """

    def __init__(
        self,
        runner: CallRunner,
        prefix: str | bytes,
        partitions: Partitions,
        work: Callable[[Any, Any], object],
        *,
        leadership: Callable[[CallRunner, CampaignProgram], object],
        ttl: float,
        label: str | None,
        timeout: float | None,
    ) -> None:
        if not callable(work):
            raise TypeError(f"work: found {work!r}, expected a function that takes the partition and the leadership")
        self.term: CampaignProgram | None = None
        self.threads: set[int] = set()
        self.runner = runner
        self.prefix = name_bytes(prefix, "prefix").decode()
        self.what = f"share() of {self.prefix!r}"
        self.partitions = partitions
        self.leadership = leadership
        self.recovery = Recovery(runner, self.what)
        self._work = work
        self._options: dict[str, Any] = {"ttl": ttl, "wait": 0, "label": label, "timeout": timeout}
        self.campaign(WORKERS, "")  # raises here if an argument is invalid
        self.cache = CacheProgram(runner, ELECTIONS + self.prefix, max_stale=max(2 * ttl, _MIN_STALE_SECONDS))

    def campaign(self, name: str, value: str | bytes, lease: _Lease | None = None) -> CampaignProgram:
        """Make the campaign of the worker, or that for a partition."""
        return ElectionProgram(self.runner, self.prefix + name).campaign(value, lease=lease, **self._options)

    def call(self, name: str, scope: Scope, leadership: object) -> object:
        """Call the user's function, in its own thread or context."""
        self.threads.add(_thread.get_ident())
        try:
            scope.enter()
            return self._work(int(name) if isinstance(self.partitions, int) else name, leadership)
        finally:
            self.threads.discard(_thread.get_ident())

    async def lead(self) -> None:
        """Take part until a cancellation, a function's exit, or the end of the client."""
        try:
            while not self.runner.closing.is_set:
                name = f"{WORKERS}{self.runner.core.random.getrandbits(64):016x}"
                lock = self.campaign(name, msgspec.json.encode(Offer(self.partitions)))
                try:
                    if self.cache.silent_seconds is None:
                        await self.cache.start()
                    self.cache.count()  # raises unless it can be read
                    await lock.enter(Scope(self.runner, self.what))
                except (RaftKVError, RuntimeError) as error:  # the latter if no thread can be started
                    await self.recovery.pause(error)
                    continue
                self.term = lock
                await _Term(self, name, lock).serve()
                await self.recovery.slow_down()
            raise ClientClosed
        except (Exception, SystemExit, KeyboardInterrupt) as error:
            if not isinstance(error, self.runner.runtime.cancellation):
                self.recovery.ended(error)
            raise
        finally:
            self.term = None
            self.cache.stop()


@dataclass(frozen=True)
class _Lease:
    """The worker's lease, as a campaign takes it."""

    id: int
    _keeper: LeaseKeeper


class _State(Enum):
    CLAIMING = auto()
    CLAIMED = auto()
    RUNNING = auto()
    STOPPING = auto()  # its function was asked to stop
    ENDED = auto()  # it waits for its release
    RELEASING = auto()


@dataclass(eq=False, kw_only=True)
class _Partition:
    """One partition of a worker, from the claim to the release.

    :ivar asked_at: when its function was asked to stop.
    :ivar is_overdue: whether the function has outlasted that by ten seconds.
    """

    name: str
    what: str
    lock: CampaignProgram
    scope: Scope
    state: _State = _State.CLAIMING
    task: Task[object] = field(default_factory=Task)
    asked_at: float = math.inf
    is_overdue: bool = False


class _Term:
    """A worker from its campaign to the end of its lease and its functions.

    Only :meth:`serve` starts and stops functions. Requests run beside it, and wake it at their end.
    """

    def __init__(self, share: ShareProgram, name: str, lock: CampaignProgram) -> None:
        self._share = share
        self._runner = share.runner
        self._name = name
        self._lock = lock
        self._keeper = lock.keeper
        self._lease = _Lease(lock.taken.lease, lock.keeper)
        self._partitions: dict[str, _Partition] = {}
        self._running: dict[_Partition, None] = {}  # with a function; a hung one can outlast its partition
        self._released: dict[str, int] = {}  # for each name that it has claimed: the last token known to be released
        self._due: dict[str, float] = {}  # after a failure: the earliest time of the next request for an election
        self._recoveries: dict[str, Recovery] = {}
        self._failed_at: dict[str, list[float]] = {}  # the times of the last failures
        self._rests_until = -math.inf
        self._offered_at: float = lock.taken.token  # the revision of the offer; infinite while a write is pending
        self._stop: BaseException | None = None  # what ends the worker
        self._woken = Flag()
        self._wake_at = math.inf
        self._settling = ExitStack()  # after a stop, lets the client's close() wait for the resignation

    async def serve(self) -> None:
        """Return after a loss, or raise what has stopped the worker; both after the end of all functions."""
        runner, resigned = self._runner, Flag()
        with self._settling:
            try:
                await self._serve_until_lost()
            finally:
                for each in [*self._running]:
                    self._ask_to_stop(each)
                if self._running or self._stop is None:  # a loss, which the keeper may not have seen
                    self._keeper.lose()  # after the cancellations, since it wakes the functions
            if not (self._stop or runner.closing.is_set):
                # First, since the lease may have outlasted an outage, and a function may be slow.
                self._spawn(self._resign, resigned)
            while self._check_functions() or not (resigned.is_set or self._stop or runner.closing.is_set):
                await self._wait([] if runner.closing.is_set else [runner.closing])
            resigned.set()
            if self._stop is not None:
                await self._leave()
                raise self._stop

    async def _serve_until_lost(self) -> None:
        """Follow the plan until the worker is lost, or has stopped all functions."""
        cache, keeper = self._share.cache, self._keeper
        while self._check_functions() or self._stop is None:
            moved = cache.moved
            try:
                if keeper.is_lost:
                    raise Conflict("its lease has ended")
                self._step(snapshot := cache.snapshot())
            except RaftKVError as error:
                if not (self._stop or self._runner.closing.is_set):
                    self._runner.reporter.lost_leadership(self._share.what, keeper.failure or str(error))
                return
            await self._wait([moved, keeper.lost], len(snapshot) * _GATHER_SECONDS)

    async def _wait(self, flags: list[Flag], gather_seconds: float = 0.0) -> None:
        """Wait for the next step, and note a cancellation."""
        runtime = self._runner.runtime
        try:
            await wait_for_any(runtime, [self._woken, *flags], min(self._wake_at - runtime.now(), _CHECK_SECONDS))
            # A loss ends this at once: a later cancellation would hit the cleanup of a function that it has woken.
            await runtime.wait(self._keeper.lost, gather_seconds)
        except runtime.cancellation as cancellation:
            self._end_with(cancellation)
        self._woken, self._wake_at = Flag(), math.inf

    def _has_come(self, time: float) -> bool:
        """Return whether a time has come. If not, there is a step at that time."""
        if time > self._runner.runtime.now():
            self._wake_at = min(self._wake_at, time)
            return False
        return True

    def _wake(self) -> None:
        self._woken.set()

    def _spawn[*Ts](self, request: Callable[[*Ts], Awaitable[None]], *arguments: *Ts) -> None:
        async def run() -> None:
            await request(*arguments)
            self._wake()

        self._runner.spawn(run())

    def _end_with(self, stop: BaseException) -> None:
        if self._stop is None:
            self._stop = stop
            self._settling.enter_context(self._runner.settling())

    # -- the plan ----------------------------------------------------------------------------------------------------

    def _step(self, snapshot: CacheSnapshot) -> None:
        """Start what the keys call for.

        :raises Conflict: they lack the worker's offer.
        """
        me = self._lease.id
        if snapshot.revision < self._lock.taken.token:
            return
        offers, holders = self._read(snapshot)
        if me not in offers:
            raise Conflict("its election was released")
        # The shared lease keeps a lock whose release or grant was lost, and only a new claim returns its token.
        orphans = [name for name in self._released if holders.get(name) == me and name not in self._partitions]
        self._add_own_knowledge(holders, snapshot.revision)
        plan = [] if self._stop else share_of(me, offers, holders)
        by_state: dict[_State, list[_Partition]] = {state: [] for state in _State}
        for each in self._partitions.values():
            by_state[each.state].append(each)
        claiming, claimed, running, stopping, ended, releasing = by_state.values()
        quick = [each for each in stopping if not self._has_come(each.asked_at + _SLOW_SECONDS)]

        offer = Offer(self._share.partitions, resting=not self._has_come(self._rests_until))
        if self._stop:  # without a slow function, the end of the lease soon releases everything
            has_slow = len(self._running) > len(running) + len(quick)  # also one that has outlasted its partition
            offer = _WITHDRAWN if has_slow else offers[me]
        if offer != offers[me] and snapshot.revision >= self._offered_at and self._is_due(self._name):
            self._offered_at = math.inf
            self._spawn(self._publish, offer)

        kept = {name for name in plan if holders.get(name) == me}
        for each in claimed:
            if each.name in kept:
                self._start(each)
            else:
                each.state = _State.ENDED
                ended.append(each)
        # A stop is followed by a release, except when the worker leaves. So pending releases take places too.
        places = _AT_A_TIME - len(quick) - (0 if self._stop else len(ended) + len(releasing))
        for each in islice((each for each in running if each.name not in kept), max(0, places)):
            if holders.get(each.name) != me and each.lock.is_in_use:
                self._runner.reporter.lost_leadership(each.what, "it was released")
            self._ask_to_stop(each)
        if not self._stop or offers[me] == _WITHDRAWN:  # otherwise the others would leave its partitions to it
            for each in ended[: _AT_A_TIME - len(releasing)]:
                each.state = _State.RELEASING
                self._spawn(self._release, each)
        if not self._stop:
            wanted = (name for name in (*orphans, *plan) if name not in self._partitions and self._is_due(name))
            for name in islice(wanted, _AT_A_TIME - len(claiming)):
                what = f"share() of the election {self._share.prefix + name!r}"
                scope = Scope(self._runner, f"the function of {what}", is_job=True)
                lock = self._share.campaign(name, socket.gethostname(), self._lease)
                self._partitions[name] = each = _Partition(name=name, what=what, lock=lock, scope=scope)
                self._spawn(self._claim, each)

    def _read(self, snapshot: CacheSnapshot) -> tuple[dict[int, Offer], dict[str, int]]:
        """Return the offers by their leases, the oldest first, and the lease of each held partition."""
        workers, holders, me = [], {}, self._lease.id
        for record in snapshot.records():
            name = record.key.removeprefix(snapshot.prefix)
            if not record.lease:  # the copy of an import
                continue
            if name.startswith(WORKERS):
                workers.append((record.create_revision, record.lease, record.value))
            elif record.lease != me or record.create_revision > self._released.get(name, 0):
                holders[name] = record.lease
        return {lease: read_offer(value) for _, lease, value in sorted(workers)}, holders

    def _add_own_knowledge(self, holders: dict[str, int], revision: int) -> None:
        """Count pending claims as won, and stops as done. Otherwise the worker would exceed its share, or go below."""
        me = self._lease.id
        for name, each in self._partitions.items():
            if each.state is _State.CLAIMING:
                holders.setdefault(name, me)
            elif each.state in (_State.CLAIMED, _State.RUNNING):
                if revision < each.lock.taken.token:
                    holders[name] = me
            elif holders.get(name) == me:
                del holders[name]
            elif each.state is _State.STOPPING and each.is_overdue:  # an operator has released it
                each.state = _State.ENDED

    def _is_due(self, name: str) -> bool:
        return name not in self._due or self._has_come(self._due[name])

    # -- functions ---------------------------------------------------------------------------------------------------

    def _start(self, each: _Partition) -> None:
        each.state, self._running[each] = _State.RUNNING, None
        leadership = self._share.leadership(self._runner, each.lock)
        each.task = self._runner.runtime.start_work(partial(self._share.call, each.name, each.scope, leadership))
        each.task.ended.on_set(self._wake)

    def _ask_to_stop(self, each: _Partition) -> None:
        if each.state is _State.RUNNING:
            each.state, each.asked_at = _State.STOPPING, self._runner.runtime.now()
            self._has_come(each.asked_at + _SLOW_SECONDS)
            if each.lock.is_in_use:  # one that has resigned is in its cleanup
                each.task.cancel()  # first, or it would hit the cleanup of a function that the next line has woken
            each.lock.stopping.set()

    def _check_functions(self) -> bool:
        """Handle the functions that have ended or are overdue; return whether any still runs."""
        runner = self._runner
        for each in [*self._running]:
            if each.task.ended.is_set:
                del self._running[each]
                self._note_end(each)
            elif each.state is not _State.RUNNING and self._has_come(each.asked_at + STOP_SECONDS):
                gives_up = bool(self._stop or runner.closing.is_set) and not runner.runtime.waits_for_work
                if not each.is_overdue:
                    each.is_overdue = True
                    runner.reporter.overdue(each.what, STOP_SECONDS, gives_up=gives_up)
                    if not each.task.is_cancelled:
                        each.task.cancel()
                if gives_up:
                    del self._running[each]
        return bool(self._running)

    def _note_end(self, each: _Partition) -> None:
        error, is_lost = each.task.error, self._keeper.is_lost
        has_resigned = not (each.lock.is_in_use or each.is_overdue)
        was_asked = each.state is not _State.RUNNING and not has_resigned
        if each.state in (_State.RUNNING, _State.STOPPING):
            each.state = _State.ENDED
        if (ending := exit_in(error, [])) is not None:
            self._end_with(ending)
        elif was_asked or self._stop or is_lost:
            error = error.__context__ if isinstance(error, Stopped) else error
            if error is None or isinstance(error, self._runner.runtime.cancellation):
                return
            if not (is_lost and is_of_client(error)):  # the loss has one line for all partitions
                report_cleanup(self._runner, each.what, error)
        elif error is None:
            self._runner.reporter.repeats(each.what, "has returned")
            self._count_failure(each, None)
        else:
            self._recovery_of(each).report_repeat(error)
            self._count_failure(each, error)

    def _recovery_of(self, each: _Partition) -> Recovery:
        return self._recoveries.setdefault(each.name, Recovery(self._runner, each.what))

    def _count_failure(self, each: _Partition, error: BaseException | None) -> None:
        """Delay the next claim of a partition, and rest if it keeps failing."""
        now = self._runner.runtime.now()
        self._due[each.name] = self._recovery_of(each).next_repeat(error)
        times = self._failed_at[each.name] = [*self._failed_at.get(each.name, ()), now][-_FAILURES:]
        if len(times) == _FAILURES and now < times[0] + _FAILURES_SECONDS:
            if now >= self._rests_until:
                self._runner.reporter.rests(self._share.what, each.name)
            self._rests_until = now + _REST_TTLS * self._keeper.ttl

    # -- requests ----------------------------------------------------------------------------------------------------

    async def _claim(self, each: _Partition) -> None:
        self._released.setdefault(each.name, 0)
        try:
            await each.lock.enter(each.scope)
        except RaftKVError as error:
            del self._partitions[each.name]
            self._delay(each.name, error)
            if is_refusal(error):  # another worker may have the right
                self._count_failure(each, error)
        else:
            each.state = _State.CLAIMED

    async def _release(self, each: _Partition) -> None:
        try:
            await each.lock.release()
            self._released[each.name] = each.lock.taken.token
        except RaftKVError as error:  # the cache shows whether it is still held
            self._delay(each.name, error)
        del self._partitions[each.name]

    async def _publish(self, offer: Offer) -> None:
        try:
            self._offered_at = await self._lock.proclaim(msgspec.json.encode(offer))
        except RaftKVError as error:
            self._offered_at = 0
            self._delay(self._name, error)

    def _delay(self, name: str, error: RaftKVError) -> None:
        """Set the time of the next request for an election."""
        if isinstance(error, LockHeld | LockNotHeld | LeaseNotFound):  # which the cache or a keepalive soon shows
            self._due[name] = self._runner.runtime.now() + _BEHIND_SECONDS
        else:
            self._due[name] = self._share.recovery.next_attempt(error)

    async def _resign(self, done: Flag) -> None:
        """End the lease after a loss, which is repeated during an outage. Otherwise it ends after its time to live."""
        while not done.is_set:
            try:
                await self._lock.release()
            except RaftKVError as error:
                if remedy_of(error) is Remedy.TIME:
                    await self._share.recovery.pause(error, done)
                    continue
            done.set()

    async def _leave(self) -> None:
        """End the lease after a stop, which releases all partitions with one request."""
        runner = self._runner
        deadline = runner.runtime.now() + SETTLING_SECONDS / 2
        try:
            for fence in [each.scope.fence for each in self._partitions.values()]:
                await runner.fenced_writes.wait(fence, deadline - runner.runtime.now())
        finally:
            if self._lock.is_in_use and not runner.is_closed:
                await self._lock.release_at_exit()
