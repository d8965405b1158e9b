"""Lets the concurrent calls of a client for single keys share a request, for their first attempt.

Each call keeps its :class:`~raftkv.client.http_call.HTTPCall`, and gets the response or the failure that it would get
alone. Any further attempt is sent alone. ``docs/decisions/shared-calls.md`` has the reasons.

- A group is closed before it is sent. A read that joined later could miss a write that has ended before it began.
- A call that leaves before that is not sent. The request ends when its last call has left.
- Reads and writes have separate groups, and so have calls with different time limits.
- More calls than ``max_connections`` are under way only while groups get prompt responses.
- Only the leader's advertised address gets groups, since the rules of a proxy would not see their paths.
"""

from __future__ import annotations

import math
from base64 import b64decode
from collections import defaultdict, deque
from functools import partial
from typing import Any, Final

from raftkv.client.answers import Answer, error_of
from raftkv.client.call_hook import ATTEMPTS
from raftkv.client.http_call import Core, HTTPCall
from raftkv.client.operations.operation import JSON_HEADERS, Operation, value_fields
from raftkv.client.programs.admission import Admission
from raftkv.client.programs.leader_checks import LeaderChecks
from raftkv.client.retry import Backoff, GiveUp, RetryPolicy
from raftkv.client.runtime import ExchangeFailed, Flag, Runtime
from raftkv.common.json_library import orjson
from raftkv.common.shared_calls import CALLS_PATH, MAX_CALLS
from raftkv.errors import NoLeader, Overloaded, RequestTimeout, Unauthenticated

CROWD: Final = 8  #: while fewer calls are pending, groups would be too small to gain anything
_MAX_CALL_BYTES: Final = 4096  # of a call's path and body
_MAX_GROUP_BYTES: Final = 128 * 1024  # likewise; JSON can take six times as much
_MAX_LARGE_KEYS: Final = 1024
_OPEN_TURNS: Final = 6  # a response takes so many turns of an event loop to reach its callers
_OPEN_SECONDS: Final = 0.002  # ends these turns early if they are long
_PROMPT_SECONDS: Final = 0.1  # after a later response, more calls would only lengthen the node's queue
_PROMPT_SHARE: Final = 1 / 4  # of an attempt's time limit; twice as many calls would still end well within it
_PAUSES: Final = RetryPolicy(first_backoff_seconds=1.0, max_backoff_seconds=60.0)
_FOR_EACH_CALL: Final = (NoLeader, Overloaded, RequestTimeout, Unauthenticated)  # a node's refusals of a whole request

#: How a shared attempt has ended for a call; ``None`` if it has had no effect.
Outcome = Answer | Exception | None


class _Member(Flag):
    """A call in a group; set when it has its outcome."""

    __slots__ = ("call", "outcome")
    call: HTTPCall[Any]
    outcome: Outcome


class _Group:
    """The calls of one request. It waits for admission like a single call.

    :ivar joined: the further calls that the admission counts for it.
    :ivar members: those that still wait.
    :ivar stop: ends its request.
    """

    queues = True

    def __init__(self, admission: Admission, *, is_write: bool) -> None:
        self._admission = admission
        self.is_write = is_write
        self.joined = 0
        self.members: dict[_Member, None] = {}
        self.unnumbered: deque[_Member] = deque()
        self.size_bytes = 0
        self.stop = Flag()

    def admit(self) -> bool:
        """Take the sequence numbers of its writes; ``False`` while the window is too full."""
        waiting = self.unnumbered
        while waiting and (waiting[0] not in self.members or waiting[0].call.admit()):
            waiting.popleft()
        if not waiting:
            self.joined = max(0, len(self.members) - 1)
            self._admission.count_joined(self.joined)
        return not waiting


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
        closing: Flag,
        unsettled: dict[Flag, None],
    ) -> None:
        self.pending = 0
        self._core = core
        self._runtime = runtime
        self._admission = admission
        self._leader_checks = leader_checks
        self._unsettled = unsettled
        self._closing = closing
        self._open: dict[tuple[bool, float | None], _Group] = {}
        self._pauses: dict[tuple[str, bool], Backoff] = defaultdict(partial(Backoff, _PAUSES))  # by address and kind
        self._large: set[bytes] = set()  # keys whose reads were declined

    def accepts(self, operation: Operation[Any]) -> bool:
        """Return whether a call can join a group now."""
        target = operation.target
        if operation.is_write:
            fits = len(target) + len(operation.body or b"") <= _MAX_CALL_BYTES
        else:
            fits = "?" not in target and len(target) <= _MAX_CALL_BYTES and operation.key not in self._large
        return fits and target.startswith(("/v1/kv/", "/v1/increment")) and self._may_send(operation.is_write)

    def _may_send(self, is_write: bool) -> bool:
        route = self._core.route
        leader = route.leader
        if leader not in route.comparison.checked or route.comparison.is_due or leader != route.preferred:
            return False
        pause = self._pauses.get((leader, is_write))
        return self._core.token is not None and (pause is None or self._runtime.now() >= pause.due)

    async def attempt(self, call: HTTPCall[Any], timeout_seconds: float | None) -> Outcome:
        """Make the first attempt of a call, together with those that begin at about the same time."""
        operation, member = call.operation, _Member()
        member.call, member.outcome = call, None
        kind = operation.is_write, timeout_seconds and round(math.log(timeout_seconds), 1)  # within a tenth
        group = self._open.get(kind)
        is_first = group is None
        if group is None:
            group = self._open[kind] = _Group(self._admission, is_write=operation.is_write)
        group.members[member] = None
        group.size_bytes += len(operation.target) + len(operation.body or b"")
        places = self._admission.max_inside + self._admission.credit
        if len(group.members) >= min(places, MAX_CALLS) or group.size_bytes >= _MAX_GROUP_BYTES:
            del self._open[kind]
        self.pending += 1
        try:
            if is_first:
                await self._let_others_join()
                is_first = False
                self._start(kind, group)
            await self._runtime.wait(member, math.inf)  # the group has the time limit
        except self._runtime.cancellation:
            del group.members[member]
            if call.address:
                call.cancelled(self._runtime.now())
            if is_first:
                self._start(kind, group)
            elif not group.members:
                group.stop.set()
            raise
        finally:
            self.pending -= 1
            if not self.pending:  # the next burst may have larger values
                self._admission.credit = 0
            if call.address and (attempts := ATTEMPTS.get()):
                attempts.add(call.address)
        return member.outcome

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

        if len(group.members) < 2 or self._closing.is_set:
            release()
            return
        try:
            self._runtime.launch(partial(self._run, group)).ended.on_set(release)
        except RuntimeError:  # there is no thread for it
            release()

    async def _run(self, group: _Group) -> None:
        runtime, stop = self._runtime, group.stop
        group.unnumbered.extend(group.members)
        settled = Flag()
        self._unsettled[settled] = None
        forget = self._closing.on_set(stop.set)
        try:
            if (turn := self._admission.enter(group)) is not None and group.members:
                stop.on_set(turn.set)
                await runtime.wait(turn, min(member.call.deadline for member in group.members) - runtime.now())
            is_admitted = (turn is None or turn.is_set) and not stop.is_set
            if is_admitted and group.members and self._may_send(group.is_write):
                await self._send(list(group.members), stop)
            # A call keeps its place for a repeat, as it does alone. That holds back the others from a node in trouble.
            for member in reversed(group.members if is_admitted else {}):
                if not isinstance(answer := member.outcome, Answer) or answer.status == 429 or answer.status >= 500:
                    self._admission.put_first(member.call)
        finally:
            forget()
            del self._unsettled[settled]
            self._admission.count_joined(-group.joined)
            self._admission.leave(group)
            settled.set()

    async def _send(self, members: list[_Member], stop: Flag) -> None:
        core, now, calls = self._core, self._runtime.now(), [member.call for member in members]
        is_write = calls[0].operation.is_write
        operation: Operation[Answer] = Operation(
            method="POST",
            target=CALLS_PATH,
            headers=JSON_HEADERS,
            body=orjson.dumps({"calls": [*map(_document_of, calls)]}),
            read=lambda answer: answer,
            prefer_leader=True,
        )
        seconds = min(call.deadline for call in calls) - now
        attempt_seconds = min(call.attempt_timeout_seconds for call in calls)
        shared = HTTPCall(core, operation, seconds, attempt_seconds, now)
        if isinstance(request := shared.send(now), GiveUp):
            return
        lost = ExchangeFailed("the request was cancelled", maybe_received=True)  # as by the end of the event loop
        for member in members:
            member.call.sent_in(shared)
            member.outcome = lost
        outcomes: list[Outcome] | None = None
        try:
            answer = await self._leader_checks.exchange(shared.address, request, stop)
        except Exception as error:  # each caller handles or raises it
            of_all: Outcome = error.with_traceback(None)
        else:
            core.heard(shared.address, answer.headers)
            outcomes = _results_of(answer, len(members))
            of_all = None if outcomes else _outcome_of_refusal(answer)
        for member, outcome in zip(members, outcomes or [of_all] * len(members), strict=True):
            member.outcome = outcome
            if outcomes and outcome is None:
                self._large.add(member.call.operation.key)
        if len(self._large) > _MAX_LARGE_KEYS:
            self._large.clear()
        # As in TCP's slow start, the calls under way can double with each round trip.
        is_served = outcomes and not any(isinstance(each, Answer) and each.status == 429 for each in outcomes)
        is_prompt = is_served and self._runtime.now() - now < min(_PROMPT_SECONDS, _PROMPT_SHARE * attempt_seconds)
        self._admission.credit = min(self._admission.credit + len(members), self.pending) if is_prompt else 0
        if not stop.is_set and (not outcomes or 2 * outcomes.count(None) > len(outcomes)):
            pause, now = self._pauses[shared.address, is_write], self._runtime.now()
            if now >= pause.due:  # groups that fail together count once
                pause.next_attempt(now, core.random)


def _document_of(call: HTTPCall[Any]) -> dict[str, str]:
    operation = call.operation
    document = {"request": operation.description, **operation.headers}
    if operation.is_write:
        document |= call.session_headers() | value_fields(operation.body or b"", "body")
    return document


def _results_of(answer: Answer, count: int) -> list[Outcome] | None:
    """Return the response to each call; ``None`` unless the answer has them all."""
    try:
        results = orjson.loads(answer.body)["results"] if answer.status == 200 else ()
        outcomes: list[Outcome] = [None if result is None else _answer_of(result) for result in results]
    except (ValueError, TypeError, LookupError):
        return None
    return outcomes if len(outcomes) == count else None


def _answer_of(result: dict[str, Any]) -> Answer:
    body = str.encode(result["body"]) if "body" in result else b64decode(result["body_base64"], validate=True)
    headers = {"content-type": str(result["content-type"]), "retry-after": str(result.get("retry-after", ""))}
    return Answer(status=int(result["status"]), headers=headers, body=body)


def _outcome_of_refusal(answer: Answer) -> Outcome:
    """Return what a response without results means for each call. It may be that of an older node, or of a proxy."""
    if isinstance(error_of(answer, is_write=True), _FOR_EACH_CALL):
        return answer
    if 300 <= answer.status < 500:
        return None
    return ExchangeFailed(f"unexpected response to {CALLS_PATH}, with status {answer.status}", maybe_received=True)
