"""The databases that an application uses in another namespace, or outside the cluster."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.sources.kinds import report_inventory
from tests.support.kube.gate_objects import workload
from tests.support.kube.inventory_objects import discovery, thing

POOLER = "main-pooler.data"
SHOP = "database/data/main/shop"
STAGING = "database/data/main/shop_staging"
SOURCES = (SHOP, STAGING, "database/data/main/postgres", "database/data/plain/shop", "database/data/plain/wiki")
SERVERS = (
    thing("Namespace", "data"),
    thing("Cluster", "data/main"),
    thing("Pooler", "data/main-pooler", spec={"cluster": {"name": "main"}}),
    thing("Service", "shop/alias", spec={"externalName": "main-rw.data.svc.cluster.local"}),
    thing("Cluster", "data/down"),
    thing("Cluster", "data/scratch", annotations={"drkit.dev/backup": "skip"}),
    workload("data/plain", "StatefulSet"),
    thing("Service", "data/pg", spec={"selector": {"app": "plain"}}),
    workload("data/maria"),
    thing("Service", "data/mysql", spec={"selector": {"app": "maria"}}),
)


@pytest.fixture(autouse=True)
def _connection_strings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BILLING", "postgres://backup@db.example.org/invoices")
    monkeypatch.setenv("CRM", "postgres://backup@db.example.org/contacts")


def client(name: str, **variables: str) -> list[Object]:
    """Return a workload without pods, and the Secret that has its variables."""
    secret = thing(
        "Secret", name, data={key: base64.b64encode(text.encode()).decode() for key, text in variables.items()}
    )
    container = {"name": "main", "envFrom": [{"secretRef": {"name": secret["metadata"]["name"]}}]}
    return [workload(name, containers=[container]), secret]


def uses(*objects: Object, **settings: Any) -> list[str]:
    """Return the source of each used database, or why it has none. A guess ends with a question mark."""
    external = [{"name": name, "dsn": {"env": name.upper()}} for name in ("billing", "crm")]
    call = discovery(
        *SERVERS,
        *objects,
        databases=[{"workload": "data/plain"}, *external],
        command_sources=[{"workload": "data/maria", "preset": "mariadb"}],
        **settings,
    )

    items = [item for application in report_inventory(call, SOURCES).applications for item in application.uses]
    return [f"{item.source}?" if item.is_guess else item.source or item.protection for item in items]


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"URI": f"postgresql://shop:secret@{POOLER}:5432/shop"}, [SHOP]),
        ({"URI": f"postgresql://shop:secret@{POOLER}:5432/shop_staging", "TITLE": "shop"}, [STAGING]),
        ({"PGHOST": "alias", "PGUSER": "shop", "PGDATABASE": "shop_staging"}, [STAGING]),
        ({"CONFIG": f"driver=postgres host={POOLER} dbname=shop"}, [SHOP]),
        ({"CONFIG": f"host={POOLER} dbname=shop", "MONGODB_DATABASE": "logs"}, [SHOP]),
        (
            {"SHOP": f"postgres://{POOLER}/shop", "WIKI": "postgres://pg.data/wiki"},
            [SHOP, "database/data/plain/shop?", "database/data/plain/wiki?"],
        ),
        ({"PGHOST": POOLER}, [f"{SHOP}?", f"{STAGING}?"]),
        ({"PGHOST": POOLER, "DB_NAME": "excluded"}, ["not covered"]),
        ({"PGHOST": "down-rw.data"}, ["database/data/down?"]),
        ({"PGHOST": "scratch-rw.data"}, ["skipped"]),
        ({"DB_HOST": "pg.data.svc", "DB_NAME": "wiki"}, ["database/data/plain/wiki"]),
        ({"URL": "mysql://mysql.data/shop"}, ["command/data/maria"]),
        ({"URL": "postgres://db.example.org/invoices"}, ["database/billing"]),
        ({"PGHOST": "main-rw", "PGDATABASE": "shop"}, []),
    ],
)
def test_settings_lead_to_the_database(variables: dict[str, str], expected: list[str]) -> None:
    assert uses(*client("shop/web", **variables)) == expected


def test_database_of_two_workloads_is_listed_once() -> None:
    web = client("shop/web", PGHOST=POOLER, PGDATABASE="shop")
    assert uses(*web, *client("shop/worker", PGHOST=POOLER)) == [SHOP, f"{STAGING}?"]


def test_neither_the_namespace_of_the_server_nor_that_of_drkit_is_a_client() -> None:
    own = client("drkit/service", URL="postgres://db.example.org/invoices")
    assert uses(*own, *client("data/exporter", PGHOST=POOLER), kubernetes={"namespace": "drkit"}) == []
