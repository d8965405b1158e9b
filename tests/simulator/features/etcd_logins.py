"""Clients that log in as through etcd's API, use their token at any node, and log out or abandon it.

A fault may let a token end, since its renewal needs a leader. So under faults the log must explain each refusal, and
only a cluster that has recovered must keep a token alive.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from argon2 import PasswordHasher
from twisted.internet.defer import Deferred

from raftkv.access.authorizer import Authorizer
from raftkv.access.caller_access import Access
from raftkv.access.credentials import Credentials
from raftkv.errors import RaftKVError, Unauthenticated
from raftkv.interfaces import Command, Result
from raftkv.kvstore import account_commands, commands
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import CONTROL_USER, Caller
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.replica import Replica
from raftkv.transport.connection_facts import ConnectionFacts
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.liveness import Liveness
from tests.simulator.program_changes import run_in

_TTL_MS: Final = 3000
_USER: Final = "etcd"
_PASSWORD: Final = "simulated password"
_PEER: Final = ConnectionFacts(host="192.0.2.1", is_tls=True)
_CLIENTS: Final = 2
_STEPS: Final = {"use": 96, "log out": 3, "abandon": 1}  # with their weights


@dataclass(slots=True, kw_only=True)
class _Login:
    """A token as its client knows it; times are Unix times."""

    id: str
    credentials: Credentials
    began_ms: float
    used_ms: float
    is_leaving: bool = False
    is_logged_out: bool = False
    refusals: int = 0


class LoginWorkload(ClusterObserver):
    """The clients, and the ends of their tokens according to the log."""

    def __init__(self, cluster: CheckedCluster, rng: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._rng = rng
        self._counts = counts
        self._authorizers: dict[str, tuple[Replica, Authorizer]] = {}
        self._logins: dict[str, _Login] = {}
        self._in_use: list[_Login] = []
        self._ends_ms: dict[str, int] = {}
        self._index = 0
        self._has_user = self._is_calm = self._is_over = False
        cluster.observers.append(self)

    @property
    def _now_ms(self) -> float:
        return self._cluster.wall_seconds() * 1000

    def step(self) -> None:
        """Send the next requests, and continue until the end of :meth:`settle`."""
        if self._is_over:
            return
        rng = self._rng
        self._cluster.clock.callLater(rng.uniform(0.05, 0.4), self.step)
        if not self._has_user:
            self._at_any_node(self._create_user)
        elif len(self._in_use) < _CLIENTS:
            self._at_any_node(self._log_in)
        for login in [*self._in_use]:
            step = "use" if self._is_calm else rng.choices(list(_STEPS), list(_STEPS.values()))[0]
            if login.refusals or step == "abandon":
                self._in_use.remove(login)
            else:
                self._at_any_node(partial(self._use, login, step == "log out"))

    def settle(self, live: Liveness) -> None:
        """Require that new tokens outlast their TTL while they are used, and that all end afterwards."""
        self._is_calm = True
        self._in_use.clear()
        began_ms = self._now_ms

        def has_new_login() -> bool:
            # Earlier logins may be answered late, and would take the places of all clients.
            self._in_use[:] = [each for each in self._in_use if each.began_ms > began_ms]
            return bool(self._in_use)

        live.require(has_new_login, "a client logs in")
        login = self._in_use[-1]
        self._cluster.clock.run_until(self._cluster.clock.seconds() + 1.5 * _TTL_MS / 1000)
        if login.refusals:
            raise Violation("token ended in use", f"{login.id} was refused after the faults had ended")
        self._is_over = True
        live.require(self._have_ended, "unused tokens end")

    def _have_ended(self) -> bool:
        lives = (self._cluster.nodes[name].life for name in self._cluster.committed_configuration().members)
        stores = (life.replica.state_machine.store for life in lives if life is not None and life.replica is not None)
        logins = (token for store in stores for token in store.accounts.tokens() if token.is_login)
        return all(token.has_expired(int(self._now_ms)) for token in logins)

    # -- requests, in the process of a node --------------------------------------------------------------------------

    def _at_any_node(self, send: Callable[[Replica, Authorizer], None]) -> None:
        # In the end, tokens must really be used, and most machines may be spares.
        names = sorted(self._cluster.committed_configuration().members) if self._is_calm else self._cluster.names
        name = self._rng.choice(names)
        run_in(self._cluster, name, lambda replica: send(replica, self._authorizer_of(name, replica)))

    def _authorizer_of(self, name: str, replica: Replica) -> Authorizer:
        if name not in self._authorizers or self._authorizers[name][0] is not replica:
            life = self._cluster.nodes[name].life
            assert life is not None  # for mypy
            config = replace(self._cluster.config(name), login_ttl_seconds=_TTL_MS / 1000)
            environment = PortEnvironment(
                clock=life.clock, wall_seconds=self._cluster.wall_seconds, random=random.Random(self._rng.random())
            )
            authorizer = client_ports(replica, config, environment).authorizer
            authorizer.startService()
            self._authorizers[name] = replica, authorizer
        return self._authorizers[name][1]

    def _create_user(self, replica: Replica, authorizer: Authorizer) -> None:
        cheap_hash = PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(_PASSWORD, salt=b"8 bytes!")
        command = account_commands.set_user(_USER, password_hash=cheap_hash, disabled=False)
        replica.write([command], lambda outcome: None, caller=Caller(CONTROL_USER))  # the log shows the success

    def _log_in(self, replica: Replica, authorizer: Authorizer) -> None:
        began_ms = self._now_ms

        def logged_in(document: dict[str, Any]) -> None:
            credentials = Credentials(document["token"].encode())
            login = _Login(id=document["id"], credentials=credentials, began_ms=began_ms, used_ms=self._now_ms)
            self._logins[login.id] = login
            self._in_use.append(login)

        def confirmed(error: RaftKVError | None) -> None:
            if error is None:
                _on_success(authorizer.login(_PEER, _USER, _PASSWORD, is_etcd=True), logged_in)

        replica.barrier("linearizable", confirmed)

    def _use(self, login: _Login, logs_out: bool, replica: Replica, authorizer: Authorizer) -> None:
        end_ms, was_logged_out = self._ends_ms[login.id], login.is_logged_out
        login.used_ms = self._now_ms

        def admitted(access: Access | RaftKVError) -> None:
            login.used_ms = self._now_ms
            if isinstance(access, RaftKVError):
                decided(access)
            elif logs_out:
                login.is_leaving = True
                _on_success(Deferred.fromCoroutine(authorizer.management.end_session(access)), logged_out)
            else:
                access.barrier("linearizable", lambda error: decided(error or access.rights.refusal("login")))

        def logged_out(document: dict[str, Any]) -> None:
            self._counts["logouts"] += 1
            login.is_logged_out = True

        def decided(error: RaftKVError | None) -> None:
            now_ms = login.used_ms = self._now_ms
            if error is None:
                self._counts["uses_of_renewed_tokens"] += now_ms > login.began_ms + _TTL_MS
                store = replica.state_machine.store
                token = store.accounts.token(login.id) if store.is_applying else None
                end_here_ms = token.expires_ms if token else 0  # an unfinished entry may have renewed it
                if was_logged_out or now_ms >= max(self._ends_ms[login.id], end_here_ms):
                    self._report("token outlived its end", f"{login.id} was accepted at {now_ms:.0f}")
            elif isinstance(error, Unauthenticated):
                login.refusals += 1
                if now_ms < end_ms and not login.is_leaving:
                    self._report("token ended in use", f"{login.id} was refused at {now_ms:.0f}, before {end_ms}")

        authorizer.admit(_PEER, login.credentials, "keys", admitted)

    def _report(self, rule: str, details: str) -> None:
        def fail() -> None:
            raise Violation(rule, details)

        self._cluster.clock.callLater(0, fail)  # outside the node, which would catch it

    # -- the log -----------------------------------------------------------------------------------------------------

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        """Follow the ends of the tokens. A renewal replaces a token that exists, and follows from a use."""
        if entry.index <= self._index or entry.kind is not EntryKind.COMMANDS:
            return
        self._index = entry.index
        previous: tuple[Command, Result] | None = None
        for command, result in zip(commands.unpack_payload(entry.payload)[2], results, strict=True):
            if command[:2] == (commands.SET_USER, _USER):
                self._has_user = True
            elif command[0] == commands.ADD_TOKEN and command[6] is not None and result[0] == commands.OK:
                token, end_ms = token_id(command[1]), command[4]
                if token in self._ends_ms:
                    self._counts["token_renewals"] += 1
                    if previous != (account_commands.revoke_token(token), (commands.OK, True)):
                        raise Violation("token outlived its end", f"entry {entry.index} adds {token} again")
                    if end_ms > self._logins[token].used_ms + _TTL_MS + 1:
                        raise Violation("token outlived its end", f"entry {entry.index} renews the unused {token}")
                self._ends_ms[token] = end_ms
            previous = command, result


def _on_success(request: Deferred[dict[str, Any]], done: Callable[[dict[str, Any]], None]) -> None:
    """Ignore the errors that faults cause; the client tries again in a later step."""
    request.addCallbacks(done, lambda failure: failure.trap(RaftKVError))
