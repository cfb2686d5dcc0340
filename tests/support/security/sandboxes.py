"""Choosing the sandbox of a scratch server."""

from __future__ import annotations

import pytest

from drkit.common.sandbox.command import Sandbox


def use_sandbox(monkeypatch: pytest.MonkeyPatch, mechanism: str) -> None:
    monkeypatch.setattr("drkit.sources.commands.scratch_programs.find_sandbox", lambda: Sandbox(mechanism))
