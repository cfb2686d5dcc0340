"""Backing up the roles of a PostgreSQL server and discovering its databases."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.dsn_databases import GlobalsSource
from drkit_lab.postgres import LabPostgres
from tests.support.site import Site

pytestmark = pytest.mark.slow


@pytest.fixture
def unprivileged_user(postgres: LabPostgres) -> Iterator[str]:
    """Create an unprivileged user whose password equals its name."""
    with postgres.dsn("postgres").connect() as connection:
        connection.execute("create role plain_reader login password 'plain_reader'")
        yield "plain_reader"
        connection.execute("drop role plain_reader")


def test_unreadable_role_passwords_are_a_gap(postgres: LabPostgres, unprivileged_user: str) -> None:
    """The user must find out before a restore that the roles have no passwords."""
    owner_dsn = postgres.dsn("postgres", user=unprivileged_user, password=unprivileged_user)
    with GlobalsSource("globals/shop", (owner_dsn,), ()).open() as stream:
        assert list(stream.details()["gaps"]) == ["passwords"]
    with GlobalsSource("globals/shop", (postgres.dsn("postgres"),), ()).open() as stream:
        assert stream.details()["gaps"] == {}


def test_deep_verification_loads_the_roles(site: Site, small_database: str, unprivileged_user: str) -> None:
    """An invalid role setting is reported. A locale missing from the scratch server is not."""
    with site.connect("postgres") as server:
        server.execute(f"alter role {unprivileged_user} set work_mem = '1MB'")
        server.execute(
            "update pg_db_role_setting set setconfig = '{lc_time=xx_XX,work_mem=plenty}' where setrole = %s::regrole",
            [unprivileged_user],
        )
    site.write({"shop": small_database})
    site.run("backup")
    result = site.run("verify", "--deep", expect=13)
    assert 'the roles cannot be restored: invalid value for parameter "work_mem"' in result.out


def test_every_database_that_can_be_read_is_found(postgres: LabPostgres, database: Callable[..., str]) -> None:
    """User templates are listed, closed databases are flagged, and half-dropped ones are skipped."""
    template = database()
    broken = database()
    closed = database()
    drill_database = database(name="drkit_drill_x")
    with postgres.dsn("postgres").connect() as connection:
        connection.execute(f"alter database {template} is_template true")
        connection.execute("update pg_database set datconnlimit = -2 where datname = %s", [broken])
        connection.execute(f"alter database {closed} allow_connections false")
        databases = dict(connection.execute(LIST_DATABASES).fetchall())
        connection.execute(f"alter database {template} is_template false")
    assert (databases["postgres"], databases[template], databases[closed]) == (True, True, False)
    assert not databases.keys() & {broken, drill_database, "template0", "template1"}
