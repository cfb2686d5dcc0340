"""Auditing a live cluster and its recovery points."""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING

import pytest
import yaml
from typer.testing import CliRunner

from drkit.backup.run import Run
from drkit.cli.main import app
from drkit.clock import SystemClock
from drkit.cluster.api import connect
from drkit.drill import history
from drkit.drill.values import Drill, Injection, Probe
from drkit.errors import NoSuchPoint
from drkit.observe.progress import PlainReporter
from drkit.points.signing import verifier
from drkit.posture import collect
from drkit.posture.archived import chosen, from_point
from drkit.posture.audit import audit
from drkit.posture.expect import expected
from drkit.sources.topology import TopologySource
from tests.contract.api_server import resource
from tests.contract.cluster_site import ClusterSite, cluster_site
from tests.unit.posture_cluster import reference

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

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


def test_a_recovery_point_is_judged_like_the_cluster_that_it_is_of(site: ClusterSite) -> None:
    """Rules that need more than the archived objects and topology are reported as unchecked."""
    sealed = site.backup(topology=True)
    point = site.points().find(sealed.id)
    snapshot = from_point(point, {"cluster": site.vault}, verifier(site.config))
    found = audit(snapshot, "docfast", sealed.id)
    ids = {rule.id for rule, _ in found.findings()}
    assert {"one-server", "node-loss-noticed-late", "postgres-isolated-primary"} <= ids
    assert found.level.number == 1
    unchecked = {result.rule.id for result in found.checked if result.unchecked}
    assert {"etcd-near-quota", "no-firewall", "balancer-checks-slow", "no-escrow"} <= unchecked
    # The Secrets that ingresses name are in the archive as well.
    assert "ingress-certificate-ends" not in unchecked
    assert [row for row in found.outlook if row.probe == "http docfast.example"]


def test_a_point_without_manifests_is_no_cluster(site: ClusterSite) -> None:
    complete = site.backup()
    run = Run(site.config, {"cluster": site.vault}, SystemClock(), PlainReporter())
    sealed = run.execute([TopologySource(connect(site.api.access), (), None)]).descriptor
    with pytest.raises(NoSuchPoint, match="no manifests"):
        from_point(site.points().find(sealed.id), {"cluster": site.vault}, verifier(site.config))
    assert site.points().find("latest").id == sealed.id
    assert chosen(site.points(), "latest").id == complete.id


def test_a_drill_begins_with_what_is_expected_of_it(site: ClusterSite) -> None:
    page = Probe("page", "http", "", 0.2, 2.0, 15.0, options={"url": "https://docfast.example/"})
    fault = Injection("power-off", "k3s-w1", 1.0, 60.0)
    drill = Drill("worker-down", "", 5.0, (page,), (fault,), 5, 60.0)
    found = expected(connect(site.api.access), (), site.config, drill).windows
    assert set(found) == {"page"}
    # Half of the requests fail for up to 57 s, and the outage may end earlier by chance.
    assert (found["page"]["seconds"], found["page"]["error"]) == (28.5, 28.5)
    assert [name for name, _ in found["page"]["parts"]] == ["detection"]


def test_pages_are_expected_to_fail_with_the_database_that_a_secret_names(site: ClusterSite) -> None:
    """Only the Service name is kept from the Secret, both live and from a recovery point."""
    app = next(deployment for deployment in site.api.objects["/apis/apps/v1/deployments"] if deployment["metadata"]["name"] == "docfast")
    key = {"secretKeyRef": {"name": "database", "key": "uri"}}
    app["spec"]["template"]["spec"]["containers"][0]["env"] = [{"name": "URI", "valueFrom": key}]
    uri = base64.b64encode(b"postgresql://u:p@main-db-pooler.postgres/docfast").decode()
    meta = {"namespace": "docfast", "name": "database"}
    secrets = resource("secrets", "Secret")
    site.api.resources.append(secrets)
    site.api.add(secrets, {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "data": {"uri": uri}})
    live = collect.with_named(collect.objects(connect(site.api.access), SystemClock().now()), connect(site.api.access))
    sealed = site.backup()
    stored = from_point(site.points().find(sealed.id), {"cluster": site.vault}, verifier(site.config))
    for found in (live, stored):
        assert found.named == {"docfast/database": ("postgres/main-db-pooler",)}
        assert uri not in str(found)
    page = Probe("page", "http", "", 0.2, 2.0, 15.0, options={"url": "https://docfast.example/"})
    fault = Injection("delete-pod", "postgres/main-db-1", 1.0, 60.0)
    drill = Drill("primary-pod-killed", "", 5.0, (page,), (fault,), 5, 60.0)
    assert expected(connect(site.api.access), (), site.config, drill).windows["page"]["seconds"] > 0
    assert expected(connect(site.api.access), (), site.config, drill).paths["page"]["databases"] == ["postgres/main-db"]


def _drilled(run: str, cluster: str, predicted: float, outcome: str = "kept") -> None:
    """Write the verdict of a drill in which an HTTP probe failed for 30 s."""
    series = {"probe": "page", "session": False, "every": 0.2, "longest": 30.0, "predicted": predicted, "outages": []}
    verdict = {"run": run, "cluster": cluster, "outcome": outcome, "series": [series]}
    (history.directory() / f"{run}{history.VERDICT}").write_text(json.dumps(verdict))


def test_the_command_judges_a_live_cluster(site: ClusterSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    sarif, page = tmp_path / "audit.sarif", tmp_path / "audit.html"
    arguments = ["audit", "--json", "--config", str(config), "--sarif", str(sarif), "--html", str(page)]
    done = CliRunner().invoke(app, arguments)
    assert done.exit_code == 23, done.output
    found = json.loads(done.stdout)
    assert found["level"]["number"] == 1
    assert "one-server" in {finding["id"] for finding in found["findings"]}
    # A missing repository is a finding. Rules about server files and the provider remain unchecked.
    assert "no-backup" in {finding["id"] for finding in found["findings"]}
    assert {"etcd-near-quota", "no-firewall"} <= {rule["id"] for rule in found["unchecked"]}
    assert "prediction-off" in {rule["id"] for rule in found["unchecked"]}
    assert json.loads(sarif.read_text())["runs"][0]["results"]
    assert page.read_text().startswith("<!DOCTYPE html>")
    assert CliRunner().invoke(app, [*arguments, "--fail-on", "never"]).exit_code == 0
    text = CliRunner().invoke(app, ["audit", "--config", str(config), "--what-if", "node.grace=16s"])
    assert "PREDICTED OUTAGES with node.grace=16s" in text.stdout
    assert CliRunner().invoke(app, ["audit", "--config", str(config), "--what-if", "moon=full"]).exit_code == 2
    _drilled("20260301T030000Z-worker-down", "docfast", predicted=10)
    # Newer drills that are invalid or ran on another cluster do not hide the finding.
    _drilled("20260302T030000Z-worker-down", "lab", predicted=30)
    _drilled("20260303T030000Z-worker-down", "docfast", predicted=30, outcome="invalid")
    off = [
        finding for finding in json.loads(CliRunner().invoke(app, arguments).stdout)["findings"] if finding["id"] == "prediction-off"
    ]
    assert [finding["what"] for finding in off] == ["drill 20260301T030000Z-worker-down, page"]
    nowhere = ["audit", "--config", str(config), "--html", str(tmp_path / "no" / "page.html")]
    assert CliRunner().invoke(app, nowhere).exit_code == 2
