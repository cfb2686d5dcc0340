"""Every audit rule reports its violations and stays silent on a compliant cluster."""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from drkit.posture.reading import settings
from drkit.posture.rules import RULES, check
from drkit.posture.rules.rule import SEVERITIES
from drkit.posture.snapshot import BACKUPS, Kept, Snapshot
from tests.unit.posture_cases import CASES
from tests.unit.posture_changes import config_map, container, kept, put
from tests.unit.posture_cluster import hardened

if TYPE_CHECKING:
    from drkit.posture.rules.rule import Finding
    from tests.unit.posture_changes import Case
    from tests.unit.posture_cluster import Objects

ROOT = Path(__file__).parents[3]
FREE = {
    "disruption-budget-idle": "the intended workload is unknown",
    "etcd-fragmented": "wastes space but causes no failure",
    "network-nearly-full": "affects only a rebuild",
    "node-grace-too-short": "the rate of late heartbeats is unknown",
    "patches-drifted": "that depends on what the patch was for",
    "patches-refused": "that depends on what the patch was for",
    "prediction-off": "what it costs is in the drill's own verdict",
    "server-takes-workloads": "the load cannot be predicted",
    "version-skew": "incompatibilities cannot be predicted",
}
"""Rules whose findings have no quantifiable cost, with the reason."""


def found(broken: Snapshot) -> dict[str, list[Finding]]:
    """Return the findings by rule id, omitting rules that have none."""
    checked = check(broken, settings(broken))
    return {result.rule.id: list(result.findings) for result in checked if result.findings}


def test_a_cluster_that_keeps_all_rules_has_no_finding() -> None:
    checked = check(hardened(), settings(hardened()))
    assert [result.rule.id for result in checked if result.findings or result.unchecked] == []
    assert len(checked) == len(RULES)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.rule)
def test_a_rule_finds_what_breaks_it(case: Case) -> None:
    broken = case.known(hardened(case.objects, case.project))
    findings = found(broken)[case.rule]
    assert tuple(finding.what for finding in findings) == case.named
    for finding in findings:
        assert finding.said
        assert finding.fix.how
        assert finding.seconds is None or finding.seconds > 0
        json.dumps(finding.as_json())


def test_every_rule_is_broken_by_a_case() -> None:
    assert {case.rule for case in CASES} == {rule.id for rule in RULES}
    assert len(RULES) >= 30


def test_a_finding_says_what_it_costs() -> None:
    priced = set()
    for case in CASES:
        broken = case.known(hardened(case.objects, case.project))
        priced |= {case.rule for finding in found(broken)[case.rule] if finding.seconds or finding.data or finding.lasting}
    assert {rule.id for rule in RULES} - priced == set(FREE)


def test_rules_are_well_formed() -> None:
    assert len({rule.id for rule in RULES}) == len(RULES)
    for rule in RULES:
        assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", rule.id)
        assert rule.severity in SEVERITIES
        assert (ROOT / rule.runbook).is_file(), rule.runbook
        assert set(rule.as_json()) == {"id", "severity", "title", "runbook"}


def test_a_patch_names_its_object() -> None:
    for case in CASES:
        for finding in found(case.known(hardened(case.objects, case.project)))[case.rule]:
            if finding.fix.by == "apply":
                assert {"apiVersion", "kind", "metadata"} <= set(finding.fix.patch)
                assert finding.fix.patch["metadata"]["name"]
            assert bool(finding.fix.patch) == bool(finding.fix.by)


def test_what_is_not_known_is_not_an_all_clear() -> None:
    without_backups = replace(hardened(), backups=None, unknown={BACKUPS: "the vault did not answer"})
    checked = {result.rule.id: result for result in check(without_backups, settings(without_backups))}
    assert checked["no-backup"].unchecked == "the vault did not answer"
    assert not checked["no-backup"].findings
    assert checked["one-server"].unchecked == ""


def test_no_finding_holds_the_secret_that_it_is_about() -> None:
    broken = hardened(put("configmaps", config_map("a", password="correct horse", uri="https://u:battery@host/")))
    output = json.dumps([finding.as_json() for finding in found(broken)["secret-in-configmap"]])
    assert "correct horse" not in output
    assert "battery" not in output


def test_references_to_secrets_are_none() -> None:
    harmless = config_map(
        "a", password="$(PASSWORD)", token="/run/token", secret="", api_key="${KEY}", passphrase="file:x"
    )
    assert "secret-in-configmap" not in found(hardened(put("configmaps", harmless)))


def test_a_workload_that_nobody_asks_needs_no_readiness() -> None:

    def remove_service(listed: Objects) -> None:
        container("docfast", readinessProbe=None)(listed)
        listed["services"] = [service for service in listed["services"] if service["metadata"]["name"] != "docfast"]

    assert "no-readiness-probe" not in found(hardened(remove_service))


def test_a_vault_that_holds_nothing_is_not_told_to_be_read_back() -> None:
    empty = kept(verified=None, sources=(Kept("datastore", None, 3600.0, None),))
    ids = found(empty(hardened()))
    assert "no-backup" in ids
    assert "backup-unverified" not in ids


ODD: tuple[Any, ...] = (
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


def places(thing: Any) -> list[tuple[Any, Any]]:
    """Return the container and the key or index of every value in a document."""
    pairs = thing.items() if isinstance(thing, dict) else enumerate(thing) if isinstance(thing, list) else ()
    return [place for key, value in pairs for place in ((thing, key), *places(value))]


def test_whatever_stands_where_something_else_should_the_audit_goes_on() -> None:
    """Objects read from a vault can have any shape."""
    cluster = hardened(put("configmaps", config_map("a", password="correct horse")))
    locations = [place for kind in cluster.listed.values() for item in kind for place in places(item)]
    locations += places(cluster.topology["hetzner"])
    rng = random.Random(7)  # noqa: S311 - seeded for reproducibility
    for _ in range(200):
        holder, key = rng.choice(locations)
        before = holder[key]
        holder[key] = rng.choice(ODD)
        try:
            for result in check(cluster, settings(cluster)):
                json.dumps([finding.as_json() for finding in result.findings])
        except Exception as error:  # noqa: BLE001 - any exception fails the test
            pytest.fail(f"{key} = {holder[key]!r} instead of {before!r}: {error!r}")
        finally:
            holder[key] = before
