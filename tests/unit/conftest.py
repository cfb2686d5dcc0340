"""Fixtures that isolate unit tests from the state of the host."""

from __future__ import annotations

import uuid

import pytest

from drkit.common import redaction


@pytest.fixture(autouse=True)
def _isolated_state(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each test its own state directory, cache and secret registry."""
    # mktemp would list all earlier directories to number the new one.
    base = tmp_path_factory.getbasetemp() / "xdg" / uuid.uuid4().hex
    base.mkdir(parents=True)
    monkeypatch.setenv("XDG_STATE_HOME", str(base / "state"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(base / "cache"))
    monkeypatch.setattr(redaction, "_secrets", set())
