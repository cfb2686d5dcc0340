"""Tests for discovering CloudNativePG databases with namespace-scoped permissions."""

from __future__ import annotations

from typing import Any, cast

import pytest

from drkit.config.model import Config
from drkit.errors import KubeRefused
from drkit.sources import cnpg


class Refusing:
    """An API that forbids cluster-wide lists and has no clusters."""

    def pages(self, path: str, **_: Any) -> Any:
        raise KubeRefused(403, f"{path}: forbidden")

    def get(self, path: str) -> Any:
        raise KubeRefused(404, f"{path}: not found")


def _names(databases: list[dict[str, str]]) -> list[tuple[str, str]]:
    config = Config.model_validate(
        {"vaults": {"databases": {"url": "vault", "passphrase": {"env": "P"}}}, "databases": databases}
    )
    found = [source for source in cnpg.sources(config, cast("Any", Refusing())) if isinstance(source, cnpg.FailedSource)]
    return [(source.name, source.error.message) for source in found]


def test_what_the_configuration_names_is_asked_for_by_its_name() -> None:
    [(name, message)] = _names([{"cnpg": "postgres/main-db"}])
    assert name == "database/postgres/main-db"
    assert "CloudNativePG cluster postgres/main-db not found" in message


@pytest.mark.parametrize("databases", [[], [{"name": "billing", "dsn": {"env": "DSN"}}]])
def test_without_a_name_the_refusal_is_said(databases: list[dict[str, Any]]) -> None:
    [(name, message)] = _names(databases)
    assert name == "database"
    assert "forbidden" in message
