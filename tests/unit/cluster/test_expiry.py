"""The end of a credential is announced 30 days before."""

from __future__ import annotations

import base64
import json
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from drkit.cluster.kube.expiry import check_expiry
from drkit.cluster.kube.kubeconfig import ApiAccess, KubeCredentials, render_kubeconfig
from drkit.config.sections import ClusterConfig
from tests.support.builders import NOON


def certificate(end: datetime) -> KubeCredentials:
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=system:admin")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, end - timedelta(days=365), end)
    return KubeCredentials(certificate=builder.sign(key, None).public_bytes(Encoding.PEM), key=b"not read here")


def token(end: datetime) -> KubeCredentials:
    claims = base64.urlsafe_b64encode(json.dumps({"exp": end.timestamp()}).encode()).decode().rstrip("=")
    return KubeCredentials(token=f"header.{claims}.signature")


@pytest.mark.parametrize(
    ("credentials", "expected"),
    [
        (certificate(NOON + timedelta(days=31)), []),
        (certificate(NOON + timedelta(days=29)), ["expires on 2026-03-30"]),
        (token(NOON - timedelta(days=1)), ["has expired on 2026-02-28"]),
        (KubeCredentials(token="a.token.without-an-end"), []),
    ],
)
def test_end_is_announced(tmp_path: Path, credentials: KubeCredentials, expected: list[str]) -> None:
    file = tmp_path / "kubeconfig"
    file.write_text(render_kubeconfig(ApiAccess("https://192.0.2.1:6443", b"", "", credentials)))

    findings = check_expiry(ClusterConfig().model_copy(update={"kubeconfig": file}), NOON)

    for finding, words in zip(findings, expected, strict=True):
        assert finding.is_failure
        assert words in finding.message
