"""Database restore steps that run inside a pod, against a real PostgreSQL."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import pytest

from drkit.cluster.sql.session import quote_identifier
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, TargetNotEmpty, VerificationFailed
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.restore import load_and_verify, roles, staging_database, target_database
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.target_database import TargetDatabase
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres.dump_routes import fail_on_refusal
from tests.support.postgres.schemas import COMPLEX_SCHEMA
from tests.support.postgres.stored_dumps import ARCHIVE, FixedDestination, SilentTask, dump_to_vault
from tests.support.streams import stream
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.remote_backups import LARGE_TABLE_SQL
from tests.support.waiting import until

pytestmark = pytest.mark.hours


VERIFIER = f"SCRAM-SHA-256$4096:c2FsdA==${'A' * 43}=:{'B' * 43}="


@dataclass(frozen=True)
class FailingOverPod(DatabaseInPod):
    """A server that treats every error as a failover and acts as its own successor."""

    def has_failed_over(self, error: DrkitError) -> bool:  # noqa: ARG002 - any error counts
        return True


@dataclass
class PodRestore:
    """A pod, a vault with a dump taken in that pod, and a target database."""

    local_pod: LocalPod
    vault: MemoryVault
    entry: SourceEntry
    pod: DatabaseInPod

    @property
    def target_database(self) -> TargetDatabase:
        return TargetDatabase(FixedDestination(self.pod), self.entry)

    @property
    def origin(self) -> DumpOrigin:
        return DumpOrigin(self.vault, SilentTask())

    def sql(self, database: str, statement: str) -> Any:
        """Return the first column of the first row."""
        with target_database.database_session(self.pod.with_database(database)) as session:
            row = session.execute(statement).fetchone()
            return row and row[0]

    def load(self, *, resumed: bool = False) -> None:
        load_and_verify.load_dump(self.target_database, self.origin, sessions=2, resumed=resumed)

    def with_server_class(self, pod: type[DatabaseInPod]) -> Self:
        return replace(self, pod=pod(self.pod.kube, self.pod.namespace, self.pod.pod, self.pod.database))


@pytest.fixture
def local_pod(postgres: LabPostgres, lab_directory: Path) -> LocalPod:
    """Return a fake pod that uses the test PostgreSQL server."""
    return LocalPod(postgres, lab_directory / "postgres")


def prepare_restore(kube: LocalPod, database: str, target_name: str) -> PodRestore:
    return PodRestore(kube, *dump_to_vault(kube, database), DatabaseInPod(kube, "space", "pod", target_name))


def test_staged_and_in_place_restores_reproduce_the_database(
    local_pod: LocalPod, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    complex_database = database(COMPLEX_SCHEMA)
    unusual_name = absent_database("""Größe "a=b" :c %s \\d""")

    for target_name in (unusual_name, database()):
        restore = prepare_restore(local_pod, complex_database, target_name)
        target_database.check_database(restore.target_database, must_be_empty=True)
        assert roles.missing_roles(restore.target_database.destination, restore.entry.details["roles"]) == set()

        assert load_and_verify.create_database(restore.target_database).warnings == []
        restore.load()
        load_and_verify.analyze_database(restore.target_database)
        load_and_verify.verify_database(restore.target_database)
        load_and_verify.rename_database(restore.target_database)
        load_and_verify.rename_database(restore.target_database)
        assert load_and_verify.restore_properties(restore.target_database) == []

        assert dump_to_vault(local_pod, target_name)[1].details["fingerprint"] == restore.entry.details["fingerprint"]
        assert restore.sql(
            target_name, "select count(*) from pg_class where relkind = 'i' and relnamespace > 16000"
        ) == restore.sql(complex_database, "select count(*) from pg_class where relkind = 'i' and relnamespace > 16000")

    until(lambda: not local_pod.find_leftovers())


def test_non_empty_database_is_refused(local_pod: LocalPod, database: Callable[..., str], small_database: str) -> None:
    restore = prepare_restore(local_pod, small_database, database("create table mine ()"))
    with pytest.raises(TargetNotEmpty, match="mine"):
        target_database.check_database(restore.target_database, must_be_empty=True)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"versions": {"postgresql": "99.1", "extensions": {}}}, "the dump is from 99"),
        ({"versions": {"postgresql": "17.0", "extensions": {"nowhere": "1"}}}, "extensions nowhere"),
        ({"disk_bytes": 10**18}, "bytes are free"),
    ],
)
def test_preflight_refuses_an_unsuitable_server(
    local_pod: LocalPod, small_database: str, absent_database: Callable[..., str], changed: dict[str, Any], message: str
) -> None:
    restore = prepare_restore(local_pod, small_database, absent_database())
    restore.entry = restore.entry.replace(details={**restore.entry.details, **changed})
    with pytest.raises(PreflightFailed, match=message):
        target_database.check_database(restore.target_database, must_be_empty=True)


@pytest.mark.parametrize("in_place", [False, True])
def test_checksum_mismatch_leaves_no_data(
    local_pod: LocalPod,
    small_database: str,
    database: Callable[..., str],
    absent_database: Callable[..., str],
    in_place: bool,
) -> None:
    restore = prepare_restore(local_pod, small_database, database() if in_place else absent_database())
    restore.entry = restore.entry.replace(sha256="00" * 32)
    load_and_verify.create_database(restore.target_database)
    with pytest.raises(VerificationFailed, match="does not match its checksum"):
        restore.load()
    if in_place:
        until(lambda: restore.sql(restore.pod.database, "select to_regclass('public.customer')") is None)
    assert not database_exists(restore, staging_database.staging_name(restore.pod.database))


@pytest.mark.parametrize("in_place", [False, True])
def test_error_includes_the_message_of_pg_restore(
    local_pod: LocalPod,
    small_database: str,
    database: Callable[..., str],
    absent_database: Callable[..., str],
    in_place: bool,
) -> None:
    restore = prepare_restore(local_pod, small_database, database() if in_place else absent_database())
    vault = MemoryVault()
    vault.create()
    with stream(b"no dump" * 300_000) as content:
        stored = vault.store(ARCHIVE, content, file_name="x")
    restore.vault = vault
    restore.entry = restore.entry.replace(size=stored.size, sha256=stored.sha256)
    with pytest.raises(RestoreFailed, match=r"does not appear to be a valid (tar )?archive") as refused:
        restore.load()
    assert not refused.value.transient


@pytest.mark.parametrize("in_place", [False, True])
def test_lost_connection_leaves_no_partial_load_and_can_be_resumed(
    local_pod: LocalPod, database: Callable[..., str], absent_database: Callable[..., str], in_place: bool
) -> None:
    target_name = database() if in_place else absent_database()
    restore = prepare_restore(local_pod, database(LARGE_TABLE_SQL), target_name)
    load_and_verify.create_database(restore.target_database)

    local_pod.cut_after = restore.entry.size // 2
    with pytest.raises(RestoreFailed, match="the connection was lost") as excinfo:
        restore.load()
    assert excinfo.value.transient

    until(lambda: not local_pod.find_leftovers())
    until(lambda: not has_sessions(restore))
    if in_place:
        assert restore.sql(target_name, "select to_regclass('public.bulky')") is None
    else:
        assert not database_exists(restore, target_name)

    restore.load(resumed=True)
    load_and_verify.verify_database(restore.target_database)


@pytest.mark.parametrize("in_place", [False, True])
def test_load_restarts_after_a_failover(
    local_pod: LocalPod, database: Callable[..., str], absent_database: Callable[..., str], in_place: bool
) -> None:
    restore = prepare_restore(
        local_pod, database(LARGE_TABLE_SQL), database() if in_place else absent_database()
    ).with_server_class(FailingOverPod)
    load_and_verify.create_database(restore.target_database)
    local_pod.cut_after = restore.entry.size // 2
    restore.load()
    assert local_pod.cuts == 1
    load_and_verify.verify_database(restore.target_database)
    load_and_verify.rename_database(restore.target_database)
    assert restore.sql(restore.pod.database, "select count(*) from public.bulky") == 3000


def test_unverified_database_is_not_published(
    local_pod: LocalPod, small_database: str, absent_database: Callable[..., str]
) -> None:
    """After a failover, the new primary may be missing data that was verified on the old one."""
    restore = prepare_restore(local_pod, small_database, absent_database())
    load_and_verify.create_database(restore.target_database)
    restore.load()
    with pytest.raises(VerificationFailed, match="not the one that was verified"):
        load_and_verify.rename_database(restore.target_database)
    assert not database_exists(restore, restore.pod.database)
    load_and_verify.verify_database(restore.target_database)
    load_and_verify.rename_database(restore.target_database)
    assert restore.sql(restore.pod.database, "select count(*) from public.customer") == 500


def test_missing_roles_are_created_and_existing_roles_are_unchanged(local_pod: LocalPod, small_database: str) -> None:
    restore = prepare_restore(local_pod, small_database, "postgres")
    names = ("pod role 'ä' \"x\"", "pod_there")
    new_role, existing_role = map(quote_identifier, names)
    script = (
        f"CREATE ROLE {new_role};\nALTER ROLE {new_role} WITH LOGIN PASSWORD '{VERIFIER}';\n"
        f"CREATE ROLE {existing_role};\nALTER ROLE {existing_role} WITH LOGIN;\nGRANT {existing_role} TO {new_role};\n"
    )
    restore.sql("postgres", f"create role {existing_role} nologin")

    try:
        assert roles.create_roles(restore.target_database.destination, script, None, fail_on_refusal) == [names[0]]
        assert roles.create_roles(restore.target_database.destination, script, None, fail_on_refusal) == []

        stored = "select rolpassword from pg_authid where rolname = 'pod role ''ä'' \"x\"'"
        assert restore.sql("postgres", stored) == VERIFIER
        assert restore.sql("postgres", "select rolcanlogin from pg_roles where rolname = 'pod_there'") is False
    finally:
        for role in (new_role, existing_role):
            restore.sql("postgres", f"drop role if exists {role}")


def database_exists(restore: PodRestore, database: str) -> bool:
    with target_database.maintenance_session(restore.pod) as session:
        return staging_database.database_exists(session, database)


def has_sessions(restore: PodRestore) -> bool:
    """Return whether the target or its staging database has any session."""
    names = (restore.pod.database, staging_database.staging_name(restore.pod.database))
    with target_database.maintenance_session(restore.pod) as session:
        return any(row[0] in names for row in session.execute("select datname from pg_stat_activity"))


def test_database_name_need_not_be_representable_in_its_encoding(
    local_pod: LocalPod, absent_database: Callable[..., str]
) -> None:
    source_name = absent_database("Œuvre")
    target_name = absent_database("Œuvre 2")
    locale = "template template0 lc_collate 'C' lc_ctype 'C'"
    server = DatabaseInPod(local_pod, "space", "pod", source_name)

    with target_database.maintenance_session(server) as session:
        session.execute("create role painter")
        session.execute(f"create database {quote_identifier(source_name)} owner painter encoding 'LATIN1' {locale}")
        session.execute(f"alter database {quote_identifier(source_name)} set work_mem = '7MB'")

    try:
        restored = prepare_restore(local_pod, source_name, target_name)
        load_and_verify.create_database(restored.target_database)
        restored.load()
        load_and_verify.verify_database(restored.target_database)
        load_and_verify.rename_database(restored.target_database)
        assert load_and_verify.restore_properties(restored.target_database) == []
    finally:
        with target_database.maintenance_session(server) as session:
            for name in (source_name, target_name):
                session.execute(f"drop database if exists {quote_identifier(name)}")
            session.execute("drop role painter")
