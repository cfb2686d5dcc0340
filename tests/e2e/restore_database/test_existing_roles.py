"""Roles that the target has before the restore: those that an operator created, and those of a server in use."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.cluster.sql.connection import parse_dsn
from drkit.common.errors import SourceFailed
from drkit.sources.postgres import roles
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.restore.roles import create_roles
from tests.support.postgres.dump_routes import NAME, CaseServer, back_up, fail_on_refusal, start_server
from tests.support.postgres.stored_dumps import FixedDestination

pytestmark = pytest.mark.slow

DEFINITIONS = """select rolname, rolcreatedb, rolconnlimit, rolconfig,
    array(select roleid::regrole::text from pg_auth_members where member = r.oid order by 1)
    from pg_roles r order by 1"""


def passwords(server: CaseServer) -> dict[str, str]:
    return dict(server.sql("select rolname, rolpassword from pg_authid"))


@pytest.fixture(scope="module")
def source(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        server.create("""create table item (); alter table item owner to shop; create role staff;
            alter role shop createdb connection limit 9; alter role shop set app.key = 'secret';
            grant pg_monitor, staff to shop; create role reporter login password 'by hand' in role pg_read_all_data;
            alter role reporter set search_path = reports, public; grant reporter to staff""")
        yield server


@pytest.fixture
def target(lab_directory: Path) -> Iterator[CaseServer]:
    with start_server(lab_directory) as server:
        server.create("create role reporter login")
        yield server


def restore_roles(source: CaseServer, target: CaseServer, *, is_new_server: bool) -> list[str]:
    warnings: list[str] = []
    script = roles.dump_globals(source.postgres.dsn(NAME), ()).sql.decode()
    pod = target.access("pod")
    assert isinstance(pod, DatabaseInPod)
    create_roles(
        FixedDestination(pod), script, None, fail_on_refusal, warn=warnings.append, is_new_server=is_new_server
    )
    return warnings


def test_roles_of_a_new_cluster_keep_only_the_passwords_that_the_operator_set(
    source: CaseServer, target: CaseServer
) -> None:
    before = passwords(target)
    for _ in range(2):
        assert restore_roles(source, target, is_new_server=True) == []
        assert target.sql(DEFINITIONS) == source.sql(DEFINITIONS)
    assert passwords(target)["shop"] == before["shop"] != passwords(source)["shop"]
    assert passwords(target)["reporter"] == passwords(source)["reporter"]
    assert restore_roles(source, target, is_new_server=False) == []


def test_roles_of_a_server_in_use_are_compared_but_not_redefined(source: CaseServer, target: CaseServer) -> None:
    _, reporter, shop = restore_roles(source, target, is_new_server=False)
    assert "differs from the backup: group pg_read_all_data, setting search_path;" in reporter
    assert "backup: attribute connlimit, attribute createdb, group pg_monitor, setting app.key;" in shop
    assert ("shop", False, -1, None, ["staff"]) in target.sql(DEFINITIONS)


def test_database_needs_the_roles_that_read_all_data(source: CaseServer) -> None:
    source.sql("create role auditor login in role pg_read_all_data; create role stranger login")
    assert {"auditor", "stranger"} & set(back_up(source.access()).entry.details["roles"]) == {"auditor"}


def test_timeout_of_one_database_does_not_cost_the_roles(target: CaseServer) -> None:
    target.sql("".join(f"create role user{number};" for number in range(2000)))
    target.sql(f"alter database {NAME} set statement_timeout = 1")
    dsn = parse_dsn(target.postgres.address(NAME), "dsn")

    dumped = roles.dump_globals(dsn, ())
    assert dumped.passwords
    assert b"CREATE ROLE user1999;" in dumped.sql


def test_failed_dump_is_not_repeated_without_the_passwords(target: CaseServer, tmp_path: Path) -> None:
    real_program = programs.find_client("pg_dumpall", target.postgres.major, ())
    failing_program = tmp_path / "pg_dumpall"
    failing_program.write_text(f"""#!/bin/sh
        case "$*" in *--version* | *--no-role-passwords*) exec {real_program} "$@" ;; esac
        echo 'pg_dumpall: error: server closed the connection unexpectedly' >&2
        exit 1""")
    failing_program.chmod(0o755)

    with pytest.raises(SourceFailed, match="server closed the connection"):
        roles.dump_globals(target.postgres.dsn(NAME), [tmp_path])
