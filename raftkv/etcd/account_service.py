"""Changes users and roles through etcd's Auth service, and closes and opens the cluster.

etcd's calls add or remove one role or permission, and raftkv's commands replace the list. So each command has the
condition that the list is still the one that was read, and the call begins again if it is not.

``anonymous``, ``admin`` and ``all`` are ordinary names in etcd. A script that uses them would give away more rights
here than it means to, so it is refused. The built-in role ``admin`` is granted as ``root``.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from twisted.internet.defer import Deferred

from raftkv.errors import BadRequest, Conflict, Overloaded
from raftkv.etcd.auth_service import ROOT, administer, find_role, find_user
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, result_of
from raftkv.etcd.etcd_permissions import grant_of, grant_range
from raftkv.interfaces import Command
from raftkv.kvstore.account_commands import (
    CHANGED_MEANWHILE,
    if_unchanged,
    remove_role,
    remove_user,
    set_role,
    set_user,
)
from raftkv.kvstore.accounts import OPEN_ANONYMOUS, Accounts, User
from raftkv.kvstore.rights import ADMIN_ROLE, BUILT_IN_ROLES, READ, WRITE, AccessRole, Grant

_ATTEMPTS: Final = 100  # in each, one of the simultaneous calls succeeds

#: Returns the command for the present accounts; ``None`` if nothing is left to do.
_Plan = Callable[[Accounts], Command | None]


# -- users -------------------------------------------------------------------------------------------------------------


async def add_user(call: EtcdCall, request: Request) -> Response:
    """Create a user. One without a password logs in by the common name of its certificate, as in etcd."""
    fields: dict[str, Any] = {"certificates": [f"cn:{request.name}"]}
    if not request.options.no_password:
        fields = {"password_hash": await _password_hash(call, request)}

    def plan(accounts: Accounts) -> Command:
        if not request.name:
            raise BadRequest("user name is empty")
        if accounts.user(request.name) is not None:
            _changeable_user(accounts, request.name)  # scripts ignore the next error
            raise Conflict("user name already exists")
        return if_unchanged(set_user(request.name, **fields), None)

    return await _change(call, plan, f"added the user {request.name}")


async def delete_user(call: EtcdCall, request: Request) -> Response:
    def plan(accounts: Accounts) -> Command:
        return remove_user(_changeable_user(accounts, request.name).name)

    return await _change(call, plan, f"removed the user {request.name}")


async def change_password(call: EtcdCall, request: Request) -> Response:
    password_hash = await _password_hash(call, request)

    def plan(accounts: Accounts) -> Command:
        user = _changeable_user(accounts, request.name)
        return if_unchanged(set_user(user.name, password_hash=password_hash), user)

    return await _change(call, plan, f"changed the password of {request.name}")


async def _password_hash(call: EtcdCall, request: Request) -> str:
    await administer(call)  # before the work of hashing
    if request.hashedPassword:
        raise BadRequest("hashedPassword: expected the password itself, since raftkv does not use bcrypt")
    return await result_of(call.member.authorizer.hash_password(call.context.peer, request.password))


async def grant_role(call: EtcdCall, request: Request) -> Response:
    def plan(accounts: Accounts) -> Command | None:
        user, role = _changeable_user(accounts, request.user), _changeable_role(accounts, request.role).name
        return None if role in user.roles else if_unchanged(set_user(user.name, roles=(*user.roles, role)), user)

    return await _change(call, plan, f"gave the role {request.role} to {request.user}")


async def revoke_role(call: EtcdCall, request: Request) -> Response:
    def plan(accounts: Accounts) -> Command:
        user = _changeable_user(accounts, request.name)
        role = ADMIN_ROLE.name if request.role == ROOT and not accounts.role(ROOT) else request.role
        if role not in user.roles:
            raise Conflict("role is not granted to the user")
        return _without_role(user, role)

    return await _change(call, plan, f"took the role {request.role} from {request.name}")


def _changeable_user(accounts: Accounts, name: str) -> User:
    if name == OPEN_ANONYMOUS.name:
        raise BadRequest(f'the user {name} is built in and stands for all clients; use another name, or "raftkv user"')
    return find_user(accounts, name)


def _without_role(user: User, role: str) -> Command:
    return if_unchanged(set_user(user.name, roles=[each for each in user.roles if each != role]), user)


# -- roles -------------------------------------------------------------------------------------------------------------


async def add_role(call: EtcdCall, request: Request) -> Response:
    """Create a role. Scripts for etcd create ``root``, which is built in here."""

    def plan(accounts: Accounts) -> Command | None:
        if not request.name:
            raise BadRequest("role name is empty")
        if accounts.role(request.name) is not None:
            _changeable_role(accounts, request.name)  # scripts ignore the next error
            raise Conflict("role name already exists")
        return None if request.name == ROOT else if_unchanged(set_role(request.name), None)

    return await _change(call, plan, f"added the role {request.name}")


async def delete_role(call: EtcdCall, request: Request) -> Response:
    """Take a role from its users, as etcd does, and remove it."""
    accounts, _ = await administer(call)
    role = _changeable_role(accounts, request.role).name
    removal = remove_role(role)  # refuses a built-in role before any user loses it
    for name in [user.name for user in accounts.users() if role in user.roles]:

        def plan(accounts: Accounts, name: str = name) -> Command | None:
            user = accounts.user(name)
            return _without_role(user, role) if user is not None and role in user.roles else None

        await _change(call, plan, f"took the role {role} from {name}")
    return await _change(call, lambda accounts: removal, f"removed the role {role}")


async def grant_permission(call: EtcdCall, request: Request) -> Response:
    """Add a permission in the caller's namespace, in place of one for the same range."""

    def plan(accounts: Accounts) -> Command | None:
        role, grant = _changeable_role(accounts, request.name), grant_of(request.perm, call.store.rights.namespace_name)
        if not request.HasField("perm"):
            raise BadRequest("permission not given")
        if grant is None:
            raise BadRequest("perm: expected a known permType, and a range_end after the key")
        if role is ADMIN_ROLE:  # as in etcd, root has all rights whatever its permissions are
            return None
        return _with_grants(role, [*_other_grants(role, grant.namespace, grant.start, grant.end), grant])

    return await _change(call, plan, f"added a permission to the role {request.name}")


async def revoke_permission(call: EtcdCall, request: Request) -> Response:
    def plan(accounts: Accounts) -> Command:
        role = _changeable_role(accounts, request.role)
        grants = _other_grants(role, call.store.rights.namespace_name, *grant_range(request.key, request.range_end))
        if tuple(grants) == role.grants:
            raise Conflict("permission is not granted to the role")
        return _with_grants(role, grants)

    return await _change(call, plan, f"took a permission from the role {request.role}")


def _changeable_role(accounts: Accounts, name: str) -> AccessRole:
    if name in BUILT_IN_ROLES:
        raise BadRequest(f"the role {name} is built in; use another name, or {ROOT} for all rights")
    return find_role(accounts, name)


def _other_grants(role: AccessRole, namespace: str, start: bytes, end: bytes) -> list[Grant]:
    """Return the grants of a role without etcd's permission for a range. Rights that etcd does not know are kept."""
    grants = (
        grant._replace(rights=tuple(right for right in grant.rights if right not in (READ, WRITE)))
        if (grant.namespace, grant.start or b"\0", grant.end) == (namespace, start or b"\0", end)
        else grant
        for grant in role.grants
    )
    return [grant for grant in grants if grant.rights]


def _with_grants(role: AccessRole, grants: list[Grant]) -> Command:
    return if_unchanged(set_role(role.name, grants, role.cluster), role)


# -- closed and open ---------------------------------------------------------------------------------------------------


async def enable(call: EtcdCall, request: Request) -> Response:
    """Close the cluster. After the second of the errors, ``etcdctl`` grants the role ``root`` and tries again."""
    accounts, access = await administer(call, is_closing=True)
    if not accounts.administrators():
        raise Conflict("root user does not have root role" if accounts.user(ROOT) else "root user does not exist")
    if accounts.is_open:
        await _run(call.member.authorizer.management.close(access, plaintext=False))
    return {"header": call.header()}


async def disable(call: EtcdCall, request: Request) -> Response:
    _, access = await administer(call)
    await _run(call.member.authorizer.management.open(access))
    return {"header": call.header()}


# -- for all -----------------------------------------------------------------------------------------------------------


async def _change(call: EtcdCall, plan: _Plan, what: str) -> Response:
    for _ in range(_ATTEMPTS):
        accounts, access = await administer(call)
        command = plan(accounts)
        try:
            if command is not None:
                await _run(call.member.authorizer.management.change(access, command, what))
            return {"header": call.header()}
        except Conflict as conflict:
            if str(conflict) != CHANGED_MEANWHILE:
                raise
    raise Overloaded(CHANGED_MEANWHILE)


async def _run(request: Coroutine[Any, Any, object]) -> None:
    await result_of(Deferred.fromCoroutine(request))
