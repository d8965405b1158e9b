"""How a command connects besides the address: certificates, its token, its namespace; and the file of logins.

A token is never an argument, since other users of the machine can read those.
"""

import os
import re
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from raftkv.cli.argument_parsing import SECRET_FILE, InputFile, check_text
from raftkv.cli.failures import Failure
from raftkv.cli.printing import json_line, replacing_file
from raftkv.common.file_kinds import read_secret
from raftkv.common.key_text import encode_key

if TYPE_CHECKING:
    from raftkv.common.tls import ClientTls

TOKEN_VARIABLE = "RAFTKV_TOKEN"

_PUBLIC_FILE = InputFile(exists=True, dir_okay=False)
_UNRESERVED = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_~"
_LINK = "/usr/local/bin/raftkv"  # pip may install a script there
_DESCRIPTORS = ("/dev/stdin", "/dev/fd/", "/proc/")


class ConnectionSettings(NamedTuple):
    """The keywords of a client, with the same names; ``None`` if not given.

    :ivar token_file: from which ``token`` was read, if it can be read again.
    :ivar login_names: for which ``raftkv login`` has stored ``token``.
    """

    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    token: str | None = None
    namespace: str | None = None
    token_file: str | None = None
    login_names: Sequence[str] = ()

    def __repr__(self) -> str:
        return "ConnectionSettings(***)"

    @property
    def has_tls(self) -> bool:
        """Whether a file for TLS is given."""
        return bool(self.ca or self.cert)

    @property
    def scheme(self) -> str:
        """The scheme of this machine's nodes."""
        return "https" if self.has_tls else "http"

    @property
    def headers(self) -> dict[str, str]:
        """The headers of each request."""
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    @property
    def path_prefix(self) -> str:
        """The beginning of the paths of keys."""
        return f"/ns/{path_segment(self.namespace)}" if self.namespace else ""

    def tls(self) -> ClientTls:
        """Return the TLS for connections to nodes."""
        from raftkv.common.tls import ClientTls

        try:
            return ClientTls(ca=self.ca, cert=self.cert, key=self.key)
        except ValueError as error:
            raise click.UsageError(f"--{error}") from None

    def keywords(self, urls: Sequence[str]) -> dict[str, Any]:
        """Return the keywords of a client for these addresses. It reads the files again when they are renewed."""
        from raftkv.client.routing.client_credentials import token_in_file

        token: str | Callable[[], str | None] | None = self.token
        if self.token_file:
            token = partial(token_in_file, self.token_file)
        elif self.token and self.login_names:
            token = self._latest_login
        files = self.tls().files if any(url.startswith("https:") for url in urls) else {}
        return {**files, "token": token, "namespace": self.namespace}

    def with_token(self, token: str | None, *, login_names: Sequence[str] = ()) -> ConnectionSettings:
        """Return the settings with another token."""
        return self._replace(token=token, token_file=None, login_names=login_names)

    def variables(self) -> dict[str, str]:
        """Return the environment variables with the same effect."""
        paths = {"ca": self.ca, "cert": self.cert, "key": self.key}
        values = {name: path and os.path.abspath(path) for name, path in paths.items()}
        # The file would have priority over a token that the child sets, and the child may not be allowed to read it.
        values |= {"token": self.token, "token_file": None, "namespace": self.namespace}
        return {f"RAFTKV_{name.upper()}": value or "" for name, value in values.items()}

    def _latest_login(self) -> str | None:
        return stored_token(self.login_names) or self.token  # after a logout, a node reports that it has ended


def path_segment(text: str) -> str:
    """Return a key or name for a URL. Dots are encoded too, or a proxy may take ``..`` for a relative path."""
    return "".join(chr(byte) if byte in _UNRESERVED else f"%{byte:02X}" for byte in encode_key(text))


def connection_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that :func:`take_settings` reads."""
    namespace = click.option(
        "--namespace",
        envvar="RAFTKV_NAMESPACE",
        show_envvar=True,
        callback=check_text,
        metavar="NAME",
        help="Namespace of keys, leases and locks.",
    )
    for option, name, text in (
        ("token-file", "token_file", f"A token, instead of {TOKEN_VARIABLE} or that of 'raftkv login'."),
        ("key", "key_file", "Private key of --cert."),
        ("cert", "cert_file", "Certificate to log in with."),
        ("ca", "ca_file", "Use TLS, and trust this CA."),
    ):
        variable = f"RAFTKV_{option.upper().replace('-', '_')}"
        file = SECRET_FILE if option in ("token-file", "key") else _PUBLIC_FILE
        command = click.option(f"--{option}", name, type=file, envvar=variable, show_envvar=True, help=text)(command)
    return namespace(command)


def take_settings(options: dict[str, Any]) -> ConnectionSettings:
    """Remove the values of :func:`connection_options` from those of a command, and return them."""
    ca, cert, key, token_file = (options.pop(f"{name}_file", None) for name in ("ca", "cert", "key", "token"))
    namespace = options.pop("namespace", None)
    if namespace == "":  # an unset variable in a script must not select other keys
        raise click.UsageError("--namespace is empty; expected a name, such as default.")
    if key and not cert:
        raise click.UsageError("--key is the private key of --cert, which is missing.")
    token = os.environ.get(TOKEN_VARIABLE, "").strip() or None
    if token_file is not None:
        try:
            token = read_secret(token_file)
        except OSError as error:
            raise click.UsageError(f"--token-file: {error.strerror}") from None
    if token is not None and not re.fullmatch(r"[!-~]+", token):
        raise click.UsageError(f"{token_file or TOKEN_VARIABLE}: expected only a token, which begins with rkv_")
    # A pipe can be read only once, and a child process has other descriptors.
    is_lasting = token_file and os.path.isfile(token_file) and not token_file.startswith(_DESCRIPTORS)
    return ConnectionSettings(ca, cert, key, token, namespace, os.path.abspath(token_file) if is_lasting else None)


def linked_control_socket(settings: ConnectionSettings) -> list[str]:
    """Return the default address of the link that ``raftkv deploy`` creates on a machine; none for other commands.

    A user with credentials must not get the socket's rights in place of their own, so there is none then either.
    """
    is_linked = sys.argv[0] == _LINK and os.path.islink(_LINK) and os.readlink(_LINK) == "/opt/raftkv/bin/raftkv"
    if is_linked and not (settings.token or settings.has_tls or _read_logins()):
        return ["unix:/var/lib/raftkv/control.sock"]
    return []


def stored_token(urls: Sequence[str]) -> str | None:
    """Return the token of ``raftkv login`` if it is for all of these nodes, so that no other cluster receives it."""
    logins = _read_logins()
    tokens = {logins.get(_login_name(url)) for url in urls}
    return tokens.pop() if len(tokens) == 1 else None


def store_token(urls: Sequence[str], token: str | None) -> None:
    """Store the token for some nodes. ``None`` removes their token, also for other nodes that have it."""
    logins = _read_logins()
    if token is None:
        removed = {logins.get(_login_name(url)) for url in urls}
        logins = {url: each for url, each in logins.items() if each not in removed}
    else:
        logins |= dict.fromkeys(map(_login_name, urls), token)
    os.makedirs(os.path.dirname(_logins_path()), mode=0o700, exist_ok=True)
    with replacing_file(_logins_path()) as file:
        file.write(json_line(logins))


def _login_name(url: str) -> str:
    """Return the same name for the two usual spellings of a node on this machine."""
    return url.replace("://localhost:", "://127.0.0.1:", 1)


def _logins_path() -> str:
    return os.path.join(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "raftkv", "logins.json")


def _read_logins() -> dict[str, str]:
    """Return the stored tokens by URL."""
    path = _logins_path()
    if not os.access(path, os.R_OK):
        return {}
    import json

    try:
        with open(path, "rb") as file:
            return {_login_name(url): token.strip() for url, token in json.load(file).items()}
    except ValueError, AttributeError:
        raise Failure(f"{path} is damaged; delete it, and log in again", "failed") from None
