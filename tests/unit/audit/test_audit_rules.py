"""Every audit rule reports its violations and stays silent on a compliant cluster."""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace
from typing import Any

import pytest

from drkit.audit.audit_snapshot import BACKUPS, AuditSnapshot, SourceBackup
from drkit.audit.rules import RULES, check_rules
from drkit.audit.rules.rule import SEVERITIES, Finding
from drkit.audit.settings import read_settings
from tests.support import ROOT
from tests.support.audit.cluster_changes import Case, add_objects, config_map, container, with_backups
from tests.support.audit.reference_cluster import Objects, hardened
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


def findings_by_rule(broken: AuditSnapshot) -> dict[str, list[Finding]]:
    """Return the findings by rule id, omitting rules that have none."""
    checked = check_rules(broken, read_settings(broken))
    return {result.rule.id: list(result.findings) for result in checked if result.findings}


def test_compliant_cluster_has_no_findings_or_unchecked_rules() -> None:
    checked = check_rules(hardened(), read_settings(hardened()))
    assert [result.rule.id for result in checked if result.findings or result.skip_reason] == []
    assert len(checked) == len(RULES)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.rule)
def test_rule_reports_subject_message_and_fix(case: Case) -> None:
    broken = case.change_snapshot(hardened(case.objects, case.project))
    findings = findings_by_rule(broken)[case.rule]
    assert tuple(finding.subject for finding in findings) == case.subjects
    for finding in findings:
        assert finding.message
        assert finding.fix.advice
        assert finding.seconds is None or finding.seconds > 0
        json.dumps(finding.as_json())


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
        assert rule.severity in SEVERITIES
        assert (ROOT / rule.runbook).is_file(), rule.runbook
        assert set(rule.as_json()) == {"id", "severity", "title", "runbook"}


def test_patch_has_api_version_kind_and_name() -> None:
    for case in CASES:
        for finding in findings_by_rule(case.change_snapshot(hardened(case.objects, case.project)))[case.rule]:
            if finding.fix.patch_kind == "apply":
                assert {"apiVersion", "kind", "metadata"} <= set(finding.fix.patch)
                assert finding.fix.patch["metadata"]["name"]
            assert bool(finding.fix.patch) == bool(finding.fix.patch_kind)


def test_rule_with_missing_facts_is_reported_as_unchecked() -> None:
    without_backups = replace(hardened(), backups=None, unknown={BACKUPS: "the vault did not answer"})
    checked = {result.rule.id: result for result in check_rules(without_backups, read_settings(without_backups))}
    assert checked["no-backup"].skip_reason == "the vault did not answer"
    assert not checked["no-backup"].findings
    assert checked["one-server"].skip_reason == ""


def test_findings_do_not_leak_secrets() -> None:
    broken = hardened(
        add_objects("configmaps", config_map("a", password="correct horse", uri="https://u:battery@host/"))
    )
    output = json.dumps([finding.as_json() for finding in findings_by_rule(broken)["secret-in-configmap"]])
    assert "correct horse" not in output
    assert "battery" not in output


def test_references_to_secrets_are_not_reported() -> None:
    harmless = config_map(
        "a", password="$(PASSWORD)", token="/run/token", secret="", api_key="${KEY}", passphrase="file:x"
    )
    assert "secret-in-configmap" not in findings_by_rule(hardened(add_objects("configmaps", harmless)))


def test_workload_without_a_service_needs_no_readiness_probe() -> None:

    def remove_service(by_kind: Objects) -> None:
        container("docfast", readinessProbe=None)(by_kind)
        by_kind["services"] = [service for service in by_kind["services"] if service["metadata"]["name"] != "docfast"]

    assert "no-readiness-probe" not in findings_by_rule(hardened(remove_service))


def test_empty_vault_is_not_reported_as_unverified() -> None:
    empty = with_backups(verified=None, sources=(SourceBackup("datastore", None, 3600.0, None),))
    ids = findings_by_rule(empty(hardened()))
    assert "no-backup" in ids
    assert "backup-unverified" not in ids


@pytest.mark.parametrize(("claim", "state"), [("data", "backed up as files only"), ("other", "not backed up")])
def test_database_without_a_dump_reports_whether_its_files_are_backed_up(claim: str, state: str) -> None:
    case = next(case for case in CASES if case.rule == "database-without-dump")
    backups = with_backups(sources=(SourceBackup(f"volumes/docfast/{claim}", 3600.0, 3600.0, None),))
    (finding,) = findings_by_rule(backups(hardened(case.objects)))[case.rule]
    assert finding.message.startswith(f"its mariadb database is {state}")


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
    """Objects read from a vault can have any shape."""
    cluster = hardened(add_objects("configmaps", config_map("a", password="correct horse")))
    locations = [position for kind in cluster.listed.values() for item in kind for position in value_locations(item)]
    locations += value_locations(cluster.topology["hetzner"])
    rng = random.Random(7)  # noqa: S311 - seeded for reproducibility
    for _ in range(200):
        holder, key = rng.choice(locations)
        before = holder[key]
        holder[key] = rng.choice(MALFORMED_VALUES)
        try:
            for result in check_rules(cluster, read_settings(cluster)):
                json.dumps([finding.as_json() for finding in result.findings])
        except Exception as error:  # noqa: BLE001 - any exception fails the test
            pytest.fail(f"{key} = {holder[key]!r} instead of {before!r}: {error!r}")
        finally:
            holder[key] = before
