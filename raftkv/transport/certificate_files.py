"""Reads certificates, keys and revocation lists in PEM format, with errors that name the file."""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from raftkv.common.file_kinds import read_file
from raftkv.errors import ConfigurationError

AUTHORITY_FILE: Final = "ca.crt"
NODE_FILE: Final = "tls.crt"  #: the key of each certificate is beside it, with the suffix ``.key``
HTTP_FILE: Final = "http.crt"
REVOCATION_FILE: Final = "crl.pem"

#: Issuer and serial number, which identify a certificate in a revocation list.
Serial = tuple[x509.Name, int]

_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)
_KINDS: Final[dict[type, str]] = {x509.UniformResourceIdentifier: "uri", x509.DNSName: "dns", x509.IPAddress: "ip"}


def read_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates of a file, at least one.

    :raises ConfigurationError: the file is unreadable or malformed; likewise the next functions.
    """
    data = _read(path)
    try:
        return x509.load_pem_x509_certificates(data)
    except ValueError, x509.InvalidVersion:
        raise ConfigurationError(f"{path}: expected certificates in PEM format (BEGIN CERTIFICATE)") from None


def key_path(certificate_path: Path) -> Path:
    """Return the file beside a certificate that has its key, or the certificate's file if only that has one."""
    beside = certificate_path.with_suffix(".key")
    return beside if beside.exists() or b"PRIVATE KEY-----" not in _read(certificate_path) else certificate_path


def read_key(certificate_path: Path) -> PrivateKeyTypes:
    """Return the key of a certificate, after checking that they belong together."""
    certificate, path = read_certificates(certificate_path)[0], key_path(certificate_path)
    data = _read(path)
    try:
        # The check of an RSA key would stop the reactor for longer than a heartbeat.
        key = load_pem_private_key(data, None, unsafe_skip_rsa_key_validation=True)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ConfigurationError(f"{path}: expected a private key in PEM format, without a passphrase") from None
    if key.public_key() != certificate.public_key():
        raise ConfigurationError(f"{path}: expected the key of {certificate_path.name}, got another one")
    return key


def read_revocation_lists(path: Path) -> list[x509.CertificateRevocationList]:
    """Return the lists of a file; none if it does not exist."""
    if not path.exists():
        return []
    data = _read(path)
    try:
        return [x509.load_pem_x509_crl(block) for block in _LIST.findall(data) or [data]]
    except ValueError, x509.InvalidVersion:
        raise ConfigurationError(f"{path}: expected revocation lists in PEM format (BEGIN X509 CRL)") from None


def revoked_serials(lists: Iterable[x509.CertificateRevocationList]) -> frozenset[Serial]:
    """Return the certificates that these lists revoke."""
    return frozenset((each.issuer, entry.serial_number) for each in lists for entry in each)


def serial_of(certificate: x509.Certificate) -> Serial:
    """Return what identifies a certificate in a revocation list."""
    return certificate.issuer, certificate.serial_number


def names_of(certificate: x509.Certificate) -> list[str]:
    """Return the subject alternative names as ``uri:…``, ``dns:…`` and ``ip:…``. The common name is not among them."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return [f"{_KINDS[type(name)]}:{name.value}" for name in names if type(name) in _KINDS]


def common_names_of(certificate: x509.Certificate) -> list[str]:
    """Return the common names of the subject as ``cn:…``."""
    return [f"cn:{each.value!s}" for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]


def member_name(node_name: str, node_id: str) -> str:
    """Return the name that the certificate of a member has, as :func:`names_of` does.

    :param node_name: the setting ``tls.nodeName``.
    """
    return ("uri:" if ":" in node_name else "dns:") + node_name.replace("{id}", node_id)


def expires_soon(certificate: x509.Certificate, now: datetime, limit: timedelta) -> bool:
    """Return whether the rest of a certificate's lifetime is below a limit, and also below a fifth of the lifetime.

    Issuers of short-lived certificates renew them when a third is left, so only a failed renewal counts.
    """
    end = certificate.not_valid_after_utc
    return end - now <= min(limit, (end - certificate.not_valid_before_utc) / 5)


def date_text(moment: datetime) -> str:
    """Return a time in UTC for messages."""
    return f"{moment:%Y-%m-%d %H:%M} UTC"


def _read(path: Path) -> bytes:
    try:
        return read_file(path)
    except OSError as error:
        raise ConfigurationError(f"{path}: cannot be read: {error.strerror}") from None
