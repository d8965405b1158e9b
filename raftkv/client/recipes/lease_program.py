"""Leases that the client keeps alive, and keys that are registered with them.

The holder relies on its own clock: a lease lasts at least its time to live, counted from when the last successful
keepalive was *sent* (B37, B62). The cluster may keep it longer, because cluster time stands still while there is no
leader. So the client continues to send keepalives after that time, and a lease that still exists continues as if
nothing had happened. But once a loss was reported to the user's program, it stays reported.
"""

import math
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from types import TracebackType
from typing import Final

from raftkv.client import operations
from raftkv.client.host.process import this_process
from raftkv.client.model import GrantedLease, TransactionResult
from raftkv.client.recipes.grants import give_back, see_through, take
from raftkv.client.recipes.recovery import Recovery, Start
from raftkv.client.recipes.registered_keys import RegisteredKeys, with_leases
from raftkv.client.requests import Compare, Put, Transaction, missing
from raftkv.client.results import key_bytes, value_bytes
from raftkv.client.routing.policy import MAX_TIMEOUT_SECONDS, check_timeout
from raftkv.client.routing.remedies import Remedy, remedy_of
from raftkv.client.sending.call_runner import SETTLING_SECONDS, CallRunner
from raftkv.client.sending.runtime import Flag
from raftkv.client.validation import Reading, seconds_number
from raftkv.common.key_text import decode_key
from raftkv.errors import Conflict, LeaseNotFound, PreconditionFailed, RaftKVError, Unauthenticated

KEEPALIVES_PER_TTL: Final = 3  #: so that two can fail
_RETRIES_PER_TTL: Final = 10  # after a failed keepalive
_DEFAULT_LOCK_TTL_SECONDS: Final = 10.0  # also the time for which a restored cluster grants no lock
_CHECK_SECONDS: Final = 10.0  # the longest interval between two checks that a registered key exists


class LeaseKeeper:
    """Keeps a lease alive until :meth:`stop`, or until the cluster reports that it does not exist.

    :param granted: the lease.
    :param sent: when the request for it was sent, on the clock of the runtime.
    :param persists: continue after the loss was reported to the user's program. Only for an owner that is certain to
        call :meth:`stop`; otherwise a forgotten lease would never end.
    :param of_lock: renew it at least as often as a default lock. Its holder then learns of a restore before the new
        cluster grants the lock again.
    :ivar lost: set when the loss is reported; never after :meth:`stop`.
    :ivar ended: set when the keeper was stopped, or the loss is reported.
    :ivar over: set when the keeper has sent its last request. Waiting for it does not report a loss, unlike waiting for
        the others.
    :ivar is_reported: whether the loss was reported to the user's program. Unlike ``is_lost``, reading it reports none.
    :ivar is_gone: whether the cluster reported that the lease does not exist.
    :ivar failure: why the last keepalive has failed, for the log; empty after a success.
    """

    def __init__(
        self, runner: CallRunner, granted: GrantedLease, *, sent: float, persists: bool = False, of_lock: bool = False
    ) -> None:
        self.id = granted.id
        self.ttl = granted.ttl
        self.lost = Flag()
        self.ended = Flag()
        self.over = Flag()
        self._runner = runner
        self._process = this_process()
        self._persists = persists
        self._stop = Flag()
        self.is_reported = False
        self.is_gone = False
        self.failure = ""
        self._valid_until = sent + granted.ttl
        self._cycle_seconds = min(granted.ttl, _DEFAULT_LOCK_TTL_SECONDS) if of_lock else granted.ttl
        self._next_at = sent + self._cycle_seconds / KEEPALIVES_PER_TTL
        self._forget_closing = runner.closing.on_set(self._stop.set)

    @property
    def is_lost(self) -> bool:
        """Whether the lease may have ended. Does not depend on timers; once true, it stays true."""
        if not self.is_reported and not self._stop.is_set and self._runner.runtime.now() >= self._valid_until:
            self.is_reported = True
        return self.is_reported or self.is_of_parent

    @property
    def is_of_parent(self) -> bool:
        """Whether this is a copy in the child of a fork. Only the parent keeps and ends the lease."""
        return self._process is not this_process()

    @property
    def remaining_seconds(self) -> float:
        """Seconds for which the lease certainly exists without another keepalive; 0 if it is lost."""
        if self.is_reported or self.is_of_parent:
            return 0.0
        return max(0.0, self._valid_until - self._runner.runtime.now())

    def begin(self) -> None:
        """Start to keep the lease alive in the background.

        :raises RuntimeError: no thread could be started for it.
        """
        try:
            self._runner.spawn(self._run())
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the keepalives."""
        self._stop.set()
        self._forget_closing()
        self.ended.set()

    def forget(self) -> None:
        """Stop if the owner should have done so and has disappeared.

        An exception can prevent the call of a ``with`` block's ``__exit__``.
        """
        if self._persists:
            self.stop()

    async def when_lost(self, timeout_seconds: float) -> bool:
        """Wait until the lease is lost or the keeper was stopped; return whether the lease is lost.

        :param timeout_seconds: the maximum time to wait.
        """
        if not self.is_lost and not self.ended.is_set:
            await self._runner.runtime.wait(self.ended, timeout_seconds)
        return self.is_lost

    async def _run(self) -> None:
        try:
            await self._keep()
        finally:
            # Also after an internal error: there are no more keepalives, and when_lost() must not wait forever (B66).
            self._report()
            self._forget_closing()
            self.over.set()

    async def _keep(self) -> None:
        while not self._stop.is_set and not self.is_gone:
            now = self._runner.runtime.now()
            is_expired = now >= self._valid_until
            if self.is_reported or (is_expired and (self.lost.is_awaited or self.ended.is_awaited)):
                self._report()
                if not self._persists:
                    return
            wake_at = self._next_at if is_expired else min(self._next_at, self._valid_until)
            if now < wake_at:
                await self._runner.runtime.wait(self._stop, wake_at - now)
            else:
                await self.renew()

    async def renew(self) -> bool:
        """Send a keepalive now; return whether it succeeded."""
        runtime = self._runner.runtime
        sent = runtime.now()
        # Until the loss has to be reported; after that, a whole time to live.
        left = min(self._valid_until - sent if sent < self._valid_until else self.ttl, MAX_TIMEOUT_SECONDS)
        try:
            kept = await self._runner.call(operations.keep_alive(self.id, queues=False), timeout_seconds=left)
        except LeaseNotFound:
            self.lose()
            return False
        except RaftKVError as error:
            # Try again, whatever the error: only the time decides whether the lease is lost.
            now = runtime.now()
            self.failure = str(error)
            if not self._stop.is_set:
                self._runner.reporter.failed(now, f"the keepalive of lease {self.id}", error)
            per_cycle = _RETRIES_PER_TTL if now < self._valid_until else KEEPALIVES_PER_TTL
            self._next_at = now + self._cycle_seconds / per_cycle
            if now >= self._valid_until and isinstance(error, Unauthenticated):
                self._next_at = self._runner.next_login()
            return False
        self.failure = ""
        self._valid_until = max(self._valid_until, sent + kept.ttl)
        self._next_at = sent + min(kept.ttl, self._cycle_seconds) / KEEPALIVES_PER_TTL
        return True

    def lose(self) -> None:
        """Report the loss, and send no more keepalives."""
        self.is_gone = True
        self._report()

    def _report(self) -> None:
        """Report the loss to the user's program, unless the program ended the lease itself."""
        if not self._stop.is_set or self._runner.closing.is_set:
            self.is_reported = True
            self.lost.set()
            self.ended.set()


class LeaseProgram:
    """A lease. After its end it can be started again, as a new lease.

    :param ttl: its time to live after each keepalive, in seconds.
    :param timeout: for the calls that grant and revoke it, in seconds; ``None``: the client's.
    :ivar keeper: keeps it alive; ``None`` before it was granted.
    """

    def __init__(self, runner: CallRunner, ttl: float, *, timeout: float | None = None) -> None:
        if timeout is not None:
            check_timeout(timeout)
        self._runner = runner
        self._ttl = seconds_number("ttl", ttl)
        self._timeout = timeout
        self._is_in_use = False
        self.keeper: LeaseKeeper | None = None

    @property
    def kept(self) -> LeaseKeeper:
        """The keeper.

        :raises Conflict: the lease has not been granted.
        """
        if self.keeper is None:
            raise Conflict("the lease has not been granted yet; use 'with', or start() first")
        return self.keeper

    async def start(self) -> None:
        """Request the lease, and keep it alive from now on."""
        await self._start(persists=False)

    async def enter(self) -> None:
        """Request the lease and keep it alive for a ``with`` block, which is certain to call :meth:`leave`."""
        await self._start(persists=True)

    async def when_lost(self, timeout: float = math.inf) -> bool:
        """Wait until the lease is lost or revoked; return whether it is lost.

        :param timeout: the maximum time to wait, in seconds.
        """
        return await self.kept.when_lost(timeout)

    async def revoke(self) -> bool:
        """End the lease and delete its keys; return whether it existed until now.

        A lease that was reported as lost is not revoked. The cluster may still have it after an outage, and deleting
        its keys then would remove what other programs rely on, or what is being registered again.
        """
        keeper = self.kept
        self._is_in_use = False
        if keeper.is_of_parent:
            return False
        was_lost = keeper.is_lost
        keeper.stop()
        if was_lost:
            return False
        try:
            await give_back(self._runner, lambda: operations.revoke_lease(keeper.id), timeout_seconds=self._timeout)
        except LeaseNotFound:
            return False
        return True

    async def leave(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        """End a ``with`` block. An error of its body has priority; else an error reports that the lease was lost."""
        if kind is not None and not self.kept.is_lost:
            # In an outage, all programs fail together. Their revocations would be applied once the cluster is back.
            self.kept.stop()
            self._is_in_use = False
            if not self._runner.core.route.has_outage(self._runner.runtime.now()):
                await see_through(self._runner, self._revoke_if_served(self.kept.id), math.inf)
            return
        try:
            was_there = await self.revoke()
        except RaftKVError:
            if kind is None:
                raise
            return  # the lease ends after its time to live
        if kind is None and not was_there:
            raise LeaseNotFound(self.kept.id)

    async def _revoke_if_served(self, lease: int) -> None:
        """Revoke a lease unless a keepalive shows an outage. A silent cluster fails no attempt of a watch or a wait."""
        runner, now = self._runner, self._runner.runtime.now
        with suppress(RaftKVError):  # the route has noted whether a node has served it
            keepalive = operations.keep_alive(lease, queues=False)
            await runner.insist(runner.core.call(keepalive, timeout_seconds=SETTLING_SECONDS, now=now()))
        if not runner.core.route.has_outage(now()):
            revocation = operations.revoke_lease(lease)
            await runner.insist(runner.core.call(revocation, timeout_seconds=self._timeout, now=now()))

    def forget(self) -> None:
        """Stop the keepalives if the ``with`` block has disappeared without calling :meth:`leave`."""
        if self.keeper is not None:
            self.keeper.forget()

    async def _start(self, *, persists: bool) -> None:
        if self._is_in_use and not (self.keeper is not None and self.keeper.is_of_parent):
            raise Conflict("the lease was granted already; revoke it first, or make another one")
        self._is_in_use = True
        try:
            try:
                await self._grant(persists)
            except LeaseNotFound:  # the response was so late that the lease had ended
                await self._grant(persists)
        except BaseException:
            self._is_in_use = False
            raise
        self._runner.runtime.if_lost(self.revoke)

    async def _grant(self, persists: bool) -> None:
        sent = self._runner.runtime.now()

        async def keep(granted: GrantedLease) -> None:
            keeper = LeaseKeeper(self._runner, granted, sent=sent, persists=persists)
            keeper.begin()
            self.keeper = keeper

        await take(
            self._runner,
            lambda: operations.grant_lease(self._ttl),
            keep=keep,
            give_back=lambda granted: operations.revoke_lease(granted.id),
            timeout_seconds=self._timeout,
        )


class RegistrationProgram:
    """A key that exists during a ``with`` block. It has a lease, and is set again if it disappears.

    Nothing that another program has written is replaced or deleted meanwhile: the key is set again only if it does not
    exist, and the end of the lease deletes only what was set with it. So an old instance of a program cannot remove the
    registration of the new one.

    :param registered: has this registration while it runs.
    :param ttl: seconds after which the key is deleted if the user's program stops.
    :param timeout: for each of the calls, in seconds; ``None``: the client's.
    :param start_within: seconds after which the block begins even without the key; ``None``: it fails instead.
    """

    def __init__(
        self,
        runner: CallRunner,
        registered: RegisteredKeys,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: float,
        timeout: float | None = None,
        start_within: float | None = None,
    ) -> None:
        if start_within is not None:
            seconds_number("start_within", start_within, at_least=0)
        self._start_within = start_within
        self._runner = runner
        self._key = key_bytes(key)
        self._value = value_bytes(value)
        self._revision = 0  # at which the program has changed the value
        self._registered = registered
        self._replacing: Flag | None = None  # set at the end of the first attempt
        self._ttl = ttl
        self._timeout = timeout
        self._what = f"the registration of {decode_key(self._key)!r}"
        self._lease = LeaseProgram(runner, ttl, timeout=timeout)
        self._was_set = False  # in this block
        self._is_first_attempt = True  # only that replaces another registration; a later one could meet a newer one
        self._process = this_process()
        self._stop = Flag()
        self._stop.set()
        self._over = Flag()  # set when the background coroutine has ended
        self._entered = Flag()  # unset while the start is pending
        self._entered.set()

    async def start(self) -> None:
        """Set the key like the start of a ``with`` block, and keep it until :meth:`stop`."""
        await self.enter()

    async def stop(self) -> None:
        """Delete the key like the end of a ``with`` block. This does nothing unless it was started in this process."""
        if self._process is this_process():
            await self._runner.runtime.wait(self._entered, math.inf)  # or the pending start would set the key later
            if not self._stop.is_set:
                await self.leave()

    async def set(self, value: str | bytes, *, timeout: float | None = None) -> bool:
        """Change the value, which is also used if the key has to be set again. It takes no fence from a block.

        :param timeout: seconds for each request; ``None``: the registration's.
        :return: ``False`` if the key has another program's value, as that of a newer instance, which stays.
        :raises raftkv.errors.Conflict: the registration has not been started, or has ended.
        """
        key, data = self._key, value_bytes(value)
        if self._stop.is_set:
            raise Conflict(f"{self._what} is not running; use 'with', or start() first")

        def send(leases: Mapping[bytes, int]) -> Awaitable[TransactionResult]:
            put = [Put(key, data, leases[key])]
            if_missing = Transaction(compare=[missing(key)], success=put)
            whole = Transaction(compare=[Compare(key, "lease", "=", leases[key])], success=put, failure=[if_missing])
            seconds = self._timeout if timeout is None else timeout
            return self._runner.call(operations.transaction(whole, None), timeout_seconds=seconds)

        result = await with_leases({key: self}, send)
        self.remember(data, result.revision)
        return bool(result or result.results[0])

    def remember(self, value: bytes, revision: int) -> None:
        """Note a write of the key by this client. Their responses can arrive in any order."""
        if revision >= self._revision:
            self._value, self._revision = value, revision
        self._was_set, self._is_first_attempt = True, False

    async def lease_for_write(self) -> int:
        """Return the lease for a write of the program; a new one if the last has ended."""
        if self._process is this_process():
            if self._replacing is not None:  # it has no condition, and could overwrite the newer value
                await self._runner.runtime.wait(self._replacing, math.inf)
            await self._renew_lease(self._stop)
        return self._lease.kept.id

    async def has_lost_lease(self) -> bool:
        """Ask the cluster whether the lease has ended while this process is registered."""
        if self._stop.is_set or self._process is not this_process():
            return False
        keeper = self._lease.kept
        await keeper.renew()
        return keeper.is_gone

    async def enter(self) -> None:
        """Set the key, in place of an older registration, and set it again whenever it has disappeared."""
        if not self._stop.is_set:
            raise Conflict("the key is registered already; make another registration")
        self._stop, self._over, self._entered = Flag(), Flag(), Flag()
        self._lease = LeaseProgram(self._runner, self._ttl, timeout=self._timeout)
        self._was_set, self._is_first_attempt = False, True
        self._process = this_process()
        self._revision = 0
        self._registered[self._key] = self
        self._stop.on_set(self._unlist)
        try:
            if self._start_within is None:
                await self._renew_lease(self._stop)
                await self._set()
                self._runner.spawn(self._run(self._stop, self._over))
            else:
                start = Start(self._runner, self._start_within)
                self._runner.spawn(self._run(self._stop, self._over, start))
                await start.wait()
                start.finish()
                if not self._was_set:
                    start.report(f"{self._what} starts without its key")
        except BaseException:
            self._stop.set()
            if self._lease.keeper is not None:
                with suppress(RaftKVError):  # it ends after its time to live
                    await self._lease.revoke()
            raise
        finally:
            self._entered.set()
        self._runner.runtime.if_lost(self.leave)

    async def leave(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        """End a ``with`` block, and delete the key; see :meth:`LeaseProgram.leave`."""
        self._stop.set()
        if self._lease.keeper is not None:
            leaving = self._lease.leave(kind, error)
            with suppress(LeaseNotFound):
                # A program that can start without the cluster must be able to end without it.
                await (leaving if self._start_within is None else see_through(self._runner, leaving))
        if self._process is this_process():
            await self._runner.runtime.wait(self._over, SETTLING_SECONDS)

    async def _run(self, stop: Flag, over: Flag, start: Start | None = None) -> None:
        forget = self._runner.closing.on_set(stop.set)
        recovery = Recovery(self._runner, self._what)
        is_missing = False
        is_due = start is not None
        try:
            while not stop.is_set:
                if not is_due and self._lease.keeper is not None:
                    await self._runner.runtime.wait(self._lease.keeper.over, min(self._ttl, _CHECK_SECONDS))
                try:
                    is_missing = is_missing or await self._is_missing(stop)
                    if is_missing and not stop.is_set:
                        with suppress(PreconditionFailed):  # it exists after all, or another program was faster
                            await self._set(stop)
                        is_missing = False
                    is_due = False
                    if start is not None:
                        start.end()
                except (RaftKVError, RuntimeError) as error:  # the latter if no thread can be started
                    self._is_first_attempt = False
                    is_due = not isinstance(error, LeaseNotFound)
                    if not is_due:
                        is_missing = False  # wait until the keeper notices it too; the next check gets a new lease
                    elif start is not None and start.end(error):
                        return
                    elif not self._was_set and isinstance(error, RaftKVError) and remedy_of(error) is Remedy.PROGRAM:
                        recovery.ended(error)  # the start would have raised it
                        return
                    if not stop.is_set:
                        await recovery.pause(error, stop)
        except Exception as error:
            recovery.ended(error)
            raise
        finally:
            forget()
            if start is not None:
                start.end()
            over.set()

    async def _is_missing(self, stop: Flag) -> bool:
        """Return whether the key may have to be set, with a new lease if the last one has ended."""
        if stop.is_set:
            return False
        if await self._renew_lease(stop):
            return True
        # A stale read is enough, because the write has a condition.
        read = operations.get_record(self._key, Reading("stale"))
        return await self._runner.call(read, timeout_seconds=self._timeout, stop=stop) is None

    async def _renew_lease(self, stop: Flag) -> bool:
        """Get a new lease if there is none; return whether there was none."""
        old = self._lease
        if old.keeper is not None and not old.keeper.over.is_set and not old.keeper.is_gone:
            return False
        lease = LeaseProgram(self._runner, self._ttl, timeout=self._timeout)
        await lease.enter()
        if stop.is_set or self._lease is not old:  # a write of the program and the background can both get here
            await lease.revoke()
        else:
            self._lease = lease
            self._revision = 0  # a cluster that was bootstrapped again has lower revisions
        return True

    async def _set(self, stop: Flag | None = None) -> None:
        """Set the key; after the first attempt, only if it does not exist."""
        done = Flag()
        if self._is_first_attempt:
            self._replacing = done
        try:
            await self._runner.call(
                operations.put(self._key, self._value, None if self._is_first_attempt else 0, self._lease.kept.id),
                timeout_seconds=self._timeout,
                stop=stop,
            )
            self._was_set, self._is_first_attempt = True, False
        finally:
            done.set()

    def _unlist(self) -> None:
        if self._registered.get(self._key) is self:
            del self._registered[self._key]
