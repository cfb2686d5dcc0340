"""How a resumed restore handles the database sessions that an interrupted attempt left behind."""

from __future__ import annotations

from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from drkit.cluster.server import InPod
from drkit.errors import TargetNotEmpty
from drkit.postgres.access import ByDsn
from drkit.postgres.session import StatementFailed
from drkit.restore import aside, databases, remains
from drkit.restore.databases import Origin
from drkit.restore.target import Place
from tests.lab.pod_here import PodHere
from tests.lab.test_pod_restore import Fixed, Quiet, sealed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.lab.postgres import LabPostgres
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.session import OwnSession
    from tests.contract.memory_vault import MemoryVault

OURS, ANOTHERS = remains.application("20260102t030405z-aaaaaa"), remains.application("20260102t030405z-bbbbbb")
HELD = "select pg_advisory_lock(x'64726B6974'::bigint)"
"""The advisory lock that a restore takes on its database. The key is ``drkit`` in ASCII."""


@dataclass(frozen=True)
class Met:
    """A dump, its target server, and the stale sessions on that server.

    Attributes:
        server: a factory that takes a database name and an application name.
    """

    server: Callable[[str, str], InPod | ByDsn]
    vault: MemoryVault
    entry: SourceEntry
    stack: ExitStack

    def place(self, database: str) -> Place:
        server = self.server(database, OURS)
        return Place(Fixed(server) if isinstance(server, InPod) else server, self.entry)

    def load(self, database: str) -> None:
        """Run the load step as if an earlier attempt had been interrupted."""
        origin = Origin(self.vault, None, Path("/nonexistent"), Quiet())
        databases.loading(self.place(database), origin, sessions=1, resumed=True)

    def left(self, database: str, application: str, *statements: str) -> OwnSession:
        """Open a session, run the statements and leave it open."""
        session = self.stack.enter_context(closing(self.server(database, application).connect()))
        for statement in statements:
            session.execute(statement)
        return session


@pytest.fixture(params=["pod", "connection"])
def met(request: pytest.FixtureRequest, postgres: LabPostgres, lab_directory: Path, small: str) -> Iterator[Met]:
    """Yield a restore whose server is reached inside its pod or by connection string."""
    pod = PodHere(postgres, lab_directory / "postgres")

    def server(database: str, application: str) -> InPod | ByDsn:
        if request.param == "pod":
            return InPod(pod, "space", "pod", database, application=application)
        return ByDsn(replace(postgres.dsn(database), application=application), None, (Path(postgres.bin_dir),))

    with ExitStack() as stack:
        yield Met(server, *sealed(pod, small), stack)


def test_a_load_that_was_cut_off_is_begun_again(met: Met, absent: Callable[..., str]) -> None:
    name = absent()
    databases.create(met.place(name))
    old = met.left(aside.working_name(name), OURS, "begin", "create table public.half ()", "commit", HELD)
    met.load(name)
    databases.prove(met.place(name))
    with pytest.raises(StatementFailed):
        old.execute("select 1")


def test_a_load_in_place_that_was_cut_off_is_begun_again(met: Met, database: Callable[..., str]) -> None:
    name = database()
    met.left(name, OURS, HELD)
    met.left(name, OURS, "begin", "create table public.customer ()")
    met.load(name)
    databases.prove(met.place(name))


def test_a_proof_that_was_cut_off_keeps_no_name_back(met: Met, absent: Callable[..., str]) -> None:
    name = absent()
    databases.create(met.place(name))
    met.load(name)
    databases.prove(met.place(name))
    met.left(aside.working_name(name), OURS, "begin", "select count(*) from public.customer")
    databases.publish(met.place(name))
    databases.prove(met.place(name))


def test_others_are_named_and_not_ended(met: Met, absent: Callable[..., str], database: Callable[..., str]) -> None:
    name, existing = absent(), database()
    databases.create(met.place(name))
    staging = aside.working_name(name)
    pid = {
        target: (session := met.left(target, ANOTHERS, HELD)).execute("select pg_backend_pid()").fetchone()
        for target in (staging, existing)
    }
    for target, locked in ((name, staging), (existing, existing)):
        with pytest.raises(TargetNotEmpty, match="is being restored by another drkit") as refused:
            met.load(target)
        row = pid[locked]
        assert row is not None
        assert f"in {locked} are {row[0]} ({ANOTHERS})" in refused.value.hint
    assert session.execute("select 1").fetchone() == (1,)
    met.stack.close()
    for target in (name, existing):
        met.load(target)
        databases.prove(met.place(target))


def test_who_has_no_restores_name_ends_nobody(met: Met, database: Callable[..., str]) -> None:
    """A session with the plain application name ``drkit`` may belong to a backup."""
    name = database()
    other = met.left(name, "drkit")
    session = met.left(name, "drkit")
    assert remains.end(session, met.server(name, "drkit")) == 0
    assert other.execute("select 1").fetchone() == (1,)
