"""Deep verification of one source.

A database or a role dump is restored into a scratch PostgreSQL server and compared with the archive. Every other
archive is parsed, and its contents are compared with the fingerprint in the descriptor.
"""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass
from pathlib import Path
from tempfile import gettempdir
from typing import IO, TYPE_CHECKING, Any

from drkit.cluster.kube.api import KubeApi
from drkit.common import process
from drkit.common.disclosure.sql_text import public_reason
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, VerificationFailed
from drkit.common.process import PipedProcess
from drkit.common.progress import Task
from drkit.common.source_details import SourceDetails
from drkit.common.text_format import first_lines
from drkit.sources.commands import presets
from drkit.sources.commands.presets import PRESETS
from drkit.sources.k3s import file_archive
from drkit.sources.k3s.cluster_topology import topology_details
from drkit.sources.k3s.datastore import etcd_snapshot
from drkit.sources.k3s.datastore.detect import DatastoreType
from drkit.sources.k3s.datastore.embedded_datastores import fingerprint_sqlite
from drkit.sources.objects import read_export
from drkit.sources.objects.dry_run import dry_run_objects
from drkit.sources.postgres import extensions, fingerprints, roles, system_catalog, table_digests
from drkit.sources.postgres.client.connection import Dsn, Login, libpq_environment
from drkit.sources.postgres.client.database_access import DIRECTORY_FORMAT, PsycopgSession
from drkit.sources.postgres.client.sql_session import (
    INVALID_PARAMETER_VALUE,
    StatementFailed,
    quote_identifier,
    try_statement,
)
from drkit.sources.postgres.load.load_dump import DumpLoad, LoadResult, RefusedObject
from drkit.sources.postgres.load.pg_restore import LocalPgRestore, StoredDump
from drkit.sources.postgres.scratch.server import ScratchServer
from drkit.sources.postgres.source_settings import neutralize_session, set_statement
from drkit.sources.volumes import volume_archive
from drkit.vault.points.archive_reader import checked_blocks, open_checked, read_globals, stream_archive, unpack_dump
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.vault import Vault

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


@dataclass(frozen=True)
class ContentReport:
    """The problems and informational notes about an archive's contents."""

    problems: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    refused: tuple[str, ...] = ()
    """The objects that a restore would leave out, although the archive is intact."""


def verify_contents(vault: Vault, source: SourceEntry, api: KubeApi | None) -> ContentReport | None:
    """Compare an archive's contents with its descriptor entry. Return None for other kinds of source.

    If ``api`` is given, manifests are also applied to that cluster as a dry run.

    Raises:
        VerificationFailed: the archive does not match its descriptor.
    """
    if source.kind == "manifests":
        return _check_manifests(vault, source, api)
    check = _CHECKS.get(source.kind)
    return check(vault, source) if check else None


def _check_manifests(vault: Vault, source: SourceEntry, api: KubeApi | None) -> ContentReport:
    with open_checked(vault, source) as reader:
        exported = read_export.read_raw_objects(reader.read, source.details)
        if api is None:
            for _ in exported:
                pass
            return ContentReport()
        result = dry_run_objects(api, read_export.restorable_objects(exported))
    refused = [
        f"{api.server} refuses {item.kind} {item.namespace}/{item.name}: {item.reason}" for item in result.refused
    ]
    notes = [f"{source.name}: {result.accepted} objects are accepted by {api.server}"]
    if result.skipped:
        notes.append(f"{source.name}: {len(result.skipped)} objects skipped: a dry run cannot test them")
    return ContentReport(tuple(first_lines(refused, _MAX_SHOWN)), tuple(notes))


def _check_topology(vault: Vault, source: SourceEntry) -> ContentReport:
    blocks: list[bytes] = []
    stream_archive(vault, source, blocks.append)
    try:
        counts = topology_details(json.loads(b"".join(blocks)))["counts"]
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        raise VerificationFailed(f"{source.name}: the archive {source.archive} holds no topology") from error
    expected = source.details.get("counts")
    return ContentReport() if counts == expected else ContentReport((f"found {counts}, expected {expected}",))


def _check_datastore(vault: Vault, source: SourceEntry) -> ContentReport:
    with open_checked(vault, source) as reader:
        if source.details.get("datastore") == DatastoreType.SQLITE:
            actual = asdict(fingerprint_sqlite(reader, Path(gettempdir())))
        else:
            actual = asdict(etcd_snapshot.fingerprint_snapshot(reader))
        while reader.read(_BLOCK):
            pass
    actual = {name: list(value) if isinstance(value, tuple) else value for name, value in actual.items()}
    return _compare_details(source, actual)


def _compare_details(source: SourceEntry, actual: Mapping[str, Any]) -> ContentReport:
    expected = {name: source.details.get(name) for name in actual}
    return ContentReport(tuple(etcd_snapshot.compare_fingerprints(expected, actual)))


def _check_server_files(vault: Vault, source: SourceEntry) -> ContentReport:
    with open_checked(vault, source) as reader:
        actual = file_archive.list_archive(reader)
    return ContentReport(tuple(file_archive.diff_listings(source.details.get("files", {}), actual)))


def _check_volume(vault: Vault, source: SourceEntry) -> ContentReport:
    with open_checked(vault, source) as reader:
        actual = volume_archive.list_archive(reader).details()
    return _compare_details(source, actual)


def _check_command(vault: Vault, source: SourceEntry) -> ContentReport:
    preset = PRESETS[source.details["entry"].get("preset")].name
    with open_checked(vault, source) as reader:
        actual = presets.count_records(preset, reader)
    expected = {} if preset == "redis" else source.details["counts"]  # the server counted its keys
    problems = [
        f"{table}: found {actual.get(table)}, expected {count}"
        for table, count in expected.items()
        if actual.get(table) != count
    ]
    notes = () if preset == "sqlite" else (f"{source.name}: the dump was read, but not loaded into a server",)
    return ContentReport(tuple(first_lines(problems, _MAX_SHOWN)), notes)


_CHECKS: dict[str, Callable[[Vault, SourceEntry], ContentReport]] = {
    "command": _check_command,
    "datastore": _check_datastore,
    "server-files": _check_server_files,
    "topology": _check_topology,
    "volumes": _check_volume,
}


def restore_to_scratch(vault: Vault, source: SourceEntry, scratch: ScratchServer, task: Task) -> ContentReport:
    """Restore ``source`` into ``scratch``, which is untrusted afterwards, and return the differences.

    Raises:
        PreflightFailed: an extension, a locale or a program is missing.
        VerificationFailed: the archive does not match its descriptor, or cannot be restored.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    try:
        if is_role_dump(source):
            return ContentReport(tuple(restore_roles(read_globals(vault, source), scratch)))
        return _verify_database(vault, source, scratch, task)
    except (psycopg.Error, StatementFailed) as error:
        raise VerificationFailed(
            f"{source.name}: the scratch PostgreSQL failed: {public_reason(str(error))}",
            "check this machine's free memory and disk space, and the functions that the database's constraints call",
        ) from None  # the cause may quote rows


def _verify_database(vault: Vault, source: SourceEntry, scratch: ScratchServer, task: Task) -> ContentReport:
    name = f"verify_{source.sha256[:16]}"
    target = scratch.dsn(name)
    with scratch.dsn("postgres").connect() as server:
        _require_extensions(server, source)
        _create_owner_roles(server, source.details["roles"])
        locale_error = create_scratch_database(server, name, source.details)
    with target.connect() as connection:
        session = PsycopgSession(connection)
        session.execute("set search_path = ''")
        neutralize_session(session)
        try:
            loaded, archived = _load_and_digest(vault, source, scratch, target, session, task)
        except RestoreFailed as error:
            if preloaded := _NEEDS_PRELOADING.search(error.message):
                raise PreflightFailed(
                    f"{source.name}: a scratch server cannot test this database: {preloaded[0]}",
                    "test it on a server that is configured like the original: drkit restore --to TARGET",
                ) from error
            raise VerificationFailed(f"{source.name} cannot be restored: {error.message}", error.hint) from error
        _require_rows(source, loaded, locale_error)
        problems = fingerprints.compare_restored(session, source.details)
        views = fingerprints.compare_computed(session, source.details)
        if loaded.refused:
            _drop_generated_columns(session, source)
    restored = _digest_restored_data(scratch, source, name, scratch.client("pg_dump"))
    if loaded.refused_extensions:  # their own tables do not exist; all others were counted above
        archived = {table: digest for table, digest in archived.items() if table in restored}
    untested = _untestable_objects(loaded, locale_error)
    warnings = [f"a scratch server cannot test {item}" for item in untested]
    refused = [str(item) for item in loaded.refused if item not in untested]
    return ContentReport(
        problems=(*problems, *table_digests.diff_digests(archived, restored)),
        notes=tuple(f"{source.name}: {text}" for text in views),
        warnings=tuple(f"{source.name}: {text}" for text in first_lines(warnings, _MAX_SHOWN)),
        refused=tuple(first_lines(refused, _MAX_SHOWN)),
    )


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
    for name, table in source.details["fingerprint"]["tables"].items():
        root = table.get("partition_of", [name])[-1]
        for column in table.get("generated", ()):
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


def create_scratch_database(server: psycopg.Connection[tuple[Any, ...]], name: str, details: SourceDetails) -> str:
    """Create the database with its original locale, on which constraints and partitions may depend.

    Returns:
        The server's error if the locale ``C`` had to be used instead; otherwise an empty string.
    """
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    encoding = details["encoding"]
    try:
        server.execute(system_catalog.create_database_statement(name, encoding, details["properties"]))
    except psycopg.Error as error:
        c_locale = {"collate": "C", "ctype": "C", "provider": "libc", "locale": None}
        server.execute(system_catalog.create_database_statement(name, encoding, c_locale))
        return str(error).partition("\n")[0]
    return ""


def _require_extensions(server: psycopg.Connection[tuple[Any, ...]], source: SourceEntry) -> None:
    if missing := extensions.list_missing(server, source.details):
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
        self._digester = table_digests.ScriptDigester(source.details["fingerprint"]["tables"])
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
        if source.details["dump_format"] == DIRECTORY_FORMAT:
            directory = stack.enter_context(unpack_dump(vault, source, scratch.dumps, task))
            # pg_restore may run as the server's user. The enclosing directory is private.
            process.run(["chmod", "--recursive", "a+rX", str(directory.parent)], deadline=_CHMOD_SECONDS)
            argv = [*to_script, str(directory)]
            archived.update(_digest_output("pg_restore", argv, process.clean_environment(), source))
        dump = stack.enter_context(closing(StoredDump(directory or read, source.size)))
        load = DumpLoad(dump, LocalPgRestore(pg_restore, target), session, source.details)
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
        connection.execute(set_statement(source.details["session"], local=False))
        accepted = system_catalog.read_output_settings(connection)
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


def is_role_dump(source: SourceEntry) -> bool:
    """Return whether a source holds the output of pg_dumpall."""
    return source.kind == "globals" and "digest" in source.details


def dumps_from_same_server(source: SourceEntry, sources: Sequence[SourceEntry]) -> list[SourceEntry]:
    """Return the dumps that come from the same server as the roles."""
    named = source.details.get("databases", ())
    cluster = f"database/{source.name.partition('/')[2]}/"
    dumps = (other for other in sources if "dump_format" in other.details)
    return [dump for dump in dumps if dump.name in named or dump.name.startswith(cluster)]


def restore_roles(sql: str, scratch: ScratchServer) -> list[str]:
    """Create the roles of a script and return any problems."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    if not roles.created_roles(roles.split_statements(sql)):
        return ["the script creates no role"]
    with scratch.dsn("postgres").connect() as server:
        existing = [name for (name,) in server.execute("select rolname from pg_catalog.pg_roles")]
        for statement in roles.missing_role_statements(sql, existing):
            try:
                server.execute(statement)
            except psycopg.Error as error:
                reason = public_reason(str(error))
                missing_locale = error.sqlstate == INVALID_PARAMETER_VALUE and '"lc_' in reason
                if not missing_locale:
                    return [f"the roles cannot be restored: {reason}"]
    return []
