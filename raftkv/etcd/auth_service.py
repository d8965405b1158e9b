"""etcd's Auth service: logins, and raftkv's users and roles in etcd's terms. Only raftkv's own API changes them."""

from __future__ import annotations

from typing import Final

from raftkv.errors import BadRequest, Conflict, Unauthenticated
from raftkv.etcd.etcd_calls import EtcdCall, Request, Response, result_of
from raftkv.etcd.etcd_messages import PermissionType
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.rights import EVERY_NAMESPACE, READ, WRITE

#: By whether a grant allows to read and to write.
_PERMISSION_TYPES: Final = {
    (True, False): PermissionType.READ,
    (False, True): PermissionType.WRITE,
    (True, True): PermissionType.READWRITE,
}


async def authenticate(call: EtcdCall, request: Request) -> Response:
    """Return the token of a login. In an open cluster, the error lets clients continue without one."""
    await call.barrier()
    authorizer = call.member.authorizer
    if authorizer.is_open:
        raise Conflict("authentication is not enabled")
    try:
        login = await result_of(authorizer.login(call.context.peer, request.name, request.password, is_etcd=True))
    except Unauthenticated:
        raise BadRequest("authentication failed, invalid user ID or password") from None
    return {"header": call.header(max(call.store.revision(), 1)), "token": login["token"]}


async def auth_status(call: EtcdCall, request: Request) -> Response:
    await call.barrier()
    return {"header": call.header(), "enabled": not call.member.authorizer.is_open}


async def list_users(call: EtcdCall, request: Request) -> Response:
    return {"header": call.header(), "users": sorted(user.name for user in _accounts(call).users())}


async def get_user(call: EtcdCall, request: Request) -> Response:
    user = _accounts(call).user(request.name)
    if user is None:
        raise Conflict("user name not found")
    return {"header": call.header(), "roles": list(user.roles)}


async def list_roles(call: EtcdCall, request: Request) -> Response:
    return {"header": call.header(), "roles": sorted(role.name for role in _accounts(call).roles())}


async def get_role(call: EtcdCall, request: Request) -> Response:
    """Return the rights of a role to read and write in the default namespace; etcd knows no others."""
    role = _accounts(call).role(request.role)
    if role is None:
        raise Conflict("role name not found")
    permissions = []
    for namespace, start, end, rights in role.grants:
        kind = _PERMISSION_TYPES.get((READ in rights, WRITE in rights))
        if kind is not None and namespace in (DEFAULT_NAMESPACE, EVERY_NAMESPACE):
            range_end = b"" if end == start + b"\0" else end or b"\0"
            permissions.append({"permType": kind, "key": start or b"\0", "range_end": range_end})
    return {"header": call.header(), "perm": permissions}


def _accounts(call: EtcdCall) -> Accounts:
    return call.member.authorizer.management.accounts_for(call.store)
