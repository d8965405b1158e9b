"""Requests that stay open, and end when they lose their right: watches, and waits for locks."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from raftkv.access.caller_rights import CallerRights, command_fields
from raftkv.access.local_accounts import LocalAccounts, WatchGuards
from raftkv.errors import NotFound, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.interfaces.watches import NO_RECEIVER, IWatch, WatchEvent, WatchReceiver, WatchRequest
from raftkv.kvstore.commands import range_fields
from raftkv.kvstore.rights import LOCK, READ


def recorded_refusal(rights: CallerRights, command: Command) -> RaftKVError | None:
    """Record and return why a write that waits for a lock may not continue, according to this node's state."""
    refusal = rights.command_refusal(command)
    return refusal and rights.refused(refusal, LOCK, command_fields(rights.caller, command))


def _basis_of(rights: CallerRights) -> object:
    """Return all that decides whether a client may read a range; ``None`` if its credentials are wrong."""
    permissions = rights.permissions()
    return permissions and (permissions.roles, rights.namespace)


class GuardedWatch:
    """Stands between an :class:`~raftkv.interfaces.watches.IWatch` and its receiver, and has the methods of both.

    Watches of an open cluster are guarded too, since it can be closed while they last.

    :param count: counts the beginning against a rate, and returns the refusal; ``None`` if it does not count.
    :param for_write: the write that waits by means of this watch, which also needs its rights.
    """

    __slots__ = (
        *("_count", "_for_write", "_is_over", "_local", "_prefix", "_receiver", "_request", "_rights"),
        *("_wants_progress", "_watch"),
    )

    def __init__(
        self,
        local: LocalAccounts,
        rights: CallerRights,
        request: WatchRequest,
        receiver: WatchReceiver,
        count: Callable[[], RaftKVError | None] | None,
        for_write: Command | None,
    ) -> None:
        self._count = count
        self._for_write = for_write
        self._local = local
        self._rights = rights
        self._request = request
        self._receiver = receiver
        self._watch: IWatch | None = None
        self._prefix = b""
        self._is_over = self._wants_progress = False

    def begin(self) -> None:
        if self._count is not None and (refusal := self._count()):
            self.ended(refusal)
        elif not self._request.needs_leader and (self._request.from_revision is None or not self._local.are_absent):
            self._local.confirm_if_possible(self._begin_anyway)
        elif not self._local.are_absent or self._refusal() is not None:
            self._local.confirm(self._begin)
        else:
            self._begin(None)

    def _begin_anyway(self, error: RaftKVError | None) -> None:
        if error is not None and self._refusal() is not None and self._local.node.leadership().leader is not None:
            self._local.confirm(self._begin)  # the leader may only be slow, and the right new
        else:
            self._begin(None)

    def _begin(self, error: RaftKVError | None) -> None:
        if self._is_over:
            return
        try:
            if error is not None:
                raise error
            namespace = self._rights.require_range(READ, self._request.start, self._request.end)
            if self._for_write is not None and (lost := recorded_refusal(self._rights, self._for_write)):
                raise lost
        except RaftKVError as refusal:
            self.ended(refusal)
            return
        self._prefix = namespace.prefix
        start, end = namespace.range(self._request.start, self._request.end)
        request = replace(self._request, start=start, end=end, host=self._rights.caller.address)
        self._watch = self._local.key_value.watch(request, self)
        if self._for_write is None:
            groups = self._local.watch_guards
            if self._rights not in groups:
                groups[self._rights] = WatchGuards(partial(_basis_of, self._rights))
            groups[self._rights].add(self._check)
        else:
            self._local.guards[self._check] = None
        self._watch.begin()
        if self._wants_progress:
            self._watch.ask_progress()

    def _refusal(self) -> RaftKVError | None:
        return self._rights.range_refusal(READ, self._request.start, self._request.end)

    def _check(self) -> None:
        error = self._refusal()
        if error is not None:
            self._rights.refused(error, READ, range_fields(self._request.start, self._request.end))
        elif self._rights.existing_namespace().prefix != self._prefix:
            error = NotFound(f"the namespace {self._rights.namespace_name!r} was deleted")
        elif self._for_write is not None:
            error = recorded_refusal(self._rights, self._for_write)
        if error is not None:
            self.ended(error)

    def cancel(self) -> None:
        self._is_over, self._receiver = True, NO_RECEIVER
        self._local.guards.pop(self._check, None)
        if (group := self._local.watch_guards.get(self._rights)) is not None:
            group.guards.pop(self._check, None)
            if not group.guards:
                del self._local.watch_guards[self._rights]
        if self._watch is not None:
            self._watch.cancel()

    def go_on(self) -> None:
        if self._watch is not None:
            self._watch.go_on()

    def ask_progress(self) -> None:
        if self._watch is None:
            self._wants_progress = True
        else:
            self._watch.ask_progress()

    @property
    def sent_revision(self) -> int:
        return (self._request.from_revision or 0) - 1 if self._watch is None else self._watch.sent_revision

    # -- WatchReceiver -----------------------------------------------------------------------------------------------

    def begun(self, revision: int) -> None:
        self._receiver.begun(revision)

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        if self._local.is_checking and not self._passes_check():
            return False
        if self._prefix:
            events = [event.without_prefix(len(self._prefix)) for event in events]
        return self._receiver.changed(events, is_whole=is_whole)

    def progress(self, revision: int) -> None:
        if not self._local.is_checking or self._passes_check():
            self._receiver.progress(revision)

    def _passes_check(self) -> bool:
        self._check()
        return not self._is_over

    def ended(self, error: RaftKVError) -> None:
        # The events stop at once. Only the report may wait, since all watches of a node can end together.
        receiver = self._receiver
        self.cancel()
        self._receiver = receiver  # a cancellation before the report prevents it
        self._local.scheduler.run(partial(self._report_end, error))

    def _report_end(self, error: RaftKVError) -> None:
        receiver, self._receiver = self._receiver, NO_RECEIVER
        receiver.ended(error)


class GuardedWait:
    """A request for a lock. The leader authorizes its start; this object ends the wait if the right is lost."""

    def __init__(
        self, local: LocalAccounts, rights: CallerRights, command: Command, done: Callable[[Result | RaftKVError], None]
    ) -> None:
        self._local = local
        self._rights = rights
        self._command = command
        self._done: Callable[[Result | RaftKVError], None] | None = done
        self._give_up: Callable[[], None] = lambda: None

    def begin(self, error: RaftKVError | None) -> None:
        """Request the lock, or report why the client is not identified."""
        if error is not None:
            self._settle(error)
        elif self._done is not None:
            self._local.guards[self._check] = None
            self._give_up = self._local.key_value.acquire(self._command, self._settle, caller=self._rights.caller)

    def abandon(self) -> None:
        """Leave the queue, since the client has disconnected."""
        self._done = None
        self._local.guards.pop(self._check, None)
        self._give_up()

    def _settle(self, outcome: Result | RaftKVError) -> None:
        done, self._done = self._done, None
        self._local.guards.pop(self._check, None)
        if done is not None:
            done(outcome)

    def _check(self) -> None:
        if self._rights.command_refusal(self._command) is not None:
            self._local.confirm(self._check_again)  # the leader may have used accounts that are newer than ours

    def _check_again(self, error: RaftKVError | None) -> None:
        if self._done is not None and (refusal := recorded_refusal(self._rights, self._command)) is not None:
            self._give_up()
            self._settle(refusal)
