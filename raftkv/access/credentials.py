"""Finds the user whom a token, password, certificate or connection identifies. Pure functions of the accounts."""

from base64 import urlsafe_b64encode
from collections.abc import Callable
from hashlib import sha256
from typing import Final, Literal, NamedTuple

from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import ANONYMOUS_USER, CONTROL_USER
from raftkv.transport.connection_facts import USER_URI, ConnectionFacts

How = Literal["anonymous", "token", "cookie", "password", "certificate", "control"]

_USER_NAME: Final = f"uri:{USER_URI}"


class Credentials(NamedTuple):
    """What a request presents: a token, a user with a password, or nothing. It has not been checked.

    :ivar is_cookie: whether the token came in a cookie.
    """

    token: bytes = b""
    user: str = ""
    password: str = ""
    is_cookie: bool = False

    def __repr__(self) -> str:
        return "Credentials(***)"


NO_CREDENTIALS: Final = Credentials()
MALFORMED_CREDENTIALS: Final = Credentials(token=b"?")  #: refused like an unknown token


class Proof(NamedTuple):
    """Credentials without their secret, which are checked again after each change of the accounts.

    :ivar password_hash: the hash that the password of ``user`` was found to match; empty if none.
    :ivar setup: a ``SETUP_`` value of :mod:`raftkv.kvstore.callers`; 0 for none.
    """

    how: How
    token_hash: bytes = b""
    user: str = ""
    password_hash: str = ""
    setup: int = 0

    def __repr__(self) -> str:
        return f"Proof({self.how})"


class Principal(NamedTuple):
    """An identified client, with the fields of :class:`raftkv.kvstore.callers.Caller`."""

    user: int
    token: str = ""
    password_version: int = -1


def proof_of(peer: ConnectionFacts, credentials: Credentials, password_hash: str = "") -> Proof:
    """Choose among the credentials of a request and those of its connection.

    The control socket ignores the former: an expired token in the environment must not lock out an operator.
    """
    if peer.is_control:
        return Proof("control")
    if credentials.token:
        return Proof("cookie" if credentials.is_cookie else "token", token_hash=sha256(credentials.token).digest())
    if credentials.user or credentials.password:
        return Proof("password", user=credentials.user, password_hash=password_hash)
    return Proof("certificate" if peer.user_names else "anonymous")


def principal_of(accounts: Accounts, peer: ConnectionFacts, proof: Proof) -> Principal | None:
    """Return who a client is; ``None`` if its credentials are wrong. The user may be disabled, the token expired."""
    if proof.how == "control":
        return Principal(CONTROL_USER)
    if proof.how == "anonymous" or not accounts.has_users:
        return Principal(ANONYMOUS_USER)
    if proof.how == "certificate":
        named = (
            accounts.user(name[len(_USER_NAME) :])
            if name.startswith(_USER_NAME)
            else accounts.user_by_certificate(name)
            for name in peer.user_names
        )
        numbers = {user.number for user in named if user is not None}
        if len(numbers) == 1:  # the order of the names must not decide
            return Principal(numbers.pop())
        # Nearly every certificate has a common name, so that alone is no claim to be a user. In an open cluster, the
        # client has worked before there were users, and would work without its certificate.
        is_claim = bool(numbers) or not all(name.startswith("cn:") for name in peer.user_names)
        return None if is_claim and not accounts.is_open else Principal(ANONYMOUS_USER)
    if proof.how == "password":
        user = accounts.user(proof.user)
        if user is None or not proof.password_hash or user.password_hash != proof.password_hash:
            return None
        return Principal(user.number, password_version=user.password_version)
    token = accounts.token_by_hash(proof.token_hash)
    return None if token is None else Principal(token.user, token.id)


def new_token(random_bytes: Callable[[int], bytes]) -> tuple[str, bytes]:
    """Return the secret of a new token, and its hash."""
    secret = b"rkv_" + urlsafe_b64encode(random_bytes(32)).rstrip(b"=")
    return secret.decode("ascii"), sha256(secret).digest()
