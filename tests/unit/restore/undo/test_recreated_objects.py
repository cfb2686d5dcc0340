"""A Cluster counts as recreated if it is younger than a backup of the selected data in it."""

from __future__ import annotations

from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from drkit.common.clock import format_timestamp
from drkit.restore.undo import recreated_objects
from drkit.steps.request import RestoreRequest
from tests.support.builders import NOON, point, source


@pytest.mark.parametrize(
    ("selector", "hours_after_backup", "expected"),
    [
        ("database/shop/db/orders", 1, ["Cluster shop/db"]),
        ("database/shop/", 1, ["Cluster shop/db"]),
        ("database/shop/db/orders", -1, []),
        ("database/shop/other/orders", 1, []),
        ("volumes/shop/", 1, []),
    ],
)
def test_cluster_is_found_through_its_databases(
    monkeypatch: pytest.MonkeyPatch, selector: str, hours_after_backup: int, expected: list[str]
) -> None:
    names = ("database/shop/db/orders", "database/shop/other/orders", "volumes/shop/db")
    backups: Any = SimpleNamespace(catalog=SimpleNamespace(points=[point(NOON, map(source, names))]))

    created = format_timestamp(NOON + timedelta(hours=hours_after_backup))
    cluster = {"metadata": {"namespace": "shop", "name": "db", "creationTimestamp": created}}
    monkeypatch.setattr(recreated_objects, "_list_live", lambda *_: [cluster])

    found = recreated_objects._recreated_clusters(backups, RestoreRequest(only=(selector,)))

    assert [str(recreation) for recreation in found] == expected
