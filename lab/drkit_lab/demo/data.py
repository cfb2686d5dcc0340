"""The demo shop's roles and databases: creating, changing and dropping them."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
from psycopg import sql

from drkit_lab.postgres import LabPostgres

SHOP = "shop"
STAGING = "shop_staging"
APPLICATION = "shop_app"
"""The role that the shop's application logs in with."""

_ROLES = ("shop_owner", APPLICATION, "reporting", "Лена O'Neil")
_OPTIONAL_EXTENSIONS = ("citext", "pg_trgm")
"""Contributed modules, which not every machine has."""

Connection = psycopg.Connection[tuple[Any, ...]]


@dataclass(frozen=True)
class Shop:
    """Facts about the created databases."""

    password: str
    """The password of the application's role."""
    extensions: tuple[str, ...]
    rows: int
    size: int
    """Bytes on the server's disk."""


def connect(postgres: LabPostgres, database: str) -> Connection:
    """Open a superuser connection in autocommit mode."""
    return psycopg.connect(postgres.address(database), autocommit=True)


def build(postgres: LabPostgres) -> Shop:
    """Create the roles and both databases."""
    password = secrets.token_urlsafe(12)
    with connect(postgres, "postgres") as server:
        _create_roles(server, password)
        server.execute(f"create database {SHOP} owner shop_owner")
        server.execute(f"revoke connect on database {SHOP} from public")
        server.execute(f"grant connect on database {SHOP} to {APPLICATION}, reporting")
        server.execute(f"comment on database {SHOP} is 'Production data of the shop'")
        server.execute(f"alter database {SHOP} set timezone = 'Europe/Vienna'")
        server.execute(f"create database {STAGING}")
    with connect(postgres, SHOP) as database:
        extensions = _create_extensions(database)
        _run_script(database, "shop.sql")
        if "pg_trgm" in extensions:
            database.execute("create index on inventory.products using gin (description public.gin_trgm_ops)")
    with connect(postgres, STAGING) as database:
        _run_script(database, "staging.sql")
    rows, size = _measure(postgres, (SHOP, STAGING))
    return Shop(password, extensions, rows, size)


def change(postgres: LabPostgres) -> None:
    """Simulate a day of business: change rows and large objects, and add a table."""
    with connect(postgres, SHOP) as database:
        _run_script(database, "changes.sql")


def destroy(postgres: LabPostgres) -> None:
    """Drop the shop database and all its roles."""
    with connect(postgres, "postgres") as server:
        server.execute(f"drop database {SHOP} with (force)")
        for role in _ROLES:
            server.execute(sql.SQL("drop role {}").format(sql.Identifier(role)))


def _create_roles(server: Connection, password: str) -> None:
    for role in _ROLES:
        server.execute(sql.SQL("create role {}").format(sql.Identifier(role)))
    server.execute(
        sql.SQL("alter role {} login connection limit 40 password {}").format(
            sql.Identifier(APPLICATION), sql.Literal(password)
        )
    )
    server.execute(f"alter role {APPLICATION} set statement_timeout = '30s'")
    server.execute("""grant reporting to "Лена O'Neil" """)


def _create_extensions(database: Connection) -> tuple[str, ...]:
    """Create the available extensions and the email domain that depends on them. Return their names."""
    rows = database.execute(
        "select name from pg_available_extensions where name = any(%s) order by 1", [list(_OPTIONAL_EXTENSIONS)]
    )
    available = tuple(str(name) for (name,) in rows)
    for name in available:
        database.execute(sql.SQL("create extension {}").format(sql.Identifier(name)))
    text = "citext" if "citext" in available else "text"
    database.execute(f"create domain public.email_address as {text} check (position('@' in value::text) > 1)")
    return available


def _run_script(database: Connection, script: str) -> None:
    database.execute(Path(__file__).with_name(script).read_text(encoding="utf-8"))


def _measure(postgres: LabPostgres, databases: Iterable[str]) -> tuple[int, int]:
    """Return the estimated row count and the size on disk in bytes."""
    rows = size = 0
    for name in databases:
        with connect(postgres, name) as database:
            database.execute("analyze")
            totals = database.execute(
                """select coalesce(sum(greatest(reltuples, 0)) filter (where relkind = 'r'), 0)::bigint,
                          pg_database_size(current_database())
                     from pg_class where relnamespace not in
                          (select oid from pg_namespace where nspname ~ '^pg_' or nspname = 'information_schema')"""
            ).fetchone()
        assert totals is not None  # noqa: S101 - an aggregate has one row
        rows = rows + int(totals[0])
        size = size + int(totals[1])
    return rows, size
