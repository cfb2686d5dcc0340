"""Finding expiring certificates in the archives of a recovery point."""

from __future__ import annotations

import base64
import io
import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from drkit.audit import audit_report
from drkit.audit.audit_snapshot import AuditSnapshot
from drkit.audit.evaluate import AuditResult, run_audit
from drkit.audit.from_recovery_point import snapshot_from_point
from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.clock import SystemClock
from drkit.common.errors import VerificationFailed
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.sources.objects.objects_source import ManifestsSource
from drkit.steps.source import Source
from drkit.vault.points.signing import load_verifier
from drkit.vault.vault import VaultReader
from tests.support.audit.reference_cluster import reference
from tests.support.certificates import Authority
from tests.support.kube.api_server import resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site
from tests.support.vault.engines import run_backup

FAMILY = {"k3s-certificate-expiring", "etcd-certificate-expiring", "authority-expiring", "ingress-certificate-expiring"}


def in_days(days: float) -> datetime:
    return SystemClock().now() + timedelta(days=days)


def secret(certificate: bytes) -> dict[str, object]:
    """Return the TLS Secret of the application's Ingress."""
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
    server, etcd = Authority("k3s-server-ca", in_days(3000), root), Authority("etcd-server-ca", in_days(3600))
    serving_secret = {"kind": "Secret", "data": {"tls.crt": base64.b64encode(server.sign("k3s", in_days(5))).decode()}}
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


def back_up_and_audit(site: ClusterSite, *extra_sources: Source) -> tuple[AuditSnapshot, AuditResult]:
    """Back up the cluster and audit the recovery point without access to the cluster."""
    sealed = run_backup(
        site.config, {"cluster": site.vault}, [ManifestsSource(connect(site.api.access)), *extra_sources]
    ).descriptor
    site.api.resources.clear()
    snapshot = snapshot_from_point(site.points().find(sealed.id), {"cluster": site.vault}, load_verifier(site.config))
    return snapshot, run_audit(snapshot, "docfast", sealed.id)


def test_expiring_certificates_are_reported_with_their_location(site: ClusterSite, tls_directory: Path) -> None:
    snapshot, audit = back_up_and_audit(site, ServerFilesSource(LocalNode("k3s-mgr"), (str(tls_directory),)))
    expiring = {(rule.id, finding.subject) for rule, finding in audit.findings() if rule.id in FAMILY}
    assert expiring == {
        ("k3s-certificate-expiring", "k3s-mgr: tls/client-admin.crt"),
        ("k3s-certificate-expiring", "k3s-mgr: tls/dynamic-cert.json"),
        ("etcd-certificate-expiring", "k3s-mgr: tls/etcd/client.crt"),
        ("authority-expiring", "k3s-mgr: tls/server-ca.crt"),
        ("ingress-certificate-expiring", "Secret docfast/certificate"),
    }
    root = next(finding for rule, finding in audit.findings() if rule.id == "authority-expiring")
    assert root.message.endswith((", in 99 days", ", in 100 days"))
    assert not FAMILY & {result.rule.id for result in audit.rule_results if result.skip_reason}
    assert "hidden" not in str(snapshot)
    assert base64.b64encode(b"hidden").decode() not in str(snapshot)


def test_every_format_notes_that_kubelet_certificates_are_unchecked(site: ClusterSite, tls_directory: Path) -> None:
    _, audit = back_up_and_audit(site, ServerFilesSource(LocalNode("k3s-mgr"), (str(tls_directory),)))
    assert [note.partition(" are ")[0] for note in audit.limitations] == ["kubelet and kube-proxy certificates"]
    assert audit.as_json()["limitations"] == list(audit.limitations)
    assert f"  {audit.limitations[0]}" in list(audit_report.render_text(audit))
    assert audit.limitations[0] in audit_report.render_html(audit, {})


def test_only_ingress_certificates_are_checked_without_server_files(site: ClusterSite) -> None:
    """The datastore also has the CAs, but they are encrypted with the token from the server files."""
    _, audit = back_up_and_audit(site)
    unchecked = {result.rule.id: result.skip_reason for result in audit.rule_results if result.skip_reason}
    assert FAMILY & unchecked.keys() == FAMILY - {"ingress-certificate-expiring"}
    assert "k3s-mgr: certificates not checked: this point has no server files" in unchecked["authority-expiring"]
    assert "encrypted with the cluster's token" in unchecked["authority-expiring"]
    assert "ingress-certificate-expiring" in {rule.id for rule, _ in audit.findings()}


def test_server_without_files_is_reported_and_others_are_audited(site: ClusterSite, tls_directory: Path) -> None:
    second_server = {**reference()["nodes"][0], "metadata": {**reference()["nodes"][0]["metadata"], "name": "k3s-s1"}}
    site.api.add(resource("nodes", "Node", namespaced=False), second_server)
    _, audit = back_up_and_audit(site, ServerFilesSource(LocalNode("k3s-mgr"), (str(tls_directory),)))
    assert audit.limitations[0].startswith("k3s-s1: certificates not checked")
    assert "authority-expiring" in {rule.id for rule, _ in audit.findings()}


def test_tampered_archive_fails_the_audit(
    site: ClusterSite, tls_directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources: list[Source] = [
        ManifestsSource(connect(site.api.access)),
        ServerFilesSource(LocalNode("k3s-mgr"), (str(tls_directory),)),
    ]
    sealed = run_backup(site.config, {"cluster": site.vault}, sources).descriptor
    changed_path = next(source.path for source in sealed.sources if source.kind == "server-files")
    opened = site.vault.open

    @contextmanager
    def changed(name: str, path: str = "") -> Iterator[VaultReader]:
        with opened(name, path) as reader:
            content = b"".join(iter(lambda: reader.read(1 << 16), b""))
            yield io.BytesIO(content.replace(b"hidden", b"HIDDEN") if path == changed_path else content)

    monkeypatch.setattr(site.vault, "open", changed)
    with pytest.raises(VerificationFailed):
        snapshot_from_point(site.points().find(sealed.id), {"cluster": site.vault}, load_verifier(site.config))
