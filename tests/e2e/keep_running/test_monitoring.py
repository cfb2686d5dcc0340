"""Monitoring against a real Pushgateway, a real Prometheus and Grafana's dashboard schema."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.common.clock import parse_timestamp
from drkit.common.progress import PlainReporter
from drkit.recovery.check import RecoveryFacts
from drkit.service.monitor import prometheus
from drkit.service.status.facts import JobFacts
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.standin_build import GoModule
from tests.support import ROOT
from tests.support.monitor.metrics import parse_metrics, sample_status
from tests.support.prometheus import pushgateway, query_api, run_prometheus
from tests.support.schedule.scheduler_harness import NIGHTLY
from tests.support.schedule.schedulers import BACKUP, running_scheduler, simulate_downtime, stop_scheduler
from tests.support.site import Site
from tests.support.waiting import until

pytestmark = pytest.mark.slow


DASHBOARD = ROOT / "monitoring/dashboard.json"
SCHEMA = GoModule(
    "dashboard",
    requires=(("github.com/grafana/grafana-foundation-sdk/go", "0.0.22"),),
    parent_directory=ROOT / "tests/support/lab/modules",
)
ALL_CLUSTERS = ".*"
"""The value of the dashboard's variable when all clusters are selected."""


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[str]:
    with pushgateway(tmp_path) as address:
        yield address


def _gateway_samples(gateway: str) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Return the gateway's samples for the cluster, by metric name and labels."""
    [group] = query_api(f"{gateway}/api/v1/metrics")
    assert group["last_push_successful"]
    assert group["labels"] == {"job": "drkit", "cluster": "shop"}
    samples = {}
    for name, family in group.items():
        for metric in family["metrics"] if name.startswith("drkit_") else ():
            labels = {
                key: value for key, value in metric["labels"].items() if key not in {"job", "cluster", "instance"}
            }
            samples[name, tuple(sorted(labels.items()))] = float(metric["value"])
    return samples


def test_push_stores_every_sample_and_drops_removed_sources(site: Site, small_database: str, gateway: str) -> None:
    site.write({"first": small_database})
    site.run("backup")
    site.run("metrics", "--push", gateway)
    pushed = _gateway_samples(gateway)
    printed = parse_metrics(site.run("metrics").out, cluster="shop")
    assert pushed.keys() == printed.keys()
    assert {key for key in pushed if pushed[key] != printed[key]} <= {("drkit_collected_timestamp_seconds", ())}
    assert any(("source", "database/first") in labels for _, labels in pushed)

    site.write({"second": small_database})
    site.run("backup")
    site.run("metrics", "--push", gateway)
    sources = {dict(labels).get("source") for _, labels in _gateway_samples(gateway)} - {None}
    assert sources == {"database/second", "globals/second"}


def test_scheduler_publishes_metrics_after_each_job(site: Site, small_database: str, gateway: str) -> None:
    site.write(
        {"first": small_database}, vault=NIGHTLY, extra_yaml=f"metrics: {{push: {gateway!r}, textfile: drkit.prom}}"
    )
    simulate_downtime(site)
    file = site.path / "drkit.prom"
    with running_scheduler(site) as child:
        until(lambda: query_api(f"{gateway}/api/v1/metrics"))
        logs = stop_scheduler(child)
    assert not [line for line in logs if "metrics" in line["message"]]
    succeeded = ("drkit_job_last_success_timestamp_seconds", (("job_name", BACKUP), ("kind", "backup")))
    pushed = _gateway_samples(gateway)
    assert pushed[succeeded] > 0
    assert parse_metrics(file.read_text(), cluster="shop").keys() == pushed.keys()


@pytest.mark.hours
def test_unreachable_gateway_warns_without_failing_the_job(site: Site, small_database: str) -> None:
    extra_yaml = "metrics: {push: 'http://127.0.0.1:1', textfile: drkit.prom}"
    site.write({"first": small_database}, vault=NIGHTLY, extra_yaml=extra_yaml)
    result = site.run("schedule", "once", BACKUP)
    logs = [json.loads(line) for line in result.err.splitlines()]
    [warning] = [line for line in logs if "metrics" in line["message"]]
    assert warning["level"] == "warning"
    assert "http://127.0.0.1:1 did not accept" in warning["message"]
    assert "drkit_build_info" in (site.path / "drkit.prom").read_text()
    checks = {check["subject"]: check for check in site.run("check", "--json").json()["checks"]}
    assert {name: check["severity"] for name, check in checks.items() if name.startswith("metrics")} == {
        "metrics.push": "warning",
        "metrics.textfile": "ok",
    }


def test_check_reaches_the_gateway_without_pushing(site: Site, small_database: str, gateway: str) -> None:
    site.write({"first": small_database}, extra_yaml=f"metrics: {{push: {gateway!r}}}")
    site.run("backup")
    groups = query_api(f"{gateway}/api/v1/metrics")
    checks = {check["subject"]: check for check in site.run("check", "--json").json()["checks"]}
    assert checks["metrics.push"]["severity"] == "ok"
    assert len(query_api(f"{gateway}/api/v1/metrics")) == len(groups)


def test_every_dashboard_query_returns_data(tmp_path: Path, gateway: str) -> None:
    job = JobFacts("backup", "backup", failing=False, exit_code=0, succeeded=parse_timestamp("2026-03-01T12:01:00Z"))
    prometheus.push_metrics(sample_status(jobs=(job,), recovery=RecoveryFacts(name="docfast-1a2b3c4d")), gateway)
    panels = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    queries = {(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())}
    with run_prometheus(tmp_path, gateway) as address:

        def evaluate(query: str) -> list[Any]:
            series: list[Any] = query_api(f"{address}/api/v1/query", query=query.replace("$cluster", ALL_CLUSTERS))[
                "result"
            ]
            return series

        until(lambda: evaluate("drkit_build_info"), every=0.2)
        assert [title for title, query in sorted(queries) if not evaluate(query)] == []


@pytest.mark.hours  # compiling the validator takes minutes
@pytest.mark.docker  # without Go on this machine, a container compiles the validator
@pytest.mark.parametrize(
    ("original", "replacement", "message"),
    [
        ("", "", ""),
        ('"showLegend"', '"showLegends"', "panels[6].options.legend.showLegend: required field is missing"),
        ('"refId": "B"', '"refId": 2', "targets[1].refId"),
        ('"type": "table"', '"type": "tabel"', "panels of type tabel are not checked yet"),
    ],
)
def test_dashboard_conforms_to_the_grafana_schema(
    docker_engine: DockerClient, original: str, replacement: str, message: str
) -> None:
    """The corrupted variants show that the validator detects errors."""
    program = standin_build.compile_module(SCHEMA, print, lambda: ensure_base(docker_engine, PlainReporter()))[
        "dashboard"
    ]
    text = DASHBOARD.read_text(encoding="utf-8").replace(original, replacement)
    result = subprocess.run([program], input=text, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode == 0) is not bool(message), result.stderr
    assert message in result.stderr
