"""Back up and restore a database between two real servers, in this process, by each route that drkit has."""

from __future__ import annotations

import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from drkit.cluster.sql.connection import parse_dsn
from drkit.config.sections import PodDatabase
from drkit.sources.postgres import roles
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.client.pod_login import _find_in_pod
from drkit.sources.postgres.client.programs import client_major
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.load.result import LoadResult
from drkit.sources.postgres.restore import load_and_verify, target_database
from drkit.sources.postgres.restore import roles as restore_roles
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.target_database import TargetDatabase
from drkit.steps.consent import Consent
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.postgres import LabPostgres
from tests.support.builders import source
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres import versions
from tests.support.postgres.stored_dumps import FixedDestination, SilentTask
from tests.support.vault.memory_vault import MemoryVault
from tests.support.vault.verify_source import ContentReport, verify_source

Access = NetworkDatabase | DatabaseInPod

ROUTES = ("dsn", "pod")
NAME = "billing"


@dataclass(frozen=True)
class CaseServer:
    """A server with at most one database of a test."""

    postgres: LabPostgres
    directory: Path

    def sql(self, script: str, database: str = NAME) -> list[Any]:
        with self.postgres.dsn(database).connect() as connection:
            cursor = connection.execute(script)
            return cursor.fetchall() if cursor.description else []

    def databases(self) -> list[str]:
        return [name for (name,) in self.sql("select datname from pg_database where oid > 16383", "postgres")]

    def clear(self) -> None:
        for name in self.databases():
            for (subscription,) in self.sql("select subname from pg_subscription", name):
                self.sql(f"alter subscription {subscription} set (slot_name = none)", name)
                self.sql(f"drop subscription {subscription}", name)
            self.sql(f"alter database {name} is_template false", "postgres")
            self.sql(f"drop database {name} with (force)", "postgres")

    def create(self, script: str = "", options: str = "") -> None:
        self.clear()
        self.sql(f"create database {NAME} {options}", "postgres")
        self.sql(script)

    def access(self, route: str = "dsn", user: str = "") -> Access:
        if route == "pod":
            return DatabaseInPod(LocalPod(self.postgres, self.directory / "postgres"), "space", "pod", NAME)
        if route == "workload":  # without an operator: drkit has to find the server and its login
            pod = {"metadata": {"namespace": "space", "name": "pod"}, "spec": {"containers": [{"name": "db"}]}}
            kube: Any = LocalPod(self.postgres, self.directory / "postgres" / "data")
            return _find_in_pod(kube, PodDatabase(workload="space/pod"), pod, tuple).client.with_database(NAME)
        login = {"user": user, "password": f"{user}-password"} if user else {}
        return NetworkDatabase(parse_dsn(self.postgres.address(NAME, **login), "dsn"), ())


@dataclass(frozen=True)
class CaseBackup:
    """A dump in a vault."""

    entry: SourceEntry
    origin: DumpOrigin

    def target(self, access: Access) -> TargetDatabase:
        return TargetDatabase(FixedDestination(access) if isinstance(access, DatabaseInPod) else access, self.entry)

    def load(self, access: Access, *, resumed: bool = False, strict: bool = False) -> LoadResult:
        return load_and_verify.load_dump(self.target(access), self.origin, sessions=2, resumed=resumed, strict=strict)

    def restore(self, access: Access, *, resumed: bool = False, allow_data_loss: bool = False) -> LoadResult:
        """Run the steps up to the publication, and return the result with the warnings of all."""
        target = self.target(access)
        consent = Consent(is_open=allow_data_loss)
        target_database.check_database(target, must_be_empty=not resumed, on_loss=lambda: consent.checking(print))
        load_and_verify.create_database(target)
        result = self.load(access, resumed=resumed)
        result.warnings += load_and_verify.analyze_database(target)
        result.warnings += load_and_verify.verify_database(target, result.missing)
        load_and_verify.rename_database(target)
        return result


def back_up(access: Access, *, content: bool = True) -> CaseBackup:
    vault = MemoryVault()
    vault.create()
    with open_dump(access, checksums=content) as running:
        stored = vault.store("archive", running, file_name="database.dump")
        details = running.details()
    entry = source(f"database/{NAME}", archive="archive", size=stored.size, sha256=stored.sha256, details=details)
    return CaseBackup(entry, DumpOrigin(vault, SilentTask()))


def fail_on_refusal(refused: object) -> None:
    raise AssertionError(f"PostgreSQL refused {refused}")


def create_roles(source: CaseServer, backup: CaseBackup, access: Access) -> list[str]:
    """Create the roles of the source that the backup needs, and return the warnings."""
    warnings: list[str] = []
    script = roles.dump_globals(source.postgres.dsn(NAME), ()).sql
    destination = backup.target(access).destination
    restore_roles.create_roles(
        destination,
        script.decode(errors="replace"),
        backup.entry.details["roles"],
        fail_on_refusal,
        warn=warnings.append,
    )
    return warnings


@contextmanager
def start_server(parent: Path, major: int = versions.DEFAULT, **settings: str) -> Iterator[CaseServer]:
    """Run a server that has the role ``shop``."""
    directory = Path(tempfile.mkdtemp(dir=parent))
    directory.chmod(0o755)
    with versions.run_server(directory, major, {"shared_buffers": "16MB", "autovacuum": "off", **settings}) as postgres:
        case_server = CaseServer(postgres, directory)
        case_server.sql("create role shop login password 'shop-password'", "postgres")
        yield case_server
    shutil.rmtree(directory)


def assert_reported(items: list[Any], patterns: list[str]) -> None:
    """Assert that the sorted items match the patterns, one each."""
    assert len(items) == len(patterns), items
    for item, pattern in zip(sorted(map(str, items)), patterns, strict=True):
        assert re.search(pattern, item)


def verify_deep(backup: CaseBackup, **settings: Any) -> ContentReport:
    """Restore the backup into a scratch server."""
    if not settings:  # the machine may have the same version without the extensions
        settings = {"bin_dirs": [str(versions.bin_dir(client_major(DumpDetails.of(backup.entry))))]}

    return verify_source(backup.origin.vault, backup.entry, postgresql=settings)
