"""Checks a client's keywords for closed clusters: credentials and the namespace.

The runner and the native client's connector log in with them.
"""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raftkv.common.file_kinds import NOT_CONTENT, read_secret
from raftkv.errors import Unauthenticated

type SecretSource = str | Callable[[], str]  #: a password or token, or a function that returns the current one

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
        except Unauthenticated:
            raise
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


def token_in_file(path: str) -> str:
    """Return the content of a token file, for the keyword ``token``.

    :raises Unauthenticated: it cannot be read, or has no token.
    """
    if not os.path.lexists(path):  # it may be the token itself
        raise Unauthenticated(f"the token file cannot be read: it does not exist; expected {NOT_CONTENT}")
    name = f"the token file {path}"
    try:
        token = read_secret(path)
    except OSError as error:
        raise Unauthenticated(f"{name} cannot be read: {error.strerror}") from None
    if not _TOKEN.fullmatch(token):
        raise Unauthenticated(f"{name}: expected only a token, which begins with rkv_")
    return token
