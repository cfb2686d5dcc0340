"""Where a database server's pod takes its passwords from."""

from __future__ import annotations

from drkit.sources.commands.secret_variables import SecretKey, find_secret_variables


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
