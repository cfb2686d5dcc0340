"""The facts from which the status is assessed."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

from drkit.backup.verify.recoverability import assess_recoverability
from drkit.config.model import Config
from drkit.service.status.facts import PointFacts, StatusFacts, VaultFacts
from drkit.service.status.model import VERDICT_BY_SEVERITY, ClusterStatus
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.model import Point
from tests.support.builders import NOON, point

HOUR = timedelta(hours=1)
EVIL = 'database/<script>alert(1)</script>&"\x1b[2J'


def config(*names: str) -> Config:
    """Return a configuration that backs up the named databases every six hours."""
    return Config.model_validate(
        {
            "cluster": {"name": "docfast"},
            "vaults": {"databases": {"url": "vault", "passphrase": {"env": "X"}}},
            "databases": [{"name": name, "dsn": {"env": "X"}} for name in names],
        }
    )


def make_facts(*points: Point, names: tuple[str, ...] = ("billing",), **overrides: Any) -> StatusFacts:
    """Return the status facts as of one hour after noon."""
    now = NOON + HOUR
    status = assess_recoverability(config(*names), Catalog(points), now, None)
    summaries = tuple(
        PointFacts(
            backup.id,
            backup.created,
            complete=backup.complete,
            level=backup.verified.level if backup.verified else "",
            at=backup.verified.at if backup.verified else None,
        )
        for backup in points
    )
    vault = VaultFacts("databases", reachable=True, points=len(points))
    return replace(StatusFacts(now, status, (vault,), summaries, backup_interval=6 * 3600), **overrides)


def finding_keys(result: ClusterStatus, *severities: str) -> list[str]:
    """Return the keys of the findings that have one of these severities, as status words them."""
    return [
        finding.subject
        for finding in result.findings
        if VERDICT_BY_SEVERITY.get(finding.severity, finding.severity) in severities
    ]


GOOD_POINT = point(NOON, verified="restored")
