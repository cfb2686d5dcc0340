"""Monitoring against a real Prometheus and Grafana's dashboard schema."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.backup.recovery_key.check import RecoveryKeyFacts
from drkit.common.clock import parse_timestamp
from drkit.common.progress import PlainReporter
from drkit.service.monitor import prometheus
from drkit.service.status.facts import JobFacts
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s import standin_build
from drkit_lab.k3s.standin_build import GoModule
from tests.support import ROOT
from tests.support.monitor.metrics import sample_status
from tests.support.prometheus import query_api, run_prometheus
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


def test_every_dashboard_query_returns_data(tmp_path: Path) -> None:
    job = JobFacts("backup", "backup", failing=False, exit_code=0, succeeded=parse_timestamp("2026-03-01T12:01:00Z"))
    status = sample_status(jobs=(job,), recovery=RecoveryKeyFacts(name="docfast-1a2b3c4d"))
    panels = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    queries = {(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())}
    with (
        prometheus.serve_metrics(lambda: status, "127.0.0.1", 0) as port,
        run_prometheus(tmp_path, f"127.0.0.1:{port}") as address,
    ):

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
