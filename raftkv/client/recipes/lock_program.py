"""Locks and elections: acquire, keep alive and release a lock, and observe a leader.

A lock has its own lease, unless the caller passes one, and the client keeps it alive. The server ends that lease with
the lock, so the next keepalive reveals a lock that an operator released.

A request for a lock is answered when the lock is free. If its connection breaks, it is repeated under the same sequence
number, and so finds its place in the queue, or the lock. If the server has removed it from the queue, because it took
the broken connection for the end of the client, it is sent again as a new request with the remaining time.

A release names its token, so a late one cannot end a later tenure. But all requests with one lease of the caller get
the same token. So the client does not give back a token that the program holds, nor accept one whose release was sent.

An election is a lock named ``elections/NAME``. The cluster shows its leader as a key of the same name.
"""

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Final
from weakref import WeakValueDictionary

from raftkv.client import operations
from raftkv.client.fences.fencing import Scope
from raftkv.client.host.process import this_process
from raftkv.client.model import ElectionInfo, Fence, GrantedLease, HeldLock, Leader, LeaseLike
from raftkv.client.operations import Operation
from raftkv.client.operations.operation import ELECTIONS
from raftkv.client.recipes.grants import give_back, give_back_at_exit, take
from raftkv.client.recipes.iteration import Iteration
from raftkv.client.recipes.lease_program import LeaseKeeper
from raftkv.client.recipes.recovery import Recovery
from raftkv.client.recipes.watch_program import SILENCE_SECONDS, WatchProgram, check_wait
from raftkv.client.results import CertificateRefused, ClientClosed, Record, name_bytes
from raftkv.client.routing.policy import Backoff, check_timeout
from raftkv.client.routing.retry import worth_retrying
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.runtime import Flag, seconds_or_forever, wait_for_any
from raftkv.client.validation import lease_number, seconds_number
from raftkv.errors import (
    BadRequest,
    Compacted,
    Conflict,
    FutureRevision,
    LeaseNotFound,
    LockHeld,
    LockNotHeld,
    RaftKVError,
    RequestTimeout,
)

# Of one request; a longer wait needs several. Far below the lifetime of a session, and below the limit of the servers.
MAX_WAIT_SECONDS: Final = 300.0
_PAUSE_SECONDS: Final = 0.05
_RECENT_TENURES: Final = 10_000


@dataclass(kw_only=True)
class Tenure:
    """One token of a lock that is held with a lease of the caller. All requests with that lease get the same token.

    :ivar holders: how many requests have returned it to the program.
    :ivar is_released: whether its release was sent, and so may be applied at any time.
    """

    holders: int = 0
    is_released: bool = False


class Tenures:
    """The tenures of one client. The recent ones stay even if the program drops its lock object."""

    def __init__(self) -> None:
        self._known: WeakValueDictionary[tuple[str, int], Tenure] = WeakValueDictionary()
        self._recent: deque[Tenure] = deque(maxlen=_RECENT_TENURES)

    def of(self, lock: str, token: int) -> Tenure:
        """Return what the client knows about a token of a lock."""
        tenure = self._known.setdefault((lock, token), Tenure())
        self._recent.append(tenure)
        return tenure


class LockProgram:
    """A lock, or the leadership of an election, which the client acquires, keeps alive and releases.

    :param ask: makes the request for it, given the seconds to wait.
    :param give_back: makes the request that releases it, given its token.
    :param wait_seconds: the maximum time to wait for it; can be infinite.
    :param ttl: the time to live of its lease, in seconds.
    :param lease: an existing lease to hold it with. Its owner keeps that alive.
    :param timeout: for the calls that acquire and release it, in seconds, in addition to ``wait_seconds``; ``None``:
        the client's.
    :ivar held: the lock with its token; ``None`` before it was acquired.
    :ivar is_in_use: whether it is requested, or was acquired and not released.
    :ivar stopping: set when ``lead`` asks its function to stop.
    :ivar scope: of the latest block or job that has held it.
    """

    is_shared = False  #: whether it can have several holders
    scope: Scope | None = None
    _not_taken = "the lock has not been acquired yet; use 'with', or acquire() first"
    _in_use = "the lock is held or requested already; release it first, or make another one"

    def __init__(
        self,
        runner: CallRunner,
        *,
        ask: Callable[[float], Operation[HeldLock]],
        give_back: Callable[[int], Operation[object]],
        lock_name: str,
        wait_seconds: float,
        ttl: float,
        lease: LeaseLike | None,
        timeout: float | None = None,
    ) -> None:
        if timeout is not None:
            check_timeout(timeout)
        if isinstance(wait_seconds, bool) or not wait_seconds >= 0:
            raise BadRequest(f"wait: found {wait_seconds!r}, expected a number of seconds from 0")
        seconds_number("ttl", ttl)
        if lease is not None:
            lease_number(lease)
        ask(0.0)  # raises here if an argument is invalid
        self._runner = runner
        self._ask = ask
        self._give_back = give_back
        self._lock_name = lock_name
        self._wait_seconds = wait_seconds
        self._ttl = ttl
        self._lease = lease
        self._timeout = timeout
        self._keeper: LeaseKeeper | None = None
        self._owners_keeper: LeaseKeeper | None = None  # of `lease`, which may be started again as another one
        self._process = this_process()
        self.is_in_use = False
        self.stopping = Flag()
        self._tenure = Tenure()
        self.held: HeldLock | None = None

    @property
    def fence(self) -> Fence:
        """Makes a write conditional on the lock.

        :raises Conflict: the lock was never acquired.
        """
        return Fence(name=self._lock_name, token=self.taken.token)

    @property
    def taken(self) -> HeldLock:
        """The lock with its token.

        :raises Conflict: the lock was never acquired.
        """
        if self.held is None:
            raise Conflict(self._not_taken)
        return self.held

    @property
    def keeper(self) -> LeaseKeeper:
        """Keeps the lease of the lock alive.

        :raises Conflict: the lock was never acquired, or this client does not keep its lease alive.
        """
        keeper = self._keeper or self._owners_keeper
        if keeper is None:
            raise Conflict(f"the lease {self.taken.lease} of the lock is not kept alive by this client")
        return keeper

    async def acquire(self) -> None:
        """Wait for the lock, or to be elected, and keep it alive from then on.

        :raises raftkv.errors.LockHeld: it was not free in time.
        """
        await self._take(persists=False)

    async def enter(self, scope: Scope) -> None:
        """Acquire the lock and keep it alive for a ``with`` block, which is certain to call :meth:`leave`.

        :param scope: fences from now on. Only the caller can enter it, since this may run in another context.
        """
        try:
            await self._take(persists=True, scope=scope)
        except BaseException:
            scope.abandon()
            raise

    async def release(self) -> bool:
        """Release the lock, or resign; return whether it was held until now. It can be acquired again.

        This first waits for the client's pending writes that carry the token, for up to two seconds.
        """
        return await self._release(SETTLING_SECONDS)

    async def _release(self, wait_seconds: float) -> bool:
        """:param wait_seconds: the longest wait for pending writes."""
        held, keeper = self.taken, self._keeper
        self.is_in_use = False
        scope = self.scope if self.scope is not None and self.scope.releasing() else None
        if self._process is not this_process():
            return False  # the parent holds it
        was_lost = keeper is not None and keeper.is_lost
        self._tenure.is_released = True
        runner, fence = self._runner, self._fence_of(held)
        prepare = partial(self._finish_writes, fence, keeper, wait_seconds) if runner.has_writes(fence) else None
        if keeper is not None and prepare is None:
            keeper.stop()
        try:
            await give_back(runner, lambda: self._give_back(held.token), timeout_seconds=self._timeout, prepare=prepare)
        except LockNotHeld, LeaseNotFound:
            was_lost = True
        if scope is not None and self.held is held:  # otherwise the block has acquired it again
            scope.released(was_held=not was_lost)
        return not was_lost

    async def _finish_writes(
        self, fence: tuple[bytes, int], keeper: LeaseKeeper | None, *limits_seconds: float
    ) -> None:
        try:  # with keepalives, or a slow write would cost a short lease its lock
            await self._runner.fenced_writes.wait(fence, min(limits_seconds))
        finally:
            if keeper is not None:
                keeper.stop()

    async def release_at_exit(self) -> None:
        """Release the lock such that an outage does not delay the exit, and closing the client does not prevent it."""
        release = partial(self._release, SETTLING_SECONDS / 2)  # the other half is for the request
        await give_back_at_exit(self._runner, release, self._give_back(self.taken.token))

    async def release_after_work(self, *, has_failed: bool) -> bool:
        """Release the lock, and return whether it was lost during the work that it has protected.

        The response to the release reveals a loss that no keepalive has seen yet.

        :param has_failed: whether the work ended with the error of a call. Then a doubt counts as a loss.
        """
        was_lost = self.keeper.is_lost
        if not self.is_in_use:  # the work has released it
            return was_lost
        try:
            was_held = await self.release()
        except RaftKVError:  # it ends with its lease
            return was_lost or has_failed
        is_in_time = self.keeper.remaining_seconds > 0
        if has_failed:
            # A cluster without a leader ends no lease, so the release can succeed after an outage of any length.
            return not (was_held and is_in_time)
        # After a slow release, a refusal may only mean that the lease has expired since the work was complete.
        return was_lost or (not was_held and is_in_time)

    async def proclaim(self, value: str | bytes, *, timeout: float | None = None) -> int:
        """Publish another value as the leader of an election; return the revision.

        :param timeout: seconds for this call; ``None``: the client's.
        :raises raftkv.errors.LockNotHeld: the election has another leader.
        """
        runner, held = self._runner, self.taken
        write = operations.proclaim(self._lock_name.removeprefix(ELECTIONS), value, token=held.token)
        return await runner.fenced_writes.track(self._fence_of(held), runner.call(write, timeout_seconds=timeout))

    async def when_lost(self, timeout: float = math.inf) -> bool:
        """Wait until it is lost or released; return whether it is lost.

        :param timeout: the maximum time to wait, in seconds.
        """
        return await self.keeper.when_lost(timeout)

    async def wait_for_stop(self, timeout: float | None = None) -> bool:
        """Sleep until the leader's work should stop; return ``False`` if the time is over before that.

        It should stop if the leadership is lost or resigned, its ``run`` is stopped, or the client is closed.

        :param timeout: the maximum time to wait, in seconds; ``None``: no limit.
        """
        reasons = (self.keeper.ended, self.stopping)
        if self.keeper.is_lost:
            return True
        return await wait_for_any(self._runner.runtime, reasons, seconds_or_forever(timeout)) or self.keeper.is_lost

    async def leave(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        """End a ``with`` block. An error of its body has priority; else an error reports that the lock was lost."""
        if self.scope is not None:
            self.scope.is_closed = True
        try:
            was_held = await self.release()
        except RaftKVError:
            if kind is None:
                raise
            return  # the lock ends with its lease
        if kind is None and not was_held:
            raise LockNotHeld(self._lock_name.encode("utf-8"), 0)

    def forget(self) -> None:
        """Stop the keepalives if the ``with`` block has disappeared without calling :meth:`leave`."""
        if self._keeper is not None:
            self._keeper.forget()
        if self.scope is not None and not self.scope.is_closed:
            self.scope.abandon()

    async def _take(self, *, persists: bool, scope: Scope | None = None) -> None:
        if self.is_in_use and self._process is this_process():
            raise Conflict(self._in_use)
        self.is_in_use = True
        self._process = this_process()
        self._keeper = self._owners_keeper = self.held = None
        try:
            await self._acquire(persists)
        except BaseException:
            self.is_in_use = False
            raise
        # A block that has released its lock can acquire it again.
        self.scope = scope or (None if self.scope is None or self.scope.is_closed else self.scope)
        if self.scope is not None:
            self.scope.acquired(self._lock_name, self.taken.token, self._keeper or self._owners_keeper)
        self._runner.runtime.if_lost(partial(self._revert, self.taken))

    async def _revert(self, held: HeldLock) -> None:
        """Revert an acquisition whose caller was interrupted."""
        if self.held is not held:
            return  # the program has acquired it again
        self._tenure.holders -= 1
        if self._tenure.holders:
            self.is_in_use = False
        else:
            await self.release()

    def _fence_of(self, held: HeldLock) -> tuple[bytes, int]:
        return self._lock_name.encode(), held.token

    def _tenure_of(self, held: HeldLock) -> Tenure:
        return Tenure() if self._lease is None else self._runner.single(Tenures).of(self._lock_name, held.token)

    def _give_back_unless_held(self, held: HeldLock) -> Operation[object] | None:
        tenure = self._tenure_of(held)
        if tenure.holders and not tenure.is_released:
            return None
        tenure.is_released = True
        return self._give_back(held.token)

    async def _acquire(self, persists: bool) -> None:
        await self._acquire_within(self._wait_seconds, persists)

    async def _acquire_within(self, wait_seconds: float, persists: bool) -> None:
        now = self._runner.runtime.now
        deadline = now() + wait_seconds
        timeout = self._timeout or self._runner.core.policy.timeout_seconds
        is_first = True
        while True:
            wait = max(0.0, min(deadline - now(), MAX_WAIT_SECONDS))
            try:
                if await take(
                    self._runner,
                    partial(self._ask, wait),
                    keep=partial(self._keep, sent=now(), persists=persists),
                    give_back=self._give_back_unless_held,
                    timeout_seconds=self._timeout,
                ):
                    return
            except LockHeld as refusal:
                # Without a holder, the response may have been so late that the lock had ended.
                if now() >= deadline and (refusal.token or not is_first or now() >= deadline + timeout):
                    raise
            except RaftKVError as error:
                await self._outlast(error, is_last=wait < MAX_WAIT_SECONDS or now() >= deadline)
            except _NotConfirmed:
                pass
            is_first = False
            if now() >= deadline + timeout:
                message = f"the lock {self._lock_name!r} was granted, but its lease could not be confirmed in time"
                raise RequestTimeout(message, "unknown")  # it was given back, or ends with its lease
            # The place in the queue, or the lock, was lost. Pause, to avoid a busy loop if the node responds at once.
            await self._runner.runtime.wait(self._runner.closing, _PAUSE_SECONDS)

    async def _outlast(self, error: RaftKVError, *, is_last: bool) -> None:
        """Pause if one of the requests of a long wait has failed in an outage; otherwise raise its error."""
        runner = self._runner
        if is_last or runner.closing.is_set or isinstance(error, CertificateRefused) or not worth_retrying(error):
            raise error
        now = runner.runtime.now()
        runner.reporter.warn(
            now, "the wait for {what} continues after {reason}", what=self._lock_name, reason=str(error)
        )
        await runner.runtime.wait(runner.closing, Backoff().next_attempt(now, runner.core.random) - now)

    async def _keep(self, held: HeldLock, *, sent: float, persists: bool) -> bool:
        """Start to keep the lock alive; return whether it is still held.

        :raises _NotConfirmed: the cluster did not respond, or may still apply a release of this token.
        """
        tenure = self._tenure_of(held)
        if tenure.is_released:
            raise _NotConfirmed
        if self._lease is None:
            granted = GrantedLease(id=held.lease, ttl=self._ttl)
            now = self._runner.runtime.now()
            is_fresh = now < sent + self._ttl / 2
            keeper = LeaseKeeper(self._runner, granted, sent=sent if is_fresh else now, persists=persists, of_lock=True)
            # Otherwise it was acquired at an unknown time during the wait, and its lease may end soon: renew it first.
            if not is_fresh and not await keeper.renew():
                keeper.stop()
                if keeper.is_gone:
                    return False
                raise _NotConfirmed
            keeper.begin()
            self._keeper = keeper
        else:
            found = getattr(self._lease, "_keeper", None)
            self._owners_keeper = found if isinstance(found, LeaseKeeper) else None
        tenure.holders += 1
        self.held, self._tenure = held, tenure
        return True


class CampaignProgram(LockProgram):
    """A leadership. Without a limit, its wait outlasts every error that an operator can repair.

    :ivar recovery: that of ``lead``, which all its campaigns share.
    """

    recovery: Recovery | None = None

    _not_taken = "this candidate has not been elected yet; use 'with', or campaign() first"
    _in_use = "this candidate leads or campaigns already; resign first, or make another one"

    async def _acquire(self, persists: bool) -> None:
        if self._wait_seconds != math.inf:
            await super()._acquire(persists)
            return
        recovery = self.recovery or Recovery(self._runner, f"the campaign for {self._lock_name!r}")
        while self.held is None:
            try:
                # A waiting request gets no response, so only one that does not wait shows that the credentials work.
                with suppress(LockHeld):
                    await self._acquire_within(math.inf if recovery.is_accepted else 0.0, persists)
                recovery.is_accepted = True
            except RaftKVError as error:
                if not recovery.outlasts(error):
                    raise
                await recovery.pause(error)


class _NotConfirmed(Exception):
    """A lock was granted, but may end at any time. It is given back, and requested again."""


class ElectionProgram:
    """One election.

    :param label: the client's.
    """

    def __init__(self, runner: CallRunner, name: str | bytes, label: str | None = None) -> None:
        self._label = label
        self._runner = runner
        self.name = name_bytes(name)

    def campaign(
        self,
        value: str | bytes,
        *,
        ttl: float = 10.0,
        wait: float | None = None,
        lease: LeaseLike | None = None,
        label: str | None = None,
        timeout: float | None = None,
    ) -> CampaignProgram:
        """Campaign at the start of a ``with`` block. Its body runs once elected, and its end resigns.

        This call sends nothing. Without a block, call ``campaign()`` of its result, and later ``resign()``.

        :param value: the value to publish, such as an address.
        :param ttl: seconds after which another candidate can be elected if this program stops.
        :param wait: seconds to wait for the election; ``None``: no limit. The wait then outlasts a full cluster, and
            credentials or rights that end after the cluster has accepted them.
        :param lease: lead with this lease instead of a new one. ``lost`` then reports only the end of that lease.
        :param label: names the leader, as for a lock.
        :param timeout: seconds for the calls that campaign and resign, in addition to ``wait``; ``None``: the client's.
        """
        label = self._label if label is None else label
        return CampaignProgram(
            self._runner,
            ask=lambda seconds: operations.campaign(
                self.name, value, ttl=None if lease is not None else ttl, lease=lease, wait=seconds, label=label
            ),
            give_back=lambda token: operations.resign(self.name, token=token),
            lock_name=ELECTIONS + self.name.decode("utf-8"),
            wait_seconds=seconds_or_forever(wait),
            ttl=ttl,
            lease=lease,
            timeout=timeout,
        )

    async def info(self, *, timeout: float | None = None) -> ElectionInfo:
        """Read the leader, and the number of other candidates.

        :param timeout: seconds for this call; ``None``: the client's.
        """
        return await self._runner.call(operations.election_info(self.name), timeout_seconds=timeout)

    def observe(
        self, *, silence: float = SILENCE_SECONDS, max_outage: float | None = 60.0, timeout: float | None = None
    ) -> ObserveProgram:
        """Observe the leader; the parameters are those of the client's ``watch``.

        After the first result, a refusal that an operator can end counts as an outage. With ``max_outage=None``, the
        first result is awaited without a limit too, unless the credentials or rights are refused.

        If an operator releases the leadership, the next leader follows. After the cluster was recovered from the loss
        of its majority, the current leader follows.
        """
        return ObserveProgram(
            self._runner,
            ELECTIONS + self.name.decode("utf-8"),
            silence_seconds=silence,
            patience_seconds=seconds_or_forever(max_outage),
            timeout_seconds=seconds_or_forever(timeout),
        )


class ObserveProgram(Iteration[Leader | None]):
    """Returns the leader of an election, and again whenever it changes; ``None`` while there is no leader.

    If its watch fails or the store was restored, it continues with the current leader: past leaders do not matter to an
    observer.

    :param key: the key that shows the leader.
    """

    def __init__(
        self, runner: CallRunner, key: str, *, silence_seconds: float, patience_seconds: float, timeout_seconds: float
    ) -> None:
        super().__init__()
        self._runner = runner
        self._key = key
        self._silence_seconds = silence_seconds
        self._patience_seconds = patience_seconds
        self._timeout_seconds = timeout_seconds
        self._watch: WatchProgram | None = None
        self._leader: Leader | None = None
        self._has_leader = False  # whether `_leader` was read
        self._stop = Flag()
        self._recovery = Recovery(runner, f"the observer of {key!r}")
        self._replacements = 0  # of the route, when the watch began
        self._outage_ends = math.inf  # when to give up, while the requests fail
        self._asked_at: float | None = None  # when the leader was last known to be current

    async def fill(self) -> None:
        """Wait for a change of the leader, or of its value.

        :raises StopAsyncIteration: it was closed.
        """
        check_wait(self._timeout_seconds)
        now = self._runner.runtime.now
        until = now() + self._timeout_seconds
        while not self.at_hand:
            if self._stop.is_set:
                raise StopAsyncIteration
            try:
                await (self._read() if self._watch is None else self._follow(self._watch, until))
            except RaftKVError as error:
                if self._stop.is_set and not self._runner.closing.is_set:
                    raise StopAsyncIteration from None
                if now() >= until and isinstance(error, RequestTimeout):
                    raise  # the iteration can be continued
                await self._outlast(error, until)

    @property
    def silent_seconds(self) -> float | None:
        """Seconds since the last message from the cluster; ``None`` before the first."""
        if self._watch is not None and (silent := self._watch.silent_seconds) is not None:
            return silent
        return None if self._asked_at is None else max(0.0, self._runner.runtime.now() - self._asked_at)

    def close(self) -> None:
        """Stop observing."""
        self._stop.set()
        if self._watch is not None:
            self._watch.close()

    async def _outlast(self, error: RaftKVError, until: float) -> None:
        """Pause before the leader is read again, or raise the error."""
        now = self._runner.runtime.now()
        self._outage_ends = min(self._outage_ends, now + self._patience_seconds)
        if self._watch is not None and isinstance(error, RequestTimeout):
            self._outage_ends = now  # the watch has used up the patience
        else:
            self._end_watch()
        is_patient = now < self._outage_ends and (self._has_leader or self._patience_seconds == math.inf)
        if not is_patient or not self._recovery.outlasts(error):
            self._outage_ends = math.inf
            if self._has_leader:
                self._recovery.ended(error)
            raise error
        forget = self._runner.closing.on_set(self.close)
        try:
            await self._recovery.pause(error, self._stop, until=min(until, self._outage_ends))
        finally:
            forget()
        if self._runner.closing.is_set:
            raise ClientClosed
        if self._runner.runtime.now() >= until:
            raise RequestTimeout(f"the observer received no leader in time: {error}", "not_applied") from error

    async def _follow(self, watch: WatchProgram, until: float) -> None:
        """Take the next event of the watch, or wait for its next message."""
        if self._replacements != self._runner.core.route.replacements:  # another history can have the same revisions
            self._end_watch()
        elif watch.at_hand:
            self._found(watch.at_hand.popleft().record)
        elif self._runner.closing.is_set:
            raise ClientClosed
        else:
            try:
                await watch.step(until)
            except Compacted, FutureRevision:
                self._end_watch()

    def _end_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            if (silent := watch.silent_seconds) is not None:
                self._asked_at = self._runner.runtime.now() - silent
            watch.close()

    async def _read(self) -> None:
        """Read the current leader, and begin to watch its key."""
        key = self._key
        asked_at = self._runner.runtime.now()
        edges = {"start": key.encode(), "end": key.encode() + b"\0"}
        page = await self._runner.call(operations.page(edges), stop=self._stop)
        self._asked_at = asked_at
        self._replacements = self._runner.core.route.replacements
        self._outage_ends = math.inf
        self._recovery.is_accepted = True
        if not self._stop.is_set:
            after = page.revision + 1
            self._watch = WatchProgram(
                self._runner,
                lambda seconds: operations.watch(
                    key=key, from_revision=after, previous=False, progress_seconds=seconds
                ),
                from_revision=after,
                silence_seconds=self._silence_seconds,
                patience_seconds=self._patience_seconds,
                timeout_seconds=self._timeout_seconds,
                owner=self._recovery.what,
            )
        self._found(page.records[0] if page.records else None)

    def _found(self, record: Record | None) -> None:
        leader = _leader_of(record)
        if not self._has_leader or leader != self._leader:
            self._has_leader, self._leader = True, leader
            self.at_hand.append(leader)


def _leader_of(record: Record | None) -> Leader | None:
    """Return the leader that an election's key shows."""
    # A key without a lease is the copy of an import. If the import created the key, there was no leader. If it
    # overwrote the key, the leader may still be alive.
    if record is None or (not record.lease and record.version == 1):
        return None
    # The key is created at the revision that is the token, and keeps its create_revision when the leader proclaims.
    return Leader(value=record.value, token=record.create_revision, lease=record.lease)
