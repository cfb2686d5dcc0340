"""The CA of a restored etcd, and the certificates of its members and clients.

A restore that sets up an external etcd on new machines issues these. The old certificates are not backed up: they name
the old addresses, and the key of their CA is rarely on the machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from drkit.common.errors import RestoreFailed

VALID_YEARS = 10
"""Long, because nothing renews these certificates."""
_CLOCK_SKEW = timedelta(days=1)
"""Certificates are backdated by this much, for machines whose clock is behind."""
_PEM = serialization.Encoding.PEM


@dataclass(frozen=True)
class KeyPair:
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes = field(repr=False)


class EtcdAuthority:
    """A CA, from the PEM of its key and certificate.

    Raises:
        RestoreFailed: the PEM does not hold a key and a certificate, as ``generate`` writes them.
    """

    def __init__(self, pem: bytes) -> None:
        try:
            key = serialization.load_pem_private_key(pem, None)
            self._certificate = x509.load_pem_x509_certificate(pem)
        except ValueError as error:
            raise RestoreFailed(f"the CA of etcd is damaged: {error}") from error

        assert isinstance(key, ec.EllipticCurvePrivateKey)  # noqa: S101 - as generated
        self._key = key
        self.certificate = self._certificate.public_bytes(_PEM)

    @staticmethod
    def generate() -> bytes:
        """Return the key and the self-signed certificate of a new CA, as one PEM."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = _subject("etcd-ca")

        builder = _builder(subject=name, issuer=name, key=key)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        certificate = builder.sign(key, hashes.SHA256())

        return _key_pem(key) + certificate.public_bytes(_PEM)

    def issue(self, name: str, addresses: Iterable[str] = ()) -> KeyPair:
        """Return a new key and its certificate: for a client or, with IP addresses, for a member.

        A member's certificate is valid for both sides of a connection, because members connect to each other.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(subject=_subject(name), issuer=self._certificate.subject, key=key)

        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        alternative_names = [x509.IPAddress(ip_address(address)) for address in addresses]
        if alternative_names:
            builder = builder.add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)

        certificate = builder.sign(self._key, hashes.SHA256())
        return KeyPair(certificate.public_bytes(_PEM), _key_pem(key))


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return x509.CertificateBuilder(
        issuer_name=issuer,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=now - _CLOCK_SKEW,
        not_valid_after=now + timedelta(days=365 * VALID_YEARS),
    )


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
