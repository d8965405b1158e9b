"""Lets the concurrent calls of a client for single keys share a request, for their first attempt.

Each call gets the response or the failure that it would get alone. Unless that is a plain result, it continues alone,
as an :class:`~raftkv.client.sending.http_call.HTTPCall`. ``docs/decisions/shared-calls.md`` has the reasons.

- A group is closed before it is sent. A read that joined later could miss a write that has ended before it began.
- A call that leaves before that is not sent. The request ends when its last call has left.
- Reads and writes have separate groups, and so have calls with different time limits.
- More calls than ``max_connections`` are under way only while groups get prompt responses.
- Only the leader's advertised address gets groups, since the rules of a proxy would not see their paths.
"""

import math
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from raftkv.client.host.call_hook import ATTEMPTS
from raftkv.client.operations.answers import Answer, answers_in, error_of
from raftkv.client.operations.json_codec import encode_json
from raftkv.client.operations.operation import JSON_HEADERS, Operation, value_fields
from raftkv.client.results import UnexpectedAnswer
from raftkv.client.routing.policy import Backoff, RetryPolicy
from raftkv.client.routing.retry import GiveUp
from raftkv.client.routing.session import ClientSession
from raftkv.client.sending.address_checks import AddressChecks
from raftkv.client.sending.admission import Admission
from raftkv.client.sending.http_call import Core, HTTPCall
from raftkv.client.sending.leader_checks import LeaderChecks
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime
from raftkv.common.shared_calls import CALLS_PATH, MAX_CALLS
from raftkv.errors import NoLeader, Overloaded, RaftKVError, RequestTimeout, Unauthenticated

CROWD: Final = 8  #: while fewer calls are pending, groups would be too small to gain anything
_MAX_CALL_BYTES: Final = 4096  # of a call's path and body
_MAX_GROUP_BYTES: Final = 128 * 1024  # likewise; JSON can take six times as much
_MAX_LARGE_KEYS: Final = 1024
_OPEN_TURNS: Final = 6  # a response takes so many turns of an event loop to reach its callers
_OPEN_SECONDS: Final = 0.006  # ends these turns early if they are long
_BUSY_SECONDS: Final = 0.1  # calls that begin later are not the next wave of a crowd
_PROMPT_SECONDS: Final = 0.1  # after a later response, more calls would only lengthen the node's queue
_PROMPT_SHARE: Final = 1 / 4  # of an attempt's time limit; twice as many calls would still end well within it
_PAUSES: Final = RetryPolicy(first_backoff_seconds=1.0, max_backoff_seconds=60.0)
_FOR_EACH_CALL: Final = (NoLeader, Overloaded, RequestTimeout, Unauthenticated)  # a node's refusals of a whole request

#: How a shared attempt has ended for a call; ``None`` if it has had no effect.
Outcome = Answer | Exception | None


class Member(Flag):
    """A call in a group; set when it has its result or its outcome.

    :ivar number: the client ID and the sequence number of a write, once its group has taken them.
    :ivar call: only made if the call has no result, since that costs as much as its share of the request.
    """

    call: HTTPCall[Any] | None = None
    number: tuple[str, int] | None = None
    outcome: Outcome = None
    has_result = False
    result: Any
    operation: Operation[Any]
    began: float
    timeout_seconds: float | None


class _Group:
    """The calls of one request. It waits for admission like a single call.

    :ivar timeout_seconds: the shortest of its calls; ``None``: the client's.
    :ivar joined: the further calls that the admission counts for it.
    :ivar members: those that still wait.
    :ivar request: set when it is sent.
    :ivar stop: ends its request.
    """

    queues = True

    def __init__(self, admission: Admission, session: ClientSession, first: Member) -> None:
        self._admission = admission
        self._session = session
        self.is_write = first.operation.is_write
        self.began = first.began
        self.timeout_seconds = first.timeout_seconds
        self.joined = 0
        self.members: dict[Member, None] = {}
        self.unnumbered: deque[Member] = deque()
        self.size_bytes = 0
        self.request: HTTPCall[Answer] | None = None
        self.stop = Flag()

    def admit(self) -> bool:
        """Take the sequence numbers of its writes; ``False`` while the window is too full."""
        waiting, session = self.unnumbered, self._session
        while waiting:
            if waiting[0] in self.members:
                if (sequence := session.take()) is None:
                    return False
                waiting[0].number = session.client_id, sequence
            waiting.popleft()
        self.joined = max(0, len(self.members) - 1)
        self._admission.count_joined(self.joined)
        return True


class SharedCalls:
    """The groups of one client.

    :param unsettled: the flags that the end of the client waits for.
    :ivar pending: the number of calls in groups.
    """

    def __init__(
        self,
        core: Core,
        runtime: Runtime,
        admission: Admission,
        leader_checks: LeaderChecks,
        address_checks: AddressChecks,
        closing: Flag,
        unsettled: dict[Flag, None],
    ) -> None:
        self.pending = 0
        self._had_crowd = False  # when the last group was closed
        self._last_return = -math.inf  # of a call in a group
        self._core = core
        self._runtime = runtime
        self._admission = admission
        self._leader_checks = leader_checks
        self._address_checks = address_checks
        self._unsettled = unsettled
        self._closing = closing
        self._open: dict[tuple[bool, float | None], _Group] = {}
        self._pauses: dict[tuple[str, bool], Backoff] = defaultdict(partial(Backoff, _PAUSES))  # by address and kind
        self._large: set[bytes] = set()  # keys whose reads were declined

    @property
    def is_busy(self) -> bool:
        """Whether a crowd has just had results. Callers that get their results together return together."""
        return self._had_crowd and self._runtime.now() - self._last_return < _BUSY_SECONDS

    def accepts(self, operation: Operation[Any]) -> bool:
        """Return whether a call can join a group now."""
        if not operation.is_shareable or self._closing.is_set:
            return False
        is_write, size_bytes = operation.is_write, len(operation.target) + len(operation.body or b"")
        if size_bytes > _MAX_CALL_BYTES or (not is_write and operation.key in self._large):
            return False
        return (is_write, None) in self._open or self._may_send(is_write)  # each group checks that again

    def _may_send(self, is_write: bool) -> bool:
        route = self._core.route
        leader = route.leader
        if leader != route.preferred or route.comparison.is_due or not route.comparison.is_checked(leader):
            return False
        pause = self._pauses.get((leader, is_write))
        return self._core.token is not None and (pause is None or self._runtime.now() >= pause.due)

    async def attempt(self, operation: Operation[Any], timeout_seconds: float | None) -> Member:
        """Make the first attempt of a call, together with those that begin at about the same time.

        :return: its result, or else its outcome and a call that the caller has to end.
        """
        runtime, admission, member = self._runtime, self._admission, Member()
        member.operation, member.began, member.timeout_seconds = operation, runtime.now(), timeout_seconds
        kind = operation.is_write, timeout_seconds and round(math.log(timeout_seconds), 1)  # within a tenth
        group = self._open.get(kind)
        is_first = group is None
        if group is None:
            group = self._open[kind] = _Group(admission, self._core.session, member)
        elif timeout_seconds and group.timeout_seconds:
            group.timeout_seconds = min(group.timeout_seconds, timeout_seconds)
        group.members[member] = None
        group.size_bytes += len(operation.target) + len(operation.body or b"")
        places = admission.max_inside + admission.credit
        if len(group.members) >= min(places, MAX_CALLS) or group.size_bytes >= _MAX_GROUP_BYTES:
            del self._open[kind]
        self.pending += 1
        try:
            if is_first:
                await self._let_others_join()
                is_first = False
                self._start(kind, group)
            await runtime.wait(member, math.inf)  # the group has the time limit
        except BaseException as error:
            self._withdraw(member, group, is_cancelled=isinstance(error, runtime.cancellation))
            if isinstance(error, GeneratorExit):
                raise  # the event loop has ended
            if is_first:
                self._start(kind, group)
            elif not group.members:
                group.stop.set()
            raise
        finally:
            self.pending -= 1
            self._last_return = runtime.now()
            if not self.pending:  # the next burst may have larger values
                admission.credit = 0
            if (attempts := ATTEMPTS.get()) and group.request:
                attempts.add(group.request.address)
        if not member.has_result:
            self._call_of(member, group)
        return member

    def _call_of(self, member: Member, group: _Group) -> HTTPCall[Any]:
        """Return the call as which a member continues."""
        if member.call is None:
            member.call = self._core.call(member.operation, now=member.began, timeout_seconds=member.timeout_seconds)
            member.call.continue_after(group.request, member.number)
        return member.call

    def _withdraw(self, member: Member, group: _Group, *, is_cancelled: bool) -> None:
        del group.members[member]
        if not member.has_result:
            call = self._call_of(member, group)
            if is_cancelled and call.address:
                call.cancelled(self._runtime.now())
            call.end()
            self._admission.leave(call)

    async def _let_others_join(self) -> None:
        """Wait for the callers whose responses have arrived. In an idle event loop, that takes microseconds."""
        end = self._runtime.now() + _OPEN_SECONDS
        for _ in range(_OPEN_TURNS):
            await self._runtime.next_turn()
            if self._runtime.now() >= end:
                return

    def _start(self, kind: tuple[bool, float | None], group: _Group) -> None:
        """Close a group, and send it in the background, where no caller's cancellation can end it."""
        if self._open.get(kind) is group:
            del self._open[kind]

        def release() -> None:
            for member in list(group.members):
                member.set()

        self._had_crowd = self.pending >= CROWD
        if len(group.members) < 2 or self._closing.is_set:
            release()
            return
        try:
            self._runtime.launch(partial(self._run, group)).ended.on_set(release)
        except RuntimeError:  # there is no thread for it
            release()

    async def _run(self, group: _Group) -> None:
        runtime, stop = self._runtime, group.stop
        if group.is_write:
            group.unnumbered.extend(group.members)
        settled = Flag()
        self._unsettled[settled] = None
        forget = self._closing.on_set(stop.set)
        try:
            if (turn := self._admission.enter(group)) is not None and group.members:
                stop.on_set(turn.set)
                deadline = group.began + (group.timeout_seconds or self._core.policy.timeout_seconds)
                await runtime.wait(turn, deadline - runtime.now())
            if (turn is not None and not turn.is_set) or stop.is_set:
                return
            if group.members and self._may_send(group.is_write):
                await self._send(group)
            # A call keeps its place for a repeat, as it does alone. That holds back the others from a node in trouble.
            for member in reversed(group.members):
                if not member.has_result and _is_repeated(member.outcome):
                    self._admission.put_first(self._call_of(member, group))
        finally:
            forget()
            del self._unsettled[settled]
            self._admission.count_joined(-group.joined)
            self._admission.leave(group)
            settled.set()

    async def _send(self, group: _Group) -> None:
        core, now, members = self._core, self._runtime.now(), list(group.members)
        operation: Operation[Answer] = Operation(
            method="POST",
            target=CALLS_PATH,
            headers=JSON_HEADERS,
            body=encode_json({"calls": [*map(_document_of, members)]}),
            read=lambda answer: answer,
            prefer_leader=True,
        )
        shared = core.call(operation, now=group.began, timeout_seconds=group.timeout_seconds)
        if isinstance(request := shared.send(now), GiveUp):
            return
        group.request = shared
        lost = ExchangeFailed("the request was cancelled", maybe_received=True)  # as by the end of the event loop
        for member in members:
            member.outcome = lost
        outcomes: Sequence[Outcome] | None = None
        try:
            answer = await self._leader_checks.exchange(shared.address, request, group.stop)
        except Exception as error:  # each caller handles or raises it
            of_all: Outcome = error.with_traceback(None)
        else:
            core.heard(shared.address, answer.headers)
            outcomes = _results_of(answer, len(members))
            of_all = None if outcomes else _outcome_of_refusal(answer)
        others: list[Outcome] = []
        for member, outcome in zip(members, outcomes or [of_all] * len(members), strict=True):
            member.outcome = outcome
            if not (isinstance(outcome, Answer) and outcome.status == 200 and self._take_result(member, outcome)):
                others.append(outcome)
                if outcomes and outcome is None:
                    self._large.add(member.operation.key)
        if len(self._large) > _MAX_LARGE_KEYS:
            self._large.clear()
        sent, now = now, self._runtime.now()
        if len(others) < len(members):
            if group.is_write:
                core.write_answered(now - sent)
            self._address_checks.after_success()
        # As in TCP's slow start, the calls under way can double with each round trip.
        is_served = outcomes and not any(isinstance(each, Answer) and each.status == 429 for each in others)
        is_prompt = is_served and now - sent < min(_PROMPT_SECONDS, _PROMPT_SHARE * shared.attempt_timeout_seconds)
        self._admission.credit = min(self._admission.credit + len(members), self.pending) if is_prompt else 0
        if not group.stop.is_set and (not outcomes or 2 * others.count(None) > len(members)):
            pause = self._pauses[shared.address, group.is_write]
            if now >= pause.due:  # groups that fail together count once
                pause.next_attempt(now, core.random)

    def _take_result(self, member: Member, answer: Answer) -> bool:
        """End a call with a successful response; ``False`` if it has left, or the response is of no use to it."""
        if member.call is not None:
            return False
        try:
            member.result = member.operation.read(answer)
        except RaftKVError:  # its call reads the response again, and handles that
            return False
        member.has_result = True
        if member.number:
            self._core.session.give_back(member.number[1])
        return True


def _is_repeated(outcome: Outcome) -> bool:
    return not isinstance(outcome, Answer) or outcome.status == 429 or outcome.status >= 500


def _document_of(member: Member) -> dict[str, str]:
    operation = member.operation
    document = {"request": operation.description, **operation.headers}
    if member.number:
        client_id, sequence = member.number
        document["X-Client-Id"] = client_id
        document["X-Request-Seq"] = str(sequence)
        document |= value_fields(operation.body or b"", "body")
    return document


def _results_of(answer: Answer, count: int) -> Sequence[Outcome] | None:
    """Return the response to each call; ``None`` unless the answer has them all."""
    try:
        outcomes = answers_in(answer) if answer.status == 200 else ()
    except UnexpectedAnswer:
        return None
    return outcomes if len(outcomes) == count else None


def _outcome_of_refusal(answer: Answer) -> Outcome:
    """Return what a response without results means for each call. It may be that of a proxy."""
    if isinstance(error_of(answer, is_write=True), _FOR_EACH_CALL):
        return answer
    if 300 <= answer.status < 500:
        return None
    return ExchangeFailed(f"unexpected response to {CALLS_PATH}, with status {answer.status}", maybe_received=True)
