"""The outcome of a rehearsal, and what its reports say."""

from __future__ import annotations

import pytest

from drkit.cli.rehearse_output import format_rehearsal
from drkit.common.errors import VaultUnreachable
from drkit.common.findings import Finding
from drkit.common.redaction import register_secret
from drkit.restore.engine.rehearsal_record import (
    Aspect,
    Check,
    ClusterShape,
    Outcome,
    RehearsalRecord,
    group_checks,
    read_rehearsals,
    save_record,
)
from drkit.restore.rehearsal.report import render_report
from drkit.steps.plan_contents import PlannedSource
from tests.support.builders import NOON

SHOP = Check(application="shop", aspect=Aspect.WORKLOADS, subject="Deployment/web")
DNS = SHOP.replace(application="kube-system")
BLOCKED = SHOP.replace(application="bot", problem="it exits", needs=("chat.example.com:443",))
BROKEN = BLOCKED.replace(subject="<script>", needs=())


def record_of(*checks: Check) -> RehearsalRecord:
    return RehearsalRecord(
        cluster="k3s",
        target="new-cluster",
        started=NOON,
        ended=NOON,
        sources=(PlannedSource("volumes/shop/data", "20260301T030000Z-3fa9c1", 3600, 1000),),
        shape=ClusterShape(applications=("bot", "shop")),
        rto_seconds=45.0,
        applications=group_checks(checks),
    )


@pytest.mark.parametrize(
    ("checks", "outcome", "exit_code"),
    [
        ((SHOP, BLOCKED), Outcome.NOT_JUDGED, 3),
        ((SHOP, DNS), Outcome.PASSED, 0),
        ((SHOP.replace(application="worker"), BLOCKED.replace(application="kube-system")), Outcome.PASSED, 0),
        ((SHOP, BLOCKED, BROKEN), Outcome.FAILED, 13),
    ],
)
def test_outcome(checks: tuple[Check, ...], outcome: Outcome, exit_code: int) -> None:
    record = record_of(*checks)

    assert (record.outcome, record.exit_code) == (outcome, exit_code)


def test_application_that_is_not_judged_is_named_with_its_need_and_not_counted() -> None:
    record = record_of(SHOP, BLOCKED)

    for text in (render_report(record), "\n".join(format_rehearsal(record))):
        assert "1 of 2 applications came back" in text
        assert "needs chat.example.com:443" in text


def test_page_escapes_names_from_the_cluster() -> None:
    assert "&lt;script&gt;" in render_report(record_of(BROKEN))


def test_failed_rebuild_is_recorded_without_secrets() -> None:
    secret = register_secret("passphrase-of-a-rehearsal")
    error = Finding.from_error(VaultUnreachable(f"refused {secret}"))
    record = RehearsalRecord(cluster="k3s", target="new-cluster", started=NOON, ended=NOON, error=error)

    save_record(record)
    (stored,) = read_rehearsals("k3s")

    assert (stored.outcome, stored.exit_code) == (Outcome.FAILED, 10)
    assert "refused" in stored.summary
    assert secret not in stored.summary + render_report(record)
