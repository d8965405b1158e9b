"""Keeps the tokens of etcd's logins alive while they are used, since etcd's client libraries log in only once.

Each node notes the last use of a token in memory. A few times in ``auth.sessionTTL``, it asks the leader to move the
token's end; see :func:`raftkv.kvstore.account_commands.renew_token`. When a token of any kind that was used here
expires, the open requests are checked, so that its watches and waits end.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.errors import RaftKVError
from raftkv.interfaces import IKeyValue, Result
from raftkv.kvstore.account_commands import renew_token
from raftkv.kvstore.accounts import Token, User
from raftkv.kvstore.callers import Caller
from raftkv.kvstore.commands import OK

_ROUNDS_PER_TTL: Final = 16  # in each, the open streams count as a use, and refused renewals are repeated
_LOOK_SECONDS: Final = 1.0  # at most
#: A renewal is due when it adds this share of the remaining time: after a quarter of the TTL if the token is used all
#: the time, and shortly before its end if little is to be gained. So a restart forgets at most that quarter.
_DUE_SHARE: Final = 1 / 3
_MAX_PENDING: Final = 256  # tokens that were created together are due together


def end_of_etcd_login(config: NodeConfig, *, login_ms: int, used_ms: float) -> int:
    """Return the Unix time at which a token ends if it is not used again."""
    end_ms = used_ms + config.login_ttl_seconds * 1000
    if config.etcd_login_max_age_seconds:
        end_ms = min(end_ms, login_ms + config.etcd_login_max_age_seconds * 1000)
    return round(end_ms)


class TokenRenewals:
    """The renewals that one node requests. Its timer runs only while tokens that were used here exist.

    :param config: returns the configuration in force.
    :param check_streams: makes each open request check its token, which is a use.
    """

    _log = Logger()

    def __init__(
        self,
        key_value: IKeyValue,
        *,
        clock: IReactorTime,
        wall_seconds: Callable[[], float],
        config: Callable[[], NodeConfig],
        check_streams: Callable[[], None],
    ) -> None:
        self._key_value = key_value
        self._clock = clock
        self._wall_seconds = wall_seconds
        self._config = config
        self._check_streams = check_streams
        self._used_ms: dict[str, float] = {}  # by the id of the token
        self._pending: set[str] = set()
        self._refused: set[str] = set()
        self._expired: set[str] = set()  # at the last look
        self._round_began = float("-inf")
        self._timer: IDelayedCall | None = None
        self._is_running = False

    def start(self) -> None:
        """Request renewals from now on."""
        self._is_running = True

    def stop(self) -> None:
        """Request no further ones."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def note_use(self, token: str, wall_ms: float) -> None:
        """Note that a valid token with an end was used."""
        self._used_ms[token] = wall_ms
        if self._timer is None and self._is_running:
            self._look_later()

    def last_uses(self) -> Mapping[str, float]:
        """Return the Unix time in milliseconds at which each token was last used here."""
        return self._used_ms

    @property
    def _round_seconds(self) -> float:
        return self._config().login_ttl_seconds / _ROUNDS_PER_TTL

    def _look_later(self) -> None:
        self._timer = self._clock.callLater(min(_LOOK_SECONDS, self._round_seconds), self._look)

    def _look(self) -> None:
        if not self._used_ms:
            self._timer = None
            return
        self._look_later()
        if self._clock.seconds() >= self._round_began + self._round_seconds:
            self._round_began = self._clock.seconds()
            self._refused.clear()
            self._check_streams()
        accounts, config, now_ms = self._key_value.state().accounts, self._config(), self._wall_seconds() * 1000
        expired_before, self._expired = self._expired, set()
        for id_of_token, used_ms in [*self._used_ms.items()]:
            token = accounts.token(id_of_token)
            if token is None:
                del self._used_ms[id_of_token]
                continue
            if token.expires_ms <= now_ms:
                self._expired.add(id_of_token)
                continue
            if not (login_ms := token.etcd_login_ms):
                continue
            end_ms = end_of_etcd_login(config, login_ms=login_ms, used_ms=used_ms)
            is_due = 0 < (token.expires_ms - now_ms) * _DUE_SHARE <= end_ms - token.expires_ms
            if is_due and (user := accounts.user_by_number(token.user)) is not None:
                self._renew(token, user, end_ms)
        if not self._expired <= expired_before:
            self._check_streams()

    def _renew(self, token: Token, user: User, end_ms: int) -> None:
        if token.id not in self._pending and token.id not in self._refused and len(self._pending) < _MAX_PENDING:
            self._pending.add(token.id)
            command = renew_token(token, user, end_ms)
            self._key_value.write((command,), partial(self._answered, token.id), caller=Caller(user.number, token.id))

    def _answered(self, token: str, outcome: Sequence[Result] | RaftKVError) -> None:
        self._pending.remove(token)
        if isinstance(outcome, RaftKVError):
            self._log.debug("a token is renewed later: {reason}", reason=outcome)
        elif outcome[0][0] != OK:  # the token has ended, or the leader's program does not renew tokens
            self._refused.add(token)
