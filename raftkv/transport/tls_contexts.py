"""The content of ``tls.dir`` at one moment: checked, as TLS contexts, and as the judge of other sides' certificates."""

import re
import ssl
from contextlib import suppress
from datetime import datetime, timedelta
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from raftkv.common.tls import node_context, ssl_problem
from raftkv.config.node_config import NODE_ID_PATTERN, NodeConfig
from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_files import (
    AUTHORITY_FILE,
    HTTP_FILE,
    NODE_FILE,
    REVOCATION_FILE,
    common_names_of,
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
_HANDSHAKE_FLIGHTS: Final = 4
_MAX_CHAINS: Final = 4096

Chain = tuple[x509.Certificate, ...]  #: a certificate and its issuers


class TlsContexts:
    """One version of a node's certificate files.

    :raises ConfigurationError: a file is malformed or has expired, or the other members would refuse the certificate.
    :ivar expires: the first expiry among the node's certificates and their issuers.
    """

    def __init__(self, config: NodeConfig, *, now: datetime) -> None:
        folder, node_id, node_name = Path(config.tls_dir), config.node_id, config.tls_node_name
        self._needs_certificate = config.tls_requires_client_cert
        own, http = folder / NODE_FILE, folder / HTTP_FILE
        if not (http.exists() or http.with_suffix(".key").exists()):
            http = own
        self._own_path = own
        self._chains: dict[bytes, Chain] = {}
        self._certificates = {path: _valid_certificate(path, now) for path in (own, http)}
        self._authorities = read_certificates(folder / AUTHORITY_FILE)
        self.dialing = self._context(own, is_server=False)
        self.listening = self._context(own, is_server=True)
        # Only HTTP/1.1 serves the API, and only HTTP/2 serves gRPC. Browsers, curl and proxies offer both.
        protocols = ("h2", "http/1.1") if config.tls_prefers_http2 else ("http/1.1", "h2")
        self.http = self._context(http, is_server=True, protocols=protocols)
        self._own_chain = self._connect_to_self()

        lists = read_revocation_lists(folder / REVOCATION_FILE)
        unknown = {each.issuer for each in lists} - {each.subject for each in (*self._authorities, *self._own_chain)}
        self._list_problem = ""
        if unknown:  # no refusal: the previous files would stay in force, and with them the CA that was removed
            self._list_problem = (
                f"{folder / REVOCATION_FILE}: expected the list of a CA in {AUTHORITY_FILE}, "
                f"got that of {unknown.pop().rfc4514_string()!r}; remove that list"
            )
        self._revoked = revoked_serials(lists)

        pattern = re.escape(member_name(node_name, "{id}")).replace(re.escape("{id}"), f"({NODE_ID_PATTERN})")
        self._member_pattern = re.compile(pattern, re.ASCII | re.IGNORECASE if pattern.startswith("dns:") else 0)
        self._member_network = _network(node_name)
        names = names_of(self._certificates[own])
        if self._facts_of(self._certificates[own], "").reason_to_refuse_member(node_id):
            has_only_addresses = names and all(name.startswith("ip:") for name in names)
            raise ConfigurationError(
                f"{own}: expected a certificate with the name {member_name(node_name, node_id)} (tls.nodeName), "
                f"got {', '.join(names) or 'one without subject alternative names'}"
                + (
                    "; tls.nodeName can also be the members' network, such as ip:10.0.0.0/24"
                    if has_only_addresses
                    else ""
                )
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
        """Return why the node needs other files; empty if it does not."""
        if not self._revoked.isdisjoint(map(serial_of, self._own_chain)):
            return f"{self._own_path} is revoked"
        for name, certificate in self._used:
            if expires_soon(certificate, now, _EXPIRY_WARNING):
                end = certificate.not_valid_after_utc
                return f"{name} {'expires' if now < end else 'expired'} on {date_text(end)}"
        return self._list_problem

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
            common_names_of(chain[0])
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
            if self._needs_certificate:
                raise TlsRefusal("expected a client certificate (tls.requireClientCert)")
            return ConnectionFacts(host=host, is_tls=True)
        if not self._revoked.isdisjoint(map(serial_of, chain)):
            names = names_of(chain[0]) or common_names_of(chain[0])
            raise TlsRefusal(f"the certificate of {', '.join(names[:1])!r} is revoked ({REVOCATION_FILE})")
        # By name and key, which a renewed certificate of a CA keeps.
        if not any(
            link.subject == authority.subject and link.public_key() == authority.public_key()
            for link in chain
            for authority in self._authorities
        ):
            raise TlsRefusal(f"the issuer of its certificate is not in {AUTHORITY_FILE}")
        return self._facts_of(chain[0], host)

    def _facts_of(self, certificate: x509.Certificate, host: str) -> ConnectionFacts:
        names, network = names_of(certificate), self._member_network
        addresses = [name.removeprefix("ip:") for name in names if name.startswith("ip:")]
        is_users = any(name.startswith("uri:raftkv:user:") for name in names)
        if network and not is_users and any(_is_within(each, network) for each in addresses):
            return ConnectionFacts(host=host, is_tls=True, is_any_member=True)
        # Never by the common name, which few CAs check.
        matches = [match for match in map(self._member_pattern.fullmatch, names) if match]
        if not matches:
            kept = (name.lower() if name.startswith("dns:") else name for name in names if not name.startswith("ip:"))
            return ConnectionFacts(host=host, is_tls=True, user_names=(*kept, *common_names_of(certificate)))
        if not self._member_pattern.groups:
            return ConnectionFacts(host=host, is_tls=True, is_any_member=True)
        return ConnectionFacts(host=host, is_tls=True, member_ids=tuple(match[1] for match in matches))

    def _context(self, certificate: Path, **options: Any) -> ssl.SSLContext:
        authorities = b"".join(each.public_bytes(Encoding.DER) for each in self._authorities)
        try:
            return node_context(
                authorities, certificate, key_path(certificate), needs_certificate=self._needs_certificate, **options
            )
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


def _network(node_name: str) -> IPv4Network | IPv6Network | None:
    """Return the network of a ``tls.nodeName`` such as ``ip:10.0.0.0/24``; ``None`` for another kind of name."""
    try:
        return ip_network(node_name.removeprefix("ip:"), strict=False) if node_name.startswith("ip:") else None
    except ValueError:  # so it is a URI
        return None


def _is_within(address: str, network: IPv4Network | IPv6Network) -> bool:
    return "/" not in address and ip_address(address) in network  # a malformed certificate can have a network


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
    return tuple(map(x509.load_der_x509_certificate, session.get_verified_chain()))
