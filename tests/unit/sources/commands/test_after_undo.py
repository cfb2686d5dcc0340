"""Where a database server's pod takes its passwords from, and what a load leaves alone."""

from __future__ import annotations

import pytest

from drkit.sources.commands.after_undo import SecretKey, find_added_data, find_secret_variables
from drkit.sources.commands.details import CommandDetails


def test_variables_are_traced_to_their_secrets() -> None:
    container = {
        "envFrom": [{"prefix": "MYSQL_", "secretRef": {"name": "all"}}, {"configMapRef": {"name": "settings"}}],
        "env": [
            {"name": "A", "valueFrom": {"secretKeyRef": {"name": "one", "key": "a"}}},
            {"name": "B_FILE", "value": "/run/secrets/PASSWORD"},
            {"name": "C_FILE", "value": "/etc/c"},
            {"name": "D", "value": "literal"},
        ],
        "volumeMounts": [
            {"name": "directory", "mountPath": "/run/secrets/"},
            {"name": "file", "mountPath": "/etc/c", "subPath": "renamed"},
        ],
    }
    volumes = [
        {"name": "directory", "secret": {"secretName": "mounted"}},
        {"name": "file", "secret": {"secretName": "one", "items": [{"key": "c", "path": "renamed"}]}},
    ]

    assert find_secret_variables({"containers": [container], "volumes": volumes}, lambda _: ["PASSWORD"]) == {
        "MYSQL_PASSWORD": SecretKey("all", "PASSWORD"),
        "A": SecretKey("one", "a"),
        "B": SecretKey("mounted", "PASSWORD"),
        "C": SecretKey("one", "c"),
    }


@pytest.mark.parametrize(("preset", "added"), [("mariadb", ["blog"]), ("mongodb", ["blog.posts", "shop.new"])])
def test_added_data_is_what_the_load_does_not_replace(preset: str, added: list[str]) -> None:
    backup = CommandDetails(entry={"preset": preset}, counts={"shop.orders": 1})
    saved = backup.replace(counts={"shop.orders": 2, "shop.new": 1, "blog.posts": 1})
    assert find_added_data(backup, saved) == added
