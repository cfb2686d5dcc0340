"""Load a dump: in one transaction, or in sections that restore everything that PostgreSQL accepts.

The sections are tables, rows, indexes (with ``pg_restore --jobs``) and the rest. Rows are streamed, so no unencrypted
copy is written to disk.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace

from drkit.cluster.sql.redaction import public_statement
from drkit.cluster.sql.session import SqlSession, quote_identifier, split_identifiers, try_statement
from drkit.common.text_format import join_truncated
from drkit.sources.postgres import extensions
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dump_format import (
    DATA,
    GENERATED_VALUES,
    POST_DATA,
    PRE_DATA,
    SEQUENCE_SET,
    TABLE_DATA,
    TocEntry,
    split_expressions,
    statement_entry,
)
from drkit.sources.postgres.load import pg_restore
from drkit.sources.postgres.load.adapt_entries import MISSING_COLLATION, EntryAdapter, find_late_tables
from drkit.sources.postgres.load.default_privileges import DefaultPrivileges
from drkit.sources.postgres.load.entry_runner import (
    EntryRunner,
    LogIn,
    can_owner_interfere,
    needs_load_role,
    open_restricted_runner,
)
from drkit.sources.postgres.load.pg_restore import PgRestore, RestoreError, StoredDump
from drkit.sources.postgres.load.refused_rows import (
    NOT_VALID,
    RowObstacle,
    add_not_valid,
    load_accepted_rows,
    remove_obstacles,
    restore_obstacle,
)
from drkit.sources.postgres.load.schema_privileges import SchemaPrivileges
from drkit.sources.postgres.load.session_limits import settings_to_avoid
from drkit.sources.postgres.roles import split_statements
from drkit.sources.postgres.system_catalog import count_free_connections

_PRIVILEGES = ("ACL", "DEFAULT ACL")
"""Restored last, because an owner may have revoked their own."""
_LIMIT_ATTEMPTS = 4
"""Each phase of an index build reports only its own need."""
_PARALLEL = ("INDEX", "INDEX ATTACH", "CONSTRAINT", "FK CONSTRAINT")
_UNRESOLVED_NAME = re.compile(r"(function|type|relation|text search) .* does not exist|operator does not exist.*")
_MISSING_RELATION = re.compile(r'relation ".*" does not exist')
_NOT_POPULATED = "has not been populated"
_DENIED = ("permission denied", "only superuser")
_END_OF_ROWS = b"\\.\n\n\n"
"""pg_dump ends the rows of each table with this (``dumpTableData_copy``)."""
_DATABASE_LOCALE = """select format('lc_collate = %L, lc_ctype = %L', datcollate, datctype) from pg_database
 where datname = current_database()"""
_DISABLED_SUBSCRIPTION = (
    "subscription {name} is disabled; check its slot on the publisher, then run: ALTER SUBSCRIPTION {name} ENABLE;"
    " ALTER SUBSCRIPTION {name} REFRESH PUBLICATION WITH (copy_data = false)"
)
_UNRESTRICTED = (
    "any code of the database's owners ran with a superuser's privileges, because the server refused the login of a"
    " temporary role; check pg_hba.conf"
)
_HIDDEN_HINT = "-- the hidden values are in the dump: drkit extract --output DIR"
_RELOAD_HINT = "extract the dump (drkit extract --output DIR), then load these rows: pg_restore --data-only --table"


@dataclass(frozen=True, kw_only=True)
class RefusedObject:
    """An object that PostgreSQL did not restore, with the reason and the statement to repeat."""

    what: str
    reason: str
    statement: str = field(default="", repr=False)
    """It may hold values: show ``retry`` instead."""
    advice: str = ""
    """What to do if no statement helps."""
    awaits_validation: bool = field(default=False, kw_only=True)
    """The constraint was added as NOT VALID, and ``statement`` validates it."""

    @property
    def retry(self) -> str:
        """What the user can do once the cause is fixed."""
        public = public_statement(self.statement)
        return self.advice or (public if public == self.statement else f"{public} {_HIDDEN_HINT}")

    @property
    def needs_privileges(self) -> bool:
        """Whether a superuser could have restored it."""
        return self.reason.startswith((*_DENIED, "must be "))

    def __str__(self) -> str:
        return f"{self.what}: {self.reason}"


@dataclass(kw_only=True)
class LoadResult:
    """How a loaded database differs from its dump."""

    refused: list[RefusedObject] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    missing: dict[str, int] = field(default_factory=dict)
    """The tables and sequences of the fingerprint whose data was refused, with the number of refused rows."""

    @property
    def refused_extensions(self) -> list[RefusedObject]:
        return [item for item in self.refused if item.what.startswith("extension ")]


def _is_event_trigger(entry: TocEntry) -> bool:
    """Return whether the entry must come last. A trigger that is enabled ALWAYS fires even in a neutralized session."""
    is_label = entry.kind in ("COMMENT", "SECURITY LABEL") and entry.tag.startswith(b"EVENT TRIGGER ")
    return is_label or entry.kind == "EVENT TRIGGER"


def _as_script(statements: Sequence[str]) -> str:
    return "".join(f"{statement};" for statement in statements)


def _is_denied(error: RestoreError) -> bool:
    return error.server_message.startswith(_DENIED)


def _violates_domain(error: RestoreError) -> bool:
    return error.server_message.startswith("value for domain ")


def _reads_empty_view(error: RestoreError) -> bool:
    return error.server_message.endswith(_NOT_POPULATED)


def _names_missing_relation(error: RestoreError) -> bool:
    return error.is_bad_input and _MISSING_RELATION.fullmatch(error.server_message) is not None


class DumpLoad:
    """One load of a dump into an empty database. Failures of the server raise ``RestoreFailed``.

    Args:
        session: a session in that database, with an empty search path.
        details: the dump's details from the descriptor.
    """

    def __init__(self, dump: StoredDump, program: PgRestore, session: SqlSession, details: DumpDetails) -> None:
        self._dump = dump
        self._program = program
        self._session = session
        self._details = details

        self._toc = dump.toc
        self._entries = {entry.id: entry for entry in dump.toc.entries}
        self._tables = {split_identifiers(name): name for name in details.tables}
        self.result = LoadResult()
        self._adapter = EntryAdapter(dump.toc, session, details, self.result.warnings)
        self._schemas = SchemaPrivileges(session, dump.toc, details)
        self._early_ids: set[int] = set()
        self._needs_load_role = needs_load_role(dump.toc, session)
        self._runner = EntryRunner(dump, program, session)

    def try_in_transaction(self) -> bool:
        """Load everything or nothing, and return whether PostgreSQL accepted it."""
        if self._needs_load_role or find_late_tables(self._toc):
            return False
        if not any(entry.has_data for entry in self._toc.entries):
            self._dump.verify()

        self._schemas.prepare()
        defaults = DefaultPrivileges(self._session)
        entries = [
            statement_entry(self._toc, 1, _as_script(defaults.suspend_statements)),
            *(self._adapt(entry) for entry in self._toc.entries if not _is_event_trigger(entry)),
            statement_entry(self._toc, 2, _as_script(defaults.resume_statements)),
            *(self._adapt(entry) for entry in self._toc.entries if _is_event_trigger(entry)),
            statement_entry(self._toc, 3, extensions.require_tables_statement(self._details)),
        ]

        status, stderr = self._dump.run(self._program, entries, "--single-transaction")
        if status != 0 and not pg_restore.is_refusal(stderr):
            raise pg_restore.restore_error(status, stderr)

        if status == 0:
            self._report_differences()
            self._schemas.complete()
            self.result.warnings += self._schemas.describe_differences()
        return status == 0

    def load_in_sections(self, log_in: LogIn, *, jobs: int, before_rows: Callable[[], None] = lambda: None) -> None:
        """Restore everything that PostgreSQL accepts.

        Args:
            before_rows: may inspect ``result`` once the tables exist, and raise an error to end the load.
        """
        direct = self._runner
        with ExitStack() as stack:
            if self._needs_load_role or can_owner_interfere(self._session):
                runner = stack.enter_context(open_restricted_runner(self._dump, self._program, self._session, log_in))
                self._runner = runner or direct
                self.result.warnings += [] if runner else [_UNRESTRICTED]
            with DefaultPrivileges(self._session).suspended():
                self._create_tables()
            before_rows()
            self._fill_tables(jobs=jobs)
            self._report(self._runner.finish())
        self._runner = direct
        self._schemas.revoke_lent()
        self.result.warnings += self._schemas.describe_differences()
        self._report(self._run(list(filter(_is_event_trigger, self._toc.entries))))

    def _create_tables(self) -> None:
        self._schemas.prepare()
        # An administrator may have prepared a schema for extensions.
        prepared = {name for (name,) in self._session.execute("select nspname from pg_namespace")} - {"public"}
        entries = self._section(PRE_DATA)
        skipped = {entry.id for entry in entries if entry.kind == "SCHEMA" and self._toc.text(entry.tag) in prepared}
        errors = self._run([entry for entry in entries if entry.id not in skipped])
        self._schemas.grant_early()
        if any(map(_is_denied, errors)):
            with self._schemas.lend_to_owners():
                errors = self._repeat_all(errors)
        errors = self._replace_missing_locales(self._repeat_with_path(errors))
        for generated in (False, True):
            errors = self._recreate_refused_tables(errors, generated=generated)
        self._report(errors)
        self._report_differences()

    def _fill_tables(self, *, jobs: int) -> None:
        """Restore the rows and everything that follows them."""
        jobs = min(jobs, count_free_connections(self._runner.table_session()) - 1)
        late_tables = find_late_tables(self._toc)
        late = [entry for entry in self._section(DATA) if self._toc.name(entry) in late_tables]
        data = [entry for entry in self._section(DATA) if self._toc.name(entry) not in late_tables]
        if self._dump.is_directory:
            data = self._run_in_parallel(data, (TABLE_DATA,), jobs)
        # A domain's check may read a table that is loaded later, and cannot be added again if an array uses the domain.
        errors = self._repeat_early([*self._run(data), *self._run(late)], _violates_domain)
        errors = self._omit_empty_extension_tables(errors)
        errors = self._reload_refused_rows(errors)
        self._report(self._load_accepted_rows(self._reload_after_indexes(errors)))
        self._dump.verify()
        rest = self._run_in_parallel(self._section(POST_DATA), _PARALLEL, jobs)
        errors = self._run([*rest, *(entry for entry in self._toc.entries if entry.kind in _PRIVILEGES)])
        self._schemas.complete()
        if any(map(_is_denied, errors)):  # an index may need a privilege that has been granted since
            errors = self._repeat_all(errors)
        self._report(self._split_refused_grants(self._refresh_refused_views(self._repeat_with_path(errors))))
        self._validate_early_constraints()

    def drop_objects(self, *, since: int) -> None:
        """Drop the dump's objects. Extensions stay, because an administrator may have prepared them.

        Args:
            since: a transaction id from before the load. Older rows in the tables of extensions stay too.
        """
        self._schemas.revoke_lent()
        for entry in reversed(self._toc.entries):
            statement = self._toc.text(entry.drop).strip()
            if statement.startswith("DROP ") and entry.kind not in ("DATABASE", "EXTENSION"):
                if entry.kind == "SUBSCRIPTION":  # otherwise DROP would remove the slot on the publisher
                    name = quote_identifier(self._toc.text(entry.tag))
                    try_statement(self._session, f"alter subscription {name} set (slot_name = none)")
                if try_statement(self._session, statement) and entry.kind != "SCHEMA":
                    try_statement(self._session, statement.removesuffix(";") + " cascade")
        tables = "select t::regclass::text, c from pg_extension, unnest(extconfig, extcondition) as config (t, c)"
        for table, condition in self._session.execute(tables).fetchall():
            loaded = f"ctid in (select ctid from {table} {condition}) and age(xmin) < age('{since}'::xid)"  # noqa: S608 - from the catalog
            try_statement(self._session, f"delete from {table} where {loaded}")  # noqa: S608 - as above
        unlink = "select lo_unlink(oid) from (select oid from pg_largeobject_metadata limit 500) as batch"
        while self._session.execute(unlink).fetchall():
            pass

    def _section(self, section: int) -> list[TocEntry]:
        entries = (entry for entry in self._toc.entries if entry.section == section and entry.id not in self._early_ids)
        return [entry for entry in entries if entry.kind not in _PRIVILEGES and not _is_event_trigger(entry)]

    def _adapt(self, entry: TocEntry) -> TocEntry:
        return self._runner.protect(self._adapter.adapt(entry, freeze=not self.result.refused))

    def _run(self, entries: Sequence[TocEntry]) -> list[RestoreError]:
        if not entries:
            return []
        if all(entry.has_data for entry in entries):  # repeated ones come in any order, but a stream cannot go back
            positions = {number: position for position, number in enumerate(self._entries)}
            entries = sorted(entries, key=lambda entry: positions[entry.id])

        errors = self._runner.run([self._adapt(entry) for entry in entries])
        for _ in range(_LIMIT_ATTEMPTS):
            if not self._raise_limits(errors):
                break
            # The other refused entries may depend on those that hit a limit.
            refused_ids = {error.entry_id for error in errors}
            remaining = self._runner.run([self._adapt(entry) for entry in entries if entry.id in refused_ids])
            errors = remaining + [error for error in errors if error.entry_id is None and error not in remaining]

        return errors

    def _raise_limits(self, errors: Sequence[RestoreError]) -> bool:
        """Give each entry that has hit a limit of its session other settings. Return whether there was one."""
        raised = False
        for error in errors:
            settings = settings_to_avoid(error.server_message)
            if settings and error.entry_id is not None:
                self._adapter.raised_limits[error.entry_id].update(settings)
                raised = True

        return raised

    def _run_in_parallel(self, entries: list[TocEntry], kinds: Sequence[str], jobs: int) -> list[TocEntry]:
        """Restore the entries of these kinds, and return all entries that remain, including the refused ones."""
        ids = {entry.id for entry in entries if entry.kind in kinds and self._runner.runs_with_tables(entry)}
        parallel_entries = [self._adapt(entry) for entry in entries if entry.id in ids]
        if min(jobs, len(parallel_entries)) <= 1:
            return entries
        # The tables are not created again. pg_restore needs their entries to avoid lock conflicts between its jobs.
        tables = [entry for entry in self._section(PRE_DATA) if entry.kind == "TABLE"]
        options = (f"--jobs={jobs}", "--section=data", "--section=post-data")
        program = self._runner.table_program()
        status, stderr = self._dump.run(program, [*tables, *parallel_entries], *options, parallel=True)
        pg_restore.require_completed(status, stderr)
        refused = pg_restore.refused_ids(stderr)
        return [entry for entry in entries if entry.id not in ids or entry.id in refused]

    def _entry(self, error: RestoreError) -> TocEntry | None:
        return self._entries.get(error.entry_id or 0)

    def _omit_empty_extension_tables(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Omit the errors about an extension's table that the user may not write, if the dump has no rows for it."""
        denied = [entry for error in errors if _is_denied(error) and (entry := self._entry(error))]
        of_extensions = [
            entry for entry in denied if entry.kind == TABLE_DATA and self._toc.name(entry) not in self._tables
        ]
        if not of_extensions:
            return errors

        sizes = self._dump.data_sizes(of_extensions)
        empty_ids = {entry_id for entry_id, size in sizes.items() if size == len(_END_OF_ROWS)}

        return [error for error in errors if error.entry_id not in empty_ids]

    def _replace_missing_locales(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Give refused collations the database's locale, repeat what needed them, and return the remaining errors."""
        entries = {entry.id: entry for entry in map(self._entry, errors) if entry}
        missing = [
            entry
            for error in errors
            if (entry := self._entry(error)) and entry.kind == "COLLATION" and "could not create locale" in error.reason
        ]
        for entry in missing:
            name = ".".join(map(quote_identifier, self._toc.name(entry)))
            ((locale,),) = self._session.execute(_DATABASE_LOCALE)
            entries[entry.id] = replace(entry, definition=self._toc.encode(f"CREATE COLLATION {name} ({locale});"))
            self.result.warnings.append(MISSING_COLLATION.format(name=name))
        return self._repeat(list(entries.values()), errors) if missing else errors

    def _repeat(self, entries: Sequence[TocEntry], errors: list[RestoreError]) -> list[RestoreError]:
        """Run the refused entries again, and the refused statements that belong to no entry, such as OWNER TO."""
        remaining = self._run(entries)
        repeated = {error.statement for error in remaining}
        others = [error for error in errors if error.entry_id is None and error.statement not in repeated]
        return remaining + [
            error
            for error in others
            if not error.statement or try_statement(self._runner.table_session(), error.statement)
        ]

    def _repeat_early(self, errors: list[RestoreError], is_early: Callable[[RestoreError], bool]) -> list[RestoreError]:
        """Repeat the entries that ran too early, and return the remaining errors."""
        early = [error for error in errors if error.entry_id and is_early(error)]
        remaining = self._run([entry for error in early if (entry := self._entry(error))])
        return [*(error for error in errors if error not in early), *remaining]

    def _repeat_all(self, errors: list[RestoreError]) -> list[RestoreError]:
        return self._repeat([entry for error in errors if (entry := self._entry(error))], errors)

    def _validate_early_constraints(self) -> None:
        """Validate the constraints that read a materialized view or needed a privilege before those were restored."""
        for item in list(self.result.refused):
            was_early = _NOT_POPULATED in item.reason or item.reason.startswith(_DENIED)
            if was_early and item.awaits_validation and not try_statement(self._runner.table_session(), item.statement):
                self.result.refused.remove(item)

    def _repeat_with_path(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Repeat refused entries with their owner's search path, and return the remaining errors.

        Even a foreign key or a trigger makes PostgreSQL plan the expressions of its table's indexes and partition key.
        """
        entries = [entry for error in errors if (entry := self._entry(error))]
        if not any(_UNRESOLVED_NAME.fullmatch(error.server_message) for error in errors):
            return errors
        in_schemas = (entry for entry in entries if b"LARGE OBJECT" not in entry.tag and entry.schema)
        self._adapter.ids_needing_path = {entry.id for entry in in_schemas}
        return self._repeat(entries, errors)

    def _split_refused_grants(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Run the privileges of an object one by one: a missing role must not cost another GRANT or a REVOKE."""
        remaining = []
        for error in errors:
            entry = self._entry(error)
            if entry is None or entry.kind not in _PRIVILEGES:
                remaining.append(error)
                continue
            what = f"privileges on {'.'.join(filter(None, self._toc.name(entry)))}"
            if entry.kind == "DEFAULT ACL":
                what = f"{self._toc.text(entry.tag).lower()} of {self._toc.text(entry.owner)}"
            for statement in split_statements(self._toc.text(entry.definition)):
                if statement.startswith("SET SESSION AUTHORIZATION"):
                    self.result.warnings.append(f"{what} are granted by the owner, not by {statement.split(' ', 3)[3]}")
                elif not statement.startswith("RESET") and (reason := try_statement(self._session, statement)):
                    self.result.refused.append(RefusedObject(what=what, reason=reason, statement=f"{statement};"))
        return remaining

    def _recreate_refused_tables(self, errors: list[RestoreError], *, generated: bool) -> list[RestoreError]:
        """Add the expressions of tables and domains one by one, to save the rows. Return the remaining errors."""
        entries = []
        expressions = []
        for entry in filter(None, map(self._entry, errors)):
            definition, statements = split_expressions(self._toc.text(entry.definition), generated=generated)
            entries.append(replace(entry, definition=self._toc.encode(definition)) if statements else entry)
            expressions += [(entry, name, self._toc.standard_strings(text)) for name, text in statements.items()]
        if not any(not generated or name.startswith(GENERATED_VALUES) for _, name, _ in expressions):
            return errors
        remaining = self._repeat(entries, errors)
        refused_ids = {error.entry_id for error in remaining}
        reasons = {error.entry_id: error.reason for error in errors}
        for entry, name, statement in expressions:
            if entry.id not in refused_ids:
                cause = reasons[entry.id] if name.startswith(GENERATED_VALUES) else ""
                self._restore_obstacle(RowObstacle(name=name, add=statement, comment="", generation_error=cause), entry)
        return remaining

    def _refresh_refused_views(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Repeat what ran too early: pg_dump does not see that a function reads a materialized view."""
        while True:
            remaining = self._repeat_early(errors, _reads_empty_view)
            if len(remaining) >= len(errors):
                return remaining
            errors = remaining

    def _restore_obstacle(self, obstacle: RowObstacle, entry: TocEntry) -> None:
        if failure := restore_obstacle(self._runner.table_session(), obstacle, self._adapter.settings(entry)):
            self.result.refused.append(
                RefusedObject(
                    what=obstacle.name,
                    reason=failure.reason,
                    statement=failure.statement,
                    awaits_validation=failure.awaits_validation,
                )
            )

    def _reload_refused_rows(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Reload refused tables without the definitions that rejected their rows, and return the remaining errors."""
        row_errors = [error for error in errors if (entry := self._entry(error)) and entry.kind == TABLE_DATA]
        others = [error for error in errors if error not in row_errors]
        removed: list[tuple[RowObstacle, TocEntry]] = []
        progress = True
        # An error with a statement means that COPY did not start, so the rows were not the cause.
        while any(not error.statement for error in row_errors):
            refused = [(entry, error) for error in row_errors if (entry := self._entry(error))]
            obstacles = [
                (obstacle, entry)
                for entry, error in refused
                if progress or not error.is_bad_input
                for obstacle in remove_obstacles(
                    self._runner.table_session(), self._toc.name(entry), error, last_resort=not progress
                )
            ]
            if not (obstacles or progress):
                break
            removed += obstacles
            previous = row_errors
            row_errors = self._run([entry for entry, _ in refused])
            progress = bool(obstacles) or len(row_errors) < len(previous)
        for obstacle, entry in reversed(removed):
            self._restore_obstacle(obstacle, entry)
        return [*row_errors, *others]

    def _reload_after_indexes(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Repeat the tables whose regclass values name an index, and return the remaining errors."""
        if not any(map(_names_missing_relation, errors)):
            return errors
        indexes = [entry for entry in self._section(POST_DATA) if entry.kind in ("INDEX", "CONSTRAINT")]
        self._early_ids = {entry.id for entry in indexes} - {error.entry_id for error in self._run(indexes)}
        return self._repeat_early(errors, _names_missing_relation)

    def _load_accepted_rows(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Load refused tables without the rows that PostgreSQL rejects, and return the remaining errors."""
        remaining = []
        for error in errors:
            entry = self._entry(error)
            if entry is None or entry.kind != TABLE_DATA or error.statement:
                remaining.append(error)
                continue
            copy = replace(entry, copy=self._toc.encode(self._adapter.settings(entry)) + entry.copy)
            program = self._runner.table_program() if self._runner.runs_with_tables(entry) else self._program
            if lost := load_accepted_rows(self._dump, program, self._runner.protect(copy)):
                self._report_rows(entry, error.reason, lost)
        return remaining

    def _report_rows(self, entry: TocEntry, reason: str, lost: Sequence[range]) -> None:
        count = sum(map(len, lost))
        name = self._toc.name(entry)
        if name in self._tables:
            self.result.missing[self._tables[name]] = count
        lines = join_truncated([str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in lost], 20)
        advice = f"{_RELOAD_HINT} {shlex.quote(name[1])} --file=- (correct and load only these COPY lines: {lines})"
        what = f"{count} of the rows of {'.'.join(name)}"
        self.result.refused.append(RefusedObject(what=what, reason=reason, advice=advice))

    def _report_differences(self) -> None:
        """Report what differs from the source although no statement was refused."""
        self.result.warnings += extensions.describe_changed_versions(self._session, self._details)
        for table, extension in extensions.list_lost_tables(self._session, self._details):
            reason = f"it was added to the extension {extension}, so pg_dump left it out"
            advice = f"on the source, before the next backup: ALTER EXTENSION {extension} DROP TABLE {table};"
            self.result.refused.append(RefusedObject(what=f"table {table}", reason=reason, advice=advice))
        for entry in self._toc.entries:
            if entry.kind == "SUBSCRIPTION":
                name = quote_identifier(self._toc.text(entry.tag))
                self.result.warnings.append(_DISABLED_SUBSCRIPTION.format(name=name))

    def _report(self, errors: Sequence[RestoreError]) -> None:
        follows_refusal = False
        for error in errors:
            entry = self._entry(error)
            if entry is not None:
                self._report_entry(entry, error.reason)
            elif follows_refusal and " OWNER TO " in error.statement:
                last = self.result.refused.pop()
                self.result.refused.append(replace(last, statement=f"{last.statement} {error.statement}"))
            else:
                owned = re.match(r"ALTER (.*) OWNER TO ", error.statement, re.DOTALL)
                what = f"owner of {owned[1]}" if owned else "a statement"
                self.result.refused.append(RefusedObject(what=what, reason=error.reason, statement=error.statement))
            follows_refusal = entry is not None and entry.kind != "COMMENT"

    def _report_entry(self, entry: TocEntry, reason: str) -> None:
        name = ".".join(filter(None, self._toc.name(entry)))
        statement = f"{self._toc.text(entry.definition).strip()} {self._runner.owner_statement(entry)}".strip()
        if entry.kind == "COMMENT":
            self.result.warnings.append(f"skipped the comment on {self._toc.text(entry.tag)}: {reason}")
            return
        if entry.kind in (TABLE_DATA, SEQUENCE_SET):
            recorded = self._details.row_counts if entry.kind == TABLE_DATA else self._details.sequence_values
            for key in recorded:
                if split_identifiers(key) == self._toc.name(entry):
                    self.result.missing[key] = recorded[key] if entry.kind == TABLE_DATA else 0
        advice = f"{_RELOAD_HINT} {shlex.quote(self._toc.text(entry.tag))}" if entry.kind == TABLE_DATA else ""
        validation = ""
        if entry.kind in ("FK CONSTRAINT", "CHECK CONSTRAINT"):
            definition = self._toc.standard_strings(self._toc.text(entry.definition).strip())
            validation = add_not_valid(self._runner.table_session(), definition)
            reason, statement = (f"{reason} {NOT_VALID}", validation) if validation else (reason, statement)
        kind = {TABLE_DATA: "rows of", "FK CONSTRAINT": "foreign key", "ACL": "privileges on"}.get(entry.kind)
        what = f"{kind or entry.kind.lower()} {name}"
        if entry.kind == "RULE" and name.endswith(" _RETURN"):  # pg_dump has created a placeholder for the view
            what = f"view {name.removesuffix(' _RETURN')}"
            reason = f"{reason} (the view returns one row of nulls)"
        self.result.refused.append(
            RefusedObject(
                what=what, reason=reason, statement=statement, advice=advice, awaits_validation=bool(validation)
            )
        )
