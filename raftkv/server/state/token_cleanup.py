"""The leader removes tokens: those that expired a day ago, and the least needed ones of a user at its limit.

The state machine has commands for both, but they cannot be changed: one trusts a single reading of the leader's wall
clock, and the other ends the oldest logins, which are those of long-running programs. So the leader chooses the tokens,
and revokes each by its id. See ``docs/decisions/replicated-accounts.md``.
"""

import struct
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from raftkv.errors import BadRequest, RaftKVError
from raftkv.kvstore import Store, account_changes
from raftkv.kvstore.account_commands import revoke_token
from raftkv.kvstore.accounts import Accounts, Token
from raftkv.raft.node import RaftNode
from raftkv.server.state.leader_tasks import LeaderTask

#: Name of the call by which the leader asks when a user's tokens were last used; part of the protocol between releases.
TOKEN_USES: Final = "token_uses"
_USE: Final = struct.Struct(">16sq")  # the answer repeats an id and a Unix time in ms; an array could not be so long

_HOUR_SECONDS: Final = 3600
_GRACE_HOURS: Final = 24
_REVOKED_AT_ONCE: Final = 200
_EVICTED_DIVISOR: Final = 25  # of so many logins, one is evicted; with fewer, the state machine's rule applies
_RECENT_DIVISOR: Final = (
    10  # of so many logins, the most recent one is kept: its client may not have had time to use it
)
_SCRIPT_MS: Final = 10_000  # a login that is used only for so long after its creation is probably that of one command
_ANSWER_SECONDS: Final = 1.0  # new logins of the user wait meanwhile


def needs_eviction(accounts: Accounts, user: int, wall_ms: int) -> bool:
    """Return whether a user is at its limit of tokens, and the leader is going to revoke some."""
    tokens = accounts.unordered_tokens(user)
    if len(tokens) < account_changes.MAX_TOKENS:
        return False
    has_logins = any(islice((token for token in tokens if token.is_login), _EVICTED_DIVISOR - 1, None))
    return has_logins or any(token.has_expired(wall_ms) for token in tokens)


def _least_needed(tokens: Collection[Token], used_ms: Mapping[str, float], wall_ms: int) -> list[Token]:
    """Choose expired tokens; else logins that were never used, then those used once, then the least recently used."""

    def last_seen(token: Token) -> tuple[float, str]:
        return max(used_ms.get(token.id, 0), token.created_ms), token.id  # a renewal sets the time of creation

    def need(token: Token) -> tuple[bool, bool, tuple[float, str]]:
        is_lasting = last_seen(token)[0] > (token.etcd_login_ms or token.created_ms) + _SCRIPT_MS
        return is_lasting, is_lasting or token.id in used_ms, last_seen(token)

    if expired := [token for token in tokens if token.has_expired(wall_ms)]:
        return sorted(expired, key=need)  # the clock may be wrong
    logins = sorted((token for token in tokens if token.is_login), key=last_seen)
    candidates = sorted(logins[: len(logins) - len(logins) // _RECENT_DIVISOR], key=need)
    return candidates[: len(logins) // _EVICTED_DIVISOR]


@dataclass(slots=True)
class _Survey:
    """The last uses of one user's tokens, as far as the members have answered."""

    user: int
    used_ms: dict[str, float]
    unanswered: int
    deadline_seconds: float


class TokenCleanup(LeaderTask):
    """Removes tokens while this node leads, and tells another leader which tokens are in use here.

    :param ask_peers: sends a call to all other members.
    :param seconds: the monotonic clock.
    :param wall_seconds: returns Unix time.
    :ivar local_uses: returns the Unix time in milliseconds of each token's last use at this node; set by its ports.
    """

    POSTPONED = "tokens are removed later: {reason}"

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        submit: Callable[..., None],
        ask_peers: Callable[[str, dict[str, Any]], Sequence[Deferred[Any]]],
        seconds: Callable[[], float],
        wall_seconds: Callable[[], float],
    ) -> None:
        super().__init__(node=node, store=store, submit=submit)
        self.local_uses: Callable[[], Mapping[str, float]] = dict
        self._ask_peers = ask_peers
        self._seconds = seconds
        self._wall_seconds = wall_seconds
        self._survey: _Survey | None = None
        self._readings_ms = deque([0], maxlen=_GRACE_HOURS + 1)  # of the wall clock, one in each hour
        self._next_reading_seconds = seconds()

    def calls(self) -> dict[str, Callable[[Mapping[str, Any]], object]]:
        """Return the calls that other nodes make."""
        return {TOKEN_USES: self._uses}

    def _uses(self, document: Mapping[str, Any]) -> bytes:
        user = document.get("user")
        if type(user) is not int:
            raise BadRequest(f"{TOKEN_USES}: user must be a number")
        used_ms, tokens = self.local_uses(), self._store().accounts.unordered_tokens(user)
        return b"".join(_USE.pack(token.id.encode(), int(used_ms[token.id])) for token in tokens if token.id in used_ms)

    def tick(self) -> None:
        """Check for work."""
        now, wall_ms, accounts = self._seconds(), int(self._wall_seconds() * 1000), self._store().accounts
        if now >= self._next_reading_seconds:
            self._next_reading_seconds = now + _HOUR_SECONDS
            self._readings_ms.append(wall_ms)
        if not self._may_propose:
            self._survey = None
        elif self._survey is not None:
            if now >= self._survey.deadline_seconds:
                self._evict(self._survey)
        elif 0 < accounts.next_expiry_ms() <= (certain_ms := min(wall_ms, *self._readings_ms)):
            self._revoke([token for token in accounts.tokens() if token.has_expired(certain_ms)])
        elif len(accounts.token_table.rows) >= account_changes.MAX_TOKENS:
            users = (user.number for user in accounts.users() if needs_eviction(accounts, user.number, wall_ms))
            if (user := next(users, None)) is not None:
                self._ask(user)

    def _ask(self, user: int) -> None:
        def answered(uses: bytes) -> None:
            for token, used_ms in _USE.iter_unpack(uses):
                survey.used_ms[token.decode()] = max(used_ms, survey.used_ms.get(token.decode(), 0))
            survey.unanswered -= 1
            if survey is self._survey and not survey.unanswered:
                self._evict(survey)

        def failed(failure: Failure) -> None:
            failure.trap(RaftKVError)  # the member is down, or its release does not know the call
            answered(b"")

        asked = self._ask_peers(TOKEN_USES, {"user": user})
        survey = self._survey = _Survey(user, {}, len(asked) + 1, self._seconds() + _ANSWER_SECONDS)
        for each in asked:
            each.addCallbacks(answered, failed)
        answered(self._uses({"user": user}))

    def _evict(self, survey: _Survey) -> None:
        self._survey = None
        accounts, wall_ms = self._store().accounts, int(self._wall_seconds() * 1000)
        if self._may_propose and needs_eviction(accounts, survey.user, wall_ms):
            self._log.info(
                "{user} has {limit} tokens; expired ones or the least used logins are revoked",
                user=accounts.name_of(survey.user),
                limit=account_changes.MAX_TOKENS,
            )
            self._revoke(_least_needed(accounts.unordered_tokens(survey.user), survey.used_ms, wall_ms))

    def _revoke(self, tokens: Sequence[Token]) -> None:
        self._propose_all([revoke_token(token.id) for token in tokens[:_REVOKED_AT_ONCE]], lambda result: None)
