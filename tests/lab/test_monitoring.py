"""Monitoring against a real Pushgateway, a real Prometheus and Grafana's dashboard schema."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from drkit.lab.k3s import build
from drkit.lab.k3s.recipe import Module
from drkit.observe.metrics import exposition
from drkit.observe.standing.known import EscrowSeen, JobSeen
from tests.lab.schedulers import BACKUP, ended, off_for_days, scheduler
from tests.lab.test_schedule_once import NIGHTLY
from tests.lab.waiting import until
from tests.prometheus import asked, prometheus, pushgateway
from tests.unit.test_metrics import standing, values

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.lab.site import Site

DASHBOARD = Path(__file__).parents[2] / "monitoring/dashboard.json"
SCHEMA = Module(
    "dashboard",
    requires=(("github.com/grafana/grafana-foundation-sdk/go", "0.0.22"),),
    place=Path(__file__).parent / "modules",
)
ANY = ".*"
"""The value of the dashboard's variable when all clusters are selected."""


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[str]:
    with pushgateway(tmp_path) as address:
        yield address


def _kept(gateway: str) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Return the gateway's samples for the cluster, by metric name and labels."""
    [group] = asked(f"{gateway}/api/v1/metrics")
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


def test_what_is_pushed_is_there_when_it_is_asked_for(site: Site, small: str, gateway: str) -> None:
    site.write({"first": small})
    site.run("backup")
    site.run("metrics", "--push", gateway)
    pushed = _kept(gateway)
    printed = values(site.run("metrics").out, cluster="shop")
    assert pushed.keys() == printed.keys()
    assert {key for key in pushed if pushed[key] != printed[key]} <= {("drkit_collected_timestamp_seconds", ())}
    assert any(("source", "database/first") in labels for _, labels in pushed)

    site.write({"second": small})
    site.run("backup")
    site.run("metrics", "--push", gateway)
    sources = {dict(labels).get("source") for _, labels in _kept(gateway)} - {None}
    assert sources == {"database/second", "globals/second"}


def test_a_scheduler_publishes_after_each_job(site: Site, small: str, gateway: str) -> None:
    site.write({"first": small}, vault=NIGHTLY, more=f"metrics: {{push: {gateway!r}, textfile: drkit.prom}}")
    off_for_days(site)
    file = site.path / "drkit.prom"
    with scheduler(site) as child:
        until(lambda: asked(f"{gateway}/api/v1/metrics"))
        logs = ended(child)
    assert not [line for line in logs if "metrics" in line["message"]]
    succeeded = ("drkit_job_last_success_timestamp_seconds", (("job_name", BACKUP), ("kind", "backup")))
    pushed = _kept(gateway)
    assert pushed[succeeded] > 0
    assert values(file.read_text(), cluster="shop").keys() == pushed.keys()


def test_a_gateway_that_is_away_fails_no_job(site: Site, small: str) -> None:
    more = "metrics: {push: 'http://127.0.0.1:1', textfile: drkit.prom}"
    site.write({"first": small}, vault=NIGHTLY, more=more)
    result = site.run("schedule", "once", BACKUP)
    logs = [json.loads(line) for line in result.err.splitlines()]
    [warning] = [line for line in logs if "metrics" in line["message"]]
    assert warning["level"] == "warning"
    assert "http://127.0.0.1:1 did not accept" in warning["message"]
    assert "drkit_build_info" in (site.path / "drkit.prom").read_text()
    checks = {check["name"]: check for check in site.run("check", "--json").json()["checks"]}
    assert {name: check["status"] for name, check in checks.items() if name.startswith("metrics")} == {
        "metrics.push": "warning",
        "metrics.textfile": "ok",
    }


def test_pods_push_beside_each_other(site: Site, small: str, gateway: str) -> None:
    for name, vaults in (("databases-postgres", "[databases]"), ("prune-drkit", "[]")):
        part = f"{{name: {name}, vaults: {vaults}}}"
        site.write({"first": small}, vault=NIGHTLY, more=f"metrics: {{push: {gateway!r}, part: {part}}}")
        site.run("schedule", "once", "prune" if name == "prune-drkit" else BACKUP)
    groups = {frozenset(group["labels"].items()): group for group in asked(f"{gateway}/api/v1/metrics")}
    common = {("job", "drkit"), ("cluster", "shop")}
    expected = {"part": "databases-postgres"}, {"part": "prune-drkit"}, {"vault": "databases"}
    assert groups.keys() == {frozenset(common | set(labels.items())) for labels in expected}
    assert "drkit_source_copies" in groups[frozenset(common | {("vault", "databases")})]
    checks = {check["name"]: check for check in site.run("check", "--json").json()["checks"]}
    assert checks["metrics.push"]["status"] == "ok"
    assert len(asked(f"{gateway}/api/v1/metrics")) == len(groups)


def test_every_panel_has_something_to_show(tmp_path: Path, gateway: str) -> None:
    job = JobSeen("backup", "backup", failing=False, exit_code=0, succeeded="2026-03-01T12:01:00Z")
    exposition.push(standing(jobs=(job,), escrow=EscrowSeen("2026-03-01T12:00:00Z")), gateway)
    panels = json.loads(DASHBOARD.read_text(encoding="utf-8"))["panels"]
    queries = {(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())}
    with prometheus(tmp_path, gateway) as address:

        def evaluate(query: str) -> list[Any]:
            series: list[Any] = asked(f"{address}/api/v1/query", query=query.replace("$cluster", ANY))["result"]
            return series

        until(lambda: evaluate("drkit_build_info"), every=0.2)
        assert [title for title, query in sorted(queries) if not evaluate(query)] == []


@pytest.mark.skipif(build.find_go() is None, reason="no Go on this machine that is new enough")
@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("", "", ""),
        ('"showLegend"', '"showLegends"', "panels[6].options.legend.showLegend: required field is missing"),
        ('"refId": "B"', '"refId": 2', "targets[1].refId"),
        ('"type": "table"', '"type": "tabel"', "panels of type tabel are not checked yet"),
    ],
)
def test_the_dashboard_is_one_by_grafana_s_own_schema(right: str, wrong: str, said: str) -> None:
    """The corrupted variants show that the validator detects errors."""
    program = build.build(SCHEMA, lambda _: None)["dashboard"]
    text = DASHBOARD.read_text(encoding="utf-8").replace(right, wrong)
    read = subprocess.run([program], input=text, capture_output=True, text=True, timeout=60, check=False)
    assert (read.returncode == 0) is not bool(said), read.stderr
    assert said in read.stderr
