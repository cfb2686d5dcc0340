"""Signed X.509 certificates in PEM format for tests."""

from __future__ import annotations

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519


class Authority:
    """A certificate authority, either self-signed or signed by another authority."""

    def __init__(self, name: str, expires: datetime, issuer: Authority | None = None) -> None:
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        self.key = ed25519.Ed25519PrivateKey.generate()
        signer = issuer or self
        builder = _unsigned(self.name, signer.name, self.key.public_key(), expires)
        signed = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        self.pem = signed.sign(signer.key, None).public_bytes(serialization.Encoding.PEM)

    def sign(self, name: str, expires: datetime) -> bytes:
        """Return a leaf certificate. Its private key is discarded."""
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        builder = _unsigned(subject, self.name, ed25519.Ed25519PrivateKey.generate().public_key(), expires)
        return builder.sign(self.key, None).public_bytes(serialization.Encoding.PEM)


def _unsigned(
    subject: x509.Name, issuer: x509.Name, key: ed25519.Ed25519PublicKey, expires: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(expires - timedelta(days=3650))
        .not_valid_after(expires)
    )
