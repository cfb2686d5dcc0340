"""Database restore steps that run inside a pod, against a real PostgreSQL."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import pytest

from drkit.cluster.server import InPod
from drkit.errors import PreflightFailed, RestoreFailed, TargetNotEmpty, VerificationFailed
from drkit.postgres.quoting import identifier
from drkit.restore import aside, databases, target
from drkit.restore.databases import Origin
from drkit.restore.target import Place
from drkit.sources.database import dumping
from tests.contract.memory_vault import MemoryVault
from tests.contract.streams import stream
from tests.lab.pod_here import PodHere
from tests.lab.test_round_trip import RICH
from tests.lab.test_vault_trouble import BULKY
from tests.lab.waiting import until
from tests.unit.builders import source

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.errors import DrkitError
    from drkit.lab.postgres import LabPostgres
    from drkit.points.descriptor import SourceEntry

ARCHIVE = "archive"
VERIFIER = f"SCRAM-SHA-256$4096:c2FsdA==${'A' * 43}=:{'B' * 43}="


class Quiet:

    def update(self, done: int, total: int | None = None) -> None:
        ...


@dataclass(frozen=True)
class Restarting(InPod):
    """A server that treats every error as a failover and acts as its own successor."""

    def left(self, error: DrkitError) -> bool:  # noqa: ARG002 - any error counts
        return True


@dataclass(frozen=True)
class Fixed:
    """A destination that always resolves to the same pod."""

    pod: InPod

    @property
    def shown(self) -> str:
        return self.pod.shown

    @property
    def database(self) -> str:
        return self.pod.database

    def server(self) -> InPod:
        return self.pod


@dataclass
class Scene:
    """A pod, a vault with a dump taken in that pod, and a target database."""

    here: PodHere
    vault: MemoryVault
    entry: SourceEntry
    pod: InPod

    @property
    def place(self) -> Place:
        return Place(Fixed(self.pod), self.entry)

    @property
    def origin(self) -> Origin:
        return Origin(self.vault, None, Path("/nonexistent"), Quiet())

    def sql(self, database: str, statement: str) -> Any:
        """Return the first column of the first row."""
        with target.connected(self.pod.of(database)) as session:
            row = session.execute(statement).fetchone()
            return row and row[0]

    def load(self, *, resumed: bool = False) -> None:
        databases.loading(self.place, self.origin, sessions=2, resumed=resumed)

    def to(self, pod: type[InPod]) -> Self:
        return replace(self, pod=pod(self.pod.kube, self.pod.namespace, self.pod.pod, self.pod.database))


@pytest.fixture
def here(postgres: LabPostgres, lab_directory: Path) -> PodHere:
    """Return a fake pod that uses the test PostgreSQL server."""
    return PodHere(postgres, lab_directory / "postgres")


def sealed(kube: PodHere, database: str) -> tuple[MemoryVault, SourceEntry]:
    vault = MemoryVault()
    vault.create()
    with dumping(InPod(kube, "space", "pod", database), content=True) as running:
        stored = vault.store(ARCHIVE, running, file_name="database.dump")
        details = running.details()
    entry = source("database/space/pair/x", archive=ARCHIVE, size=stored.size, sha256=stored.sha256, details=details)
    return vault, entry


def scene(kube: PodHere, database: str, to: str) -> Scene:
    return Scene(kube, *sealed(kube, database), InPod(kube, "space", "pod", to))


def test_everything_comes_back(here: PodHere, database: Callable[..., str], absent: Callable[..., str]) -> None:
    rich, odd = database(RICH), absent("""Größe "a=b" :c %s \\d""")
    for target_name in (odd, database()):
        restore = scene(here, rich, target_name)
        target.preflight(restore.place, must_be_empty=True)
        assert databases.missing_roles(restore.place.at, restore.entry.details["roles"]) == set()
        assert databases.create(restore.place) == []
        restore.load()
        databases.analyze(restore.place)
        databases.prove(restore.place)
        databases.publish(restore.place)
        databases.publish(restore.place)
        assert databases.put_back_properties(restore.place) == []
        assert sealed(here, target_name)[1].details["proof"] == restore.entry.details["proof"]
        assert restore.sql(target_name, "select count(*) from pg_class where relkind = 'i' and relnamespace > 16000") == restore.sql(
            rich, "select count(*) from pg_class where relkind = 'i' and relnamespace > 16000"
        )
    until(lambda: not here.left_over())


def test_what_is_there_is_not_touched(here: PodHere, database: Callable[..., str], small: str) -> None:
    restore = scene(here, small, database("create table mine ()"))
    with pytest.raises(TargetNotEmpty, match="mine"):
        target.preflight(restore.place, must_be_empty=True)


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"versions": {"postgresql": "99.1", "extensions": {}}}, "the dump is from 99"),
        ({"versions": {"postgresql": "13.0", "extensions": {"nowhere": "1"}}}, "is missing the extensions nowhere"),
        ({"disk_bytes": 10**18}, "bytes are free"),
        ({"dump_format": "pg_dump-directory-tar"}, "staging directory"),
    ],
)
def test_what_cannot_work_is_refused_before(
    here: PodHere, small: str, absent: Callable[..., str], changed: dict[str, Any], said: str
) -> None:
    restore = scene(here, small, absent())
    restore.entry = replace(restore.entry, details={**restore.entry.details, **changed})
    with pytest.raises(PreflightFailed, match=said):
        target.preflight(restore.place, must_be_empty=True)


@pytest.mark.parametrize("in_place", [False, True])
def test_what_was_not_sealed_is_not_loaded(
    here: PodHere, small: str, database: Callable[..., str], absent: Callable[..., str], in_place: bool
) -> None:
    restore = scene(here, small, database() if in_place else absent())
    restore.entry = replace(restore.entry, sha256="00" * 32)
    databases.create(restore.place)
    with pytest.raises(VerificationFailed, match="does not match its checksum"):
        restore.load()
    if in_place:
        until(lambda: restore.sql(restore.pod.database, "select to_regclass('public.customer')") is None)
    assert not exists(restore, aside.working_name(restore.pod.database))


@pytest.mark.parametrize("in_place", [False, True])
def test_pg_restores_last_words_are_in_the_error(
    here: PodHere, small: str, database: Callable[..., str], absent: Callable[..., str], in_place: bool
) -> None:
    restore = scene(here, small, database() if in_place else absent())
    vault = MemoryVault()
    vault.create()
    with stream(b"no dump" * 300_000) as content:
        stored = vault.store(ARCHIVE, content, file_name="x")
    restore.vault, restore.entry = vault, replace(restore.entry, size=stored.size, sha256=stored.sha256)
    with pytest.raises(RestoreFailed, match=r"does not appear to be a valid (tar )?archive") as refused:
        restore.load()
    assert not refused.value.passes


@pytest.mark.parametrize("in_place", [False, True])
def test_a_cut_connection_leaves_nothing_half_done(
    here: PodHere, database: Callable[..., str], absent: Callable[..., str], in_place: bool
) -> None:
    target_name = database() if in_place else absent()
    restore = scene(here, database(BULKY), target_name)
    databases.create(restore.place)
    here.cut_after = restore.entry.size // 2
    with pytest.raises(RestoreFailed, match="the connection was lost") as caught:
        restore.load()
    assert caught.value.passes
    until(lambda: not here.left_over())
    until(lambda: not busy(restore))
    if in_place:
        assert restore.sql(target_name, "select to_regclass('public.bulky')") is None
    else:
        assert not exists(restore, target_name)
    restore.load(resumed=True)
    databases.prove(restore.place)


@pytest.mark.parametrize("in_place", [False, True])
def test_a_server_that_leaves_is_followed(
    here: PodHere, database: Callable[..., str], absent: Callable[..., str], in_place: bool
) -> None:
    restore = scene(here, database(BULKY), database() if in_place else absent()).to(Restarting)
    databases.create(restore.place)
    here.cut_after = restore.entry.size // 2
    restore.load()
    assert here.cuts == 1
    databases.prove(restore.place)
    databases.publish(restore.place)
    assert restore.sql(restore.pod.database, "select count(*) from public.bulky") == 3000


def test_what_was_not_proven_gets_no_name(here: PodHere, small: str, absent: Callable[..., str]) -> None:
    """After a failover, the new primary may be missing data that was verified on the old one."""
    restore = scene(here, small, absent())
    databases.create(restore.place)
    restore.load()
    with pytest.raises(VerificationFailed, match="not the one that was verified"):
        databases.publish(restore.place)
    assert not exists(restore, restore.pod.database)
    databases.prove(restore.place)
    databases.publish(restore.place)
    assert restore.sql(restore.pod.database, "select count(*) from public.customer") == 500


def test_roles_that_are_there_stay_as_they_are(here: PodHere, small: str) -> None:
    restore = scene(here, small, "postgres")
    names = ("pod role 'ä' \"x\"", "pod_there")
    new_role, existing_role = map(identifier, names)
    script = (
        f"CREATE ROLE {new_role};\nALTER ROLE {new_role} WITH LOGIN PASSWORD '{VERIFIER}';\n"
        f"CREATE ROLE {existing_role};\nALTER ROLE {existing_role} WITH LOGIN;\nGRANT {existing_role} TO {new_role};\n"
    )
    restore.sql("postgres", f"create role {existing_role} nologin")
    try:
        assert databases.make_roles(restore.place.at, script, None) == [names[0]]
        assert databases.make_roles(restore.place.at, script, None) == []
        stored = "select rolpassword from pg_authid where rolname = 'pod role ''ä'' \"x\"'"
        assert restore.sql("postgres", stored) == VERIFIER
        assert restore.sql("postgres", "select rolcanlogin from pg_roles where rolname = 'pod_there'") is False
    finally:
        for role in (new_role, existing_role):
            restore.sql("postgres", f"drop role if exists {role}")


def exists(there: Scene, database: str) -> bool:
    with target.maintenance(there.pod) as session:
        return aside.exists(session, database)


def busy(there: Scene) -> bool:
    """Return whether the target or its staging database has any session."""
    names = (there.pod.database, aside.working_name(there.pod.database))
    with target.maintenance(there.pod) as session:
        return any(row[0] in names for row in session.execute("select datname from pg_stat_activity"))


def test_a_name_need_not_be_in_its_databases_encoding(here: PodHere, absent: Callable[..., str]) -> None:
    source_name, target_name = absent("Œuvre"), absent("Œuvre 2")
    locale = "template template0 lc_collate 'C' lc_ctype 'C'"
    server = InPod(here, "space", "pod", source_name)
    with target.maintenance(server) as session:
        session.execute("create role painter")
        session.execute(f"create database {identifier(source_name)} owner painter encoding 'LATIN1' {locale}")
        session.execute(f"alter database {identifier(source_name)} set work_mem = '7MB'")
    try:
        restored = scene(here, source_name, target_name)
        databases.create(restored.place)
        restored.load()
        databases.prove(restored.place)
        databases.publish(restored.place)
        assert databases.put_back_properties(restored.place) == []
    finally:
        with target.maintenance(server) as session:
            for name in (source_name, target_name):
                session.execute(f"drop database if exists {identifier(name)}")
            session.execute("drop role painter")
