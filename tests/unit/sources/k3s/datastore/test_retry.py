"""Tests for how long a failed datastore snapshot is retried."""

from __future__ import annotations

import pytest

from drkit.sources.k3s.datastore.embedded import BUSY
from drkit.sources.k3s.datastore.source import ELECTION_SECONDS, SNAPSHOT_SECONDS, K3sServerFailures


@pytest.mark.parametrize(
    ("stderr", "seconds"),
    [
        (f'k3s failed to take a snapshot: level=fatal msg="{BUSY}"', SNAPSHOT_SECONDS),
        ("s1: k3s failed to take a snapshot: no space left on device", 0.0),
    ],
)
def test_only_transient_failures_are_retried(stderr: str, seconds: float) -> None:
    """A k3s snapshot takes minutes, but a full disk stays full."""
    assert K3sServerFailures(("s2: unreachable", stderr)).retry_seconds == seconds


def test_an_election_is_awaited_whatever_the_message() -> None:
    failures = K3sServerFailures(("s2: unreachable", "s1: connection refused"), has_unhealthy_etcd=True)
    assert failures.retry_seconds == ELECTION_SECONDS
