"""A sample status, and a parser for its metrics."""

from __future__ import annotations

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from drkit.backup.recovery_key.check import RecoveryKeyFacts
from drkit.common.clock import parse_timestamp
from drkit.common.findings import Finding
from drkit.service.status.assess import assess_status
from drkit.service.status.facts import DrillFacts, JobFacts, RestoreFacts
from drkit.service.status.model import ClusterStatus
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from tests.support.builders import NOON, failed, point, source
from tests.support.drill.example import passed
from tests.support.monitor.facts import HOUR, make_facts

Values = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def sample_status(**overrides: Any) -> ClusterStatus:
    """Return a status with data of every kind and a failed database in the newest point."""
    sizes: dict[str, Any] = {
        "size": 5000,
        "added": 70,
        "started": "2026-03-01T12:00:00Z",
        "ended": "2026-03-01T12:00:09Z",
    }
    points = (
        point(NOON, [source(**sizes), failed("database/other")]),
        point(NOON - 7 * HOUR, [source(), source("database/other")], verified="restored"),
    )

    jobs = (
        JobFacts(
            "backup",
            "backup",
            failing=True,
            exit_code=3,
            due=NOON + 6 * HOUR,
            started=NOON,
            ended=parse_timestamp("2026-03-01T12:01:00Z"),
        ),
    )
    restores = (
        RestoreFacts("spare", "r", parse_timestamp("2026-03-01T02:00:00Z"), "etcd", 96.2, 19800.0, finished=True),
    )

    fields = {
        "jobs": jobs,
        "restores": restores,
        "full_restores": restores,
        "drills": (DrillFacts.of(passed()),),
        "recovery": RecoveryKeyFacts(findings=(Finding(subject="recovery-key", message="no key", hint="drkit init"),)),
        "continuous": (ContinuousStatus(source="database/billing", lag_seconds=31),),
    }
    return assess_status(make_facts(*points, **{**fields, **overrides}))


def parse_metrics(text: str, cluster: str = "docfast") -> Values:
    """Parse metrics with the Prometheus client, keyed by name and all labels except ``cluster``."""
    found: Values = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = dict(sample.labels)
            assert labels.pop("cluster") == cluster
            found[sample.name, tuple(sorted(labels.items()))] = sample.value
    return found
