"""Every audit rule reports its violations and stays silent on a compliant cluster."""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import Any

import pytest

from drkit.availability.audit.rules import RULES
from drkit.availability.audit.rules.base import RISKS, AuditFinding
from drkit.availability.audit.run import UncheckedRule, evaluate_snapshot
from drkit.availability.audit.snapshot import BACKUPS
from drkit.common.values import to_document
from tests.support import ROOT
from tests.support.audit.cluster_changes import Case, add_objects, config_map, container
from tests.support.audit.reference_cluster import Objects, SampleCluster, hardened
from tests.support.audit.rule_violations import CASES

RULES_WITHOUT_COST = {
    "disruption-budget-idle": "the intended workload is unknown",
    "etcd-fragmented": "wastes space but causes no failure",
    "network-nearly-full": "affects only a rebuild",
    "node-grace-too-short": "the rate of late heartbeats is unknown",
    "patches-drifted": "that depends on what the patch was for",
    "patches-refused": "that depends on what the patch was for",
    "server-takes-workloads": "the load cannot be predicted",
    "version-skew": "incompatibilities cannot be predicted",
}
"""Rules whose findings have no quantifiable cost, with the reason."""


def findings_by_rule(broken: SampleCluster) -> dict[str, list[AuditFinding]]:
    """Return the findings by rule id, omitting rules that have none."""
    findings = evaluate_snapshot(broken, "docfast").findings
    return {rule: list(group) for rule, group in groupby(findings, key=attrgetter("code"))}


def test_compliant_cluster_has_no_findings_or_unchecked_rules() -> None:
    report = evaluate_snapshot(hardened(), "docfast")
    assert (report.findings, report.unchecked) == ((), ())


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.rule)
def test_rule_reports_subject_message_and_fix(case: Case) -> None:
    broken = case.change_snapshot(hardened(case.objects, case.project))
    findings = findings_by_rule(broken)[case.rule]
    assert tuple(finding.subject for finding in findings) == case.subjects
    for finding in findings:
        assert finding.message
        assert finding.fix.advice
        assert finding.seconds is None or finding.seconds > 0
        json.dumps(to_document(finding))


def test_every_rule_has_a_test_case() -> None:
    assert {case.rule for case in CASES} == {rule.id for rule in RULES}
    assert len(RULES) >= 30


def test_findings_state_their_cost() -> None:
    rules_with_cost = set()
    for case in CASES:
        broken = case.change_snapshot(hardened(case.objects, case.project))
        rules_with_cost |= {
            case.rule
            for finding in findings_by_rule(broken)[case.rule]
            if finding.seconds or finding.data or finding.lasting
        }
    assert {rule.id for rule in RULES} - rules_with_cost == set(RULES_WITHOUT_COST)


def test_rules_are_well_formed() -> None:
    assert len({rule.id for rule in RULES}) == len(RULES)
    for rule in RULES:
        assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", rule.id)
        assert rule.risk in RISKS
        assert (ROOT / rule.runbook).is_file(), rule.runbook
        assert set(to_document(rule)) == {"id", "risk", "title", "runbook"}


def test_patch_has_api_version_kind_and_name() -> None:
    for case in CASES:
        for finding in findings_by_rule(case.change_snapshot(hardened(case.objects, case.project)))[case.rule]:
            if finding.fix.patch_kind == "apply":
                assert {"apiVersion", "kind", "metadata"} <= set(finding.fix.patch)
                assert finding.fix.patch["metadata"]["name"]
            assert bool(finding.fix.patch) == bool(finding.fix.patch_kind)


def test_rule_with_missing_facts_is_reported_as_unchecked() -> None:
    without_backups = replace(hardened(), unknown={BACKUPS: "the vault did not answer"})
    report = evaluate_snapshot(without_backups, "docfast")
    assert report.unchecked == (UncheckedRule(id="image-only-in-cluster", reason="the vault did not answer"),)
    assert not report.findings


def test_workload_without_a_service_needs_no_readiness_probe() -> None:

    def remove_service(by_kind: Objects) -> None:
        container("docfast", readinessProbe=None)(by_kind)
        by_kind["services"] = [service for service in by_kind["services"] if service["metadata"]["name"] != "docfast"]

    assert "no-readiness-probe" not in findings_by_rule(hardened(remove_service))


MALFORMED_VALUES: tuple[Any, ...] = (
    None,
    True,
    -1,
    2.5,
    float("nan"),
    "",
    "odd",
    [],
    [None],
    [[]],
    ["odd"],
    [{}],
    {},
    {"odd": None},
    {"name": {}},
)


def value_locations(document: Any) -> list[tuple[Any, Any]]:
    """Return the container and the key or index of every value in a document."""
    pairs = (
        document.items() if isinstance(document, dict) else enumerate(document) if isinstance(document, list) else ()
    )
    return [location for key, value in pairs for location in ((document, key), *value_locations(value))]


def test_audit_tolerates_malformed_objects() -> None:
    cluster = hardened(add_objects("configmaps", config_map("a", password="correct horse")))
    locations = [position for kind in cluster.listed.values() for item in kind for position in value_locations(item)]
    locations += value_locations(cluster.hetzner)
    rng = random.Random(7)  # noqa: S311 - seeded for reproducibility
    for _ in range(200):
        holder, key = rng.choice(locations)
        before = holder[key]
        holder[key] = rng.choice(MALFORMED_VALUES)
        try:
            json.dumps(to_document(evaluate_snapshot(replace(cluster), "docfast")))
        except Exception as error:  # noqa: BLE001 - any exception fails the test
            pytest.fail(f"{key} = {holder[key]!r} instead of {before!r}: {error!r}")
        finally:
            holder[key] = before
