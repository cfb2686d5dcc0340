"""Deep verification of a dump: restore it into a scratch server, and compare the result with the archive."""

from __future__ import annotations

import re
import threading
from collections.abc import Collection, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import IO, TYPE_CHECKING, Any

from drkit.cluster.sql.connection import Dsn, Login, libpq_environment
from drkit.cluster.sql.redaction import public_reason
from drkit.cluster.sql.session import INVALID_PARAMETER_VALUE, StatementFailed, quote_identifier, try_statement
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, VerificationFailed
from drkit.common.findings import Finding, Severity
from drkit.common.process import PipedProcess
from drkit.common.progress import Task
from drkit.common.sandbox.scratch_space import require_room
from drkit.common.text_format import first_lines
from drkit.interfaces.source_kind import VerifyCall
from drkit.sources.postgres import extensions, fingerprints, roles, system_catalog, table_digests
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import DIRECTORY_FORMAT, PsycopgSession
from drkit.sources.postgres.details import DumpDetails, GlobalsDetails
from drkit.sources.postgres.load.pg_restore import LocalPgRestore, StoredDump
from drkit.sources.postgres.load.run import DumpLoad, LoadResult, RefusedObject
from drkit.sources.postgres.scratch import start
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.source_settings import neutralize_session, set_statement
from drkit.sources.postgres.stored_dump import read_globals, unpack_dump
from drkit.vault.base import Vault
from drkit.vault.points.archive_reader import checked_blocks
from drkit.vault.points.descriptor import SourceEntry

if TYPE_CHECKING:
    import psycopg


_BLOCK = 256 * 1024
_MAX_SHOWN = 20
_CHMOD_SECONDS = 600.0
_NEEDS_ENVIRONMENT = re.compile(
    r"could not (connect|establish|open|access|load|create locale)|.* (is not|been) loaded$"
)
"""A scratch server has no network, and none of the original's files, locales or preloaded libraries."""
_NEEDS_PRELOADING = re.compile(r'extension "\w+" must be preloaded')
_TABLE_PARTS = ("default of ", "constraint ", "values of ")

DEFAULT_MAJOR = 17
"""The PostgreSQL version for a role dump if neither a database dump nor a local server determines it."""


def verify_database(call: VerifyCall) -> list[Finding]:
    """Restore a database, and return the differences and the refused objects.

    Raises:
        PreflightFailed: an extension, a locale or a program is missing.
        VerificationFailed: the archive does not match its descriptor, or cannot be restored.
    """
    with restored_database(call, programs.client_major(DumpDetails.of(call.entry))) as (_, findings):
        return findings


@contextmanager
def restored_database(call: VerifyCall, major: int) -> Iterator[tuple[Dsn, list[Finding]]]:
    """Do what ``verify_database`` does in a server of this version, and yield the database with the findings."""
    details = DumpDetails.of(call.entry)
    name = f"verify_{call.entry.sha256[:16]}"
    with _scratch_server(call, major, details.versions.extensions) as scratch:
        require_room(scratch.dumps.parent.parent, details.disk_bytes)
        yield scratch.dsn(name), _restore_and_compare(call, details, scratch, name)


def roles_major(call: VerifyCall) -> int:
    """Return the version of PostgreSQL that the dumps of the roles' server need."""
    named = GlobalsDetails.of(call.entry).databases
    cluster = f"database/{call.entry.name.partition('/')[2]}/"
    majors = [
        programs.client_major(DumpDetails.of(dump))
        for dump in call.descriptor.sources
        if dump.stored and (dump.name in named or dump.name.startswith(cluster))
    ]
    return max(majors or programs.installed_server_versions(call.config.postgresql.bin_dirs), default=DEFAULT_MAJOR)


def verify_roles(call: VerifyCall, major: int) -> list[Finding]:
    """Create the roles in a server of this version."""
    with _scratch_server(call, major, ()) as scratch:
        return [Finding(message=text) for text in restore_roles(read_globals(call.vault, call.entry), scratch)]


@contextmanager
def _scratch_server(call: VerifyCall, major: int, needed: Collection[str]) -> Iterator[ScratchServer]:
    """Start a server for this source alone: a dump can take its server over."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    config = call.config
    with start.start_for_extensions(major, config.postgresql, config.staging, call.reporter, needed) as scratch:
        try:
            yield scratch
        except (psycopg.Error, StatementFailed) as error:
            raise VerificationFailed(
                f"{call.entry.name}: the scratch PostgreSQL failed: {public_reason(str(error))}",
                "check this machine's free memory and disk space,"
                " and the functions that the database's constraints call",
            ) from None  # the cause may quote rows


def _restore_and_compare(call: VerifyCall, details: DumpDetails, scratch: ScratchServer, name: str) -> list[Finding]:
    source = call.entry
    target = scratch.dsn(name)
    with scratch.dsn("postgres").connect() as server:
        _require_extensions(server, source)
        _create_owner_roles(server, details.roles)
        locale_error = create_scratch_database(server, name, details)
    with target.connect() as connection:
        session = PsycopgSession(connection)
        session.execute("set search_path = ''")
        neutralize_session(session)
        try:
            loaded, archived = _load_and_digest(call.vault, source, scratch, target, session, call.task)
        except RestoreFailed as error:
            if preloaded := _NEEDS_PRELOADING.search(error.message):
                raise PreflightFailed(
                    f"{source.name}: a scratch server cannot test this database: {preloaded[0]}",
                    "test it on a server that is configured like the original: drkit restore --to TARGET",
                ) from error
            raise VerificationFailed(f"{source.name} cannot be restored: {error.message}", error.hint) from error
        _require_rows(source, loaded, locale_error)
        problems = fingerprints.compare_restored(session, details)
        views = fingerprints.compare_computed(session, details)
        if loaded.refused:
            _drop_generated_columns(session, source)
    restored = _digest_restored_data(scratch, source, name, scratch.client("pg_dump"))
    if loaded.refused_extensions:  # their own tables do not exist; all others were counted above
        archived = {table: digest for table, digest in archived.items() if table in restored}
    for text in views:
        call.reporter.note(f"{source.name}: {text}")
    problems += table_digests.diff_digests(archived, restored)
    return [*(Finding(message=text) for text in problems), *_report_refused(call, loaded, locale_error)]


def _report_refused(call: VerifyCall, loaded: LoadResult, locale_error: str) -> list[Finding]:
    """Return the objects that any server would refuse, and warn of those that only a scratch server does."""
    untested = _untestable_objects(loaded, locale_error)
    for text in first_lines([f"a scratch server cannot test {item}" for item in untested], _MAX_SHOWN):
        call.reporter.warn(f"{call.entry.name}: {text}")
    refused = [str(item) for item in loaded.refused if item not in untested]
    return [Finding(severity=Severity.WARNING, message=text) for text in first_lines(refused, _MAX_SHOWN)]


def _untestable_objects(loaded: LoadResult, locale_error: str) -> list[RefusedObject]:
    """Return the objects that were refused because the scratch server is unlike the original, and their dependents."""
    untested: list[RefusedObject] = []
    refused_extensions = loaded.refused_extensions
    # Parts of a table's definition are reported before the objects that they need.
    for item in sorted(loaded.refused, key=lambda item: item.what.startswith(_TABLE_PARTS)):
        is_dependent = any(_may_depend_on(item, earlier) for earlier in untested)
        needs_locale = locale_error and not item.what.startswith("foreign key")
        if item in refused_extensions or is_dependent or needs_locale or _NEEDS_ENVIRONMENT.match(item.reason):
            untested.append(item)
    return untested


def _may_depend_on(item: RefusedObject, earlier: RefusedObject) -> bool:
    """Return whether the absence of ``earlier`` explains why ``item`` was refused."""
    if not item.reason.endswith(("does not exist", "has not been populated")):
        return False
    if earlier.what.startswith("extension "):  # a dump does not list an extension's members
        return True
    name = re.split(r"[ .]", earlier.what.partition("(")[0])[-1]
    return re.search(rf"(?<!\w){re.escape(name)}(?!\w)", item.reason) is not None


def _drop_generated_columns(session: PsycopgSession, source: SourceEntry) -> None:
    """Keep the generated columns that the load turned into ordinary ones out of the next dump."""
    fingerprint = DumpDetails.of(source).fingerprint
    for name, table in fingerprint.tables.items():
        root = fingerprint.root_of(name)
        for column in table.generated:
            try_statement(session, f"alter table {root} drop {quote_identifier(column)} cascade")


def _require_rows(source: SourceEntry, loaded: LoadResult, locale_error: str) -> None:
    """Raise an error if rows were refused. Blame the backup only if the scratch server is like the original."""
    if not loaded.missing:
        return
    reasons = "; ".join(first_lines([str(item) for item in loaded.refused], _MAX_SHOWN))
    if locale_error:
        raise PreflightFailed(
            f"{source.name}: cannot load the dump because the scratch PostgreSQL is missing the original's"
            f" locale: {locale_error}; {reasons}",
            "install the locale (locale-gen), or name an image that has it in postgresql.scratch_image",
        )
    if loaded.refused_extensions:
        raise PreflightFailed(
            f"{source.name}: a scratch server cannot test tables that need these extensions: {reasons}",
            "test it on a server that is configured like the original: drkit restore --to TARGET",
        )
    raise VerificationFailed(f"{source.name} cannot be restored: {reasons}", "fix the source, then: drkit backup")


def create_scratch_database(server: psycopg.Connection[tuple[Any, ...]], name: str, details: DumpDetails) -> str:
    """Create the database with its original locale, on which constraints and partitions may depend.

    Returns:
        The server's error if the locale ``C`` had to be used instead; otherwise an empty string.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    encoding = details.encoding
    try:
        server.execute(system_catalog.create_database_statement(server, name, encoding, details.properties))
    except psycopg.Error as error:
        c_locale = {"collate": "C", "ctype": "C", "provider": "libc", "locale": None}
        server.execute(system_catalog.create_database_statement(server, name, encoding, c_locale))
        return str(error).partition("\n")[0]
    return ""


def _require_extensions(server: psycopg.Connection[tuple[Any, ...]], source: SourceEntry) -> None:
    details = DumpDetails.of(source)
    if missing := extensions.list_missing(server, details, details.extensions.needed_for_rows):
        raise PreflightFailed(
            f"{source.name}: the scratch PostgreSQL is missing the extensions {', '.join(missing)}",
            "install their packages for this version; for a container, name an image in postgresql.scratch_image",
        )


def _create_owner_roles(server: psycopg.Connection[tuple[Any, ...]], names: Iterable[str]) -> None:
    """Create the original server's roles without login, so that ownership and grants can be restored.

    All are superusers, as some may have been: refreshing a materialized view uses its owner's privileges.
    """
    from psycopg import sql  # noqa: PLC0415 - see Dsn.connect

    existing = {str(name) for (name,) in server.execute("select rolname from pg_catalog.pg_roles")}
    for role in sorted(set(names) - existing):
        server.execute(sql.SQL("create role {} superuser nologin").format(sql.Identifier(role)))


class _BackgroundDigester:
    """A thread that digests the data script that a program prints."""

    def __init__(self, stream: IO[bytes], source: SourceEntry) -> None:
        self._stream = stream
        self._digester = table_digests.ScriptDigester(DumpDetails.of(source).tables)
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        try:
            while block := self._stream.read(_BLOCK):
                self._digester.feed(block)
        except Exception as error:  # noqa: BLE001 - raised again by result()
            self._error = error

    def result(self) -> dict[str, table_digests.TableDigest]:
        self._thread.join()
        if self._error is not None:
            raise DrkitError(f"a data script could not be read: {self._error!r}") from self._error
        return self._digester.result()


def _load_and_digest(
    vault: Vault, source: SourceEntry, scratch: ScratchServer, target: Dsn, session: PsycopgSession, task: Task
) -> tuple[LoadResult, dict[str, table_digests.TableDigest]]:
    """Load the archive as a restore would, and digest its data script in the same pass over the vault."""
    pg_restore = scratch.client("pg_restore")
    to_script = [*pg_restore, "--data-only", "--file=-"]
    archived: dict[str, table_digests.TableDigest] = {}

    def read() -> Generator[bytes]:
        blocks = checked_blocks(vault, source, task)
        return blocks if archived else _tee_to_digester(blocks, to_script, source, archived)

    def log_in(login: Login) -> tuple[LocalPgRestore, PsycopgSession]:
        dsn = target.with_login(login)
        return LocalPgRestore(pg_restore, dsn), PsycopgSession(dsn.connect())

    with ExitStack() as stack:
        directory = None
        if DumpDetails.of(source).dump_format == DIRECTORY_FORMAT:
            directory = stack.enter_context(unpack_dump(vault, source, scratch.dumps, task))
            # pg_restore may run as the server's user. The enclosing directory is private.
            process.run(["chmod", "--recursive", "a+rX", str(directory.parent)], deadline=_CHMOD_SECONDS)
            argv = [*to_script, str(directory)]
            archived.update(_digest_output("pg_restore", argv, process.clean_environment(), source))
        dump = stack.enter_context(closing(StoredDump(directory or read, source.size)))
        load = DumpLoad(dump, LocalPgRestore(pg_restore, target), session, DumpDetails.of(source))
        load.load_in_sections(log_in, jobs=1)
    return load.result, archived


def _tee_to_digester(
    blocks: Generator[bytes],
    to_script: Sequence[str],
    source: SourceEntry,
    digests: dict[str, table_digests.TableDigest],
) -> Generator[bytes]:
    """Yield the blocks of a dump, and fill ``digests`` after the last one."""
    sink = PipedProcess(to_script, process.clean_environment(), output=True, name="pg_restore")
    try:
        assert sink.child.stdout is not None  # noqa: S101 - started with a pipe
        digester = _BackgroundDigester(sink.child.stdout, source)
        for block in blocks:
            sink.write(block)
            yield block
        sink.finish()
        digests.update(digester.result())
    finally:
        blocks.close()
        sink.stop()


def _digest_restored_data(
    scratch: ScratchServer, source: SourceEntry, name: str, pg_dump: Sequence[str]
) -> dict[str, table_digests.TableDigest]:
    """Dump and digest the restored data with the session settings of the original dump."""
    with scratch.dsn(name).connect() as connection:
        connection.execute(set_statement(DumpDetails.of(source).session, local=False))
        accepted = system_catalog.read_output_settings(connection)
        neutralize_session(connection)
        ((accepted["max_stack_depth"],),) = connection.execute("show max_stack_depth")

    with libpq_environment(scratch.dsn(name)) as (env, _):
        env["PGOPTIONS"] = " ".join(f"-c {name}={value}" for name, value in accepted.items())
        argv = [*pg_dump, "--data-only", "--load-via-partition-root", "--no-password"]
        return _digest_output("pg_dump", argv, env, source)


def _digest_output(
    name: str, argv: list[str], env: dict[str, str], source: SourceEntry
) -> dict[str, table_digests.TableDigest]:
    sink = PipedProcess(argv, env, output=True, name=name)
    try:
        assert sink.child.stdout is not None  # noqa: S101 - started with a pipe
        digester = _BackgroundDigester(sink.child.stdout, source)
        digests = digester.result()
        sink.finish()
    finally:
        sink.stop()
    return digests


def restore_roles(sql: str, scratch: ScratchServer) -> list[str]:
    """Create the roles of a script and return any problems."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    if not roles.created_roles(roles.split_statements(sql)):
        return ["the script creates no role"]
    problems = []
    with scratch.dsn("postgres").connect() as server:
        existing = [name for (name,) in server.execute("select rolname from pg_catalog.pg_roles")]
        for statement in roles.missing_role_statements(sql, existing):
            try:
                server.execute(statement)
            except psycopg.Error as error:
                reason = public_reason(str(error))
                missing_locale = error.sqlstate == INVALID_PARAMETER_VALUE and '"lc_' in reason
                if not missing_locale:
                    problems.append(f"the roles cannot be restored: {reason}")
    return first_lines(list(dict.fromkeys(problems)), _MAX_SHOWN)
