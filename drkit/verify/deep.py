"""Deep verification of one database: restored into a scratch server, and compared with the archive table by table."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import DrkitError, PreflightFailed, RestoreFailed, VerificationFailed
from drkit.postgres import load, proof, properties, script
from drkit.postgres.access import CUSTOM, DIRECTORY, PsycopgSession
from drkit.postgres.connection import libpq_environment
from drkit.postgres.session import StatementFailed
from drkit.restore.directory import unpacked
from drkit.restore.run import read_globals
from drkit.restore.stream import feed
from drkit.sink import Sink
from drkit.verify import roles

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from typing import IO

    import psycopg

    from drkit.observe.progress import Task
    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.scratch.server import Scratch
    from drkit.vault.port import Vault

_BLOCK = 256 * 1024


def restore(vault: Vault, source: SourceEntry, scratch: Scratch, task: Task) -> list[str]:
    """Restore ``source`` into ``scratch``, which is untrusted afterwards, and return the differences.

    Raises:
        PreflightFailed: an extension, a locale or a program is missing.
        VerificationFailed: the archive does not match its descriptor, or cannot be restored.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        if roles.is_script(source):
            return roles.load(read_globals(vault, source), scratch)
        return _database(vault, source, scratch, task)
    except (psycopg.Error, StatementFailed) as error:
        raise VerificationFailed(
            f"{source.name}: the scratch PostgreSQL failed: {process.tail(str(error))}",
            "check this machine's free memory and disk space, and the functions that the database's constraints call",
        ) from error


def _database(vault: Vault, source: SourceEntry, scratch: Scratch, task: Task) -> list[str]:
    name = f"verify_{source.archive_id[:16]}"
    target = scratch.dsn(name)
    with scratch.dsn("postgres").connect() as server:
        _see_extensions(server, source)
        _make_roles(server, source.details["roles"])
        locale_error = create(server, name, source.details)
    pg_restore = scratch.client("pg_restore")
    try:
        archived = _load(vault, source, pg_restore, scratch, name, task)
    except RestoreFailed as error:
        if locale_error:
            raise PreflightFailed(
                f"{source.name}: cannot load the dump because the scratch PostgreSQL is missing the original's"
                f" locale: {locale_error}; {error.message}",
                "install the locale (locale-gen), or name an image that has it in postgresql.scratch_image",
            ) from error
        raise VerificationFailed(f"{source.name} cannot be restored: {error.message}", error.hint) from error
    with target.connect() as connection:
        proof.settle(connection)
        content = any("checksum" in table for table in source.details["proof"]["tables"].values())
        actual = {**proof.take(PsycopgSession(connection), content=content), **proof.take_sequences(connection)}
    problems = proof.differences(source.details["proof"], actual)
    restored = _server_script(scratch, source, name, scratch.client("pg_dump"))
    return problems + script.differences(archived, restored)


def create(server: psycopg.Connection[tuple[Any, ...]], name: str, details: Mapping[str, Any]) -> str:
    """Create the database with its original locale, on which constraints and partitions may depend.

    Returns:
        The server's error if the locale ``C`` had to be used instead; otherwise an empty string.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    encoding = details["encoding"]
    try:
        server.execute(properties.creation(name, encoding, details["properties"]))
    except psycopg.Error as error:
        c_locale = {"collate": "C", "ctype": "C", "provider": "libc", "locale": None}
        server.execute(properties.creation(name, encoding, c_locale))
        return str(error).partition("\n")[0]
    return ""


def _see_extensions(server: psycopg.Connection[tuple[Any, ...]], source: SourceEntry) -> None:
    available = {str(name) for (name,) in server.execute("select name from pg_catalog.pg_available_extensions")}
    missing = sorted(set(source.details["versions"]["extensions"]) - available)
    if missing:
        raise PreflightFailed(
            f"{source.name}: the scratch PostgreSQL is missing the extensions {', '.join(missing)}",
            "install their packages for this version; for a container, name an image in postgresql.scratch_image",
        )


def _make_roles(server: psycopg.Connection[tuple[Any, ...]], wanted: Iterable[str]) -> None:
    """Create the original server's roles without login, so that ownership and grants can be restored.

    All are superusers, as some may have been: refreshing a materialized view uses its owner's privileges.
    """
    from psycopg import sql  # noqa: PLC0415 - see Dsn.connect

    existing = {str(name) for (name,) in server.execute("select rolname from pg_catalog.pg_roles")}
    for role in sorted(set(wanted) - existing):
        server.execute(sql.SQL("create role {} superuser nologin").format(sql.Identifier(role)))


class _Digesting:
    """A thread that digests the data script that a program prints."""

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self._digester = script.ScriptDigester()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        try:
            while block := self._stream.read(_BLOCK):
                self._digester.feed(block)
        except Exception as error:  # noqa: BLE001 - raised again by result()
            self._error = error

    def result(self) -> dict[str, script.Digest]:
        self._thread.join()
        if self._error is not None:
            raise DrkitError(f"a data script could not be read: {self._error!r}") from self._error
        return self._digester.result()


def _load(
    vault: Vault, source: SourceEntry, pg_restore: Sequence[str], scratch: Scratch, name: str, task: Task
) -> dict[str, script.Digest]:
    """Load the archive into the scratch database and digest its data script, in one pass over the vault."""
    dump_format = source.details["dump_format"]
    target = scratch.dsn(name)
    if dump_format == CUSTOM:
        with ExitStack() as sinks:
            database_sink = sinks.enter_context(load.loader(pg_restore, target))
            script_sink = sinks.enter_context(load.to_script(pg_restore, process.clean_environment()))
            assert script_sink.child.stdout is not None  # noqa: S101 - started with a pipe
            digester = _Digesting(script_sink.child.stdout)

            def write(block: bytes) -> None:
                database_sink.write(block)
                script_sink.write(block)

            feed(vault, source, write, task)
            script_sink.finish()
            archived = digester.result()
            database_sink.finish()
        return archived
    if dump_format != DIRECTORY:
        raise VerificationFailed(f"{source.name}: unknown dump format {dump_format}")
    with unpacked(vault, source, scratch.dumps, task) as dump:
        # pg_restore may run as the server's user. The enclosing directory is private.
        process.run(["chmod", "--recursive", "a+rX", str(dump.parent)], deadline=load.DEADLINE)
        load.directory(pg_restore, target, dump)
        return _digest(
            "pg_restore",
            [*pg_restore, "--data-only", "--file=-", "--format=directory", str(dump)],
            process.clean_environment(),
        )


def _server_script(
    scratch: Scratch, source: SourceEntry, name: str, pg_dump: Sequence[str]
) -> dict[str, script.Digest]:
    """Dump and digest the restored data with the session settings of the original dump."""
    with libpq_environment(scratch.dsn(name)) as (env, _):
        session: dict[str, str] = source.details["session"]
        env["PGOPTIONS"] = " ".join(f"-c {name}={value}" for name, value in session.items())
        return _digest("pg_dump", [*pg_dump, "--data-only", "--format=plain", "--no-password"], env)


def _digest(name: str, argv: list[str], env: dict[str, str]) -> dict[str, script.Digest]:
    sink = Sink(argv, env, output=True, name=name)
    try:
        assert sink.child.stdout is not None  # noqa: S101 - started with a pipe
        digester = _Digesting(sink.child.stdout)
        digests = digester.result()
        sink.finish()
    finally:
        sink.stop()
    return digests
