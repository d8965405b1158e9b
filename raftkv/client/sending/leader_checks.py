"""Ends the attempts at a silent node as soon as another node names a new leader, where their calls are repeated.

- Only an overdue attempt causes a question, which is a health check without credentials.
- The pauses between the questions grow, and belong to the client: more calls cause no more questions.
- An attempt moves only for another leader in a later term of the same history. So a slow leader gets no repeat.
- An attempt whose repeat could fail stays if its own node responds in that term.
- An attempt from before the client's first response has no term to compare. It moves if its node does not respond to
  a question while the leader does.
- With TLS, a request is watched only if its address has responded before, since handshakes may be what delays it.
  If ``connect_timeout`` is too long to end an overdue handshake, a response of any address is enough.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv.client.operations.answers import Answer
from raftkv.client.routing.policy import Backoff, RetryPolicy
from raftkv.client.routing.route import NamedLeader
from raftkv.client.sending.http_call import HANDSHAKE_HEADER, Core, HTTPRequest
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime, Stopped, spawn

OVERDUE_SECONDS: Final = 1.0  #: the default election timeout, before which there is no new leader
_PAUSES: Final = RetryPolicy(first_backoff_seconds=0.1, max_backoff_seconds=2.0)
_PROMPT_SECONDS: Final = 0.25  # the limit of a question that delays a move, and of the delay of a timer
_ROUND_TRIPS: Final = 4  # a question on a new connection with TLS needs three


class WatchedAttempt(Flag):
    """Set when an attempt has to end: it moves, or its call was stopped.

    :ivar named: the leader that the client knew at its start.
    :ivar due: when it becomes overdue.
    :ivar forget: detaches it from the flag of its call.
    :ivar url: of its request; empty for a health check.
    """

    __slots__ = ("address", "due", "forget", "named", "url")
    address: str
    due: float
    forget: Callable[[], None]
    named: NamedLeader | None
    url: str


class LeaderChecks:
    """Watches the attempts of one client. It has a timer only while there are any.

    :param closing: ends the questions. The end of an attempt does not, since that could waste a handshake.
    """

    def __init__(self, core: Core, runtime: Runtime, closing: Flag) -> None:
        self._core = core
        self._route = core.route
        self._runtime = runtime
        self._closing = closing
        self._waits_long_for_handshakes = core.policy.connect_timeout_seconds > OVERDUE_SECONDS
        self._attempts: dict[WatchedAttempt, None] = {}
        self._cancel: Callable[[], object] | None = None  # ends the timer, or the coroutine that it has started
        self._named: NamedLeader | None = None  # the next two start again with each leader
        self._pauses = Backoff(_PAUSES)
        self._skipped: dict[str, bool] = {}  # True: a question there is pending or has failed; False: another history
        self._rotation = 0
        self._question_seconds = 0.0  # of the last one that was answered

    async def exchange(self, address: str, send: HTTPRequest, stop: Flag) -> Answer:
        """Like :meth:`Runtime.exchange`, but it also fails when the attempt moves."""
        attempt = self.begin(address, stop, OVERDUE_SECONDS, send.url)
        try:
            return await self._runtime.exchange(send, attempt)
        except Stopped:
            if stop.is_set:
                raise
            raise ExchangeFailed("no response, and another node is the leader", maybe_received=True) from None
        finally:
            self.end(attempt)

    def begin(self, address: str, stop: Flag, overdue_seconds: float, url: str = "") -> WatchedAttempt:
        """Watch an attempt until :meth:`end`."""
        attempt = WatchedAttempt()
        attempt.address = address
        attempt.url = url
        attempt.named = self._route.named
        attempt.due = self._runtime.now() + overdue_seconds
        attempt.forget = stop.on_set(attempt.set)
        # In a process with hundreds of new clients, even the timers would delay the handshakes.
        if not address.startswith("https:") or (
            attempt.named and (self._route.has_responded(address) or not url or self._waits_long_for_handshakes)
        ):
            if self._cancel is None:
                self._cancel = self._runtime.call_later(OVERDUE_SECONDS, self._start)
            self._attempts[attempt] = None
        return attempt

    def end(self, attempt: WatchedAttempt) -> None:
        """Stop watching an attempt."""
        attempt.forget()
        self._attempts.pop(attempt, None)
        if not self._attempts and (cancel := self._cancel):
            self._cancel = None
            cancel()

    def _start(self) -> None:
        idle = Flag()
        self._cancel = idle.set
        with suppress(RuntimeError):  # without a thread, the attempts last until their time-out
            spawn(self._runtime, self._run(idle))

    async def _run(self, idle: Flag) -> None:
        while not idle.is_set:
            now = self._runtime.now()
            if self._named != self._route.named or self._pauses.is_quiet(now):
                self._named, self._pauses, self._skipped = self._route.named, Backoff(_PAUSES), {}
            attempt = min(self._attempts, key=lambda each: each.due)
            if (left := max(attempt.due, self._pauses.due) - now) > 0:
                await self._runtime.wait(idle, min(left, OVERDUE_SECONDS))
                continue
            self._pauses.next_attempt(now, self._core.random)
            if left < -_PROMPT_SECONDS:
                continue  # the client's own process is too busy, which a new connection would make worse
            if attempt.named is None:
                await self._check_first(attempt)
            else:
                # In the background: the address may be silent too, such as another name of the same node.
                with suppress(RuntimeError):
                    spawn(self._runtime, self._check(attempt, attempt.named))

    async def _check(self, attempt: WatchedAttempt, known: NamedLeader) -> None:
        if self._route.named == known and (other := self._choose(attempt.address, known.address)):
            await self._ask(other, self._core.policy.attempt_timeout_seconds)
        named = self._route.named or known
        if named.history != known.history:
            return
        if named.address in (known.address, attempt.address):
            attempt.named = named
            return
        together = self._together(attempt)
        if any(self._may_fail_if_moved(each) for each in together):
            for each in together:
                each.named = named  # so that no other check moves it meanwhile
            if await self._is_in_term(attempt.address, named.term):
                return
        self._move(together)

    def _may_fail_if_moved(self, attempt: WatchedAttempt) -> bool:
        """The cluster keeps no large response of a transaction for a repeat, and a long attempt may not fit twice."""
        policy = self._core.policy
        is_long = 2 * policy.attempt_timeout_seconds > policy.timeout_seconds
        return attempt.url.endswith("/v1/txn") or (is_long and bool(attempt.url))

    async def _is_in_term(self, address: str, term: int) -> bool:
        """Return whether a node responds promptly and in a term, as after a transfer of the leadership."""
        seconds = _ROUND_TRIPS * max(self._question_seconds, self._core.answer_seconds or 0.0)
        question = self._core.probe(address, "/health/live", min(max(seconds, _PROMPT_SECONDS), OVERDUE_SECONDS))
        try:
            return (await self._runtime.exchange(question, self._closing)).headers.get("x-raft-term") == str(term)
        except ExchangeFailed, Stopped:
            return False

    async def _check_first(self, attempt: WatchedAttempt) -> None:
        address = attempt.address
        # The node may be a follower that waits for a slow leader, or that leader under another name.
        if (
            (other := self._choose(address))
            and not await self._ask(address, _PROMPT_SECONDS)
            and await self._ask(other, _PROMPT_SECONDS)
            and (leader := self._route.leader)
            and leader != address
            and await self._ask(leader, _PROMPT_SECONDS)
        ):
            self._move(self._together(attempt))
        else:
            for each in self._attempts:
                each.named = each.named or self._route.named

    def _choose(self, address: str, leader: str = "") -> str | None:
        """Return the node to ask about an address: the same as long as it names a leader, to use one connection."""
        candidates = self._route.candidates(self._runtime.now(), prefer_leader=False)
        # Half of the nodes include one that responds, or no election is possible. So a crowd spares the other half.
        # One more address may be another name of the node itself.
        limit = len(candidates) // 2 + (address not in candidates)
        others = [each for each in candidates if each not in (address, leader)]
        if sum(self._skipped.get(each, False) for each in others) >= limit:
            return None
        others = [each for each in others if each not in self._skipped]
        return others[self._rotation % len(others)] if others else None

    async def _ask(self, address: str, seconds: float) -> bool:
        """Ask a node for its leader, and note a new one in the route; return whether it responded, in this history."""
        if address in self._skipped:
            return False
        self._skipped[address] = True
        began = self._runtime.now()
        question = self._core.probe(address, "/health/live", seconds)
        # In a crowd, the usual limit would waste most handshakes. A call may need this connection after its time-out.
        if (factor := question.timeout_seconds / self._core.policy.connect_timeout_seconds) > 1:
            question.headers = {**question.headers, HANDSHAKE_HEADER: str(factor)}
        try:
            answer = await self._runtime.exchange(question, self._closing)
        except ExchangeFailed, Stopped:
            return False
        self._question_seconds = self._runtime.now() - began
        if self._route.history not in ("", answer.headers.get("x-raft-history")):
            self._skipped[address] = False
            return False
        self._skipped.pop(address, None)
        if not answer.headers.get("x-raft-leader"):
            self._rotation += 1
        elif self._route.named is None or answer.headers.get("x-raft-term") != str(self._route.named.term):
            self._core.heard(address, answer.headers)
        return True

    def _together(self, overdue: WatchedAttempt) -> list[WatchedAttempt]:
        """Return an attempt and the younger ones at its node; none if it has ended, since the node may be alive."""
        if overdue not in self._attempts:
            return []
        return [each for each in self._attempts if each.address == overdue.address and each.named == overdue.named]

    def _move(self, attempts: list[WatchedAttempt]) -> None:
        for attempt in attempts:
            attempt.set()
