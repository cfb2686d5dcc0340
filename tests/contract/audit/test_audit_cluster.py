"""Auditing a live cluster and its recovery points."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from drkit.audit.drill_prediction import predict_drill
from drkit.audit.evaluate import run_audit
from drkit.audit.from_live_cluster import collect_objects, with_secret_services
from drkit.audit.from_recovery_point import select_audit_point, snapshot_from_point
from drkit.cli.main import app
from drkit.cluster.kube.client import connect
from drkit.common.clock import SystemClock
from drkit.common.errors import NoSuchPoint
from drkit.drill.resolved_scenario import Drill, Injection, Probe
from drkit.sources.k3s.cluster_topology import TopologySource
from drkit.vault.points.signing import load_verifier
from tests.support.audit.reference_cluster import reference
from tests.support.kube.api_server import resource
from tests.support.kube.cluster_site import ClusterSite, cluster_site
from tests.support.vault.engines import run_backup

CLUSTER_WIDE = {"nodes", "persistentvolumes", "namespaces"}


def serve(site: ClusterSite) -> None:
    """Load the reference cluster's objects into the API."""
    site.api.resources = []
    for kind, objects in reference().items():
        plural, _, group = kind.partition(".")
        if not objects:
            continue
        version = objects[0]["apiVersion"].rpartition("/")[2]
        served = resource(plural, objects[0]["kind"], group, version, namespaced=plural not in CLUSTER_WIDE)
        site.api.resources.append(served)
        site.api.add(served, *objects)


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterSite]:
    """Serve the reference cluster."""
    with cluster_site(tmp_path, monkeypatch) as cluster:
        serve(cluster)
        yield cluster


def test_recovery_point_is_audited_like_its_cluster(site: ClusterSite) -> None:
    """Rules that need more than the archived objects and topology are reported as unchecked."""
    sealed = site.backup(topology=True)
    point = site.points().find(sealed.id)
    snapshot = snapshot_from_point(point, {"cluster": site.vault}, load_verifier(site.config))
    audit = run_audit(snapshot, "docfast", sealed.id)
    ids = {rule.id for rule, _ in audit.findings()}
    assert {"one-server", "node-loss-noticed-late", "postgres-isolated-primary"} <= ids
    assert audit.level.number == 1
    unchecked = {result.rule.id for result in audit.rule_results if result.skip_reason}
    assert {"etcd-near-quota", "no-firewall", "balancer-checks-slow", "no-escrow"} <= unchecked
    # The Secrets that ingresses name are in the archive as well.
    assert "ingress-certificate-expiring" not in unchecked
    assert [row for row in audit.outages if row.probe == "http docfast.example"]


def test_point_without_manifests_is_refused_and_skipped_by_latest(site: ClusterSite) -> None:
    complete = site.backup()
    sealed = run_backup(
        site.config, {"cluster": site.vault}, [TopologySource(connect(site.api.access), (), None)]
    ).descriptor
    with pytest.raises(NoSuchPoint, match="no manifests"):
        snapshot_from_point(site.points().find(sealed.id), {"cluster": site.vault}, load_verifier(site.config))
    assert site.points().find("latest").id == sealed.id
    assert select_audit_point(site.points(), "latest").id == complete.id


def test_drill_windows_are_predicted_from_cluster_objects(site: ClusterSite) -> None:
    page = Probe("page", "http", "", 0.2, 2.0, 15.0, options={"url": "https://docfast.example/"})
    fault = Injection("power-off", "k3s-w1", 1.0, 60.0)
    drill = Drill("worker-down", "", 5.0, (page,), (fault,), 5, 60.0)
    windows = predict_drill(connect(site.api.access), (), site.config, drill).windows
    assert set(windows) == {"page"}
    # Half of the requests fail for up to 57 s, and the outage may end earlier by chance.
    assert (windows["page"]["seconds"], windows["page"]["error"]) == (28.5, 28.5)
    assert [name for name, _ in windows["page"]["parts"]] == ["detection"]


def test_database_dependency_is_read_from_a_secret(site: ClusterSite) -> None:
    """Only the Service name is kept from the Secret, both live and from a recovery point."""
    app = next(
        deployment
        for deployment in site.api.objects["/apis/apps/v1/deployments"]
        if deployment["metadata"]["name"] == "docfast"
    )
    key = {"secretKeyRef": {"name": "database", "key": "uri"}}
    app["spec"]["template"]["spec"]["containers"][0]["env"] = [{"name": "URI", "valueFrom": key}]
    uri = base64.b64encode(b"postgresql://u:p@main-db-pooler.postgres/docfast").decode()
    meta = {"namespace": "docfast", "name": "database"}
    secrets = resource("secrets", "Secret")
    site.api.resources.append(secrets)
    site.api.add(secrets, {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": {"uri": uri}})
    live = with_secret_services(
        collect_objects(connect(site.api.access), SystemClock().now()), connect(site.api.access)
    )
    sealed = site.backup()
    stored = snapshot_from_point(site.points().find(sealed.id), {"cluster": site.vault}, load_verifier(site.config))
    for audit in (live, stored):
        assert audit.secret_services == {"docfast/database": ("postgres/main-db-pooler",)}
        assert uri not in str(audit)
    page = Probe("page", "http", "", 0.2, 2.0, 15.0, options={"url": "https://docfast.example/"})
    fault = Injection("delete-pod", "postgres/main-db-1", 1.0, 60.0)
    drill = Drill("primary-pod-killed", "", 5.0, (page,), (fault,), 5, 60.0)
    assert predict_drill(connect(site.api.access), (), site.config, drill).windows["page"]["seconds"] > 0
    assert predict_drill(connect(site.api.access), (), site.config, drill).paths["page"]["databases"] == [
        "postgres/main-db"
    ]


def test_command_audits_a_live_cluster_and_writes_all_formats(
    site: ClusterSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kubeconfig = tmp_path / "kubeconfig"
    kubeconfig.write_text(
        yaml.safe_dump(
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "c",
                "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
                "clusters": [{"name": "c", "cluster": {"server": site.api.url}}],
                "users": [{"name": "u", "user": {"token": "of-the-test"}}],
            }
        )
    )
    config = tmp_path / "drkit.yaml"
    config.write_text(
        f"cluster: {{name: docfast, kubeconfig: {kubeconfig}, servers: [{{name: k3s-mgr, address: 127.0.0.1}}]}}\n"
        f"vaults: {{cluster: {{url: {tmp_path / 'vault'}, passphrase: {{env: DRKIT_TEST_PASSPHRASE}}}}}}\n"
    )
    monkeypatch.setenv("DRKIT_TEST_PASSPHRASE", "of the test")
    page = tmp_path / "audit.html"
    arguments = ["audit", "--json", "--config", str(config), "--html", str(page)]
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 23, result.output
    document = json.loads(result.stdout)
    assert document["level"]["number"] == 1
    assert "one-server" in {finding["id"] for finding in document["findings"]}
    # A missing repository is a finding. Rules about server files and the provider remain unchecked.
    assert "no-backup" in {finding["id"] for finding in document["findings"]}
    assert {"etcd-near-quota", "no-firewall"} <= {rule["id"] for rule in document["unchecked"]}
    assert page.read_text().startswith("<!DOCTYPE html>")
    assert CliRunner().invoke(app, [*arguments, "--fail-on", "never"]).exit_code == 0
    text = CliRunner().invoke(app, ["audit", "--config", str(config), "--what-if", "node.grace=16s"])
    assert "PREDICTED OUTAGES with node.grace=16s" in text.stdout
    assert CliRunner().invoke(app, ["audit", "--config", str(config), "--what-if", "moon=full"]).exit_code == 2
    unwritable_args = ["audit", "--config", str(config), "--html", str(tmp_path / "no" / "page.html")]
    assert CliRunner().invoke(app, unwritable_args).exit_code == 2
