"""etcd's Auth service: logins, and raftkv's users and roles in etcd's terms. ``account_service`` changes them."""

from typing import Final

from raftkv.access.caller_access import Access
from raftkv.errors import BadRequest, Conflict, Unauthenticated
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, result_of
from raftkv.etcd.etcd_errors import PERMISSION_DENIED, server_error
from raftkv.etcd.etcd_permissions import permission_of
from raftkv.kvstore.accounts import OPEN_ANONYMOUS, Accounts, User
from raftkv.kvstore.rights import ADMIN, ADMIN_ROLE, ALL_ROLE, BUILT_IN_ROLES, AccessRole

ROOT: Final = "root"  #: etcd's role with all rights, and its first user
_SETUP_ADVICE: Final = (
    "permission denied: while the cluster is open, managing accounts needs auth.etcdOpenAccounts, "
    "or a client certificate until there is an administrator; or use the raftkv command"
)


async def authenticate(call: EtcdCall, request: Request) -> Response:
    """Return the token of a login. In an open cluster, the error lets clients continue without one."""
    await call.barrier()
    authorizer = call.member.authorizer
    if authorizer.is_open:
        raise Conflict("authentication is not enabled")
    try:
        login = await result_of(
            authorizer.login(
                call.context.peer, request.name, request.password, is_etcd=True, has_left=call.is_cancelled
            )
        )
    except Unauthenticated:
        raise BadRequest("authentication failed, invalid user ID or password") from None
    return {"header": call.header(max(call.store.revision(), 1)), "token": login["token"]}


async def auth_status(call: EtcdCall, request: Request) -> Response:
    await call.barrier()
    return {"header": call.header(), "enabled": not call.member.authorizer.is_open}


async def list_users(call: EtcdCall, request: Request) -> Response:
    accounts, _ = await administer(call)
    return {"header": call.header(), "users": sorted(user.name for user in _listed_users(accounts))}


async def get_user(call: EtcdCall, request: Request) -> Response:
    """Return the roles of a user. Each user may ask for its own."""
    await call.read()
    user = call.store.rights.user if call.store.rights.permissions() else None
    if user is not None and user.name == request.name and call.store.rights.refusal(ADMIN):
        return {"header": call.header(), "roles": sorted(user.roles)}
    accounts, _ = await administer(call)
    roles = find_user(accounts, request.name).roles
    return {"header": call.header(), "roles": sorted(_etcd_name(accounts, role) for role in roles)}


async def list_roles(call: EtcdCall, request: Request) -> Response:
    """Return the roles, but a built-in one only while a user has it: programs expect that they can remove each."""
    accounts, _ = await administer(call)
    unused = BUILT_IN_ROLES.keys() - {role for user in _listed_users(accounts) for role in user.roles}
    names = (_etcd_name(accounts, role.name) for role in accounts.roles() if role.name not in unused)
    return {"header": call.header(), "roles": sorted(names)}


def _listed_users(accounts: Accounts) -> list[User]:
    """Return the users, without ``anonymous`` if its roles only say whether authentication is enabled."""
    return [user for user in accounts.users() if user.name != OPEN_ANONYMOUS.name or {*user.roles} - {ALL_ROLE.name}]


def _etcd_name(accounts: Accounts, role: str) -> str:
    return ROOT if role == ADMIN_ROLE.name and not accounts.role(ROOT) else role


async def get_role(call: EtcdCall, request: Request) -> Response:
    """Return the permissions of a role in the caller's namespace. Each user may ask for the roles that it has."""
    await call.read()
    own = call.store.rights.permissions()
    role = next((each for each in (own.roles if own else ()) if each.name == request.role), None)
    if role is None:
        accounts, _ = await administer(call)
        role = find_role(accounts, request.role)
    permissions = (permission_of(grant, call.store.rights.namespace_name) for grant in sorted(role.grants))
    return {"header": call.header(), "perm": [*filter(None, permissions)]}


async def administer(call: EtcdCall, *, is_closing: bool = False) -> tuple[Accounts, Access]:
    """Return the present accounts and the access with which the caller may change them, or raise the refusal."""
    await call.barrier()
    authorizer = call.member.authorizer
    access = authorizer.etcd_administrator(call.store, call.context.peer, is_closing=is_closing)
    if authorizer.is_open and access.refusal(ADMIN):
        raise server_error(PERMISSION_DENIED, _SETUP_ADVICE)
    return authorizer.management.accounts_for(access), access


def find_user(accounts: Accounts, name: str) -> User:
    """Return a user, or raise etcd's error."""
    user = accounts.user(name)
    if user is None:
        raise Conflict("user name not found")
    return user


def find_role(accounts: Accounts, name: str) -> AccessRole:
    """Return a role, or raise etcd's error. ``root`` is ``admin``, unless raftkv's own API has created such a role."""
    role = accounts.role(name) or (ADMIN_ROLE if name == ROOT else None)
    if role is None:
        raise Conflict("role name not found")
    return role
