"""Blocking JSON requests to etcd and Consul, limited in time and size. Redirects and proxies are not used."""

import json
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any, Final

from raftkv.common.dialing.blocking_http import ResponseTooLarge, encode_request, exchange
from raftkv.common.dialing.host_names import Dialing
from raftkv.common.dialing.response_parser import MalformedHttp
from raftkv.common.dialing.socket_race import connect_socket
from raftkv.common.discovery.source_model import SourceAccess, SourceFailed, SourceName
from raftkv.common.file_kinds import read_secret
from raftkv.common.host_port import join_address
from raftkv.common.tls import ClientTls, pending_alert, server_name

MAX_RESPONSE_BYTES: Final = 1024 * 1024

_demanding: set[tuple[str, int]] = set()  # the servers that have demanded a certificate from this process


class SourceRefused(SourceFailed):
    """The source has responded with another status than 200."""


class _CertificateDemanded(SourceFailed):
    """The source has refused a connection without a certificate."""


def read_credentials(path: str, kind: str) -> str:
    """Return the content of the token file for a kind of source; empty without a path.

    :raises SourceFailed: it cannot be read, or has another form.
    """
    if not path:
        return ""
    try:
        text = read_secret(path)
    except OSError as error:
        raise SourceFailed(f"the token file cannot be read: {error.strerror}") from None
    is_right, expected = (":" in text, "user:password") if kind == "etcd" else (text.isascii(), "an ACL token")
    if not (text and text.isprintable() and is_right):
        raise SourceFailed(f"{path}: expected one line with {expected}")
    return text


@contextmanager
def reading_response() -> Iterator[None]:
    """Raise :exc:`SourceFailed` if a response has an unexpected structure."""
    try:
        yield
    except ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError:
        raise SourceFailed("malformed response; is this the address of the source's HTTP API?") from None


def request_json(
    name: SourceName, access: SourceAccess, method: str, path: str, document: object, headers: Mapping[str, str]
) -> Any:
    """Send a request on a new connection; return the JSON of the response, or ``None`` if it has no body.

    :raises SourceFailed: there is no such response.
    """
    body = b"" if document is None else json.dumps(document).encode()
    fields = {"Host": join_address(*name.server), "Connection": "close", "Content-Length": str(len(body)), **headers}
    try:
        request = encode_request(method, path, fields, body)
        try:
            status, data = _exchange(name, access, request)
        except _CertificateDemanded:
            if not access.cert_file:
                raise
            _demanding.add(name.server)
            status, data = _exchange(name, access, request)
    except TimeoutError:
        raise SourceFailed(f"no answer within {access.timeout_seconds:g} s") from None
    except OSError as error:
        raise SourceFailed(error.strerror or str(error)) from None
    except MalformedHttp:
        raise SourceFailed("malformed or incomplete HTTP response") from None
    if status != 200:
        raise SourceRefused(f"status {status}: {data[:200].decode(errors='replace').strip()!r}")
    with reading_response():
        return json.loads(data) if data else None


@lru_cache
def _tls_of(ca_file: str, cert_file: str = "", key_file: str = "") -> ClientTls:
    try:
        return ClientTls(ca=ca_file or None, cert=cert_file or None, key=key_file or None, adds_to_system=True)
    except ValueError as error:
        raise SourceFailed(str(error)) from None


def _exchange(name: SourceName, access: SourceAccess, request: bytes) -> tuple[int, bytes]:
    dialing = Dialing(*name.server)
    if not name.is_https:
        dialing.forget()  # only a certificate shows that the last known address is still that of the source
    with ExitStack() as stack:
        connection = stack.enter_context(connect_socket(dialing, access.timeout_seconds))
        deadline = time.monotonic() + access.timeout_seconds
        if not name.is_https:
            return _request(connection, request, deadline)
        presents = bool(access.cert_file) and (not access.is_cert_on_demand or name.server in _demanding)
        tls = _tls_of(access.ca_file, access.cert_file, access.key_file) if presents else _tls_of(access.ca_file)
        try:
            host = server_name(dialing.name)
            connection = stack.enter_context(tls.context().wrap_socket(connection, server_hostname=host))
            return _request(connection, request, deadline)
        except OSError as error:
            if not (reason := tls.refusal(pending_alert(connection, error))):
                raise
            if presents or isinstance(error, ssl.SSLCertVerificationError):
                raise SourceFailed(reason) from None
            raise _CertificateDemanded(f"{reason}; set discovery.certFile, or RAFTKV_DISCOVER_CERT") from None


def _request(connection: socket.socket, request: bytes, deadline: float) -> tuple[int, bytes]:
    try:
        head, data = exchange(connection, request, deadline, max_bytes=MAX_RESPONSE_BYTES)
    except ResponseTooLarge:
        raise SourceFailed(f"the response is larger than {MAX_RESPONSE_BYTES} bytes") from None
    return head.status, data
