"""A certificate authority in a folder: creates, renews and revokes the certificates of nodes and users."""

import os
import re
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv.common.private_files import private_file
from raftkv.config.node_config import DEFAULT_NODE_NAME, NODE_ID_PATTERN
from raftkv.errors import ConfigurationError
from raftkv.transport.certificate_files import (
    AUTHORITY_FILE,
    NODE_FILE,
    REVOCATION_FILE,
    member_name,
    names_of,
    read_certificates,
    read_key,
    read_revocation_lists,
    revoked_serials,
    serial_of,
)
from raftkv.transport.connection_facts import USER_URI

RENEWAL_DAYS: Final = 60
STILL_VALID: Final = (
    "the key of the old CA is missing, so its certificate is valid until: raftkv certs replace-ca finish"
)
_AUTHORITY_LIFE: Final = timedelta(days=3652)
_LIFE: Final = timedelta(days=365)
_CLOCK_SKEW: Final = timedelta(hours=1)  # a new certificate is also valid on a machine whose clock is behind
_USERS: Final = "users"
_ISSUED_FILE: Final = "issued.pem"  # all certificates, so that a revocation includes those before a renewal
_NEXT_FILE: Final = "next-ca.crt"  # between the first two stages of replacing the CA
_OLD_FILE: Final = "old-ca.crt"  # after the second one
_USER_NAME: Final = re.compile(r"(?!\.+$)[A-Za-z0-9._:@+=-]{1,128}")  # those that suit a file and a URI
_HOST_NAME: Final = re.compile(r"(\*\.)?[a-z0-9_-]+(\.[a-z0-9_-]+)*")
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")  # for commands and health checks on the node's machine


class CertificateFolder:
    """The folder of ``raftkv certs``. Methods raise :exc:`~raftkv.errors.ConfigurationError` and :exc:`OSError`.

    :param now: the present time, with a time zone.
    """

    def __init__(self, path: Path, *, now: datetime) -> None:
        self.path = path
        self.authority_path = path / AUTHORITY_FILE
        self.revocation_path = path / REVOCATION_FILE
        self.next_authority_path = path / _NEXT_FILE
        self.now = now

    def node_path(self, node_id: str) -> Path:
        """Return the path of a node's certificate; its folder is the node's ``tls.dir``."""
        if not re.fullmatch(NODE_ID_PATTERN, node_id) or node_id == _USERS:
            raise ConfigurationError(
                f"expected a node id of letters, digits, '.', '_' and '-' other than {_USERS!r}, got {node_id!r}"
            )
        return self.path / node_id / NODE_FILE

    def user_path(self, name: str) -> Path:
        """Return the path of a user's certificate."""
        if not _USER_NAME.fullmatch(name):
            raise ConfigurationError(
                f"expected a user name of 1 to 128 characters of A-Z a-z 0-9 . _ - : @ + =, got {name!r}"
            )
        return self.path / _USERS / f"{name}.crt"

    def certificate_paths(self) -> list[Path]:
        """Return the certificates of all nodes and users."""
        return sorted({*self.path.glob(f"*/{NODE_FILE}"), *self.path.glob(f"{_USERS}/*.crt")})

    def is_revoked(self, certificate: x509.Certificate) -> bool:
        """Return whether the folder's revocation list has a certificate."""
        return serial_of(certificate) in revoked_serials(read_revocation_lists(self.revocation_path))

    def create_authority(self) -> bool:
        """Create the CA unless it exists; return whether it is new."""
        if self.authority_path.exists():
            return False
        self._write_authority(self.authority_path)
        return True

    def trust_next_authority(self) -> None:
        """Create a further CA, and add it to ``ca.crt``. This stage of replacing the CA does not need the old key."""
        trusted = read_certificates(self.authority_path)
        if (self.path / _OLD_FILE).exists() and read_certificates(self.path / _OLD_FILE)[0] in trusted:
            raise ConfigurationError("the last replacement of the CA is not complete; expected the stage finish")
        if not (path := self.next_authority_path).exists():
            path.with_suffix(".key").unlink(missing_ok=True)  # of an interrupted run
            self._write_authority(path)
        self._distribute(AUTHORITY_FILE, dict.fromkeys([*trusted, *read_certificates(path)]))

    def switch_authority(self) -> list[Path]:
        """Give all nodes and users new keys and certificates of the next CA, and return them. It can be repeated."""
        if not (next_path := self.next_authority_path).exists():
            raise ConfigurationError(f"{next_path} does not exist; expected the stage trust before this one")
        new, trusted = read_certificates(next_path)[0], read_certificates(self.authority_path)
        paths = []
        if trusted[0] != new:
            for path in self.certificate_paths():
                old = read_certificates(path)[0]
                if old.issuer == trusted[0].subject and not self.is_revoked(old):
                    path.with_suffix(".key").unlink(missing_ok=True)
                    self._issue(path, old.subject, _create_key(path).public_key(), names_of(old), next_path)
                    paths.append(path)
            _write(self.path / _OLD_FILE, trusted[0].public_bytes(Encoding.PEM))
            if (key := self.authority_path.with_suffix(".key")).exists():
                key.replace((self.path / _OLD_FILE).with_suffix(".key"))
        self._distribute(AUTHORITY_FILE, dict.fromkeys([new, *trusted]))
        if (next_key := next_path.with_suffix(".key")).exists():
            next_key.replace(self.authority_path.with_suffix(".key"))
        next_path.unlink()
        return paths

    def drop_old_authority(self) -> None:
        """Remove the replaced CA from ``ca.crt``, and its list from ``crl.pem``."""
        if self.next_authority_path.exists() or not (self.path / _OLD_FILE).exists():
            raise ConfigurationError("the CA has not been switched; expected the stages trust and switch first")
        old = read_certificates(self.path / _OLD_FILE)[0]
        lists = read_revocation_lists(self.revocation_path)
        self._distribute(REVOCATION_FILE, [each for each in lists if each.issuer != old.subject])
        self._distribute(AUTHORITY_FILE, [each for each in read_certificates(self.authority_path) if each != old])

    def add_node(self, node_id: str, hosts: Iterable[str], *, node_name: str = DEFAULT_NODE_NAME) -> bool:
        """Create the folder of a node unless it has a certificate; return whether it is new.

        :param hosts: names and IP addresses by which clients reach the node; those of the loopback interface are added.
        :param node_name: the setting ``tls.nodeName``.
        """
        path = self.node_path(node_id)
        names = [member_name(node_name, node_id), *map(host_name, (*hosts, *_LOCAL_HOSTS))]
        if not self._add(path, _subject("node", node_id), list(dict.fromkeys(names))):
            return False
        for shared in (self.authority_path, self.revocation_path):
            if shared.exists():
                _write(path.with_name(shared.name), shared.read_bytes())
        return True

    def add_user(self, name: str) -> bool:
        """Create the certificate of a user unless it exists; return whether it is new."""
        return self._add(self.user_path(name), _subject("user", name), [f"uri:{USER_URI}{name}"])

    def renew(self, *, within_days: int = RENEWAL_DAYS) -> list[Path]:
        """Renew this CA's certificates that expire soon and are not revoked, and return them. They keep their keys."""
        authority, _ = self._authority()
        renewed = []
        for path in self.certificate_paths():
            old = read_certificates(path)[0]
            is_due = old.not_valid_after_utc <= self.now + timedelta(days=within_days)
            if is_due and old.issuer == authority.subject and not self.is_revoked(old):
                self._issue(path, old.subject, old.public_key(), names_of(old))
                renewed.append(path)
        return renewed

    def early_end(self) -> datetime | None:
        """Return the expiry of the CA if a certificate that it issues today would outlast it."""
        end = self._authority()[0].not_valid_after_utc
        return end if end < self.now + _LIFE else None

    def revoke(self, name: str) -> list[x509.Certificate]:
        """Revoke all certificates of a node or user, copy the list to the nodes' folders, and return them.

        :param name: with ``node:`` or ``user:`` before it, if a node and a user have this name, or if it begins so.
        :returns: while the CA is being replaced, also certificates that stay valid, since the old CA's key is lost.
        """
        trusted = read_certificates(self.authority_path) if self.authority_path.exists() else []
        old = self.path / _OLD_FILE
        paths = [self.authority_path, *([old] if old.exists() and read_certificates(old)[0] in trusted else [])]
        may_lack_key = [self.authority_path] if self.next_authority_path.exists() else paths[1:]
        signers = [
            self._authority(each) for each in paths if each not in may_lack_key or each.with_suffix(".key").exists()
        ]
        issuers = [read_certificates(each)[0].subject for each in paths]
        kind, bare = name.split(":", 1) if name.startswith(("node:", "user:")) else ("", name)
        subjects = [_subject(each, bare) for each in ("node", "user") if bare and kind in ("", each)]
        issued = read_certificates(self.path / _ISSUED_FILE)
        found = [each for each in issued if each.subject in subjects and each.issuer in issuers]
        if not found:
            raise ConfigurationError(f"{self.path}: no certificate was created for a node or user {name!r}")
        if len({each.subject for each in found}) > 1:
            raise ConfigurationError(f"{name!r} is a node and a user; expected node:{name} or user:{name}")
        for authority, key in signers:
            if serials := [each.serial_number for each in found if each.issuer == authority.subject]:
                self._extend_list(authority, key, serials)
        return found

    def _extend_list(
        self, authority: x509.Certificate, key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey, serials: Sequence[int]
    ) -> None:
        lists = read_revocation_lists(self.revocation_path)
        dates = dict.fromkeys(serials, self.now)
        for earlier in lists:
            if earlier.issuer == authority.subject:
                dates.update((entry.serial_number, entry.revocation_date_utc) for entry in earlier)
        builder = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(authority.subject)
            .last_update(self.now - _CLOCK_SKEW)
            .next_update(self.now + _AUTHORITY_LIFE)
            .add_extension(x509.CRLNumber(len(dates)), critical=False)
            .add_extension(_key_identifier(authority), critical=False)
        )
        for serial, date in dates.items():
            entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(date).build()
            builder = builder.add_revoked_certificate(entry)
        lists = [builder.sign(key, SHA256()), *(each for each in lists if each.issuer != authority.subject)]
        self._distribute(REVOCATION_FILE, lists)

    def _distribute(self, name: str, items: Iterable[x509.Certificate | x509.CertificateRevocationList]) -> None:
        """Write a file in this folder and in those of the nodes; remove it if it would be empty."""
        data = b"".join(each.public_bytes(Encoding.PEM) for each in items)
        for beside in (self.authority_path, *self.path.glob(f"*/{AUTHORITY_FILE}")):
            if data:
                _write(beside.with_name(name), data)
            else:
                beside.with_name(name).unlink(missing_ok=True)

    def _write_authority(self, path: Path) -> None:
        key = _create_key(path)
        # Revocation lists name their issuer, so each CA needs its own name.
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"raftkv CA {identifier}")])
        certificate = self._builder(name, key.public_key(), is_authority=True).issuer_name(name).sign(key, SHA256())
        _write(path, certificate.public_bytes(Encoding.PEM))

    def _authority(
        self, path: Path | None = None
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey]:
        path = path or self.authority_path
        if not path.exists():
            raise ConfigurationError(f"{path} does not exist; give its folder with --dir, or run: raftkv certs create")
        key = read_key(path)
        if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ConfigurationError(f"{path}: expected a CA with an EC or RSA key")
        return read_certificates(path)[0], key

    def _add(self, path: Path, subject: x509.Name, names: Sequence[str]) -> bool:
        if path.exists():
            return False
        self._authority()  # fails before a key is left behind
        self._issue(path, subject, _create_key(path).public_key(), names)
        return True

    def _issue(
        self,
        path: Path,
        subject: x509.Name,
        public: CertificatePublicKeyTypes,
        names: Sequence[str],
        authority_path: Path | None = None,
    ) -> None:
        authority, key = self._authority(authority_path)
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if path.parent.name != _USERS:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        text = (
            self._builder(subject, public, is_authority=False)
            .issuer_name(authority.subject)
            .add_extension(_key_identifier(authority), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
            .add_extension(x509.SubjectAlternativeName(map(_general_name, names)), critical=False)
            .sign(key, SHA256())
            .public_bytes(Encoding.PEM)
        )
        with (self.path / _ISSUED_FILE).open("ab") as issued:
            issued.write(text)
        _write(path, text)

    def _builder(
        self, subject: x509.Name, public: CertificatePublicKeyTypes, *, is_authority: bool
    ) -> x509.CertificateBuilder:
        usage = x509.KeyUsage(
            digital_signature=True,
            key_cert_sign=is_authority,
            crl_sign=is_authority,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .public_key(public)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self.now - _CLOCK_SKEW)
            .not_valid_after(self.now + (_AUTHORITY_LIFE if is_authority else _LIFE))
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        )


def host_name(host: str) -> str:
    """Return a host as a name of a certificate: ``ip:…`` or ``dns:…``."""
    try:
        return f"ip:{ip_address(host.strip('[]').partition('%')[0])}"
    except ValueError:
        name = host.lower().removesuffix(".")
    if not _HOST_NAME.fullmatch(name):
        raise ConfigurationError(f"expected a host name in ASCII or an IP address, without a port, got {host!r}")
    return f"dns:{name}"


def _key_identifier(authority: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the reference to a CA. One that another tool has created may derive its identifier in another way."""
    try:
        own = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        own = x509.SubjectKeyIdentifier.from_public_key(authority.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _general_name(name: str) -> x509.GeneralName:
    kind, _, value = name.partition(":")
    if kind == "ip":
        return x509.IPAddress(ip_address(value))
    return x509.DNSName(value) if kind == "dns" else x509.UniformResourceIdentifier(value)


def _subject(kind: str, name: str) -> x509.Name:
    # Not the common name, which has at most 64 characters, and which some clients take for a host name.
    unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, f"raftkv {kind}")
    return x509.Name([unit, x509.NameAttribute(NameOID.USER_ID, name)])


def _create_key(certificate_path: Path) -> ec.EllipticCurvePrivateKey:
    path = certificate_path.with_suffix(".key")
    if path.exists():
        raise ConfigurationError(f"{path} exists without {certificate_path.name}; expected both files or neither")
    key = ec.generate_private_key(ec.SECP256R1())
    _write(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), mode=0o600)
    return key


def _write(path: Path, data: bytes, *, mode: int = 0o644) -> None:
    """Write a file so that a running node reads all of it or nothing."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with private_file(path) as file:
        file.write(data)
        os.chmod(file.name, mode)
