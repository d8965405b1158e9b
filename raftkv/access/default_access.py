"""Whom a node refuses whatever the accounts allow. Pure functions of the settings, the accounts and the connection.

- Another machine needs TLS, unless ``tls.mode`` waives that.
- In an open cluster, another machine needs a login or a verified certificate, unless ``auth.anonymous`` waives that.
- With ``auth.initial``, an open cluster serves only users and the control socket.

The Raft and RPC ports apply the first rule when they accept a connection (:mod:`raftkv.transport.tls_endpoints`).
"""

from collections.abc import Callable
from typing import Final

from raftkv.config import NodeConfig
from raftkv.errors import AnonymousRefused, RaftKVError, TlsRequired, Unauthenticated
from raftkv.kvstore.accounts import Accounts
from raftkv.transport.connection_facts import OTHER_MACHINES_NEED_TLS, ConnectionFacts

_NO_LOGIN: Final = (
    "the cluster is open, so this node serves other machines only with a login or a client certificate; "
    "add users and run 'raftkv auth close', or serve all clients with the setting auth.anonymous: true"
)
_OPEN_WITH_USERS: Final = (
    "this node has the setting auth.initial, but the cluster is open; "
    "run 'raftkv auth close' on its control socket, or remove the setting and restart it"
)
_OPEN_WITHOUT_USERS: Final = (
    "this node has the setting auth.initial, but the cluster is open until a leader has applied that file; "
    "set it on all nodes and restart them, or remove it"
)
#: Health checks show these reasons to every client, as each refusal does.
PUBLIC_REASONS: Final = (_NO_LOGIN, _OPEN_WITH_USERS, _OPEN_WITHOUT_USERS)


class LoginRequired(Unauthenticated):
    """The cluster is open, but not to this client. Unlike wrong credentials, it keeps its message in etcd's API."""


class _NoWaiver(LoginRequired, AnonymousRefused):
    """Only this node's lack of ``auth.anonymous`` is the reason."""


def may_be_refused(config: NodeConfig, peer: ConnectionFacts) -> bool:
    """Return whether :func:`default_refusal` can ever apply to a connection; a reload does not change that."""
    return not peer.is_control and (bool(config.auth_initial) or not peer.is_local)


def default_refusal(
    config: NodeConfig, accounts: Accounts, peer: ConnectionFacts, *, is_anonymous: bool
) -> RaftKVError | None:
    """Return why a client is not served; ``None`` if its rights decide. ``peer`` has passed :func:`may_be_refused`.

    :param is_anonymous: whether it counts as ``anonymous``, which it may in spite of credentials.
    """
    if refusal := tls_refusal(config, peer):
        return refusal
    if not (is_anonymous and accounts.is_open):
        return None
    if config.auth_initial:
        return LoginRequired(_unapplied(accounts))
    return None if config.auth_anonymous or peer.has_certificate else _NoWaiver(_NO_LOGIN)


def tls_refusal(config: NodeConfig, peer: ConnectionFacts) -> TlsRequired | None:
    """Return the error for plain text from another machine, unless the operator has chosen that."""
    return None if peer.is_tls or config.waives_tls or peer.is_local else TlsRequired(OTHER_MACHINES_NEED_TLS)


def missing_login(config: NodeConfig, accounts: Accounts, has_other_machines: Callable[[], bool]) -> str:
    """Return why a node is not ready although it has caught up; empty if it is.

    Such a node refuses the clients that its cluster is meant for, so a rolling upgrade must stop at it.

    :param has_other_machines: returns whether a member is on another machine.
    """
    if not accounts.is_open:
        return ""
    if config.auth_initial:
        return _unapplied(accounts)
    return "" if may_be_open(config, has_other_machines) else _NO_LOGIN


def may_be_open(config: NodeConfig, has_other_machines: Callable[[], bool]) -> bool:
    """Return whether a node without ``auth.initial`` can be ready while its cluster is open."""
    is_replaced = config.auth_anonymous or config.tls_requires_client_cert
    return is_replaced or not has_other_machines()


def _unapplied(accounts: Accounts) -> str:
    return _OPEN_WITH_USERS if accounts.has_users else _OPEN_WITHOUT_USERS
