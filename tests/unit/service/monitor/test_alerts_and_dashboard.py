"""Tests for the shipped alert rules, alert runbooks and Grafana dashboard."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models import dashboard as grafana

from drkit.cli.main import app
from drkit.service.monitor.gauges import build_samples
from tests.support import ROOT
from tests.support.command_lines import parse
from tests.support.monitor.metrics import sample_status
from tests.support.prometheus import program
from tests.support.runbooks import ALERTS, SECTIONS, Page, index, pages

pytestmark = pytest.mark.slow

MONITORING = ROOT / "monitoring"
RULES = yaml.safe_load((MONITORING / "rules.yml").read_text(encoding="utf-8"))["groups"][0]["rules"]
ALERT_RULES = [rule for rule in RULES if "alert" in rule]
RULE_TEST_FILES = sorted(MONITORING.glob("*.test.yml"))
RULE_TESTS = [test for file in RULE_TEST_FILES for test in yaml.safe_load(file.read_text(encoding="utf-8"))["tests"]]
DASHBOARD = json.loads((MONITORING / "dashboard.json").read_text(encoding="utf-8"))
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
PAGES = pages(ALERTS)
GAUGES = {sample.name: sample.labels for sample in build_samples(sample_status())}
_METRIC = re.compile(r"\b(drkit_\w+)(?:\{([^}]*)\})?")
_LABEL = re.compile(r"(\w+)\s*(?:=~|!~|!=|=)")


def _run_promtool(*argv: str) -> str:
    result = subprocess.run(
        [program("promtool"), *argv], cwd=MONITORING, capture_output=True, text=True, timeout=240, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_rules_pass_promtool() -> None:
    assert f"SUCCESS: {len(RULES)} rules found" in _run_promtool("check", "rules", "rules.yml")


def test_rule_unit_tests_pass() -> None:
    assert "FAILED" not in _run_promtool("test", "rules", *map(str, RULE_TEST_FILES))


@pytest.mark.parametrize("rule", ALERT_RULES, ids=lambda rule: rule["alert"])
def test_every_alert_has_a_firing_and_a_quiet_test(rule: dict[str, Any]) -> None:
    fires = [
        bool(check["exp_alerts"])
        for group in RULE_TESTS
        for check in group["alert_rule_test"]
        if check["alertname"] == rule["alert"]
    ]
    assert set(fires) == {True, False}


@pytest.mark.parametrize("rule", ALERT_RULES, ids=lambda rule: rule["alert"])
def test_every_alert_links_to_a_runbook_that_names_it(rule: dict[str, Any]) -> None:
    page = ROOT / rule["annotations"]["runbook"]
    assert page.parent == ALERTS
    assert f"`{rule['alert']}`" in page.read_text(encoding="utf-8").partition("## How to decide")[0]
    assert rule["labels"]["severity"] in {"warning", "critical"}
    assert {"summary", "description"} <= rule["annotations"].keys()


@pytest.fixture(params=PAGES)
def page(request: pytest.FixtureRequest) -> Page:
    return PAGES[request.param]


def test_alert_runbook_has_valid_sections_links_alerts_and_commands(page: Page) -> None:
    assert page.headings == SECTIONS
    assert f"{page.name}.md" in index(ALERTS).links
    for link in (*page.links, *index(ALERTS).links):
        assert (ALERTS / link).is_file(), link
    assert set(re.findall(r"`(Drkit\w+)`", page.text)) <= {rule["alert"] for rule in ALERT_RULES}
    for words in page.commands:
        parse(typer.main.get_command(app), words)


def _queries() -> Iterator[tuple[str, str]]:
    for rule in RULES:
        yield rule.get("alert") or rule["record"], rule["expr"]
    for panel in PANELS:
        for target in panel["targets"]:
            yield panel["title"], target["expr"]
    for variable in DASHBOARD["templating"]["list"]:
        if variable["type"] == "query":
            yield variable["name"], variable["query"]["query"]


@pytest.mark.parametrize(("origin", "query"), list(_queries()))
def test_queries_use_existing_metrics_and_labels(origin: str, query: str) -> None:
    named = _METRIC.findall(query)
    assert named
    for name, matchers in named:
        assert name in GAUGES, origin
        assert set(_LABEL.findall(re.sub(r'"[^"]*"', '""', matchers))) <= {"cluster", *GAUGES[name]}, origin


def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    rules = [
        {"record": f"panel:{panel['id']}:{target['refId']}", "expr": target["expr"]}
        for panel in PANELS
        for target in panel["targets"]
    ]
    file = tmp_path / "queries.yml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}), encoding="utf-8")
    assert f"{len(rules)} rules found" in _run_promtool("check", "rules", str(file))


def _dropped_fields(original: Any, parsed: Any, path: str = "") -> Iterator[str]:
    if isinstance(original, dict) and isinstance(parsed, dict):
        for key, value in original.items():
            yield from _dropped_fields(value, parsed.get(key), f"{path}.{key}")
    elif isinstance(original, list) and isinstance(parsed, list) and len(original) == len(parsed):
        for index, (first, second) in enumerate(zip(original, parsed, strict=True)):
            yield from _dropped_fields(first, second, f"{path}[{index}]")
    elif original != parsed:
        yield path


def test_dashboard_round_trips_through_the_grafana_sdk() -> None:
    register_default_plugins()
    read = grafana.Dashboard.from_json(DASHBOARD)
    assert not list(_dropped_fields(DASHBOARD, json.loads(JSONEncoder().encode(read))))


def test_dashboard_is_importable_and_panels_do_not_overlap() -> None:
    assert DASHBOARD["schemaVersion"] >= 36
    assert DASHBOARD["title"]
    assert {variable["name"] for variable in DASHBOARD["templating"]["list"]} == {"datasource", "cluster"}

    ids = [item["id"] for item in DASHBOARD["panels"]]
    assert len(set(ids)) == len(ids)
    for panel in PANELS:
        assert panel["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
        assert len({target["refId"] for target in panel["targets"]}) == len(panel["targets"])

    positions = [item["gridPos"] for item in DASHBOARD["panels"]]
    assert all(
        position["x"] >= 0 and position["x"] + position["w"] <= 24 and position["h"] > 0 for position in positions
    )
    for first, second in combinations(positions, 2):
        disjoint = [
            first[at] + first[size] <= second[at] or second[at] + second[size] <= first[at] for at, size in ("xw", "yh")
        ]
        assert any(disjoint), (first, second)
