"""What one role or owner stores with ``ALTER … SET`` does not stop the backup or the restore of a database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

from drkit.sources.postgres import roles
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore import roles as restore_roles
from drkit.sources.postgres.role_script import MAX_SCRIPT_BYTES
from drkit.sources.postgres.wal.archiver import archive_now
from drkit.sources.postgres.wal.base_backups import back_up_stream
from drkit.sources.postgres.wal.verification import verify_time
from drkit.sources.postgres.wal.windows import recovery_windows
from tests.support.postgres.archived_server import Shop, shop
from tests.support.postgres.dump_routes import NAME, CaseServer, assert_reported, back_up, create_roles, start_server

pytestmark = pytest.mark.slow

__all__ = ["shop"]

_HOSTILE_SETTINGS = (
    "statement_timeout = 1",
    "lock_timeout = 1",
    "idle_session_timeout = 1",
    "idle_in_transaction_session_timeout = 1",
    "transaction_timeout = 1",
    "local_preload_libraries = absent",
    "default_transaction_isolation = serializable",
    "default_transaction_deferrable = on",
    "default_transaction_read_only = on",
    "exit_on_error = on",
    "client_min_messages = debug5",
    "debug_print_plan = on",
    "client_encoding = 'SJIS'",
    "datestyle = 'German'",
    "backslash_quote = off",
    "array_nulls = off",
)
both_routes = pytest.mark.parametrize("route", ["dsn", "pod"])


@pytest.fixture(scope="module")
def running_server(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        server.sql("create role stranger login password 'stranger-password'", "postgres")
        yield server


@pytest.fixture
def server(running_server: CaseServer) -> Iterator[CaseServer]:
    running_server.create("set role shop; create table item as select 1 as id", "owner shop")
    yield running_server
    running_server.sql("delete from pg_db_role_setting", "postgres")


def hostile_script(database: str) -> str:
    return ";".join(f"alter database {database} set {setting}" for setting in _HOSTILE_SETTINGS)


def huge_setting(scope: str) -> str:
    value = f"repeat('x', {MAX_SCRIPT_BYTES})"
    return f"do $$ begin execute format('alter {scope} set application_name = %L', {value}); end $$"


@both_routes
def test_database_with_hostile_settings_comes_back(server: CaseServer, route: str) -> None:
    server.sql(f"set role shop; {hostile_script(NAME)}")
    access = server.access(route)
    backup = back_up(access)
    server.sql(f"drop database {NAME} with (force)", "postgres")

    assert backup.restore(access).refused == []
    assert_reported(load_and_verify.restore_properties(backup.target(access)), ["differ: local_preload_libraries "])

    # The steps for a whole server may connect through this database.
    assert restore_roles.missing_roles(backup.target(access).destination, ["shop"]) == set()
    with closing(access.connect()) as session:
        assert list(map(tuple, session.execute("table public.item"))) == [(1,)]


@both_routes
def test_timeouts_that_allow_the_login_are_overridden_too(server: CaseServer, route: str) -> None:
    timeouts = ("statement_timeout", "lock_timeout", "idle_session_timeout", "transaction_timeout")
    server.sql(";".join(f"alter database {NAME} set {name} = '10min'" for name in timeouts))

    with closing(server.access(route).connect()) as session:
        for name in timeouts:
            assert list(map(tuple, session.execute(f"select current_setting('{name}')"))) == [("0",)], name


@pytest.mark.hours
def test_wal_is_archived_verified_and_recovered_despite_hostile_settings(shop: Shop) -> None:
    back_up_stream(shop.archive, shop.stream)
    shop.write("after the base backup")
    shop.sql("create database blog", hostile_script("blog"), hostile_script("shop"), database="postgres")
    with_settings = datetime.now(UTC)

    archive_now(shop.archive, shop.stream)

    assert verify_time(shop.archive, recovery_windows(shop.records()), with_settings) == []
    (point,) = shop.recovery().recover()
    assert point.sources[0].details["fingerprint"]["tables"]["public.notes"]["rows"] == 1


def test_huge_setting_of_a_role_is_left_out_of_the_roles(server: CaseServer) -> None:
    server.sql(f"set role stranger; {huge_setting('role stranger')}; alter role stranger set work_mem = '7MB'")
    pod = server.access("pod")
    assert isinstance(pod, DatabaseInPod)

    for dump in (pod.globals(), roles.dump_globals(server.postgres.dsn(NAME), ())):
        assert_reported([*dump.describe_gaps().values()], ["left out: ALTER ROLE stranger SET application_name TO …"])
        assert b"ALTER ROLE stranger SET work_mem TO '7MB'" in dump.sql
        assert len(dump.sql) < 10_000


@both_routes
def test_stranger_cannot_spoil_the_settings_of_a_database(server: CaseServer, route: str) -> None:
    server.sql(f"revoke all on database {NAME} from public; alter database {NAME} set app.town = 'Kö\\ln'")
    server.sql("create database own template template0 encoding LATIN1 locale 'C'", "postgres")
    server.sql(
        f"""set role stranger;
        alter role stranger set search_path = 'é';
        alter role stranger in database {NAME} set search_path = 'é';
        alter role stranger in database {NAME} set application_name = '{"x" * 1_000_000}'""",
        "own",
    )

    backup = back_up(server.access(route))

    details = backup.entry.details
    assert_reported([*details["gaps"].values()], ["application_name of role stranger, search_path of role stranger"])
    assert details["properties"]["settings"] == [[None, ["app.town=Kö\\ln"]]]
    assert_reported(create_roles(server, backup, server.access(route)), ["role stranger is left as it is"])
