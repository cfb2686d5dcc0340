"""The audit finds expiring certificates in the files of a server and in the Secrets of Ingresses."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from drkit.availability.audit import report
from drkit.availability.audit.collect_snapshot import _with_ingress_certificates
from drkit.availability.audit.k3s_servers import parse_certificates
from drkit.availability.audit.run import evaluate_snapshot
from drkit.availability.audit.snapshot import AuditSnapshot
from drkit.cluster.kube.client import connect
from drkit.cluster.views.network import IngressView
from drkit.common.clock import SystemClock
from drkit.common.values import to_document
from tests.support.audit.reference_cluster import reference
from tests.support.certificates import Authority
from tests.support.kube.api_server import resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site

FAMILY = {"k3s-certificate-expiring", "etcd-certificate-expiring", "authority-expiring", "ingress-certificate-expiring"}


def in_days(days: float) -> datetime:
    return SystemClock().now() + timedelta(days=days)


def secret(certificate: bytes) -> dict[str, object]:
    """Return a TLS Secret with its private key, as an Ingress has one, and k3s in ``dynamic-cert.json``."""
    data = {"tls.crt": base64.b64encode(certificate).decode(), "tls.key": base64.b64encode(b"hidden").decode()}
    meta = {"namespace": "docfast", "name": "certificate"}
    return {"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": meta, "data": data}


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve a single-server cluster whose Ingress certificate expires in 9 days."""
    with cluster_site(tmp_path, monkeypatch) as cluster:
        kinds = (
            (resource("nodes", "Node", namespaced=False), reference()["nodes"]),
            (
                resource("ingresses", "Ingress", "networking.k8s.io"),
                reference()["ingresses.networking.k8s.io"],
            ),
            (
                resource("secrets", "Secret"),
                [secret(Authority("web", in_days(900)).sign("docfast.example", in_days(9)))],
            ),
        )

        cluster.api.resources = [served for served, _ in kinds]
        for served, objects in kinds:
            cluster.api.add(served, *objects)
        yield cluster


@pytest.fixture
def tls_directory(tmp_path: Path) -> Path:
    """Create a k3s TLS directory with certificates and unrelated files."""
    directory = tmp_path / "server" / "tls"
    (directory / "etcd").mkdir(parents=True)

    root = Authority("root", in_days(100))
    server = Authority("k3s-server-ca", in_days(3000), root)
    etcd = Authority("etcd-server-ca", in_days(3600))
    serving_secret = secret(server.sign("k3s", in_days(5)))

    files = {
        # This CA is valid for years, but its root expires soon.
        "server-ca.crt": server.pem + root.pem,
        "server-ca.nochain.crt": server.pem,
        "client-ca.crt": Authority("k3s-client-ca", in_days(3600)).pem,
        "server-ca.key": b"hidden",
        "client-admin.crt": server.sign("admin", in_days(20)) + server.pem,
        "serving-kube-apiserver.crt": server.sign("kube-apiserver", in_days(300)),
        "dynamic-cert.json": json.dumps(serving_secret).encode(),
        "etcd/server-ca.crt": etcd.pem,
        "etcd/client.crt": etcd.sign("client", in_days(29)),
        "etcd/peer-server-client.crt": etcd.sign("peer", in_days(300)),
        "temporary.crt": b"-----BEGIN CERTIFICATE-----\nnothing\n-----END CERTIFICATE-----\n",
    }
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return directory


def test_expiring_certificates_are_reported_with_their_location(site: ClusterSite, tls_directory: Path) -> None:
    paths = [*tls_directory.rglob("*.crt"), tls_directory / "dynamic-cert.json"]
    files = {str(path.relative_to(tls_directory.parent)): path.read_bytes() for path in paths}
    api = connect(site.api.access)

    snapshot = AuditSnapshot(taken=in_days(0), certificates=tuple(parse_certificates("k3s-mgr", files)))
    snapshot = _with_ingress_certificates(snapshot.read(api, [IngressView]), api)
    audit = evaluate_snapshot(snapshot, "docfast")

    expiring = {(finding.code, finding.subject) for finding in audit.findings if finding.code in FAMILY}
    assert expiring == {
        ("k3s-certificate-expiring", "k3s-mgr: tls/client-admin.crt"),
        ("k3s-certificate-expiring", "k3s-mgr: tls/dynamic-cert.json"),
        ("etcd-certificate-expiring", "k3s-mgr: tls/etcd/client.crt"),
        ("authority-expiring", "k3s-mgr: tls/server-ca.crt"),
        ("ingress-certificate-expiring", "Secret docfast/certificate"),
    }
    root = next(finding for finding in audit.findings if finding.code == "authority-expiring")
    assert root.message.endswith((", in 99 days", ", in 100 days"))
    assert not FAMILY & {rule.id for rule in audit.unchecked}

    assert "hidden" not in str(snapshot)
    assert base64.b64encode(b"hidden").decode() not in str(snapshot)


def test_every_format_shows_the_limitations() -> None:
    audit = evaluate_snapshot(AuditSnapshot(taken=in_days(0), limitations=("k3s-s1: connection refused",)), "docfast")
    assert to_document(audit)["limitations"] == list(audit.limitations)
    assert f"  {audit.limitations[0]}" in list(report.render_text(audit))
    assert audit.limitations[0] in report.render_html(audit)
