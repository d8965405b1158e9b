"""The one authorization point. HTTP, the RPC port and etcd's API get an :class:`Authorizer` instead of the store.

It admits a request, and returns the store as that client may use it (:class:`~raftkv.access.caller_access.Access`).
"""

import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NoReturn

from twisted.application.service import Service
from twisted.internet.defer import Deferred, execute, fail
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.access.access_journal import AccessJournal, Append, append_to_file
from raftkv.access.account_management import AccountManagement
from raftkv.access.caller_access import Access
from raftkv.access.caller_rights import CallerRights
from raftkv.access.credentials import NO_CREDENTIALS, Credentials, proof_of
from raftkv.access.default_access import LoginRequired, missing_login, tls_refusal
from raftkv.access.local_accounts import LocalAccounts
from raftkv.access.passwords import CLIENT_LEFT, LoginAttempt, PasswordChecks, RunBlocking, remember
from raftkv.config import NodeConfig
from raftkv.config.node_config import MAX_PASSWORD_CHARACTERS
from raftkv.errors import (
    Conflict,
    DigestTie,
    Forbidden,
    NoLeader,
    Overloaded,
    RaftKVError,
    TlsRequired,
    Unauthenticated,
)
from raftkv.interfaces import Command, IKeyValue, INode, Result
from raftkv.kvstore.callers import ANONYMOUS_USER, DEFAULT_NAMESPACE, NODE, SETUP_FIRST_ADMINISTRATOR, SETUP_WHILE_OPEN
from raftkv.transport.connection_facts import ConnectionFacts

#: What a route or call requires. ``public``: nothing. ``login``: any user, or ``anonymous`` if it has a role.
#: ``keys``: also the rights to the keys of the request. The others are rights to the cluster.
RouteRight = Literal["public", "login", "keys", "monitor", "operate", "backup", "admin"]
Admitted = Callable[[Access | RaftKVError], None]

#: Of a request that needs no right: a login with the longest name and password, all in JSON's escapes, is smaller.
MAX_PUBLIC_BODY_BYTES: Final = 32 * 1024

_TICK_SECONDS: Final = 1.0
_NO_USERS_SECONDS: Final = 0.1  # not 0: a proxy in front of an open cluster may add its credentials to all requests
_USE_CONTROL_SOCKET: Final = (
    "this node cannot check rights until it has caught up with a leader; on its machine, use its control socket: "
    "raftkv doctor -a unix:DATA_DIR/control.sock"
)
_UNPROVEN_MEMBER: Final = (
    "a closed single node accepts other nodes only over TLS, or with tls.mode: plaintext if they reach raft.bindAddr"
)
_NO_USERS: Final = "the cluster has no users yet; create the first administrator through the control socket of a node"
_DEFAULTS: Final = NodeConfig(node_id="-", data_dir="-")


def firing(admitted: Deferred[Access]) -> Admitted:
    """Return the callback for :meth:`Authorizer.admit` that fires a ``Deferred``."""
    return lambda outcome: admitted.errback(outcome) if isinstance(outcome, RaftKVError) else admitted.callback(outcome)


@dataclass(slots=True, kw_only=True)
class _Admission:
    """The arguments of :meth:`Authorizer.admit`, and how far it has got.

    :ivar has_waited: whether the barrier is over, or is not to be used.
    :ivar barrier_error: why the barrier has failed.
    :ivar password_hash: the hash that the password matches, empty if it is wrong; ``None`` before it is checked.
    """

    peer: ConnectionFacts
    credentials: Credentials
    right: RouteRight
    done: Admitted
    namespace: str | None
    action: str
    is_local: bool
    has_left: Callable[[], bool]
    has_waited: bool
    barrier_error: RaftKVError | None = None
    password_hash: str | None = None


class Authorizer(Service):
    """Admits the requests of all ports of one node.

    :param wall_seconds: returns Unix time, by which tokens expire.
    :param run_blocking: for password hashes; by default they block the caller.
    :param append: appends to the audit file.
    :ivar management: shows and changes the accounts.
    :ivar overload: the ports ask it before they spend time on a request.
    """

    _log = Logger()

    def __init__(
        self,
        key_value: IKeyValue,
        node: INode,
        *,
        clock: IReactorTime,
        wall_seconds: Callable[[], float],
        config: NodeConfig = _DEFAULTS,
        run_blocking: RunBlocking = execute,
        random_bytes: Callable[[int], bytes] = secrets.token_bytes,
        append: Append = append_to_file,
    ) -> None:
        self._journal = AccessJournal(append, wall_seconds)
        self._local = LocalAccounts(key_value, node, config, self._journal, clock, wall_seconds)
        self._passwords = PasswordChecks(run_blocking, clock.seconds, random_bytes(32))
        self._known: dict[tuple[object, ...], Access] = {}
        self._timer: IDelayedCall | None = None
        self._was_open = self.is_open
        self._logged_missing_login = ""
        self.management = AccountManagement(self._local, self._passwords, random_bytes)
        self.overload = self._local.overload
        self.at_turn_end = key_value.at_turn_end
        self.configure(config)
        key_value.on_accounts_changed(self._accounts_changed)
        key_value.report_token_uses(self._local.last_token_uses)

    def configure(self, config: NodeConfig) -> None:
        """Use a reloaded configuration."""
        before, self._local.config = self._local.config, config
        self._journal.configure(config.audit_file, config.audit_level)
        self._journal.is_encrypted = bool(config.encryption_key_file)
        self._known.clear()
        if config.waivers != before.waivers:
            self._local.accounts.invalidate()  # the clients of open connections are identified again
            self._local.check_guards()

    def startService(self) -> None:
        super().startService()
        self._local.start()
        self._local.renewals.start()
        self._tick()

    def stopService(self) -> Deferred[None]:
        """Fire when the audit file is complete, or has taken too long."""
        super().stopService()
        self._local.renewals.stop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return self._journal.finish(self._local.clock)

    def _tick(self) -> None:
        self._timer = self._local.clock.callLater(_TICK_SECONDS, self._tick)
        self._local.tick()
        self._journal.tick()
        if (reason := self.missing_login()) != self._logged_missing_login and self._local.node.can_serve():
            self._logged_missing_login = reason
            if reason:
                self._log.warn("this node is not ready: {reason}", reason=reason)

    def _accounts_changed(self) -> None:
        self._known.clear()
        if self.is_open != self._was_open:
            self._was_open = self.is_open
            self._log.info("the cluster is {what}", what="open" if self.is_open else "closed")
        self._local.tick()
        self._local.check_guards()

    @property
    def is_open(self) -> bool:
        """Whether clients without credentials have the role ``all``, as far as this node knows."""
        return self._local.accounts.is_open

    @property
    def has_users(self) -> bool:
        """Whether there are users other than ``anonymous``. Without any, credentials are ignored."""
        return self._local.accounts.has_users

    @property
    def may_lack_users(self) -> bool:
        """Whether the cluster may have users, although this node knows of none."""
        return not (self.has_users or self._local.are_absent)

    @property
    def serves_anonymous(self) -> bool:
        """Whether clients without credentials have any role."""
        permissions = self._local.accounts.permissions(ANONYMOUS_USER)
        return permissions is not None and bool(permissions.roles)

    def missing_login(self) -> str:
        """Return why the node must not be ready with an open cluster; empty if it may. It has to have caught up."""
        local = self._local
        return missing_login(local.config, local.accounts, local.has_other_machines)

    def peers(self) -> list[str]:
        """Return the Raft addresses of the other members."""
        return self._local.peers()

    def status(self) -> dict[str, Any]:
        """Return the fields for the node's status."""
        reason = self.missing_login()
        is_known = reason and self._local.node.can_serve()
        return {"waivers": self._local.config.waivers, **({"missing_login": reason} if is_known else {})}

    def alarms(self) -> list[str]:
        """Return the names of the raised alarms."""
        return ["audit_failed"] if self._journal.has_failed else []

    # -- clients -----------------------------------------------------------------------------------------------------

    def access_of(
        self,
        peer: ConnectionFacts,
        credentials: Credentials = NO_CREDENTIALS,
        namespace: str | None = DEFAULT_NAMESPACE,
    ) -> Access:
        """Return the store for a client without admitting it. Each use is checked, and a password counts as wrong."""
        return Access(self._local, CallerRights(self._local, peer, proof_of(peer, credentials), namespace))

    def etcd_administrator(self, access: Access, peer: ConnectionFacts, *, is_closing: bool) -> Access:
        """Return the access with which a client of etcd's API manages accounts. Use it for nothing else.

        An etcd without authentication lets any client do that, and its clients do not log in. Here that needs
        ``auth.etcdOpenAccounts``. A verified certificate suffices to create the first administrator, and to close the
        cluster afterwards (B91). The client keeps its name, and the leader checks the state of the cluster again.
        """
        if not self.is_open or access.rights.refusal("admin") is None:
            return access
        has_certificate = bool(peer.user_names) or peer.has_member_certificate
        if self._local.config.etcd_open_accounts or (has_certificate and is_closing):
            return Access(self._local, access.rights.for_setup(SETUP_WHILE_OPEN))
        return Access(self._local, access.rights.for_setup(SETUP_FIRST_ADMINISTRATOR)) if has_certificate else access

    def readmit(self, peer: ConnectionFacts, credentials: Credentials, namespace: str | None) -> Access | None:
        """Return the result of :meth:`admit` for the right ``keys`` if it is cached, which is much faster."""
        key = peer.host, peer.is_tls, peer.is_control, peer.has_certificate, peer.user_names, credentials, namespace
        access = self._known.get(key)
        if access is not None:
            access.count_requests()
        return access

    def admit(
        self,
        peer: ConnectionFacts,
        credentials: Credentials,
        right: RouteRight,
        done: Admitted,
        *,
        namespace: str | None = DEFAULT_NAMESPACE,
        action: str = "",
        is_stale: bool = False,
        is_local: bool = False,
        has_left: Callable[[], bool] = bool,
    ) -> None:
        """Identify a client and check a right. A refusal follows a barrier, so that new rights work on all nodes.

        :param done: called once, possibly before this method returns.
        :param namespace: ``None`` for the ``etcd_namespace`` of the user.
        :param action: the route or call, for the audit file.
        :param is_stale: whether the client has asked for a stale read, which needs no barrier.
        :param is_local: whether a request for ``operate`` or ``admin`` only concerns this node, and so works without
            a leader. Those for ``login``, ``monitor`` and ``backup`` always do.
        :param has_left: returns whether the client has stopped waiting, so that its password need not be hashed.
        """
        if right == "public":
            done(self.access_of(peer, credentials, namespace))
            return
        if right == "keys" and (access := self.readmit(peer, credentials, namespace)) is not None:
            done(access)
            return
        is_local = is_local or right in ("login", "monitor", "backup")
        self._decide(
            _Admission(
                peer=peer,
                credentials=credentials,
                right=right,
                done=done,
                namespace=namespace,
                action=action or right,
                is_local=is_local,
                has_left=has_left,
                has_waited=is_stale and (is_local or right == "keys") and not self._local.are_loading,
            )
        )

    def _decide(self, request: _Admission) -> None:
        """Finish an admission, or start the barrier or password check after which this method is called again."""
        try:
            attempt = self._unchecked_password(request)
        except Overloaded as penalty:
            self._finish(request, self._rights_of(request), penalty)
            return
        rights = self._rights_of(request)
        refusal = rights.refusal(request.right)
        if isinstance(refusal, TlsRequired):  # no account changes that
            self._finish(request, rights, refusal)
        elif not request.has_waited and (refusal is not None or self._needs_barrier(request)):
            self._wait(request)
        elif attempt is not None:
            self._check_password(request, attempt)
        elif (error := self._reason_to_distrust(request, refusal)) is not None:
            request.done(error)
        else:
            self._finish(request, rights, refusal)

    def _rights_of(self, request: _Admission) -> CallerRights:
        proof = proof_of(request.peer, request.credentials, request.password_hash or "")
        return CallerRights(self._local, request.peer, proof, request.namespace)

    def _needs_barrier(self, request: _Admission) -> bool:
        """Return whether a request that this node's accounts allow has to wait for those of the leader."""
        if request.right == "keys":  # has its own barrier, but its credentials must not be ignored by mistake
            if not self._ignores_credentials(request):  # after a restart, the log may hold another etcd_namespace
                return request.namespace is None and self.has_users and self._local.are_loading
            age_seconds = self._local.key_value.staleness()
            return age_seconds is None or age_seconds > _NO_USERS_SECONDS
        if request.right == "login" and not request.is_local:  # an empty node would return a token that no member knows
            return not self._local.are_absent
        if request.right in ("login", "monitor"):
            return self.has_users or self._local.are_loading
        return not (request.is_local and self._local.are_absent)

    def _ignores_credentials(self, request: _Admission) -> bool:
        """Return whether a client counts as ``anonymous`` although it has credentials or a certificate."""
        if not self.has_users:
            return request.credentials != NO_CREDENTIALS or bool(request.peer.user_names)
        return bool(request.peer.user_names) and self._rights_of(request).caller.user == ANONYMOUS_USER

    def _wait(self, request: _Admission) -> None:
        def confirmed(error: RaftKVError | None) -> None:
            request.has_waited, request.barrier_error, request.password_hash = True, error, None
            self._decide(request)

        (self._local.confirm_if_possible if request.is_local else self._local.confirm)(confirmed)

    def _reason_to_distrust(self, request: _Admission, refusal: RaftKVError | None) -> RaftKVError | None:
        """Return an error if this node's accounts may be too old to decide the request."""
        error, local = request.barrier_error, self._local
        if error is not None and refusal is not None:
            return NoLeader(_USE_CONTROL_SOCKET if request.is_local else "")  # the original may name members
        if request.right == "keys":
            return error
        if not request.is_local and not (request.right == "operate" and isinstance(error, DigestTie)):
            return error  # a tie fails all barriers, and may be resolved by changing the members
        if request.peer.is_control:
            return None
        if local.are_loading or (request.right not in ("monitor", "login") and local.are_outdated):
            return NoLeader(_USE_CONTROL_SOCKET)
        return None

    def _finish(self, request: _Admission, rights: CallerRights, refusal: RaftKVError | None) -> None:
        access, peer, credentials = Access(self._local, rights), request.peer, request.credentials
        access.count_requests()
        if refusal is not None:
            request.done(rights.refused(refusal, request.action))
            return
        if request.right != "keys":
            if self._journal.records_reads or (self._journal.records_writes and request.right in ("operate", "backup")):
                rights.record(request.action)
        elif credentials == NO_CREDENTIALS or rights.caller.token:
            facts = peer.host, peer.is_tls, peer.is_control, peer.has_certificate, peer.user_names
            remember(self._known, (*facts, credentials, request.namespace), access)
        request.done(access)

    # -- passwords ---------------------------------------------------------------------------------------------------

    def _unchecked_password(self, request: _Admission) -> LoginAttempt | None:
        """Return the password of a request if it has to be hashed.

        :raises Overloaded: the client has sent too many wrong ones.
        """
        peer, credentials = request.peer, request.credentials
        if request.password_hash is not None or not self.has_users:
            return None
        if proof_of(peer, credentials).how != "password" or tls_refusal(self._local.config, peer):
            return None
        user = self._local.accounts.user(credentials.user)
        attempt = LoginAttempt(
            user=credentials.user,
            address=peer.host,
            password=credentials.password,
            password_hash="" if user is None or user.disabled else user.password_hash,
            has_left=request.has_left,
        )
        if not self._passwords.is_remembered(attempt):
            return attempt
        request.password_hash = attempt.password_hash
        return None

    def _check_password(self, request: _Admission, attempt: LoginAttempt) -> None:
        def checked(is_correct: bool) -> None:
            request.password_hash = attempt.password_hash if is_correct else ""
            self._decide(request)

        def failed(failure: Failure) -> None:
            if isinstance(failure.value, RaftKVError):
                self._finish(request, self._rights_of(request), failure.value)
            else:
                self._log.failure("a password cannot be checked", failure)
                request.done(RaftKVError("the password cannot be checked; see the node's log"))

        answered = self._passwords.check(attempt).addCallbacks(checked, failed)
        answered.addErrback(lambda failure: self._log.failure("{route} failed", failure, route=request.action))

    def hash_password(self, peer: ConnectionFacts, password: str) -> Deferred[str]:
        """Fire with the hash of a new password, unless it has come over a connection that a login could not use."""
        refusal = tls_refusal(self._local.config, peer)
        return fail(refusal) if refusal else self._passwords.hash(password, self._local.config.min_password_characters)

    def login(
        self,
        peer: ConnectionFacts,
        user: str,
        password: str,
        *,
        is_etcd: bool = False,
        has_left: Callable[[], bool] = bool,
    ) -> Deferred[dict[str, Any]]:
        """Check a password, and fire with the JSON of a token that lasts for ``auth.sessionTTL``.

        :param is_etcd: whether that time counts from the token's last use, as in etcd.
        :param has_left: see :meth:`admit`; such a client gets no token either.
        """
        if max(len(user), len(password)) > MAX_PASSWORD_CHARACTERS:  # megabytes must not wait in the queue
            return fail(Unauthenticated())
        admitted: Deferred[Access] = Deferred()
        # Only the password counts, not the connection. Its barrier is strict, since the token needs a leader anyway.
        is_secure = peer.is_tls or peer.is_control
        channel = ConnectionFacts(host=peer.host, is_tls=is_secure, is_own_address=peer.is_own_address)
        self._decide(
            _Admission(
                peer=channel,
                credentials=Credentials(user=user or "?", password=password),
                right="login",
                done=firing(admitted),
                namespace=DEFAULT_NAMESPACE,
                action="login",
                is_local=False,
                has_left=has_left,
                has_waited=False,
            )
        )

        async def start(access: Access) -> dict[str, Any]:
            if has_left():
                raise Overloaded(CLIENT_LEFT)
            if access.rights.caller.user == ANONYMOUS_USER:  # the password was ignored
                raise Conflict(_NO_USERS)
            return await self.management.start_session(access, is_etcd=is_etcd)

        def refused(failure: Failure) -> NoReturn:
            failure.trap(LoginRequired)  # likewise
            raise Conflict(_NO_USERS)

        return admitted.addCallbacks(lambda access: Deferred.fromCoroutine(start(access)), refused)

    # -- members -----------------------------------------------------------------------------------------------------

    def admit_member(self, peer: ConnectionFacts, node_id: str) -> IKeyValue:
        """Return the store without any checks, for a member or a node that joins. Members can write to the log anyway.

        :raises Forbidden: the certificate is not that of the node; or nothing proves the claim, and this is a closed
            cluster of one node, whose operator has not agreed to trust the network, or expects no other machine.
        """
        if reason := peer.reason_to_refuse_member(node_id):
            raise Forbidden(reason)
        local = self._local
        may_be_closed = not self.is_open or local.are_loading
        if may_be_closed and not peer.is_tls and not self._trusts(peer) and not self.peers():
            raise NoLeader() if self.is_open else Forbidden(_UNPROVEN_MEMBER)
        return local.key_value

    def _trusts(self, peer: ConnectionFacts) -> bool:
        """Return whether the members' proof is waived. A machine that cannot reach the Raft port is no member."""
        config = self._local.config
        return config.waives_tls and (not config.raft_bind_addr.is_loopback or peer.is_local)

    def write_as_node(
        self,
        commands: Sequence[Command],
        done: Callable[[Sequence[Result] | RaftKVError], None],
        *,
        namespace: str = DEFAULT_NAMESPACE,
    ) -> None:
        """Write commands without authorization. A key may come from a client only if the client has written it."""
        caller = NODE if namespace == DEFAULT_NAMESPACE else NODE._replace(namespace=namespace)
        self._local.key_value.write(commands, done, caller=caller)
