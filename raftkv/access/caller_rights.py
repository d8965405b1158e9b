"""Checks the rights of one client against the accounts of the moment, and records the decisions."""

from collections.abc import Mapping

from raftkv.access.credentials import Principal, Proof, principal_of
from raftkv.access.default_access import default_refusal, may_be_refused
from raftkv.access.local_accounts import LocalAccounts
from raftkv.errors import (
    Forbidden,
    InvariantViolation,
    MissingRight,
    NotFound,
    RaftKVError,
    Unauthenticated,
    brief,
)
from raftkv.interfaces import Command, Result
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.authorization import MOVED, refusal_of, rights_for
from raftkv.kvstore.callers import ANONYMOUS_USER, Caller
from raftkv.kvstore.command_table import leases_of
from raftkv.kvstore.commands import FOREIGN_LEASE, error_of_result, missing_right, range_fields
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.rights import RANGE_RIGHTS, Permissions
from raftkv.transport.connection_facts import ConnectionFacts


def error_of_refusal(result: Result) -> RaftKVError:
    """Return the error for the result of a refused command."""
    error = error_of_result((), result)
    if error is None:
        raise InvariantViolation(f"{result!r} is not a refusal")
    return error


def command_fields(caller: Caller, command: Command) -> dict[str, object]:
    """Return the fields of the audit file for a command, which never include values."""
    needs = [{"right": right, **range_fields(start, end)} for right, start, end in rights_for(caller, command)]
    return {"needs": needs, "leases": leases} if (leases := leases_of(command)) else {"needs": needs}


class CallerRights:
    """The rights of one client in one namespace. Its credentials are checked again when the accounts have changed.

    The attributes are those of the last call of :meth:`permissions`.

    :param namespace_name: ``None`` for a call of etcd's API, which gets the present namespace of its user. It keeps
        that one, and has no rights while the user has another.
    :ivar may_be_refused: whether :mod:`raftkv.access.default_access` concerns its connection.
    :ivar caller: for the leader, which authorizes writes.
    :ivar namespace: ``None`` if it does not exist.
    :ivar user: ``None`` for the control socket, and for wrong credentials.
    :ivar has_rate: whether its reads count against a ``requests_per_second``, or wait for :attr:`turns`.
    :ivar turns: if its namespace has write limits, runs a few of that namespace's reads in each turn. A small
        request can ask for megabytes, so the requests of one second could keep the node busy for many.
    :ivar tally: counts the requests.
    """

    def __init__(self, local: LocalAccounts, peer: ConnectionFacts, proof: Proof, namespace_name: str | None) -> None:
        self._is_etcd = namespace_name is None
        if namespace_name is None:
            found = principal_of(local.accounts, peer, proof) if local.accounts.tenant_table.rows else None
            namespace_name = local.accounts.etcd_namespace(found.user if found else ANONYMOUS_USER)
        self.namespace_name = namespace_name
        self.has_credentials = proof.how != "anonymous"
        self.may_be_refused = may_be_refused(local.config, peer)
        self._default_refusal: RaftKVError | None = None
        self._local = local
        self._state = local.key_value.state
        self._peer = peer
        self._proof = proof
        self._identify(local.accounts)

    def _identify(self, accounts: Accounts) -> None:
        self._version = accounts.version
        how = self._proof.how if accounts.has_users or self._peer.is_control else "anonymous"
        found = principal_of(accounts, self._peer, self._proof)
        if self.may_be_refused:
            is_anonymous = found is not None and found.user == ANONYMOUS_USER
            self._default_refusal = default_refusal(self._local.config, accounts, self._peer, is_anonymous=is_anonymous)
            found = None if self._default_refusal else found
        user, token, password_version = found or Principal(ANONYMOUS_USER)
        version = self._proof.setup or password_version
        self.caller = Caller(user, token, self._peer.host, self.namespace_name, version, self._is_etcd)
        self._has_moved = found is not None and accounts.has_moved(self.caller)
        self._permissions = found and accounts.permissions_of(self.caller)
        self.namespace = accounts.namespace(self.namespace_name)
        self.user = found and accounts.user_by_number(user)
        limits = self.namespace and accounts.write_limit_table.rows.get(self.namespace.number)
        self.turns = self._local.namespace_turns[limits.number] if limits else None
        # A stranger, whose reads are refused anyway, must not use up the rate of a namespace.
        self.has_rate = (
            bool(limits) or any(each and each.requests_per_second for each in (self.user, self.namespace))
        ) and self.has_any_key
        named = accounts.user(self._proof.user)
        name = accounts.name_of(user) if found else named and named.name
        self.tally = self._local.journal.tally(name, how, self._peer.host)

    @property
    def has_any_key(self) -> bool:
        """Whether the client has any right in the namespace."""
        return any(self._permissions and self._permissions.has_any(each, self.namespace_name) for each in RANGE_RIGHTS)

    def for_setup(self, setup: int) -> CallerRights:
        """Return the rights of the same client with a ``SETUP_`` value of :mod:`raftkv.kvstore.callers`."""
        return CallerRights(self._local, self._peer, self._proof._replace(setup=setup), self.namespace_name)

    def permissions(self) -> Permissions | None:
        """Return the present rights; ``None`` if the credentials are wrong. This counts as a use of a token."""
        accounts = self._state().accounts
        if accounts.version is not self._version or self._permissions is None:  # a new token keeps the version
            self._identify(accounts)
        found = self._permissions
        if found is not None and found.expires_ms:
            now_ms = self._local.wall_seconds() * 1000
            if found.expires_ms <= now_ms:
                return None
            self._local.renewals.note_use(self.caller.token, now_ms)
        return found

    # -- decisions ---------------------------------------------------------------------------------------------------

    def refusal(self, right: str) -> RaftKVError | None:
        """Return why the client lacks a :data:`~raftkv.access.authorizer.RouteRight`; ``None`` if it has it."""
        permissions = self.permissions()
        if permissions is None:
            if self._default_refusal is not None:
                return self._default_refusal
            if self._has_moved:
                return error_of_refusal(MOVED)
            if self._proof.how == "certificate" and self.user is None:
                return self._unidentified()
            return Unauthenticated()
        if right in ("login", "keys"):
            return None if permissions.roles or self.caller.user != ANONYMOUS_USER else self._unidentified()
        if right in permissions.cluster:
            return None
        if not self._local.accounts.has_users:
            advice = "create the first administrator through the control socket of a node"
            return MissingRight(f"{missing_right(right)}; {advice}", {"right": right})
        return self.for_client(missing_right(right))

    def move_refusal(self) -> RaftKVError | None:
        """Return an error if the ``etcd_namespace`` of the user has changed since the admission."""
        return error_of_refusal(MOVED) if self.permissions() is None and self._has_moved else None

    def _unidentified(self) -> Unauthenticated:
        if self._proof.how != "certificate":
            return Unauthenticated()
        names = brief(", ".join(self._peer.user_names))
        return Unauthenticated(f"expected a certificate that names exactly one user, got one for {names}")

    def range_refusal(self, right: str, start: bytes, end: bytes) -> RaftKVError | None:
        """Return why the client lacks a right to some key of a range; ``None`` if it has it."""
        permissions = self.permissions()
        if permissions is None:
            return self.refusal("login")
        if not permissions.allows(right, self.namespace_name, start, end):
            return self.for_client(missing_right(right, self.namespace_name, start, end))
        return None if self.namespace else self._no_namespace()

    def command_refusal(self, command: Command) -> RaftKVError | None:
        """Return why the client may not execute a command; ``None`` if it may."""
        if self.permissions() is None:
            return self.refusal("login")
        try:
            result = refusal_of(self._state(), self.caller, command)
        except BaseUnreadable as error:  # for a key of a lease
            return error
        return None if result is None else self.error_of(result)

    def error_of(self, refusal: Result) -> RaftKVError:
        """Return the error for a result. In an open cluster, no login is missing if a lease is another user's."""
        error = error_of_refusal(refusal)
        return error if refusal[0] == FOREIGN_LEASE and self._local.accounts.is_open else self.for_client(error)

    def for_client(self, error: RaftKVError) -> RaftKVError:
        """Return the error that the client gets: without credentials, it has to log in."""
        return self._unidentified() if isinstance(error, Forbidden) and self.caller.user == ANONYMOUS_USER else error

    def require_range(self, right: str, start: bytes, end: bytes) -> Namespace:
        """Return the namespace in which the client may read a range, or raise the :meth:`range_refusal`."""
        refusal = self.range_refusal(right, start, end)
        if refusal is not None or self._local.journal.records_reads:
            self.enforce(refusal, right, range_fields(start, end))
        return self.existing_namespace()

    def existing_namespace(self) -> Namespace:
        """Return the namespace, after a right in it has been checked."""
        if self.namespace is None:
            raise self._no_namespace()
        return self.namespace

    def _no_namespace(self) -> NotFound:
        return NotFound(f"there is no namespace {self.namespace_name!r}")

    # -- the journal -------------------------------------------------------------------------------------------------

    def enforce(self, refusal: RaftKVError | None, action: str, fields: Mapping[str, object] | None = None) -> None:
        """Record the decision about a read, and raise it if it is a refusal."""
        if refusal is not None:
            raise self.refused(refusal, action, fields)
        if self._local.journal.records_reads:
            self.record(action, fields)

    def refused(self, error: RaftKVError, action: str, fields: Mapping[str, object] | None = None) -> RaftKVError:
        """Record a refusal, and return it."""
        self._local.journal.refused(self.tally, error, self._described(action, fields))
        return error

    def record(self, action: str, fields: Mapping[str, object] | None = None, result: str = "allowed") -> None:
        """Add a request that was not refused to the audit file."""
        self._local.journal.record(self.tally, result, self._described(action, fields))

    def _described(self, action: str, fields: Mapping[str, object] | None) -> dict[str, object]:
        return {
            "token": self.caller.token or None,
            "namespace": self.namespace_name,
            "action": action,
            **(fields or {}),
        }
