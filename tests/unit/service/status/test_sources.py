"""``drkit status``: the age and the result of each source."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.common.findings import Severity
from drkit.service.status.assess import assess_status
from drkit.service.status.model import AT_RISK, SAFE, WOULD_BE_LOST
from drkit.vault.points.applications import Application, DataItem, Protection
from tests.support.builders import NOON, failed, point, source
from tests.support.monitor.facts import GOOD_POINT, HOUR, finding_keys, make_facts
from tests.support.restore.planning import with_uncovered_volume


@pytest.mark.parametrize(
    ("hours", "verdict"), [(7, SAFE), (8, AT_RISK)], ids=["within its schedule and an hour", "beyond"]
)
def test_age_limit_follows_the_vault_schedule(hours: int, verdict: str) -> None:
    """A six-hour schedule allows seven hours, to cover the run itself."""
    assert assess_status(make_facts(point(NOON + HOUR - hours * HOUR, verified="restored"))).verdict == verdict


def test_age_limit_allows_for_long_runs() -> None:
    first = source(started="2026-03-01T05:00:00Z", ended="2026-03-01T06:00:00Z")
    second = source("database/other", started="2026-03-01T06:00:00Z", ended="2026-03-01T07:00:00Z")
    result = assess_status(make_facts(point(NOON - 7 * HOUR, [first, second], verified="restored")))
    assert result.verdict == SAFE
    assert result.sources[0].age_limit == (6 + 4) * 3600


def test_failed_source_is_a_risk_even_with_a_recent_backup() -> None:
    older = point(NOON - HOUR, verified="restored")
    result = assess_status(make_facts(point(NOON, [failed("database/billing"), source("database/other")]), older))
    assert "source/database/billing" in finding_keys(result, AT_RISK)
    assert any("the server went away" in reason for reason in result.reasons)


def test_dropped_database_is_not_a_risk() -> None:
    """A database whose server was unreachable does not count as dropped."""
    before = point(NOON - 30 * HOUR, [source(), source("database/ns/c/old", kind="database")], verified="restored")
    result = assess_status(make_facts(GOOD_POINT, before))
    assert result.verdict == SAFE
    assert finding_keys(result, Severity.NOTE) == ["source/database/ns/c/old"]
    unreachable = point(NOON, [source(), failed("database/ns/c")], verified="restored")
    assert "source/database/ns/c/old" in finding_keys(assess_status(make_facts(unreachable, before)), AT_RISK)


def test_last_database_is_removed_once_a_backup_of_the_cluster_finds_none() -> None:
    before = point(NOON - 30 * HOUR, [source("database/shop/db/app")], verified="restored")
    cluster = point(NOON, [source("topology")], verified="restored")
    assert "source/database/shop/db/app" in finding_keys(assess_status(make_facts(cluster, before, names=())), AT_RISK)

    without = replace(cluster, summary=cluster.summary.replace(without_databases=True))
    assert assess_status(make_facts(without, before, names=())).verdict == SAFE


def test_dump_that_never_succeeded_is_no_loss_if_its_files_are_backed_up() -> None:
    files = ("volumes/shop/data",)
    item = DataItem(type="Redis", name="db", protection=Protection.DUMP, parts=("command/shop/db",), fallback=files)
    facts = make_facts(point(NOON, [failed(*item.parts), source(*files)], verified="restored"), names=())
    assert assess_status(facts).verdict == WOULD_BE_LOST

    status = facts.status.replace(applications=(Application(name="shop", data=(item,)),))
    result = assess_status(replace(facts, status=status))
    assert result.verdict == AT_RISK
    assert any("so a restore would use volumes/shop/data" in reason for reason in result.reasons)


def test_volume_without_a_backup_is_a_risk() -> None:
    applications = (with_uncovered_volume("a", "data"),)
    baseline = make_facts(GOOD_POINT)
    result = assess_status(replace(baseline, status=baseline.status.replace(applications=applications)))
    assert finding_keys(result, AT_RISK) == ["volume/a/data"]
