"""Builds every TLS context, keeps those of clients current, and explains refused certificates.

It needs only the standard library, so that the light client and the command can use it. Which names a node accepts in a
certificate is left to :mod:`raftkv.transport.tls_contexts`.
"""

import os
import re
import ssl
import stat
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from raftkv.common.file_kinds import NOT_CONTENT, is_content

type FilePath = str | os.PathLike[str]

REFUSED: Final = "certificate refused: "  #: begins the reason of a refusal by either side

# The alerts with which a server ends a handshake because of the client's certificate. A forged signature, or a CA with
# the same name and another key, gives the last one.
_CERTIFICATE_ALERT: Final = re.compile(r"_ALERT_(\w*CERTIFICATE\w*|UNKNOWN_CA|DECRYPT_ERROR)$")


def _new_context(protocol: int) -> ssl.SSLContext:
    """Return a context with the rules of curl and etcdctl; those of ``ssl.create_default_context`` vary with Python."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA can be trusted without its root
    return context


def node_context(
    authorities: bytes,
    cert: FilePath,
    key: FilePath,
    *,
    is_server: bool,
    needs_certificate: bool = False,
    protocols: Sequence[str] = (),
) -> ssl.SSLContext:
    """Return the context of a node's port, or of its connections to other members.

    :param authorities: the trusted certificates, in DER format.
    :param needs_certificate: whether a server refuses clients without one.
    :param protocols: for ALPN, the preferred one first.
    :raises OSError: the files cannot be used.
    """
    context = _new_context(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    context.check_hostname = False  # members are identified by tls.nodeName, so that their addresses may change
    if is_server:
        context.verify_mode = ssl.CERT_REQUIRED if needs_certificate else ssl.CERT_OPTIONAL
        context.num_tickets = 0
    if protocols:
        context.set_alpn_protocols(protocols)
    context.load_verify_locations(cadata=authorities)
    context.load_cert_chain(cert, key, password="")  # OpenSSL would prompt for it
    return context


def unverified_context() -> ssl.SSLContext:
    """Return a client's context that accepts any certificate, in order to show it."""
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def server_name(host: str) -> str:
    """Return the name of a host for TLS: without a final dot, which only concerns DNS (RFC 6066, section 3)."""
    return host.removesuffix(".")


def ssl_problem(error: OSError) -> str:
    """Return the reason of an error of ``ssl``, without its codes and source lines."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verify failed: {error.verify_message}"
    return str(getattr(error, "reason", None) or error.strerror or error).lower().replace("_", " ")


def is_plain_server(error: BaseException | None) -> bool:
    """Return whether a handshake has failed because the server does not speak TLS."""
    reason = getattr(error, "reason", "") if isinstance(error, ssl.SSLError) else ""
    return reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


def refuse_content(paths: Mapping[str, FilePath | None]) -> None:
    """Raise :exc:`ValueError` with the name of an argument that has the content of a file instead of its path."""
    for name, path in paths.items():
        if path and is_content(path):
            raise ValueError(f"{name}: expected {NOT_CONTENT}")


class ClientTls:
    """The TLS of a client. It verifies certificates and host names, and is pickled as the names of its files.

    :param tls: a context of the user, instead of files.
    :param ca: the CAs to trust; ``None``: the system's.
    :param cert: the client's certificate, followed by any intermediate CAs.
    :param key: its private key; ``None``: it is in ``cert``.
    :param adds_to_system: whether the system's CAs are trusted besides ``ca``.
    :raises ValueError: a file cannot be used, or the arguments do not fit together. The message begins with the name of
        the argument.
    :ivar files: the absolute paths of those that were given, by argument.
    """

    def __init__(
        self,
        tls: ssl.SSLContext | None = None,
        *,
        ca: FilePath | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        adds_to_system: bool = False,
    ) -> None:
        given = {"ca": ca, "cert": cert, "key": key}
        refuse_content(given)
        self.files = {
            name: os.path.abspath(os.path.expanduser(path)) for name, path in given.items() if path is not None
        }
        tls = tls or None
        if self.files and tls is not None:
            raise ValueError("tls: give either a context, or the files ca, cert and key")
        if key is not None and cert is None:
            raise ValueError("key: give cert too")
        self._given = tls
        self._adds_to_system = adds_to_system
        self._problem = ""  # with files that have changed
        self._loaded = (self._versions(), self._load() if self.files else tls)  # a pair, since threads share it

    def __reduce__(self) -> tuple[Any, ...]:
        files: dict[str, Any] = self.files
        return partial(ClientTls, adds_to_system=self._adds_to_system, **files), (self._given,)

    @property
    def identity(self) -> object:
        """The user's context or the file that has the client's certificate; ``None`` without either."""
        return self._given or self.files.get("cert")

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection, with the files as they are.

        While they cannot be used, such as between the renewals of certificate and key, the previous ones stay in use.
        """
        (loaded, context), versions = self._loaded, self._versions()
        if context is None:  # the system's CAs take long to load, and most clients never need them
            context = self._load()
        elif versions != loaded:
            try:
                context = self._load()
            except ValueError as error:
                self._problem = f"; the changed files are not in use: {error}"
                return context
        self._loaded, self._problem = (versions, context), ""
        return context

    def refusal(self, error: BaseException | None) -> str:
        """Return which certificate was refused and why, if that is the error of a connection; else nothing.

        The server has not processed a request on such a connection. With TLS 1.3, the first read gets its refusal.
        """
        if isinstance(error, ssl.SSLCertVerificationError):
            trusted = "those of the system" if self._given is None else "those of the context"
            if "ca" in self.files:
                trusted = self.files["ca"] + (f" and {trusted}" if self._adds_to_system else "")
            reason = f"that of the server: {ssl_problem(error).rstrip('.')} (trusted CAs: {trusted})"
        elif isinstance(error, ssl.SSLError) and (
            alert := _CERTIFICATE_ALERT.search(getattr(error, "reason", "") or "")
        ):
            if "cert" in self.files or self._given is not None:
                reason = f"the server does not accept {self.files.get('cert', 'that of the context')}"
            else:
                reason = "the server needs a client certificate, and none was given"
            reason += f" ({alert[1].lower().replace('_', ' ')})"
        else:
            return ""
        return REFUSED + reason + self._problem

    def _versions(self) -> list[object]:
        """Return what changes with the files. A copy may keep the time of modification, but not that of the change."""
        versions: list[object] = []
        for path in self.files.values():
            try:
                status = os.stat(path)
                if stat.S_ISREG(status.st_mode):  # a pipe can be read only once
                    versions.append((status.st_ino, status.st_size, status.st_ctime_ns, status.st_mtime_ns))
            except OSError as error:
                versions.append(error.errno)
        return versions

    def _load(self) -> ssl.SSLContext:
        for name, path in self.files.items():
            if name == "key" and not os.path.lexists(path):  # it may be the key itself
                raise ValueError(f"key: the file does not exist; expected {NOT_CONTENT}")
            if not os.access(path, os.R_OK):
                raise ValueError(f"{name}: {path} does not exist, or cannot be read")
        ca, cert, key = map(self.files.get, ("ca", "cert", "key"))
        context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
        if ca is None or self._adds_to_system:
            context.load_default_certs()
        try:
            if ca is not None:
                context.load_verify_locations(ca)
        except OSError as error:
            raise ValueError(f"ca: expected certificates in PEM format in {ca}: {ssl_problem(error)}") from None
        try:
            if cert is not None:
                context.load_cert_chain(cert, key, password="")  # OpenSSL would prompt for it
        except OSError as error:
            expected = f"expected a certificate in {cert} and its unencrypted key in {key or cert}, in PEM format"
            reason = f": {ssl_problem(error)}" if getattr(error, "reason", None) else ""
            raise ValueError(f"cert: {expected}{reason}") from None
        return context


def pending_alert(connection: object, error: OSError) -> OSError:
    """Return the alert that a server has sent before it reset a blocking connection; else the error of that reset."""
    if isinstance(connection, ssl.SSLSocket) and isinstance(error, ssl.SSLEOFError | ConnectionError):
        try:
            connection.setblocking(False)
            connection.recv(1)
        except OSError as alert:
            if _CERTIFICATE_ALERT.search(getattr(alert, "reason", "") or ""):
                return alert
    return error
