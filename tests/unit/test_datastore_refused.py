"""Tests for how long a failed datastore snapshot is retried."""

from __future__ import annotations

import pytest

from drkit.datastore import embedded
from drkit.sources.datastore import ELECTION_SECONDS, SNAPSHOT_SECONDS, Refused


@pytest.mark.parametrize(
    ("said", "seconds"),
    [
        (f"s1: {embedded.NOT_HEALTHY}: connection refused", ELECTION_SECONDS),
        (f'k3s failed to take a snapshot: level=fatal msg="{embedded.BUSY}"', SNAPSHOT_SECONDS),
        ("s1: k3s failed to take a snapshot: no space left on device", 0.0),
    ],
)
def test_only_what_passes_is_waited_for(said: str, seconds: float) -> None:
    """An election takes seconds and a k3s snapshot minutes, but a full disk stays full."""
    assert Refused(("s2: no way there", said)).patience == seconds
