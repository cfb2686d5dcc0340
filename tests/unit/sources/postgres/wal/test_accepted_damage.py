"""An acceptance covers one problem of the WAL archive, however its message is worded."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from drkit.sources.postgres.wal.archive import WalArchive, WalListing
from drkit.sources.postgres.wal.maintenance import ContinuousWal


def test_another_wording_keeps_an_acceptance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    untrusted = {"first": "its signature is wrong"}
    monkeypatch.setattr(WalArchive, "directory", tmp_path)
    monkeypatch.setattr(WalArchive, "prefix", lambda *_: "wal-")
    monkeypatch.setattr(WalArchive, "read", lambda _: WalListing(untrusted=untrusted))
    wal = ContinuousWal(WalArchive(Mock(), Mock(), Mock()))
    now = datetime.now(UTC)

    wal.accept(wal.damage(now))
    untrusted.update(first="its signature is invalid", second="its signature is wrong")

    assert list(wal.damage(now)) == ["untrusted/second"]
