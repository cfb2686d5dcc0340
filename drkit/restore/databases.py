"""Restoring one database: create roles, create, load, analyze, verify, rename, and restore properties.

Every step is idempotent. After a failover it is retried on the new primary a limited number of times.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import TargetNotEmpty, VerificationFailed
from drkit.postgres import catalog, proof, properties, roles
from drkit.postgres.access import CUSTOM
from drkit.postgres.quoting import identifier, literal
from drkit.postgres.session import (
    DUPLICATE_OBJECT,
    INVALID_PARAMETER_VALUE,
    UNTRANSLATABLE_CHARACTER,
    WRONG_OBJECT_TYPE,
    StatementFailed,
)
from drkit.restore import aside, remains
from drkit.restore.directory import unpacked
from drkit.restore.steady import replicated, steadily
from drkit.restore.stream import feed
from drkit.restore.target import SHOWN_OBJECTS, connected, maintenance, major_of, one, see_empty

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from contextlib import AbstractContextManager
    from pathlib import Path

    from drkit.observe.progress import Task
    from drkit.postgres.destination import Destination, Load, Server
    from drkit.postgres.session import OwnSession, Session
    from drkit.restore.target import Place
    from drkit.vault.port import Reader, Vault

_LOCK = 0x64726B6974
"""The key of the advisory lock under which a database is restored: ``drkit`` in ASCII."""
_LOCK_LOOKS = 5
_ROLE_ATTEMPTS = 3


def missing_roles(at: Destination, needed: Iterable[str]) -> set[str]:
    """Return the needed roles that do not exist on the server."""

    def step(server: Server, _: int) -> set[str]:
        with maintenance(server) as session:
            return set(needed) - _roles(session)

    return steadily(at, step)


def make_roles(at: Destination, text: str, only: Iterable[str] | None) -> list[str]:
    """Create the missing roles of a globals script and return their names."""
    names = None if only is None else set(only)

    def step(server: Server, _: int) -> list[str]:
        for _attempt in range(_ROLE_ATTEMPTS - 1):
            with maintenance(server) as session:
                try:
                    return _make_roles(session, text, names)
                except StatementFailed as error:
                    # The operator may be creating the same roles concurrently.
                    if error.sqlstate != DUPLICATE_OBJECT:
                        raise
        with maintenance(server) as session:
            return _make_roles(session, text, names)

    return steadily(at, step)


def _make_roles(session: Session, text: str, only: set[str] | None) -> list[str]:
    statements = roles.for_missing(text, _roles(session), only)
    session.execute("begin")
    for statement in statements:
        session.execute(statement)
    session.execute("commit")
    replicated(session)
    return roles.created_by(statements)


def _roles(session: Session) -> set[str]:
    return {str(name) for (name,) in session.execute("select rolname from pg_catalog.pg_roles")}


def create(place: Place) -> list[str]:
    """Create a staging database with the original's encoding and locale, unless the target database exists.

    Returns:
        Warnings about differences from the original.
    """

    def step(server: Server, _: int) -> list[str]:
        with maintenance(server) as session:
            aside.remove(session, server)
            return [] if aside.exists(session, server.database) else _create_aside(session, server, place)

    return steadily(place.at, step)


def _create_aside(session: Session, server: Server, place: Place) -> list[str]:
    name, encoding = aside.working_name(server.database), place.source.details["encoding"]
    try:
        session.execute(properties.creation(name, encoding, place.source.details["properties"]))
    except StatementFailed as error:
        if error.sqlstate not in (WRONG_OBJECT_TYPE, INVALID_PARAMETER_VALUE):
            raise
        session.execute(f"create database {identifier(name)} template template0 encoding {literal(encoding)}")
        return [f"{server.database} uses the server's default locale instead of the original one: {error}"]
    return []


def publish(place: Place) -> None:
    """Give the staging database its final name.

    Raises:
        TargetNotEmpty: the name has been taken in the meantime.
        VerificationFailed: the staging database is not the one that was verified.
    """

    def step(server: Server, _: int) -> None:
        with maintenance(server) as session:
            aside.publish(session, server)
            replicated(session)

    steadily(place.at, step)


def _where(server: Server) -> Server:
    with maintenance(server) as session:
        return aside.of(server) if aside.exists(session, aside.working_name(server.database)) else server


def put_back_properties(place: Place, *, resumed: bool = False) -> list[str]:
    """Restore the database's owner, privileges, settings and comment, unless it already has its own.

    Args:
        resumed: an earlier attempt started this step.

    Returns:
        Warnings about differences from the original. Missing privileges do not fail the restore.
    """
    return steadily(place.at, lambda server, attempt: _put_back(server, place, resumed=resumed or attempt > 1))


def _put_back(server: Server, place: Place, *, resumed: bool) -> list[str]:
    original, name = place.source.details["properties"], server.database
    with connected(server) as session, maintenance(server) as outside:
        current = properties.read(session)
        statements = properties.statements(name, original, current, resumed=resumed)
        if current["owner"] == one(session, "select current_user")[0]:
            statements.append(f"alter database {identifier(name)} owner to {identifier(original['owner'])}")
        refused = []
        for statement in statements:
            try:
                _tell(statement, session, outside)
            except StatementFailed as error:
                refused.append(str(error))
        remaining = properties.differences(original, properties.read(session))
        replicated(session)
    reasons = f" ({'; '.join(refused)})" if refused else ""
    return [f"properties of database {name}: {text}{reasons}" for text in remaining]


def _tell(statement: str, session: Session, outside: Session) -> None:
    """Run a statement inside the database, so that its text is stored in that database's encoding.

    If the encoding cannot represent the statement, for example the database's own name, use the ``outside`` session.
    """
    try:
        session.execute(statement)
    except StatementFailed as error:
        if error.sqlstate != UNTRANSLATABLE_CHARACTER:
            raise
        outside.execute(statement)


@contextmanager
def _restoring(server: Server) -> Iterator[OwnSession]:
    """Hold the database's advisory lock, or raise ``TargetNotEmpty`` if another restore holds it."""
    with connected(server) as session:
        for _ in range(_LOCK_LOOKS):  # give the server time to notice a killed drkit process
            remains.end(session, server)
            if one(session, f"select pg_catalog.pg_try_advisory_lock({_LOCK})")[0]:
                break
            process.pause(1.0)
        else:
            raise TargetNotEmpty(f"{server.shown} is being restored by another drkit", remains.hint(session, server))
        yield session


@dataclass(frozen=True)
class Origin:
    """The inputs for reading a dump from its vault."""

    vault: Vault
    opened: AbstractContextManager[Reader] | None
    """The archive, if it is already open."""
    staging: Path
    """The directory in which a directory-format dump may be unpacked."""
    task: Task


def loading(place: Place, origin: Origin, *, sessions: int, resumed: bool) -> None:
    """Load the dump into the staging database or, if the target database exists, in a single transaction.

    Args:
        sessions: the number of parallel sessions that load rows.
        resumed: an earlier attempt started this step, and may have finished it without recording that.
    """

    def step(server: Server, attempt: int) -> None:
        is_retry = attempt > 1
        _load(server, place, replace(origin, opened=None) if is_retry else origin, sessions, resumed=resumed or is_retry)
        with maintenance(server) as session:
            replicated(session)

    steadily(place.at, step)


def _load(server: Server, place: Place, origin: Origin, sessions: int, *, resumed: bool) -> None:
    with maintenance(server) as session:
        has_staging = aside.exists(session, aside.working_name(server.database))
        in_place = not has_staging and aside.exists(session, server.database)
        if not in_place:
            if resumed or not has_staging:
                aside.remove(session, server)
                _create_aside(session, server, place)
            try:
                _load_aside(aside.of(server), place, origin, sessions)
            except TargetNotEmpty:  # the staging database belongs to another restore, so keep it
                raise
            except BaseException:
                with suppress(Exception):  # otherwise the next restore drops it
                    aside.remove(session, server)
                raise
    if in_place:  # after closing the maintenance session, which may use the same database
        _load_in_place(server, place, origin, resumed=resumed)


def _load_aside(server: Server, place: Place, origin: Origin, sessions: int) -> None:
    with _restoring(server) as session:
        major = _major(session, place)
        if place.source.details["dump_format"] == CUSTOM:
            _feed(server.sections(major, place.source.size, sessions), place, origin)
        else:
            with unpacked(origin.vault, place.source, origin.staging, origin.task, origin.opened) as dump:
                server.unpacked(major, dump, f"--jobs={sessions}")


def _load_in_place(server: Server, place: Place, origin: Origin, *, resumed: bool) -> None:
    """Load the dump in a single transaction, so that an interruption leaves the database empty."""
    with _restoring(server) as session:
        if resumed and catalog.user_objects(session) and not _differences(session, place):
            return
        see_empty(session, server)
        major = _major(session, place)
        if place.source.details["dump_format"] == CUSTOM:
            _feed(server.whole(major, place.source.size), place, origin)
        else:
            with unpacked(origin.vault, place.source, origin.staging, origin.task, origin.opened) as dump:
                server.unpacked(major, dump, "--single-transaction")


def _feed(loader: AbstractContextManager[Load], place: Place, origin: Origin) -> None:
    with loader as load:
        feed(origin.vault, place.source, load.write, origin.task, origin.opened)
        load.finish()


def _major(session: Session, place: Place) -> int:
    return max(major_of(session), place.major)


def analyze(place: Place) -> None:
    """Collect statistics, without which the first queries after a restore take minutes."""

    def step(server: Server, _: int) -> None:
        with connected(_where(server)) as session:
            session.execute("set client_min_messages = error")
            session.execute("analyze")

    steadily(place.at, step)


def prove(place: Place) -> None:
    """Compare the database's fingerprint with the one recorded at backup time.

    Raises:
        VerificationFailed: the fingerprints differ.
    """

    def step(server: Server, _: int) -> None:
        restored = _where(server)
        with connected(restored) as session:
            mismatches = _differences(session, place)
            if not mismatches:
                aside.mark_proven(session, server)
                replicated(session)
        if mismatches:
            raise VerificationFailed(
                f"{restored.shown} differs from the backup of {place.source.name}: "
                f"{'; '.join(mismatches[:SHOWN_OBJECTS])}",
                "do not use this database; check the recovery point: drkit verify --deep",
            )

    steadily(place.at, step)


def _differences(session: OwnSession, place: Place) -> list[str]:
    proof.settle(session)
    expected = place.source.details["proof"]
    content = any("checksum" in table for table in expected["tables"].values())
    return proof.differences(expected, {**proof.take(session, content=content), **proof.take_sequences(session)})
