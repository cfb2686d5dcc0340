"""The cluster's CAs, which are created once, and the certificates that they issue at each start.

A *stem* is a path that stands for a pair of files: the certificate ``<stem>.crt`` and its private key ``<stem>.key``.
"""

from __future__ import annotations

import base64
import ipaddress
import json
import os
import secrets
from collections.abc import Iterable
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from . import paths

_YEAR = timedelta(days=365)
_CLOCK_SKEW = timedelta(minutes=5)
"""Certificates are backdated by this much, because the nodes' clocks may differ."""

SERVICE_KEY = paths.TLS / "service.key"
SERVICE_CURRENT_KEY = paths.TLS / "service.current.key"
PASSWD = paths.CRED / "passwd"
ENCRYPTION_CONFIG = paths.CRED / "encryption-config.json"


@dataclass(frozen=True)
class SigningAuthority:
    """A CA on disk: ``<stem>.crt`` and ``<stem>.key``."""

    stem: Path

    @property
    def certificate(self) -> Path:
        return self.stem.with_name(self.stem.name + ".crt")

    @property
    def key(self) -> Path:
        return self.stem.with_name(self.stem.name + ".key")


@dataclass(frozen=True)
class CertificateSubject:
    """A certificate's user, groups, alternative names and key usages."""

    name: str
    groups: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    _: KW_ONLY
    server: bool = False
    """Whether a TLS server may present the certificate."""
    client: bool = True
    """Whether a TLS client may present the certificate."""


class JoinAccount(NamedTuple):
    """An account with which nodes log in to the supervisor. The user is ``node`` or ``server``."""

    user: str
    password: str


def write_private(path: Path, content: bytes) -> None:
    """Write a file with mode 0600."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)

    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(handle, "wb") as file:
        file.write(content)


def read_base64(path: str) -> str:
    """Return a file's content in base64, for embedding in a kubeconfig."""
    return base64.b64encode(Path(path).read_bytes()).decode()


def key_pem(key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey) -> bytes:
    """Serialize a private key as PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )


def ensure_authority(authority: SigningAuthority, name: str) -> None:
    """Create a self-signed CA that is valid for ten years, unless it exists."""
    if authority.certificate.exists() and authority.key.exists():
        return

    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{name}@{int(now.timestamp())}")])

    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + 10 * _YEAR)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_key_usage(is_ca=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )

    write_private(authority.key, key_pem(key))
    write_private(authority.certificate, certificate.public_bytes(serialization.Encoding.PEM))


def ensure_service_key(path: Path) -> None:
    """Create the key that signs service account tokens, unless it exists."""
    if not path.exists():
        write_private(path, key_pem(rsa.generate_private_key(public_exponent=65537, key_size=2048)))


def issue_certificate(authority: SigningAuthority, stem: Path, subject: CertificateSubject) -> None:
    """Write a new ``<stem>.key`` and ``<stem>.crt``. Replace existing ones, as addresses may have changed."""
    key = ec.generate_private_key(ec.SECP256R1())
    write_private(stem.with_name(stem.name + ".key"), key_pem(key))
    write_private(stem.with_name(stem.name + ".crt"), _sign(authority, key.public_key(), subject))


def create_csr(stem: Path, name: str) -> bytes:
    """Return a PEM signing request for ``<stem>.key``, creating the key if necessary."""
    path = stem.with_name(stem.name + ".key")
    existing_key = serialization.load_pem_private_key(path.read_bytes(), password=None) if path.exists() else None

    if isinstance(existing_key, ec.EllipticCurvePrivateKey):
        key = existing_key
    else:
        key = ec.generate_private_key(ec.SECP256R1())
    write_private(path, key_pem(key))

    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


def sign_csr(authority: SigningAuthority, request: bytes, subject: CertificateSubject) -> bytes:
    """Issue a certificate for ``subject``, ignoring the name in the request.

    Raises:
        ValueError: the request is malformed or its signature is invalid.
    """
    parsed = x509.load_pem_x509_csr(request)
    public = parsed.public_key()
    if not parsed.is_signature_valid or not isinstance(public, ec.EllipticCurvePublicKey):
        raise ValueError("the signing request is not valid")

    return _sign(authority, public, subject)


def _sign(authority: SigningAuthority, public: ec.EllipticCurvePublicKey, subject: CertificateSubject) -> bytes:
    """Return a PEM chain: a new certificate that is valid for a year, followed by the CA's."""
    issuer = x509.load_pem_x509_certificate(authority.certificate.read_bytes())
    signer = serialization.load_pem_private_key(authority.key.read_bytes(), None)
    if not isinstance(signer, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise TypeError(f"{authority.key} holds no key that can sign certificates")

    # Kubernetes reads a client's groups from the organizations, and its user from the common name.
    attributes = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, group) for group in subject.groups]
    attributes.append(x509.NameAttribute(NameOID.COMMON_NAME, subject.name))

    usages = []
    if subject.client:
        usages.append(ExtendedKeyUsageOID.CLIENT_AUTH)
    if subject.server:
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)

    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name(attributes))
        .issuer_name(issuer.subject)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + _YEAR)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(is_ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.public_key()),  # type: ignore[arg-type]
            critical=False,
        )
    )
    if subject.hosts:
        builder = builder.add_extension(x509.SubjectAlternativeName(_alternative_names(subject.hosts)), critical=False)

    certificate = builder.sign(signer, hashes.SHA256())
    pem = serialization.Encoding.PEM
    return certificate.public_bytes(pem) + issuer.public_bytes(pem)


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        key_encipherment=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _alternative_names(hosts: Iterable[str]) -> list[x509.GeneralName]:
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))

    return names


SERVER_CA = SigningAuthority(paths.TLS / "server-ca")
CLIENT_CA = SigningAuthority(paths.TLS / "client-ca")
REQUEST_HEADER_CA = SigningAuthority(paths.TLS / "request-header-ca")
ETCD_SERVER_CA = SigningAuthority(paths.TLS / "etcd/server-ca")
ETCD_PEER_CA = SigningAuthority(paths.TLS / "etcd/peer-ca")

_USERS = {
    "client-admin": CertificateSubject("system:admin", ("system:masters",)),
    "client-supervisor": CertificateSubject("system:k3s-supervisor", ("system:masters",)),
    "client-controller": CertificateSubject("system:kube-controller-manager"),
    "client-scheduler": CertificateSubject("system:kube-scheduler"),
    "client-kube-apiserver": CertificateSubject("system:apiserver", ("system:masters",)),
}


@dataclass(frozen=True)
class CertificateNames:
    """The names and addresses to include in a server's certificates."""

    name: str
    address: str
    service_cidr: str
    cluster_domain: str
    extra_names: tuple[str, ...] = ()

    @property
    def service_address(self) -> str:
        """The address of the ``kubernetes`` service: the first of the range."""
        return str(ipaddress.ip_network(self.service_cidr)[1])


def ensure_authorities() -> None:
    """Create the cluster's CAs and keys that are missing."""
    ensure_authority(SERVER_CA, "k3s-server-ca")
    ensure_authority(CLIENT_CA, "k3s-client-ca")
    ensure_authority(REQUEST_HEADER_CA, "k3s-request-header-ca")
    ensure_authority(ETCD_SERVER_CA, "etcd-server-ca")
    ensure_authority(ETCD_PEER_CA, "etcd-peer-ca")

    ensure_service_key(SERVICE_KEY)
    if not SERVICE_CURRENT_KEY.exists():
        write_private(SERVICE_CURRENT_KEY, SERVICE_KEY.read_bytes())

    psk = paths.CRED / "ipsec.psk"
    if not psk.exists():
        write_private(psk, secrets.token_hex(48).encode())


def write_passwords(password: str) -> None:
    """Create the accounts for joining nodes, unless the datastore has supplied them."""
    if not PASSWD.exists():
        write_private(PASSWD, f"{password},node,node,k3s:agent\n{password},server,server,k3s:server\n".encode())


def parse_passwords(text: str) -> list[JoinAccount]:
    """Return the accounts in ``cred/passwd``, whose lines start with ``<password>,<user>``."""
    accounts = []
    for line in text.splitlines():
        if "," in line:
            password, user, *_ = line.split(",")
            accounts.append(JoinAccount(user, password))

    return accounts


def write_encryption_config() -> None:
    """Create the key that encrypts Secrets, unless the datastore has supplied it."""
    if ENCRYPTION_CONFIG.exists():
        return

    key = {"name": "aescbckey", "secret": base64.b64encode(secrets.token_bytes(32)).decode()}
    config = {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": [{"aescbc": {"keys": [key]}}, {"identity": {}}]}],
    }
    write_private(ENCRYPTION_CONFIG, json.dumps(config).encode())


def issue_server_certificates(node: CertificateNames) -> None:
    """Issue new certificates for this k3s server's components, and write the kubeconfigs that refer to them."""
    node_hosts = ("127.0.0.1", "::1", "localhost", node.address, node.name)
    service_hosts = (
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        f"kubernetes.default.svc.{node.cluster_domain}",
    )

    api_hosts = (*node_hosts, *service_hosts, node.service_address, *node.extra_names)
    api_server = CertificateSubject("kube-apiserver", hosts=api_hosts, server=True, client=False)
    issue_certificate(SERVER_CA, paths.TLS / "serving-kube-apiserver", api_server)

    for stem, subject in _USERS.items():
        issue_certificate(CLIENT_CA, paths.TLS / stem, subject)
    issue_certificate(REQUEST_HEADER_CA, paths.TLS / "client-auth-proxy", CertificateSubject("system:auth-proxy"))

    etcd_server = CertificateSubject("etcd-server", hosts=node_hosts, server=True)
    etcd_peer = CertificateSubject("etcd-peer", hosts=node_hosts, server=True)
    issue_certificate(ETCD_SERVER_CA, paths.TLS / "etcd/server-client", etcd_server)
    issue_certificate(ETCD_SERVER_CA, paths.TLS / "etcd/client", CertificateSubject("etcd-client"))
    issue_certificate(ETCD_PEER_CA, paths.TLS / "etcd/peer-server-client", etcd_peer)

    for component in ("controller", "scheduler"):
        write_kubeconfig(
            paths.CRED / f"{component}.kubeconfig",
            server="https://127.0.0.1:6443",
            authority=SERVER_CA.certificate,
            stem=paths.TLS / f"client-{component}",
        )


def write_kubeconfig(path: Path, server: str, authority: Path, stem: Path) -> None:
    """Write a kubeconfig that refers to certificate files. It is JSON, which is valid YAML."""
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "local", "cluster": {"server": server, "certificate-authority": str(authority)}}],
        "users": [
            {"name": "user", "user": {"client-certificate": f"{stem}.crt", "client-key": f"{stem}.key"}},
        ],
        "contexts": [{"name": "default", "context": {"cluster": "local", "user": "user"}}],
        "current-context": "default",
    }

    write_private(path, json.dumps(config, indent=1).encode())
