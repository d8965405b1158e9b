"""Checks a client's keywords for closed clusters: certificates, credentials and the namespace.

The engine and the native client's connector log in with them.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeAlias

from raftkv.errors import Unauthenticated

FilePath: TypeAlias = str | os.PathLike[str]
SecretSource: TypeAlias = str | Callable[[], str]  #: a password or token, or a function that returns the current one

_NAMESPACE: Final = re.compile(r"[a-z0-9._-]{1,64}")
_TOKEN: Final = re.compile(r"[!-~]+")


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientCredentials:
    """The keywords of the same names.

    :raises ValueError: they are invalid, or do not fit together.
    """

    user: str | None = None
    password: SecretSource | None = field(default=None, repr=False)
    token: SecretSource | None = field(default=None, repr=False)
    namespace: str | None = None

    def __post_init__(self) -> None:
        if (self.user is None) != (self.password is None):
            raise ValueError("user: give both user and password, or neither")
        if self.user is not None and self.token is not None:
            raise ValueError("token: give either a token, or user and password")
        if self.user is not None and not (isinstance(self.user, str) and self.user):
            raise ValueError(f"user: found {self.user!r}, expected a name")
        name = self.namespace
        if name is not None and not (isinstance(name, str) and _NAMESPACE.fullmatch(name)):
            raise ValueError(f"namespace: found {name!r}, expected 1 to 64 characters of a-z 0-9 . _ -")
        if self.has_secret and not callable(self._source):
            self._checked(self._source)

    @property
    def has_secret(self) -> bool:
        """Whether there is a password or a token."""
        return self._source is not None

    @property
    def is_function(self) -> bool:
        """Whether :meth:`secret` calls a function of the user."""
        return callable(self._source)

    @property
    def is_renewable(self) -> bool:
        """Whether the client can get another token after one was refused."""
        return self.user is not None or self.is_function

    def secret(self) -> str:
        """Return the current password or token.

        :raises Unauthenticated: the user's function failed. Keepalives and caches retry after errors of this kind.
        """
        source = self._source
        try:
            return self._checked(source() if callable(source) else source)
        except Exception as error:
            raise Unauthenticated(f"{self._keyword}: the function failed with {type(error).__name__}") from error

    @property
    def _source(self) -> SecretSource | None:
        return self.token if self.user is None else self.password

    @property
    def _keyword(self) -> str:
        return "token" if self.user is None else "password"

    def _checked(self, secret: object) -> str:
        if not isinstance(secret, str):
            raise ValueError(f"{self._keyword}: expected a string, got {type(secret).__name__}")
        if self.user is not None:
            if any("\ud800" <= character <= "\udfff" for character in secret):
                raise ValueError("password: contains a lone surrogate, which cannot be encoded as UTF-8")
            return secret
        token = secret.removeprefix("\ufeff").strip()  # it may be the content of a file
        if not _TOKEN.fullmatch(token):
            raise ValueError("token: expected one word of ASCII characters, such as rkv_...")
        return token


NO_CREDENTIALS: Final = ClientCredentials()


class _ContextOfFiles(ssl.SSLContext):
    """A context that is pickled as the names of its files."""

    files: dict[str, str]

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(tls_context, None, **self.files), ()


def tls_context(
    tls: ssl.SSLContext | None = None,
    *,
    ca: FilePath | None = None,
    cert: FilePath | None = None,
    key: FilePath | None = None,
) -> ssl.SSLContext | None:
    """Return the context for a client's keywords; ``None`` without any.

    :raises ValueError: a file cannot be used, or the keywords do not fit together.
    """
    given = {"ca": ca, "cert": cert, "key": key}
    files = {name: os.path.abspath(os.path.expanduser(path)) for name, path in given.items() if path is not None}
    if not files:
        return tls
    if tls is not None:
        raise ValueError("tls: give either a context, or the files ca, cert and key")
    if key is not None and cert is None:
        raise ValueError("key: give cert too")
    for name, path in files.items():
        if not os.access(path, os.R_OK):
            raise ValueError(f"{name}: {path} does not exist, or cannot be read")
    context = _ContextOfFiles(ssl.PROTOCOL_TLS_CLIENT)  # verifies certificates and host names
    context.files = files
    try:
        if ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(files["ca"])
    except OSError as error:
        raise ValueError(f"ca: expected certificates in PEM format in {ca}: {error}") from None
    if cert is not None:
        try:
            context.load_cert_chain(files["cert"], files.get("key"), password="")  # OpenSSL would prompt for it
        except OSError as error:
            expected = f"expected a certificate in {cert} and its unencrypted key in {key or cert}, in PEM format"
            raise ValueError(f"cert: {expected}: {error}") from None
    return context
