"""How a resumed restore handles the database sessions that an interrupted attempt left behind."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from drkit.cluster.sql.session import ManagedSession, StatementFailed
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.staging_database import application_name, staging_name, terminate_stale_sessions
from drkit.sources.postgres.restore.target_database import TargetDatabase
from drkit.vault.points.descriptor import SourceEntry
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres.stored_dumps import FixedDestination, SilentTask, dump_to_vault
from tests.support.vault.memory_vault import MemoryVault

pytestmark = pytest.mark.hours


THIS_RESTORE = application_name("20260102t030405z-aaaaaa")
TAKE_LOCK = "select pg_advisory_lock(x'64726B6974'::bigint)"
"""The advisory lock that a restore takes on its database. The key is ``drkit`` in ASCII."""


@dataclass(frozen=True)
class ResumedRestore:
    """A dump, its target server, and the stale sessions on that server.

    Attributes:
        server: a factory that takes a database name and an application name.
    """

    server: Callable[[str, str], DatabaseInPod | NetworkDatabase]
    vault: MemoryVault
    entry: SourceEntry
    stack: ExitStack

    def target_database(self, database: str) -> TargetDatabase:
        server = self.server(database, THIS_RESTORE)
        return TargetDatabase(FixedDestination(server) if isinstance(server, DatabaseInPod) else server, self.entry)

    def load(self, database: str) -> None:
        """Run the load step as if an earlier attempt had been interrupted."""
        origin = DumpOrigin(self.vault, SilentTask())
        load_and_verify.load_dump(self.target_database(database), origin, sessions=1, resumed=True)

    def open_stale_session(self, database: str, application: str, *statements: str) -> ManagedSession:
        """Open a session, run the statements and leave it open."""
        session = self.stack.enter_context(closing(self.server(database, application).connect()))
        for statement in statements:
            session.execute(statement)
        return session


@pytest.fixture(params=["pod", "connection"])
def resumed_restore(
    request: pytest.FixtureRequest, postgres: LabPostgres, lab_directory: Path, small_database: str
) -> Iterator[ResumedRestore]:
    """Yield a restore whose server is reached inside its pod or by connection string."""
    pod = LocalPod(postgres, lab_directory / "postgres")

    def server(database: str, application: str) -> DatabaseInPod | NetworkDatabase:
        if request.param == "pod":
            return DatabaseInPod(pod, "space", "pod", database, application=application)
        return NetworkDatabase(replace(postgres.dsn(database), application=application), (Path(postgres.bin_dir),))

    with ExitStack() as stack:
        yield ResumedRestore(server, *dump_to_vault(pod, small_database), stack)


def test_resumed_load_terminates_stale_sessions_in_the_staging_database(
    resumed_restore: ResumedRestore, absent_database: Callable[..., str]
) -> None:
    name = absent_database()
    load_and_verify.create_database(resumed_restore.target_database(name))
    old = resumed_restore.open_stale_session(
        staging_name(name), THIS_RESTORE, "begin", "create table public.half ()", "commit", TAKE_LOCK
    )
    resumed_restore.load(name)
    load_and_verify.verify_database(resumed_restore.target_database(name))
    with pytest.raises(StatementFailed):
        old.execute("select 1")


def test_resumed_in_place_load_rolls_back_the_stale_transaction(
    resumed_restore: ResumedRestore, database: Callable[..., str]
) -> None:
    name = database()
    resumed_restore.open_stale_session(name, THIS_RESTORE, TAKE_LOCK)
    resumed_restore.open_stale_session(name, THIS_RESTORE, "begin", "create table public.customer ()")
    resumed_restore.load(name)
    load_and_verify.verify_database(resumed_restore.target_database(name))


def test_stale_verification_session_does_not_block_the_rename(
    resumed_restore: ResumedRestore, absent_database: Callable[..., str]
) -> None:
    name = absent_database()
    load_and_verify.create_database(resumed_restore.target_database(name))
    resumed_restore.load(name)
    load_and_verify.verify_database(resumed_restore.target_database(name))
    resumed_restore.open_stale_session(
        staging_name(name), THIS_RESTORE, "begin", "select count(*) from public.customer"
    )
    load_and_verify.rename_database(resumed_restore.target_database(name))
    load_and_verify.verify_database(resumed_restore.target_database(name))


def test_sessions_without_a_restore_id_are_not_terminated(
    resumed_restore: ResumedRestore, database: Callable[..., str]
) -> None:
    """A session with the plain application name ``drkit`` may belong to a backup."""
    name = database()
    other = resumed_restore.open_stale_session(name, "drkit")
    session = resumed_restore.open_stale_session(name, "drkit")
    assert terminate_stale_sessions(session, resumed_restore.server(name, "drkit")) == 0
    assert other.execute("select 1").fetchone() == (1,)
