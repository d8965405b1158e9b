"""The content of ``tls.dir`` at one moment: checked, as TLS contexts, and as the judge of other sides' certificates."""

from __future__ import annotations

import re
import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from raftkv.config.node_config import NODE_ID_PATTERN
from raftkv.errors import ConfigurationError
from raftkv.tls import node_context, ssl_problem
from raftkv.transport.certificate_files import (
    AUTHORITY_FILE,
    HTTP_FILE,
    NODE_FILE,
    REVOCATION_FILE,
    date_text,
    expires_soon,
    key_path,
    member_name,
    names_of,
    read_certificates,
    read_key,
    read_revocation_lists,
    revoked_serials,
    serial_of,
)
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.transport.tls_connection import TlsRefusal

_EXPIRY_WARNING: Final = timedelta(days=30)
# Browsers and curl offer both and need the API, which only HTTP/1.1 serves. gRPC clients offer only h2.
_HTTP_PROTOCOLS: Final = ("http/1.1", "h2")
_HANDSHAKE_FLIGHTS: Final = 4
_MAX_CHAINS: Final = 4096

Chain = tuple[x509.Certificate, ...]  #: a certificate and its issuers


class TlsContexts:
    """One version of a node's certificate files.

    :param node_name: the setting ``tls.nodeName``.
    :raises ConfigurationError: a file is malformed or has expired, or the other members would refuse the certificate.
    :ivar expires: the first expiry among the node's certificates and their issuers.
    """

    def __init__(self, folder: Path, *, node_id: str, node_name: str, now: datetime) -> None:
        own, http = folder / NODE_FILE, folder / HTTP_FILE
        if not (http.exists() or http.with_suffix(".key").exists()):
            http = own
        self._own_path = own
        self._chains: dict[bytes, Chain] = {}
        self._certificates = {path: _valid_certificate(path, now) for path in (own, http)}
        self._authorities = read_certificates(folder / AUTHORITY_FILE)
        self.dialing = self._context(own, is_server=False)
        self.listening = self._context(own, is_server=True)
        self.http = self._context(http, is_server=True, protocols=_HTTP_PROTOCOLS)
        self._own_chain = self._connect_to_self()

        lists = read_revocation_lists(folder / REVOCATION_FILE)
        unknown = {each.issuer for each in lists} - {each.subject for each in (*self._authorities, *self._own_chain)}
        if unknown:
            raise ConfigurationError(
                f"{folder / REVOCATION_FILE}: expected the list of a CA in {AUTHORITY_FILE}, "
                f"got that of {unknown.pop().rfc4514_string()!r}"
            )
        self._revoked = revoked_serials(lists)

        pattern = re.escape(member_name(node_name, "{id}")).replace(re.escape("{id}"), f"({NODE_ID_PATTERN})")
        self._member_pattern = re.compile(pattern, re.ASCII | re.IGNORECASE if pattern.startswith("dns:") else 0)
        names = names_of(self._certificates[own])
        if self._facts_of_names(names, "").reason_to_refuse_member(node_id):
            raise ConfigurationError(
                f"{own}: expected a certificate with the name {member_name(node_name, node_id)} (tls.nodeName), "
                f"got {', '.join(names) or 'one without subject alternative names'}"
            )
        used = {f"the CA {each.subject.rfc4514_string()!r}": each for each in self._own_chain[1:]}
        used.update((str(path), each) for path, each in self._certificates.items())
        self._used = sorted(used.items(), key=lambda item: item[1].not_valid_after_utc)
        self.expires = self._used[0][1].not_valid_after_utc

    def descriptions(self) -> dict[str, str]:
        """Return names and expiry of the node's certificates, by file."""
        return {
            str(path): f"{', '.join(names_of(each))}; valid until {date_text(each.not_valid_after_utc)}"
            for path, each in self._certificates.items()
        }

    def problem(self, now: datetime) -> str:
        """Return why the node needs other certificates; empty if it does not."""
        if not self._revoked.isdisjoint(map(serial_of, self._own_chain)):
            return f"{self._own_path} is revoked"
        for name, certificate in self._used:
            if expires_soon(certificate, now, _EXPIRY_WARNING):
                end = certificate.not_valid_after_utc
                return f"{name} {'expires' if now < end else 'expired'} on {date_text(end)}"
        return ""

    def chain_of(self, session: ssl.SSLObject) -> Chain:
        """Return the chain that one of these contexts has verified; empty if the other side has no certificate.

        :raises TlsRefusal: it cannot be read.
        """
        certificate = session.getpeercert(binary_form=True)
        if certificate is None:
            return ()
        if session.session_reused:  # TLS 1.2 resumes without tickets, and OpenSSL does not keep the chain
            if certificate not in self._chains:
                raise TlsRefusal("its session is too old to be resumed")
            return self._chains[certificate]
        try:
            chain = _verified_chain(session)
            names_of(chain[0])
        except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
            raise TlsRefusal(f"malformed certificate: {error}") from None
        if len(self._chains) >= _MAX_CHAINS:
            del self._chains[next(iter(self._chains))]
        self._chains[certificate] = chain
        return chain

    def facts(self, chain: Chain, host: str) -> ConnectionFacts:
        """Return what a chain proves. An earlier version of the files may have verified it.

        :raises TlsRefusal: these files reject it.
        """
        if not chain:
            return ConnectionFacts(host=host, is_tls=True)
        names = names_of(chain[0])
        if not self._revoked.isdisjoint(map(serial_of, chain)):
            raise TlsRefusal(f"the certificate of {', '.join(names[:1])!r} is revoked ({REVOCATION_FILE})")
        # By name and key, which a renewed certificate of a CA keeps.
        if not any(
            link.subject == authority.subject and link.public_key() == authority.public_key()
            for link in chain
            for authority in self._authorities
        ):
            raise TlsRefusal(f"the issuer of its certificate is not in {AUTHORITY_FILE}")
        return self._facts_of_names(names, host)

    def _facts_of_names(self, names: Sequence[str], host: str) -> ConnectionFacts:
        matches = [match for match in map(self._member_pattern.fullmatch, names) if match]
        if not matches:
            kept = (name.lower() if name.startswith("dns:") else name for name in names if not name.startswith("ip:"))
            return ConnectionFacts(host=host, is_tls=True, user_names=tuple(kept))
        if not self._member_pattern.groups:
            return ConnectionFacts(host=host, is_tls=True, is_any_member=True)
        return ConnectionFacts(host=host, is_tls=True, member_ids=tuple(match[1] for match in matches))

    def _context(self, certificate: Path, **options: Any) -> ssl.SSLContext:
        authorities = b"".join(each.public_bytes(Encoding.DER) for each in self._authorities)
        try:
            return node_context(authorities, certificate, key_path(certificate), **options)
        except OSError as error:
            raise ConfigurationError(f"{certificate}: cannot be used: {ssl_problem(error)}") from None

    def _connect_to_self(self) -> Chain:
        """Run the handshake between two members in memory, and return the chain of the node's certificate."""
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client, server = self.dialing.wrap_bio(back, there), self.listening.wrap_bio(there, back, server_side=True)
        try:
            for side in (client, server) * _HANDSHAKE_FLIGHTS:
                with suppress(ssl.SSLWantReadError):  # it is the other side's turn
                    side.do_handshake()
        except ssl.SSLError as error:
            raise ConfigurationError(
                f"{self._own_path}: {ssl_problem(error)}; expected a certificate for server and client "
                f"authentication from a CA in {AUTHORITY_FILE}"
            ) from None
        return _verified_chain(client)


def _valid_certificate(path: Path, now: datetime) -> x509.Certificate:
    read_key(path)
    certificate = read_certificates(path)[0]
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now > ends:
        raise ConfigurationError(f"{path}: expired on {date_text(ends)}; to renew it: raftkv certs renew")
    if now < begins:
        raise ConfigurationError(f"{path}: is not valid before {date_text(begins)}; check this machine's clock")
    return certificate


def _verified_chain(session: ssl.SSLObject) -> Chain:
    chain = session._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # public only since Python 3.13
    return tuple(x509.load_pem_x509_certificate(each.public_bytes().encode()) for each in chain)
