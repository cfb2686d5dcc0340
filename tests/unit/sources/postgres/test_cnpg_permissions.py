"""Tests for discovering CloudNativePG databases with namespace-scoped permissions."""

from __future__ import annotations

from typing import Any, cast

import pytest

from drkit.common.errors import KubeRefused
from drkit.config.model import Config
from drkit.sources.postgres import cnpg_databases


class RestrictedKube:
    """An API that forbids cluster-wide lists and has no clusters."""

    def pages(self, path: str, **_: Any) -> Any:
        raise KubeRefused(403, f"{path}: forbidden")

    def get(self, path: str) -> Any:
        raise KubeRefused(404, f"{path}: not found")


def _failed_sources(databases: list[dict[str, str]]) -> list[tuple[str, str]]:
    config = Config.model_validate(
        {"vaults": {"databases": {"url": "vault", "passphrase": {"env": "P"}}}, "databases": databases}
    )
    found = [
        source
        for source in cnpg_databases.cnpg_sources(config, cast("Any", RestrictedKube()))
        if isinstance(source, cnpg_databases.FailedSource)
    ]
    return [(source.name, source.error.message) for source in found]


def test_configured_clusters_are_fetched_by_name() -> None:
    [(name, message)] = _failed_sources([{"cnpg": "postgres/main-db"}])
    assert name == "database/postgres/main-db"
    assert "CloudNativePG cluster postgres/main-db not found" in message


@pytest.mark.parametrize("databases", [[], [{"name": "billing", "dsn": {"env": "DSN"}}]])
def test_forbidden_list_is_a_failure_when_no_cluster_is_configured(databases: list[dict[str, Any]]) -> None:
    [(name, message)] = _failed_sources(databases)
    assert name == "database"
    assert "forbidden" in message
