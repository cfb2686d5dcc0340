"""Fixtures for backups into in-memory vaults."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.vault.several_vaults import Vaults


@pytest.fixture
def vaults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Vaults:
    """Return two vaults with their own state and cache directories."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return Vaults(tmp_path)
