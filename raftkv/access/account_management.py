"""Shows and changes users, roles, tokens and namespaces on behalf of a client, in the JSON of the HTTP API.

The leader authorizes each change like any other write. Reads rely on the barrier of the client's admission.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from raftkv.access.access_journal import time_text
from raftkv.access.caller_access import Access
from raftkv.access.credentials import new_token
from raftkv.access.default_access import may_be_open
from raftkv.access.local_accounts import LocalAccounts
from raftkv.access.passwords import PasswordChecks
from raftkv.access.reads.audit_trail import AuditQuery, audit_page
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.access.token_renewals import end_of_etcd_login
from raftkv.errors import (
    BadRequest,
    Conflict,
    Forbidden,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    RaftKVError,
    Unauthenticated,
)
from raftkv.interfaces import Command, Result
from raftkv.kvstore import account_commands, account_documents
from raftkv.kvstore.account_commands import CHANGED_MEANWHILE, Account
from raftkv.kvstore.accounts import ETCD_LOGIN_NOTE, OPEN_ANONYMOUS, Accounts, Token, User, token_id
from raftkv.kvstore.callers import ANONYMOUS_USER, NODE, Caller
from raftkv.kvstore.commands import REFUSALS, error_of_result
from raftkv.kvstore.rights import ADMIN, ALL_ROLE, CLUSTER_RIGHTS, RANGE_RIGHTS

AccountKind = Literal["user", "role", "namespace"]
Document = dict[str, Any]

_COMMANDS: Final = {
    "user": account_documents.user_command,
    "role": account_documents.role_command,
    "namespace": account_documents.namespace_command,
}
_REVOKED_AT_ONCE: Final = 100
_LISTED_IN_STEP: Final = 500
_TOKEN_FROM_TOKEN: Final = (
    "an access token cannot create tokens; log in with a password or a certificate, or use a node's control socket"
)


class AccountManagement:
    """The requests about accounts. The first argument of each method is the admitted client."""

    _log = Logger()

    def __init__(self, local: LocalAccounts, passwords: PasswordChecks, random_bytes: Callable[[int], bytes]) -> None:
        self._local = local
        self._turns = TurnBudget(local.clock)
        self._passwords = passwords
        self._random_bytes = random_bytes

    # -- users, roles and namespaces ---------------------------------------------------------------------------------

    async def listed(self, access: Access, kind: AccountKind) -> Document:
        """Return all users, roles or namespaces."""
        accounts = self.accounts_for(access)
        rows = accounts.users() if kind == "user" else accounts.roles() if kind == "role" else accounts.namespaces()
        documents = []
        for number, name in enumerate(sorted(row.name for row in rows)):
            if number and not number % _LISTED_IN_STEP:
                await self._pause(access)
            with suppress(NotFound):  # removed during a pause
                documents.append(self._document(kind, name))
        return {f"{kind}s": documents}

    def password_fingerprints(self, access: Access) -> Document:
        """Return a fingerprint of the hash of each user that has a password."""
        hashes = {user.name: user.password_hash for user in self.accounts_for(access).users() if user.password_hash}
        return {"fingerprints": {name: account_documents.password_fingerprint(hashes[name]) for name in sorted(hashes)}}

    def shown(self, access: Access, kind: AccountKind, name: str) -> Document:
        """Return one of them."""
        access.require(ADMIN)
        return self._document(kind, name)

    async def put(self, access: Access, kind: AccountKind, name: str, document: Mapping[str, Any]) -> Document:
        """Create or change one of them, and return it.

        :param document: it may have the condition ``replaces``, which is ``None`` for one that must not exist.
        """
        fields = {field: value for field, value in document.items() if field != "replaces"}
        if kind == "user" and "password" in fields:
            password = fields.pop("password")
            if type(password) is not str or "password_hash" in fields:
                raise BadRequest("password: expected a string, and no password_hash beside it")
            fields["password_hash"] = await self._passwords.hash(password, self._local.config.min_password_characters)
        command = _COMMANDS[kind](name, fields)
        lacks_all = "roles" in fields and ALL_ROLE.name not in (fields["roles"] or ())
        if name == OPEN_ANONYMOUS.name and lacks_all and self._local.accounts.is_open:
            await self._check_closing(access, plaintext=False)
        elif name == OPEN_ANONYMOUS.name and "roles" in fields and not lacks_all:
            self._check_opening()
        if "replaces" in document:
            replaced = await self._replaced(access, kind, name, document["replaces"])
            command = account_commands.if_unchanged(command, replaced)
        if kind == "user" and "disabled" in fields and not fields["disabled"]:
            await self._end_etcd_logins(access, name)
        try:
            await self.change(access, command, f"set the {kind} {name}")
        except Conflict as conflict:
            if str(conflict) == CHANGED_MEANWHILE and (kind == "namespace" or document["replaces"] is None):
                raise _exists(kind, name) if document["replaces"] is None else _missing(kind, name) from None
            raise
        if (error := await self._confirmed()) is not None:
            raise OutcomeUnknown(f"the {kind} was set, but cannot be read back: {error}")
        return self._document(kind, name)

    async def _replaced(self, access: Access, kind: AccountKind, name: str, replaces: object) -> Account | None:
        """Return the present one, if it has the values of ``replaces``."""
        if (error := await self._confirmed()) is not None:  # the client may have read them from another node
            raise error
        accounts = self.accounts_for(access)
        row = (accounts.user if kind == "user" else accounts.role if kind == "role" else accounts.namespace)(name)
        if replaces is None:
            if row is not None:
                raise _exists(kind, name)
        elif row is None:
            raise _missing(kind, name)
        elif not account_documents.has_values(row, replaces):
            raise Conflict(CHANGED_MEANWHILE)
        return row

    def _confirmed(self) -> Deferred[RaftKVError | None]:
        confirmed: Deferred[RaftKVError | None] = Deferred()
        self._local.confirm(confirmed.callback)
        return confirmed

    async def _end_etcd_logins(self, access: Access, name: str) -> None:
        """Revoke the etcd logins of a disabled user before it is enabled: they would work again, perhaps for ever."""
        accounts = self.accounts_for(access)
        user = accounts.user(name)
        if user is not None and user.disabled:
            revocations = [
                account_commands.revoke_token(each.id) for each in accounts.tokens(user.number) if each.etcd_login_ms
            ]
            for start in range(0, len(revocations), _REVOKED_AT_ONCE):
                await self._write(revocations[start : start + _REVOKED_AT_ONCE], NODE)

    async def remove(self, access: Access, kind: AccountKind, name: str, *, force: bool = False) -> Document:
        """Remove one of them.

        :param force: whether to remove a namespace with its keys.
        """
        self.shown(access, kind, name)
        if kind == "namespace":
            command = account_commands.remove_namespace(name, force=force)
        else:
            command = account_commands.remove_user(name) if kind == "user" else account_commands.remove_role(name)
        await self.change(access, command, f"removed the {kind} {name}")
        return {}

    def _document(self, kind: AccountKind, name: str) -> Document:
        store = self._local.key_value.state()
        if kind == "user":
            user = self._user(name)
            return account_documents.user_document(user, store.accounts.etcd_namespace(user.number))
        if kind == "role" and (role := store.accounts.role(name)) is not None:
            return account_documents.role_document(role)
        if kind == "namespace" and (found := [*self._local.node.namespace_documents(name)]):
            return found[0]
        raise _missing(kind, name)

    def _user(self, name: str) -> User:
        user = self._local.accounts.user(name)
        if user is None:
            raise _missing("user", name)
        return user

    # -- open and closed ---------------------------------------------------------------------------------------------

    async def open(self, access: Access) -> Document:
        """Give ``anonymous`` the role ``all``."""
        accounts = self.accounts_for(access)
        self._check_opening()
        if not accounts.is_open:
            await self.change(access, account_commands.set_open(True), "opened the cluster")
        return {"open": True}

    def _check_opening(self) -> None:
        if self._local.config.auth_initial:
            raise Conflict(
                "this node has the setting auth.initial, so it would not serve an open cluster; "
                "first remove the setting from all nodes, and restart them"
            )
        if not (self._local.accounts.is_open or may_be_open(self._local.config, self._local.has_other_machines)):
            raise Conflict(
                "the members are on several machines, so an open cluster would fail all health checks; "
                "first add the setting auth.anonymous: true to all nodes, and reload them"
            )

    async def close(self, access: Access, *, plaintext: bool) -> Document:
        """Take it away.

        :param plaintext: whether the members may communicate without TLS.
        """
        await self._check_closing(access, plaintext=plaintext)
        await self.change(access, account_commands.set_open(False), "closed the cluster")
        return {"open": False}

    async def _check_closing(self, access: Access, *, plaintext: bool) -> None:
        administrators = self.accounts_for(access).administrators()
        if access.rights.user not in administrators and not any(map(self._can_log_in, administrators)):
            raise Conflict("no administrator can log in; first add a user with the role admin and a password or token")
        if plaintext or len(self._local.node.local_cluster()["members"]) <= 1:
            return
        plain = ["this node"]
        if self._local.config.tls_mode == "required":
            statuses = await self._local.node.member_statuses()  # a member that is down does not prevent it
            plain = [name for name, status in statuses.items() if status and status.get("tls_mode") == "migrating"]
        if plain:
            raise Conflict(
                f"members accept plain text ({', '.join(plain)}), so any client of their ports can pose as one; "
                'set tls.dir without tls.mode, or close the cluster with "plaintext": true'
            )

    def _can_log_in(self, administrator: User) -> bool:
        accounts, now_ms = self._local.accounts, round(self._local.wall_seconds() * 1000)
        tokens = (token for token in accounts.tokens(administrator.number) if not token.has_expired(now_ms))
        of_tokens = (accounts.permissions(administrator.number, token.id) for token in tokens)
        has_certificate = administrator.certificates and self._local.config.has_tls
        return bool(administrator.password_hash or has_certificate or any(p and p.is_admin for p in of_tokens))

    # -- tokens ------------------------------------------------------------------------------------------------------

    async def start_session(self, access: Access, *, is_etcd: bool = False) -> Document:
        """Create the token of a login."""
        caller, (secret, secret_hash) = access.rights.caller, new_token(self._random_bytes)
        config, now_ms = self._local.config, round(self._local.wall_seconds() * 1000)
        expires_ms, note = now_ms + round(config.login_ttl_seconds * 1000), ""
        if is_etcd:
            expires_ms, note = end_of_etcd_login(config, login_ms=now_ms, used_ms=now_ms), f"{ETCD_LOGIN_NOTE}{now_ms}"
        document = {**_token_document(secret, secret_hash, expires_ms), "user": access.rights.tally.user}
        command = account_commands.add_token(
            secret_hash, caller.user, expires_ms=expires_ms, note=note, password_version=caller.password_version
        )
        await self.change(access, command, f"logged in with the token {document['id']}", NODE)
        return document

    def _require_accounts(self) -> None:
        """Refuse a request about tokens on a node that has yet to receive or apply its accounts.

        Such a node would deny that a user or token exists, and confirm a logout that revokes nothing.
        """
        local = self._local
        if local.are_loading or not (local.accounts.has_users or local.are_absent):
            raise NoLeader()

    async def end_session(self, access: Access) -> Document:
        """Revoke the token of the request, if it has one."""
        self._require_accounts()
        if token := access.rights.caller.token:
            await self.change(access, account_commands.revoke_token(token), f"logged out with the token {token}")
        return {}

    async def add_token(
        self, access: Access, *, user: str, roles: Sequence[str] | None, ttl_ms: int, note: str
    ) -> Document:
        """Create a token, unless the client uses such a token itself: the new one would outlive it.

        :param user: empty for the client's.
        :param ttl_ms: 0 for no expiry.
        """
        self._require_accounts()
        owner = self._owner(access, user)
        if owner is None:
            raise BadRequest("user: missing; the control socket has no user of its own")
        in_use = self._local.accounts.token(access.rights.caller.token)
        if in_use is not None and not in_use.is_login:
            raise access.rights.refused(Forbidden(_TOKEN_FROM_TOKEN), f"create a token for {owner.name}")
        secret, secret_hash = new_token(self._random_bytes)
        expires_ms = ttl_ms and round(self._local.wall_seconds() * 1000) + ttl_ms
        command = account_commands.add_token(secret_hash, owner.number, roles=roles, expires_ms=expires_ms, note=note)
        await self.change(access, command, f"created the token {token_id(secret_hash)} for {owner.name}")
        return _token_document(secret, secret_hash, expires_ms)

    async def tokens(self, access: Access, user: str) -> Document:
        """List the tokens that have not expired, without their secrets.

        :param user: empty for the client's; for an administrator, for all users.
        """
        self._require_accounts()
        accounts = self._local.accounts
        owner = self._owner(access, user) if user or access.rights.refusal(ADMIN) else None
        is_own = owner is not None and access.rights.user is not None and owner.number == access.rights.user.number
        listed, now_ms = [], round(self._local.wall_seconds() * 1000)
        for number, token in enumerate(accounts.tokens(None if owner is None else owner.number)):
            if number and not number % _LISTED_IN_STEP:
                await self._pause(access, needs_admin=not is_own)
            if not token.has_expired(now_ms):
                listed.append(_listed_token(token, accounts.name_of(token.user)))
        return {"tokens": listed}

    async def revoke_token(self, access: Access, token: str) -> Document:
        """Revoke the token with an id."""
        self._require_accounts()
        if self._local.accounts.token(token) is None:  # before it is recorded: the client may have sent the secret
            access.require(ADMIN)
            raise NotFound("there is no token with this id")
        await self.change(access, account_commands.revoke_token(token), f"revoked the token {token}")
        return {}

    def _owner(self, access: Access, name: str) -> User | None:
        """Return the user whose tokens a client asks about; ``None`` if the control socket names none."""
        own = access.rights.user
        if own is None or own.number == ANONYMOUS_USER or name not in ("", own.name):
            access.require(ADMIN)
        return self._user(name) if name else own

    # -- questions ---------------------------------------------------------------------------------------------------

    def own_rights(self, access: Access) -> Document:
        """Return who the client is and what it may do."""
        permissions, tally = access.rights.permissions(), access.rights.tally
        if permissions is None:
            raise Unauthenticated()
        return {
            "user": tally.user,
            "roles": [role.name for role in permissions.roles],
            "grants": [
                grant for role in permissions.roles for grant in account_documents.role_document(role)["grants"]
            ],
            "cluster": sorted(permissions.cluster),
            "how": tally.how,
            "expires": time_text(permissions.expires_ms / 1000),
            "open": self._local.accounts.is_open,
        }

    def explain(self, access: Access, *, user: str, right: str, namespace: str, key: bytes) -> Document:
        """Return whether a user has a right, and why."""
        permissions = self.accounts_for(access).permissions(self._user(user).number)
        if right not in (*RANGE_RIGHTS, *CLUSTER_RIGHTS):
            raise BadRequest(f"right: {right[:80]!r} is not one of {', '.join((*RANGE_RIGHTS, *CLUSTER_RIGHTS))}")
        if right in RANGE_RIGHTS and not key:
            raise BadRequest(f"key: missing; the right {right} applies to keys")
        if permissions is None:
            return {"allowed": False, "because": "the user is disabled"}
        is_allowed = (
            permissions.allows_key(right, namespace, key) if right in RANGE_RIGHTS else right in permissions.cluster
        )
        because = permissions.because(right, namespace, key, key + b"\0")
        return {"allowed": is_allowed, "because": because}

    def stored_bytes(self, access: Access) -> int:
        """Return the size of the keys and values of the client's namespace; with ``monitor`` in ``default``, of all."""
        store, own = self._local.key_value.state(), access.rights.existing_namespace()
        if own.number and not access.may_monitor and not access.rights.has_any_key:
            return 0
        namespaces = store.accounts.namespaces() if access.may_monitor and not own.number else [own]
        return sum(store.usage(namespace)[1] for namespace in namespaces)

    def callers(self, access: Access, user: str) -> Document:
        """List the recent callers of this node."""
        access.require(ADMIN)
        return {"callers": self._local.journal.callers(user)}

    async def audit(self, access: Access, *, limit: int, position: str, **query: Any) -> Document:
        """Return a page of the audit trail, for the fields of an :class:`AuditQuery`."""
        access.require(ADMIN)
        while self._local.key_value.state().load_history():
            await self._pause(access)
        page = audit_page(self._local.key_value.state(), AuditQuery(**query), limit=limit, position=position)
        entries = [entry.document() for entry in page.entries]
        return {"entries": entries, "continue": page.next, "since_revision": page.since_revision}

    # -- for all -----------------------------------------------------------------------------------------------------

    def accounts_for(self, access: Access) -> Accounts:
        """Return all accounts, if the client is an administrator."""
        access.require(ADMIN)
        return self._local.accounts

    async def _pause(self, access: Access, *, needs_admin: bool = True) -> None:
        """Let the reactor serve other clients between two steps of a read. An administrator is checked again."""
        passed: Deferred[RaftKVError | None] = Deferred()
        self._turns.later(lambda: access.barrier("stale", passed.callback))
        if (error := await passed) is not None:
            raise error
        if needs_admin:
            access.require(ADMIN)

    async def change(self, access: Access, command: Command, what: str, caller: Caller | None = None) -> None:
        """Apply a command, and log it with its author.

        :param caller: in place of the client.
        """
        access.require("login")
        rights, author = access.rights, access.rights.tally
        (result,) = await self._write((command,), caller or rights.caller)
        if (error := error_of_result(command, result)) is not None:
            raise rights.refused(error, what) if result[0] in REFUSALS else error
        self._log.info("{user} at {peer} {what}", user=author.user, peer=author.address, what=what)
        if self._local.journal.records_writes:
            rights.record(what)

    async def _write(self, commands: Sequence[Command], caller: Caller) -> Sequence[Result]:
        written: Deferred[Sequence[Result] | RaftKVError] = Deferred()
        self._local.key_value.write(commands, written.callback, caller=caller)
        outcome = await written
        if isinstance(outcome, RaftKVError):
            raise outcome
        return outcome


def _missing(kind: AccountKind, name: str) -> NotFound:
    return NotFound(f"there is no {kind} {name[:80]!r}")


def _exists(kind: AccountKind, name: str) -> Conflict:
    return Conflict(f"the {kind} {name!r} exists; change it with 'raftkv {kind} set'")


def _token_document(secret: str, secret_hash: bytes, expires_ms: int) -> Document:
    return {"token": secret, "id": token_id(secret_hash), "expires": time_text(expires_ms / 1000)}


def _listed_token(token: Token, user: str) -> Document:
    return {
        "id": token.id,
        "user": user,
        "roles": token.roles,
        "created": time_text((token.etcd_login_ms or token.created_ms) / 1000),
        "expires": time_text(token.expires_ms / 1000),
        "note": "etcd; lasts while it is used" if token.etcd_login_ms else token.note,
        "login": token.is_login,
    }
