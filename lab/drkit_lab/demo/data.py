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
"""The last name needs quoting, and is not ASCII."""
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
    """PostgreSQL's estimate for both databases."""
    size: int
    """Bytes on disk, for both databases."""


def connect(postgres: LabPostgres, database: str) -> Connection:
    """Open a superuser connection in autocommit mode."""
    return psycopg.connect(postgres.address(database), autocommit=True)


def build(postgres: LabPostgres) -> Shop:
    """Create the roles and both databases, and fill the databases."""
    password = secrets.token_urlsafe(12)
    with connect(postgres, "postgres") as admin:
        _create_roles(admin, password)
        _create_databases(admin)

    with connect(postgres, SHOP) as database:
        extensions = _create_extensions(database)
        _run_script(database, "shop.sql")
        if "pg_trgm" in extensions:
            database.execute("create index on inventory.products using gin (description public.gin_trgm_ops)")

    with connect(postgres, STAGING) as database:
        _run_script(database, "staging.sql")

    rows, size = _measure(postgres, (SHOP, STAGING))
    return Shop(password=password, extensions=extensions, rows=rows, size=size)


def change(postgres: LabPostgres) -> None:
    """Simulate a day of business: change rows and large objects, and add a table."""
    with connect(postgres, SHOP) as database:
        _run_script(database, "changes.sql")


def destroy(postgres: LabPostgres) -> None:
    """Drop the shop database and all its roles."""
    with connect(postgres, "postgres") as admin:
        admin.execute(f"drop database {SHOP} with (force)")
        for role in _ROLES:
            admin.execute(sql.SQL("drop role {}").format(sql.Identifier(role)))


def _create_roles(admin: Connection, password: str) -> None:
    for role in _ROLES:
        admin.execute(sql.SQL("create role {}").format(sql.Identifier(role)))

    allow_login = sql.SQL("alter role {} login connection limit 40 password {}")
    admin.execute(allow_login.format(sql.Identifier(APPLICATION), sql.Literal(password)))
    admin.execute(f"alter role {APPLICATION} set statement_timeout = '30s'")

    admin.execute("""grant reporting to "Лена O'Neil" """)


def _create_databases(admin: Connection) -> None:
    admin.execute(f"create database {SHOP} owner shop_owner")
    admin.execute(f"revoke connect on database {SHOP} from public")
    admin.execute(f"grant connect on database {SHOP} to {APPLICATION}, reporting")
    admin.execute(f"comment on database {SHOP} is 'Production data of the shop'")
    admin.execute(f"alter database {SHOP} set timezone = 'Europe/Vienna'")

    admin.execute(f"create database {STAGING}")


def _create_extensions(database: Connection) -> tuple[str, ...]:
    """Create the available extensions and the email domain that depends on them. Return the extensions' names."""
    rows = database.execute(
        "select name from pg_available_extensions where name = any(%s) order by 1", [list(_OPTIONAL_EXTENSIONS)]
    )
    available = tuple(str(name) for (name,) in rows)

    for name in available:
        database.execute(sql.SQL("create extension {}").format(sql.Identifier(name)))

    base_type = "citext" if "citext" in available else "text"
    database.execute(f"create domain public.email_address as {base_type} check (position('@' in value::text) > 1)")

    return available


def _run_script(database: Connection, file_name: str) -> None:
    script = Path(__file__).with_name(file_name).read_text(encoding="utf-8")
    database.execute(script)


def _measure(postgres: LabPostgres, databases: Iterable[str]) -> tuple[int, int]:
    """Return the estimated row count and the size on disk in bytes."""
    total_rows = 0
    total_size = 0

    for name in databases:
        with connect(postgres, name) as database:
            database.execute("analyze")
            measured = database.execute(
                """select coalesce(sum(greatest(reltuples, 0)) filter (where relkind = 'r'), 0)::bigint,
                          pg_database_size(current_database())
                     from pg_class where relnamespace not in
                          (select oid from pg_namespace where nspname ~ '^pg_' or nspname = 'information_schema')"""
            ).fetchone()

        assert measured is not None  # noqa: S101 - an aggregate has one row
        rows, size = measured
        total_rows += int(rows)
        total_size += int(size)

    return total_rows, total_size
