"""Deep verification of a dump: restore it into a scratch server, and compare the result with the archive.

The restored database is compared twice: with the fingerprint that the backup has recorded, and with the rows in the
archive. For the second comparison it is dumped again (see ``table_digests``).

A *scratch server* is a disposable PostgreSQL server, which ``drkit verify --deep`` starts for each source. It is not
set up like the original server. An object that it refuses only for that reason is *untestable*. The user gets a warning
about it, but it is no finding against the backup. Errors make the same distinction: ``VerificationFailed`` blames the
backup, and ``PreflightFailed`` means that this machine cannot test it.
"""

from __future__ import annotations

import logging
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
from drkit.common.sandbox import docker_client
from drkit.common.sandbox.scratch_space import require_room
from drkit.common.text_format import first_lines
from drkit.sources.downloads.catalog import POSTGRESQL_EXTENSIONS, postgresql_download
from drkit.sources.downloads.consent import with_download_hint
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.postgres import extensions, fingerprints, roles, system_catalog
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import PsycopgSession
from drkit.sources.postgres.details import DatabaseProperties, DumpDetails, GlobalsDetails, PodServer
from drkit.sources.postgres.load.pg_restore import LocalPgRestore, StoredDump
from drkit.sources.postgres.load.result import LoadResult, RefusedKind, RefusedObject
from drkit.sources.postgres.load.run import DumpLoad
from drkit.sources.postgres.scratch import container, start
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.source_settings import neutralize_session, set_statement, store_source_settings
from drkit.sources.postgres.stored_dump import read_dump, read_globals
from drkit.sources.postgres.table_digests import ScriptDigester, TableDigest, diff_digests
from drkit.vault.points.descriptor import SourceEntry

if TYPE_CHECKING:
    import psycopg


_log = logging.getLogger(__name__)

_BLOCK_BYTES = 256 * 1024
_MAX_SHOWN = 20
_RESTORE_ELSEWHERE_HINT = "test it on a server that is configured like the original: drkit restore --to TARGET"

_NEEDS_ENVIRONMENT = re.compile(
    r"could not (connect|establish|open|access|load|create locale)|.* (is not|been) loaded$"
)
"""A scratch server has no network, and none of the original's files, locales or preloaded libraries."""
_NEEDS_PRELOADING = re.compile(r'extension "\w+" must be preloaded')


DEFAULT_MAJOR = 17
"""The PostgreSQL version for a role dump if neither a database dump nor a local server determines it."""


class _MissingExtensions(PreflightFailed):
    """The scratch server does not have an extension that some rows need."""


def verify_database(call: VerifyCall) -> list[Finding]:
    """Restore a database, and return the differences and the refused objects.

    Raises:
        PreflightFailed: an extension, a locale or a program is missing.
        VerificationFailed: the archive does not match its descriptor, or cannot be restored.
    """
    with ExitStack() as stack:
        _, findings = _restore_in_own_version(call, stack, dumps_again=True)
        return findings


@contextmanager
def usable_database(call: VerifyCall) -> Iterator[Dsn]:
    """Yield a restored database for the user to work in. Raises as ``verify_database``, and also if rows differ."""
    with ExitStack() as stack:
        dsn, findings = _restore_in_own_version(call, stack, dumps_again=False)

        for finding in findings:
            message = f"{call.entry.name}: {finding.message}"
            if finding.is_failure:
                raise VerificationFailed(message, "drkit verify --deep")
            call.reporter.warn(message)

        with dsn.connect() as connection:
            store_source_settings(PsycopgSession(connection), dsn.database, DumpDetails.of(call.entry))

        yield dsn


def _restore_in_own_version(call: VerifyCall, stack: ExitStack, *, dumps_again: bool) -> tuple[Dsn, list[Finding]]:
    """Enter ``restored_database``. If extensions are missing, try again in the image of the original server."""
    details = DumpDetails.of(call.entry)
    major = programs.client_major(details)

    try:
        return stack.enter_context(restored_database(call, major, dumps_again=dumps_again))
    except _MissingExtensions as missing:
        has_image = details.pod_server is not None and docker_client.IMAGE_REFERENCE.fullmatch(details.pod_server.image)
        if not (has_image and docker_client.engine_version()):
            raise
        _log.info("verifying in the source's own image: %s", missing.message)

        try:
            return stack.enter_context(restored_database(call, major, details.pod_server, dumps_again=dumps_again))
        except PreflightFailed as error:
            raise PreflightFailed(f"{missing.message}, and {error.message}", missing.hint) from error


@contextmanager
def restored_database(
    call: VerifyCall, major: int, original: PodServer | None = None, *, dumps_again: bool = True
) -> Iterator[tuple[Dsn, list[Finding]]]:
    """Do what ``verify_database`` does in a server of this version, and yield the database with the findings.

    Args:
        original: run the image of this server, which is as untrusted as the dump.
        dumps_again: whether to make the second comparison too. It may drop generated columns.
    """
    details = DumpDetails.of(call.entry)
    database = f"verify_{call.entry.sha256[:16]}"

    with _scratch_server(call, major, details.versions.extensions, original) as scratch:
        require_room(scratch.dumps.parent.parent, details.disk_bytes)  # the directory above the server's workspace
        findings = _restore_and_compare(call, details, scratch, database, dumps_again=dumps_again)
        yield scratch.dsn(database), findings


def roles_major(call: VerifyCall) -> int:
    """Return the major version in which to verify a PostgreSQL server's roles.

    That is the version which the dumps of that server's databases need. Without such dumps, it is the newest version
    on this machine, or else ``DEFAULT_MAJOR``.
    """
    # Databases with a connection string are listed. Those of CloudNativePG have their cluster in their name.
    listed = GlobalsDetails.of(call.entry).databases
    _, _, cluster = call.entry.name.partition("/")

    majors = []
    for source in call.descriptor.sources:
        is_on_same_server = source.name in listed or source.name.startswith(f"database/{cluster}/")
        if source.stored and is_on_same_server:
            majors.append(programs.client_major(DumpDetails.of(source)))

    if majors:
        return max(majors)

    major = max(programs.installed_server_versions(call.config.postgresql.bin_dirs), default=DEFAULT_MAJOR)
    _log.info("assuming PostgreSQL %s for %s: the recovery point has no dump from its server", major, call.entry.name)
    return major


def verify_roles(call: VerifyCall, major: int) -> list[Finding]:
    """Create the roles in a scratch server of this version, and return what it refuses."""
    with _scratch_server(call, major, ()) as scratch:
        script = read_globals(call.vault, call.entry)
        return [Finding(message=problem) for problem in restore_roles(script, scratch)]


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
                if not missing_locale:  # a locale that only the scratch server is missing is no fault of the backup
                    problems.append(f"the roles cannot be restored: {reason}")

    distinct_problems = list(dict.fromkeys(problems))
    return first_lines(distinct_problems, _MAX_SHOWN)


@contextmanager
def _scratch_server(
    call: VerifyCall, major: int, extension_names: Collection[str], original: PodServer | None = None
) -> Iterator[ScratchServer]:
    """Start a scratch server for this source alone, because code in a dump can take its server over."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    config = call.config
    if original:
        seed = start.preloading(set(original.preloaded_libraries).intersection(extension_names))
        server = container.start_container_server(major, original.image, config.staging, call.reporter, seed)
    else:
        server = start.start_for_extensions(major, config.postgresql, config.staging, call.reporter, extension_names)

    with server as scratch:
        try:
            yield scratch
        except (psycopg.Error, StatementFailed) as error:
            raise VerificationFailed(
                f"{call.entry.name}: the scratch PostgreSQL failed: {public_reason(str(error))}",
                "check this machine's free memory and disk space,"
                " and the functions that the database's constraints call",
            ) from None  # the cause may quote rows


def _restore_and_compare(
    call: VerifyCall, details: DumpDetails, scratch: ScratchServer, database: str, *, dumps_again: bool
) -> list[Finding]:
    source = call.entry
    target = scratch.dsn(database)

    with scratch.dsn("postgres").connect() as server:
        _require_extensions(server, source)
        _create_owner_roles(server, details.roles)
        locale_error = create_scratch_database(server, database, details)

    if locale_error:
        _log.info("verifying %s in the locale C: the scratch PostgreSQL refused the original locale", source.name)

    with target.connect() as connection:
        session = PsycopgSession(connection)
        session.execute("set search_path = ''")
        neutralize_session(session)

        try:
            loaded, archived = _load_and_digest(call, scratch, target, session)
        except RestoreFailed as error:
            raise _classify_load_error(source, error) from error
        _require_rows(source, loaded, locale_error)

        problems = fingerprints.compare_restored(session, details)
        notes = fingerprints.compare_computed(session, details)

        if loaded.refused and dumps_again:
            _drop_generated_columns(session, source)

    if dumps_again:
        restored = _digest_restored_data(scratch, source, database)
        if loaded.refused_extensions:
            # The tables of those extensions do not exist. Any other missing table has shown in the fingerprint.
            archived = {table: digest for table, digest in archived.items() if table in restored}
        problems += diff_digests(archived, restored)

    for note in notes:
        call.reporter.note(f"{source.name}: {note}")

    findings = [Finding(message=problem) for problem in problems]
    return findings + _report_refused(call, loaded, locale_error)


def _require_extensions(server: psycopg.Connection[tuple[Any, ...]], source: SourceEntry) -> None:
    details = DumpDetails.of(source)
    if missing := extensions.list_missing(server, details, details.extensions.needed_for_rows):
        hint = "install their packages for this version; for a container, name an image in postgresql.scratch_image"
        if POSTGRESQL_EXTENSIONS.keys() & details.extensions.needed_for_rows:
            hint = with_download_hint(postgresql_download(programs.client_major(details)), hint)

        raise _MissingExtensions(
            f"{source.name}: the scratch PostgreSQL is missing the extensions {', '.join(missing)}",
            hint,
        )


def _create_owner_roles(server: psycopg.Connection[tuple[Any, ...]], names: Iterable[str]) -> None:
    """Create the original server's roles without login, so that ownership and grants can be restored.

    All are superusers, as some may have been: refreshing a materialized view uses its owner's privileges.
    """
    from psycopg import sql  # noqa: PLC0415 - see Dsn.connect

    existing = {str(name) for (name,) in server.execute("select rolname from pg_catalog.pg_roles")}
    for role in sorted(set(names) - existing):
        server.execute(sql.SQL("create role {} superuser nologin").format(sql.Identifier(role)))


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
        c_locale = DatabaseProperties(provider="libc", collate="C", ctype="C")
        server.execute(system_catalog.create_database_statement(server, name, encoding, c_locale))

        first_line, _, _ = str(error).partition("\n")
        return first_line

    return ""


def _classify_load_error(source: SourceEntry, error: RestoreFailed) -> DrkitError:
    """Blame a failed load on the backup, unless it needs a library that a scratch server does not preload."""
    if reason := _NEEDS_PRELOADING.search(error.message):
        message = f"{source.name}: a scratch server cannot test this database: {reason.group()}"
        return PreflightFailed(message, _RESTORE_ELSEWHERE_HINT)

    return VerificationFailed(f"{source.name} cannot be restored: {error.message}", error.hint)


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
            _RESTORE_ELSEWHERE_HINT,
        )

    raise VerificationFailed(f"{source.name} cannot be restored: {reasons}", "fix the source, then: drkit backup")


def _drop_generated_columns(session: PsycopgSession, source: SourceEntry) -> None:
    """Drop all columns that were generated in the original, before the restored database is dumped again.

    If PostgreSQL refuses a column's expression, the load creates an ordinary column instead. pg_dump would print that
    column, while the archive has no generated columns, and the digests would differ.
    """
    fingerprint = DumpDetails.of(source).fingerprint
    for name, table in fingerprint.tables.items():
        root = fingerprint.root_of(name)
        for column in table.generated:
            try_statement(session, f"alter table {root} drop {quote_identifier(column)} cascade")


def _report_refused(call: VerifyCall, loaded: LoadResult, locale_error: str) -> list[Finding]:
    """Return the objects that any server would refuse, and warn of those that only a scratch server does."""
    untestable = _untestable_objects(loaded, locale_error)
    warnings = [f"a scratch server cannot test {item}" for item in untestable]
    for warning in first_lines(warnings, _MAX_SHOWN):
        call.reporter.warn(f"{call.entry.name}: {warning}")

    refused = [str(item) for item in loaded.refused if item not in untestable]
    return [Finding(severity=Severity.WARNING, message=text) for text in first_lines(refused, _MAX_SHOWN)]


def _untestable_objects(loaded: LoadResult, locale_error: str) -> list[RefusedObject]:
    """Return the objects that were refused because the scratch server is unlike the original, and their dependents."""
    untestable: list[RefusedObject] = []
    refused_extensions = loaded.refused_extensions

    # The load reports parts of a table's definition before the objects that they need, so these parts go last here.
    for item in sorted(loaded.refused, key=lambda item: item.kind is RefusedKind.TABLE_PART):
        is_dependent = any(_may_depend_on(item, earlier) for earlier in untestable)
        may_need_locale = bool(locale_error) and item.kind is not RefusedKind.FOREIGN_KEY
        needs_environment = _NEEDS_ENVIRONMENT.match(item.reason) is not None

        if item in refused_extensions or is_dependent or may_need_locale or needs_environment:
            untestable.append(item)

    return untestable


def _may_depend_on(item: RefusedObject, earlier: RefusedObject) -> bool:
    """Return whether the absence of ``earlier`` explains why ``item`` was refused."""
    if not item.reason.endswith(("does not exist", "has not been populated")):
        return False
    if earlier.kind is RefusedKind.EXTENSION:  # a dump does not list an extension's members
        return True
    if not earlier.name:
        return False

    as_whole_word = rf"(?<!\w){re.escape(earlier.name)}(?!\w)"
    return re.search(as_whole_word, item.reason) is not None


def _load_and_digest(
    call: VerifyCall, scratch: ScratchServer, target: Dsn, session: PsycopgSession
) -> tuple[LoadResult, dict[str, TableDigest]]:
    """Load the archive as a restore would, and digest its data script in the same pass over the vault."""
    source = call.entry
    pg_restore = scratch.client("pg_restore")
    print_script = [*pg_restore, "--data-only", "--file=-"]
    archived: dict[str, TableDigest] = {}

    def read_from_vault() -> Generator[bytes]:
        """Return the dump's blocks. The load may read them repeatedly, and the first complete pass is digested."""
        blocks = read_dump(call.vault, source, call.task)
        if archived:
            return blocks
        return _tee_to_digester(blocks, print_script, source, archived)

    def log_in(login: Login) -> tuple[LocalPgRestore, PsycopgSession]:
        dsn = target.with_login(login)
        return LocalPgRestore(pg_restore, dsn), PsycopgSession(dsn.connect())

    with closing(StoredDump(read_from_vault, source.size)) as dump:
        load = DumpLoad(dump, LocalPgRestore(pg_restore, target), session, DumpDetails.of(source))
        load.load_in_sections(log_in, jobs=1)

    return load.result, archived


def _tee_to_digester(
    blocks: Generator[bytes], print_script: Sequence[str], source: SourceEntry, digests: dict[str, TableDigest]
) -> Generator[bytes]:
    """Yield the blocks of a dump, and fill ``digests`` after the last one.

    Args:
        print_script: a command that reads a dump from stdin, and prints its data script.
    """
    program = PipedProcess(print_script, process.clean_environment(), output=True, name="pg_restore")
    try:
        assert program.child.stdout is not None  # noqa: S101 - started with a pipe
        digester = _BackgroundDigester(program.child.stdout, source)

        for block in blocks:
            program.write(block)
            yield block

        program.finish()
        digests.update(digester.result())
    finally:
        blocks.close()
        program.stop()


def _digest_restored_data(scratch: ScratchServer, source: SourceEntry, database: str) -> dict[str, TableDigest]:
    """Dump and digest the restored data with the session settings of the original dump."""
    argv = [*scratch.client("pg_dump"), "--data-only", "--load-via-partition-root", "--no-password"]

    # An invalid value in PGOPTIONS would keep pg_dump from connecting. So try the settings, and read back the result.
    with scratch.dsn(database).connect() as connection:
        connection.execute(set_statement(DumpDetails.of(source).session, local=False))
        accepted = system_catalog.read_output_settings(connection)

        neutralize_session(connection)
        ((stack_depth,),) = connection.execute("show max_stack_depth")
        accepted["max_stack_depth"] = stack_depth

    with libpq_environment(scratch.dsn(database)) as (env, _):
        env["PGOPTIONS"] = " ".join(f"-c {name}={value}" for name, value in accepted.items())
        return _digest_output("pg_dump", argv, env, source)


def _digest_output(name: str, argv: list[str], env: dict[str, str], source: SourceEntry) -> dict[str, TableDigest]:
    """Run a program, and digest the data script that it prints."""
    program = PipedProcess(argv, env, output=True, name=name)
    try:
        assert program.child.stdout is not None  # noqa: S101 - started with a pipe
        digests = _BackgroundDigester(program.child.stdout, source).result()
        program.finish()
    finally:
        program.stop()

    return digests


class _BackgroundDigester:
    """A thread that digests the data script that a program prints."""

    def __init__(self, stream: IO[bytes], source: SourceEntry) -> None:
        self._stream = stream
        self._digester = ScriptDigester(DumpDetails.of(source).tables)
        self._error: Exception | None = None

        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        try:
            while block := self._stream.read(_BLOCK_BYTES):
                self._digester.feed(block)
        except Exception as error:  # noqa: BLE001 - raised again by result()
            self._error = error

    def result(self) -> dict[str, TableDigest]:
        """Wait for the end of the script, and return the digest of each table."""
        self._thread.join()
        if self._error is not None:
            raise DrkitError(f"a data script could not be read: {self._error!r}") from self._error

        return self._digester.result()
