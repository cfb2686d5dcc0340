"""Load a dump: in one transaction, or in sections that restore everything that PostgreSQL accepts.

The sections are tables, rows, indexes (with ``pg_restore --jobs``) and the rest. Rows are streamed, so no unencrypted
file is written to disk.

A dump is a list of *entries*: one for each table, index, function and so on, and one for each table's rows. PostgreSQL
may refuse an entry although the object worked on the source. So the errors of each section pass through a series of
*remedies*. A remedy looks for one cause, repeats the entries that it can help, and returns the errors that remain. Only
those that remain at the end reach ``_settle_errors``, which reports them.

An *obstacle* is a constraint or generated column that keeps a table or its rows from loading. A remedy removes it, and
tries to add it again afterwards.

``DumpLoad`` decides what runs when, and leaves three things to others:

- ``EntryAdapter`` rewrites an entry for the target, for example with another search path or higher limits.
- ``EntryRunner`` chooses the user. Loading rows runs the code of their owner, which must not get a superuser's
  privileges. So a temporary role may own and fill the tables. ``table_session`` and ``table_program`` act as that role
  if there is one, and ``runs_with_tables`` says whether an entry is for them.
- ``SchemaPrivileges`` grants what the owners need on schemas before the dump's own privileges are restored. What it
  *lends*, it revokes again.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace

from drkit.cluster.sql.session import SqlSession, quote_identifier, split_identifiers, try_statement
from drkit.common.text_format import join_truncated
from drkit.sources.postgres import extensions
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dump_format import (
    DATA,
    POST_DATA,
    PRE_DATA,
    SEQUENCE_SET,
    TABLE_DATA,
    DetachedPart,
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
from drkit.sources.postgres.load.result import DENIAL_PREFIXES, LoadResult, RefusedKind, RefusedObject
from drkit.sources.postgres.load.schema_privileges import SchemaPrivileges
from drkit.sources.postgres.load.session_limits import settings_to_avoid
from drkit.sources.postgres.roles import split_statements
from drkit.sources.postgres.system_catalog import count_free_connections

_log = logging.getLogger(__name__)

_PRIVILEGES = ("ACL", "DEFAULT ACL")
"""Restored last, because an owner may have revoked their own."""
_LIMIT_ATTEMPTS = 4
"""How often a limit is raised. Each phase of an index build reports only the memory that it needs itself."""
_MAX_LISTED_LINES = 20
_KIND_DESCRIPTIONS = {TABLE_DATA: "rows of", "FK CONSTRAINT": "foreign key", "ACL": "privileges on"}
_REFUSED_KINDS = {
    "EXTENSION": RefusedKind.EXTENSION,
    "FK CONSTRAINT": RefusedKind.FOREIGN_KEY,
    "CONSTRAINT": RefusedKind.TABLE_PART,
}
_CHANGE_OF_OWNER = re.compile(r"ALTER (?P<object>.*) OWNER TO ", re.DOTALL)
_PARALLEL = ("INDEX", "INDEX ATTACH", "CONSTRAINT", "FK CONSTRAINT")
_UNRESOLVED_NAME = re.compile(r"(function|type|relation|text search) .* does not exist|operator does not exist.*")
_MISSING_RELATION = re.compile(r'relation ".*" does not exist')
_NOT_POPULATED = "has not been populated"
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
_RELOAD_HINT = "extract the dump (drkit extract --output DIR), then load these rows: pg_restore --data-only --table"


def _is_event_trigger(entry: TocEntry) -> bool:
    """Return whether the entry is an event trigger, or its comment or label.

    These come last, because a trigger that is enabled ALWAYS would fire on the load's own statements.
    """
    is_label = entry.kind in ("COMMENT", "SECURITY LABEL") and entry.tag.startswith(b"EVENT TRIGGER ")
    return is_label or entry.kind == "EVENT TRIGGER"


def _bare_name(name: str) -> str:
    """Return the last part of a name: ``total`` for ``public.total(integer)``, or ``pk`` for ``public.orders pk``."""
    without_arguments, _, _ = name.partition("(")
    return re.split(r"[ .]", without_arguments)[-1]


def _describe_lines(span: range) -> str:
    if len(span) == 1:
        return str(span.start)
    return f"{span.start}-{span.stop - 1}"


def _as_script(statements: Sequence[str]) -> str:
    return "".join(f"{statement};" for statement in statements)


def _is_denied(error: RestoreError) -> bool:
    return error.server_message.startswith(DENIAL_PREFIXES)


def _violates_domain(error: RestoreError) -> bool:
    return error.server_message.startswith("value for domain ")


def _reads_empty_view(error: RestoreError) -> bool:
    return error.server_message.endswith(_NOT_POPULATED)


def _names_missing_relation(error: RestoreError) -> bool:
    return error.is_bad_input and _MISSING_RELATION.fullmatch(error.server_message) is not None


def _copy_had_started(error: RestoreError) -> bool:
    """Return whether a table's rows were the cause. If COPY itself is refused, pg_restore quotes the statement."""
    return not error.statement


class DumpLoad:
    """One load of a dump into an empty database. Failures of the server raise ``RestoreFailed``.

    Call ``load_in_sections``, or first ``try_in_transaction``. ``result`` then has the refused objects and warnings.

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
        self._recorded_tables = {split_identifiers(name): name for name in details.tables}
        """The name of each table as the descriptor spells it, by (schema, table)."""

        self.result = LoadResult()
        self._adapter = EntryAdapter(dump.toc, session, details, self.result.warnings)
        self._schemas = SchemaPrivileges(session, dump.toc, details)
        self._early_index_ids: set[int] = set()
        """The indexes and constraints that were created before their section."""

        self._needs_load_role = needs_load_role(dump.toc, session)
        self._runner = EntryRunner(dump, program, session)

    def try_in_transaction(self) -> bool:
        """Load everything and return True, or load nothing and return False if the dump needs ``load_in_sections``."""
        if self._needs_load_role or find_late_tables(self._toc):
            _log.info("not loading in one transaction: the dump needs a temporary role, or another order of tables")
            return False

        # Without rows, no run of pg_restore reads the stream to its end, where its checksum is compared.
        if not any(entry.has_data for entry in self._toc.entries):
            self._dump.verify()

        self._schemas.prepare()

        # The default privileges of the target would add grants to the new objects, so they are suspended meanwhile.
        # The numbers give the added entries distinct ids.
        defaults = DefaultPrivileges(self._session)
        entries = [
            statement_entry(self._toc, 1, _as_script(defaults.suspend_statements)),
            *(self._adapt(entry) for entry in self._toc.entries if not _is_event_trigger(entry)),
            statement_entry(self._toc, 2, _as_script(defaults.resume_statements)),
            *(self._adapt(entry) for entry in self._toc.entries if _is_event_trigger(entry)),
            statement_entry(self._toc, 3, extensions.require_tables_statement(self._details)),
        ]

        status, stderr = self._dump.run(self._program, entries, "--single-transaction")
        if status != 0:
            if pg_restore.is_refusal(stderr):
                return False
            raise pg_restore.restore_error(status, stderr)

        self._report_differences()
        self._schemas.complete()
        self.result.warnings += self._schemas.describe_differences()
        return True

    def load_in_sections(self, log_in: LogIn, *, jobs: int, before_rows: Callable[[], None] = lambda: None) -> None:
        """Restore everything that PostgreSQL accepts.

        Args:
            log_in: connects as the temporary role that runs the code of ordinary roles in place of a superuser.
            jobs: the most parallel jobs of pg_restore.
            before_rows: may inspect ``result`` once the tables exist, and raise an error to end the load.
        """
        direct_runner = self._runner

        with ExitStack() as stack:
            if self._needs_load_role or can_owner_interfere(self._session):
                runner = stack.enter_context(open_restricted_runner(self._dump, self._program, self._session, log_in))
                if runner is None:
                    self.result.warnings.append(_UNRESTRICTED)
                else:
                    _log.info("loading as a temporary role: an ordinary role owns the database, or code in it")
                    self._runner = runner

            with DefaultPrivileges(self._session).suspended():
                self._create_tables()
            before_rows()

            free_connections = count_free_connections(self._runner.table_session())
            jobs = min(jobs, free_connections - 1)  # pg_restore has a connection besides those of its jobs
            self._fill_tables()
            self._create_indexes_and_rest(jobs=jobs)
            self._settle_errors(self._runner.finish())  # all objects have their real owners from here on

        self._runner = direct_runner
        self._schemas.revoke_lent()
        self.result.warnings += self._schemas.describe_differences()

        event_triggers = [entry for entry in self._toc.entries if _is_event_trigger(entry)]
        self._settle_errors(self._run(event_triggers))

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

        errors = self._repeat_with_path(errors)
        errors = self._replace_missing_locales(errors)

        # Giving up a generated column loses its values, so that is tried only for what is still refused.
        errors = self._recreate_refused_tables(errors, give_up_generated=False)
        errors = self._recreate_refused_tables(errors, give_up_generated=True)

        self._settle_errors(errors)
        self._report_differences()

    def _fill_tables(self) -> None:
        """Restore the rows. Tables whose generated columns may read other tables come last."""
        late_tables = find_late_tables(self._toc)
        late_data = [entry for entry in self._section(DATA) if self._toc.name(entry) in late_tables]
        data = [entry for entry in self._section(DATA) if self._toc.name(entry) not in late_tables]

        errors = self._run(data) + self._run(late_data)

        # A domain's check may read a table that is loaded later. Repeating the rows comes before removing the check,
        # which cannot be added again if an array uses the domain.
        errors = self._repeat_premature(errors, _violates_domain)
        errors = self._omit_empty_extension_tables(errors)
        errors = self._reload_without_obstacles(errors)
        errors = self._reload_after_indexes(errors)
        errors = self._load_accepted_rows(errors)

        self._settle_errors(errors)
        self._dump.verify()

    def _create_indexes_and_rest(self, *, jobs: int) -> None:
        """Restore everything that follows the rows, except event triggers."""
        rest = self._run_in_parallel(self._section(POST_DATA), jobs)
        privileges = [entry for entry in self._toc.entries if entry.kind in _PRIVILEGES]
        errors = self._run(rest + privileges)
        self._schemas.complete()

        if any(map(_is_denied, errors)):  # an index may need a privilege that has been granted since
            errors = self._repeat_all(errors)
        errors = self._repeat_with_path(errors)
        errors = self._refresh_refused_views(errors)
        errors = self._split_refused_grants(errors)

        self._settle_errors(errors)
        self._validate_premature_constraints()

    def drop_objects(self, *, since: int) -> None:
        """Drop the dump's objects and all large objects, to revert a load that has failed or was interrupted.

        Extensions stay, because an administrator may have prepared them.

        Args:
            since: a transaction id from before the load. Older rows in the tables of extensions stay too.
        """
        self._schemas.revoke_lent()
        for entry in reversed(self._toc.entries):
            self._drop_object(entry)

        self._delete_extension_rows(since=since)
        self._delete_large_objects()

    def _delete_extension_rows(self, *, since: int) -> None:
        tables = "select t::regclass::text, c from pg_extension, unnest(extconfig, extcondition) as config (t, c)"
        for table, condition in self._session.execute(tables).fetchall():
            loaded = f"ctid in (select ctid from {table} {condition}) and age(xmin) < age('{since}'::xid)"  # noqa: S608 - from the catalog
            try_statement(self._session, f"delete from {table} where {loaded}")  # noqa: S608 - as above

    def _delete_large_objects(self) -> None:
        unlink_batch = "select lo_unlink(oid) from (select oid from pg_largeobject_metadata limit 500) as batch"
        while self._session.execute(unlink_batch).fetchall():
            pass

    def _drop_object(self, entry: TocEntry) -> None:
        statement = self._toc.text(entry.drop).strip()
        if not statement.startswith("DROP ") or entry.kind in ("DATABASE", "EXTENSION"):
            return

        if entry.kind == "SUBSCRIPTION":  # otherwise DROP would remove the slot on the publisher
            name = quote_identifier(self._toc.text(entry.tag))
            try_statement(self._session, f"alter subscription {name} set (slot_name = none)")

        refusal = try_statement(self._session, statement)
        if refusal and entry.kind != "SCHEMA":  # a schema may hold an extension
            try_statement(self._session, statement.removesuffix(";") + " cascade")

    # Running entries.

    def _section(self, section: int) -> list[TocEntry]:
        """Return the entries of a section, except those that are restored earlier or later."""
        in_section = (entry for entry in self._toc.entries if entry.section == section)
        entries = (entry for entry in in_section if entry.id not in self._early_index_ids)
        return [entry for entry in entries if entry.kind not in _PRIVILEGES and not _is_event_trigger(entry)]

    def _adapt(self, entry: TocEntry) -> TocEntry:
        # For COPY FREEZE, the table is truncated first. That is unsafe after a refusal, when a table of that name may
        # be one that this load did not create.
        adapted = self._adapter.adapt(entry, freeze=not self.result.refused)

        # An owner's code in an earlier entry must not change how this one is parsed.
        return self._runner.protect(adapted)

    def _run(self, entries: Sequence[TocEntry]) -> list[RestoreError]:
        """Restore the entries in one job, and return the errors. Repeat those that need a higher session limit."""
        if not entries:
            return []

        if all(entry.has_data for entry in entries):  # repeated ones come in any order, but a stream cannot go back
            positions = {entry_id: position for position, entry_id in enumerate(self._entries)}
            entries = sorted(entries, key=lambda entry: positions[entry.id])

        errors = self._runner.run([self._adapt(entry) for entry in entries])
        for _ in range(_LIMIT_ATTEMPTS):
            if not self._raise_limits(errors):
                break

            # The other refused entries may depend on those that hit a limit.
            refused_ids = {error.entry_id for error in errors}
            remaining = self._runner.run([self._adapt(entry) for entry in entries if entry.id in refused_ids])

            # A statement that belongs to no entry may not have run again, so its error stays.
            without_entry = [error for error in errors if error.entry_id is None and error not in remaining]
            errors = remaining + without_entry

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

    def _run_in_parallel(self, entries: list[TocEntry], jobs: int) -> list[TocEntry]:
        """Restore the entries of the kinds ``_PARALLEL``, and return all entries that the caller still has to run.

        Those include the refused ones. If there is only one job or one such entry, nothing is restored here.
        """
        ids = {entry.id for entry in entries if entry.kind in _PARALLEL and self._runner.runs_with_tables(entry)}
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
        """Return the refused entry, or None for a statement that pg_restore has generated. No entry has the id 0."""
        return self._entries.get(error.entry_id or 0)

    def _with_entries(self, errors: Sequence[RestoreError]) -> list[tuple[TocEntry, RestoreError]]:
        """Return each error that belongs to an entry, together with that entry."""
        pairs = []
        for error in errors:
            if entry := self._entry(error):
                pairs.append((entry, error))
        return pairs

    def _refused_entries(self, errors: Sequence[RestoreError]) -> list[TocEntry]:
        return [entry for entry, _ in self._with_entries(errors)]

    # Remedies. Each returns the errors that remain.

    def _omit_empty_extension_tables(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Omit the errors about an extension's table that the user may not write, if the dump has no rows for it."""
        denied = [entry for entry, error in self._with_entries(errors) if _is_denied(error)]
        of_extensions = [
            entry for entry in denied if entry.kind == TABLE_DATA and self._toc.name(entry) not in self._recorded_tables
        ]
        if not of_extensions:
            return errors

        sizes = self._dump.data_sizes(of_extensions)
        empty_ids = {entry_id for entry_id, size in sizes.items() if size == len(_END_OF_ROWS)}

        return [error for error in errors if error.entry_id not in empty_ids]

    def _replace_missing_locales(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Give refused collations the database's locale, and repeat what needed them."""
        collations = [
            entry
            for entry, error in self._with_entries(errors)
            if entry.kind == "COLLATION" and "could not create locale" in error.reason
        ]
        if not collations:
            return errors

        entries = {entry.id: entry for entry in self._refused_entries(errors)}
        for entry in collations:
            name = ".".join(map(quote_identifier, self._toc.name(entry)))
            ((locale,),) = self._session.execute(_DATABASE_LOCALE)
            entries[entry.id] = replace(entry, definition=self._toc.encode(f"CREATE COLLATION {name} ({locale});"))
            self.result.warnings.append(MISSING_COLLATION.format(name=name))

        return self._repeat(list(entries.values()), errors)

    def _repeat(self, entries: Sequence[TocEntry], errors: list[RestoreError]) -> list[RestoreError]:
        """Run the refused entries again, and the refused statements that belong to no entry, such as OWNER TO.

        Args:
            entries: the entry of every error that has one, possibly rewritten. Their new errors replace the old ones.
            errors: all errors so far. Only those without an entry are used.
        """
        remaining = self._run(entries)

        # pg_restore has generated OWNER TO again for the repeated entries. Such an error must not be listed twice.
        refused_again = {error.statement for error in remaining}
        without_entry = [error for error in errors if error.entry_id is None and error.statement not in refused_again]

        return remaining + [error for error in without_entry if not self._repeat_statement(error)]

    def _repeat_statement(self, error: RestoreError) -> bool:
        """Run the statement of an error again, if it has one. Return whether it has succeeded."""
        if not error.statement:
            return False

        refusal = try_statement(self._runner.table_session(), error.statement)
        return not refusal

    def _repeat_premature(
        self, errors: list[RestoreError], matches: Callable[[RestoreError], bool]
    ) -> list[RestoreError]:
        """Repeat the entries whose error ``matches``: they ran before something that they need was restored."""
        premature = [error for error in errors if error.entry_id and matches(error)]
        other_errors = [error for error in errors if error not in premature]
        return other_errors + self._run(self._refused_entries(premature))

    def _repeat_all(self, errors: list[RestoreError]) -> list[RestoreError]:
        return self._repeat(self._refused_entries(errors), errors)

    def _validate_premature_constraints(self) -> None:
        """Validate the constraints that were added as NOT VALID because a view was empty or a privilege missing."""
        for item in list(self.result.refused):
            was_premature = _NOT_POPULATED in item.reason or item.reason.startswith(DENIAL_PREFIXES)
            if not (was_premature and item.awaits_validation):
                continue

            refusal = try_statement(self._runner.table_session(), item.statement)
            if not refusal:
                self.result.refused.remove(item)

    def _repeat_with_path(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Repeat refused entries with their owner's search path.

        Even a foreign key or a trigger makes PostgreSQL plan the expressions of its table's indexes and partition key.
        """
        if not any(_UNRESOLVED_NAME.fullmatch(error.server_message) for error in errors):
            return errors

        entries = self._refused_entries(errors)
        in_schemas = (entry for entry in entries if b"LARGE OBJECT" not in entry.tag and entry.schema)
        self._adapter.ids_needing_path = {entry.id for entry in in_schemas}

        _log.info("repeating %d entries with their owners' search paths: a name was not found", len(entries))
        return self._repeat(entries, errors)

    def _split_refused_grants(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Run the privileges of an object one by one: a missing role must not cost another GRANT or a REVOKE."""
        remaining = []
        for error in errors:
            entry = self._entry(error)
            if entry is not None and entry.kind in _PRIVILEGES:
                self._grant_one_by_one(entry)
            else:
                remaining.append(error)

        return remaining

    def _grant_one_by_one(self, entry: TocEntry) -> None:
        if entry.kind == "DEFAULT ACL":
            what = f"{self._toc.text(entry.tag).lower()} of {self._toc.text(entry.owner)}"
        else:
            what = f"privileges on {self._display_name(entry)}"

        for statement in split_statements(self._toc.text(entry.definition)):
            if statement.startswith("RESET"):
                continue

            if statement.startswith("SET SESSION AUTHORIZATION"):
                grantor = statement.removeprefix("SET SESSION AUTHORIZATION ")
                self.result.warnings.append(f"{what} are granted by the owner, not by {grantor}")
            elif reason := try_statement(self._session, statement):
                self.result.refused.append(RefusedObject(what=what, reason=reason, statement=f"{statement};"))

    def _recreate_refused_tables(self, errors: list[RestoreError], *, give_up_generated: bool) -> list[RestoreError]:
        """Create refused tables and domains without their expressions, and add those one by one, to save the rows.

        Args:
            give_up_generated: also turn generated columns into ordinary ones, which loses their values.
        """
        entries = []
        detached: list[tuple[TocEntry, DetachedPart]] = []
        for entry in self._refused_entries(errors):
            definition, parts = split_expressions(self._toc.text(entry.definition), generated=give_up_generated)
            entries.append(replace(entry, definition=self._toc.encode(definition)) if parts else entry)
            detached += [(entry, part) for part in parts]

        has_generated_column = any(part.is_generated_column for _, part in detached)
        if not detached or (give_up_generated and not has_generated_column):
            return errors

        _log.info("adding %d parts of tables and domains one by one: their definitions were refused", len(detached))
        remaining = self._repeat(entries, errors)
        refused_ids = {error.entry_id for error in remaining}
        reasons = {error.entry_id: error.reason for error in errors}

        for entry, part in detached:
            if entry.id in refused_ids:
                continue

            obstacle = RowObstacle(
                description=part.description,
                kind=RefusedKind.TABLE_PART,
                add=self._toc.standard_strings(part.statement),
                comment="",
                generation_error=reasons[entry.id] if part.is_generated_column else "",
            )
            self._restore_obstacle(obstacle, entry)

        return remaining

    def _refresh_refused_views(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Repeat what ran too early: pg_dump does not see that a function reads a materialized view."""
        while True:
            remaining = self._repeat_premature(errors, _reads_empty_view)
            if len(remaining) >= len(errors):
                return remaining
            errors = remaining

    def _restore_obstacle(self, obstacle: RowObstacle, entry: TocEntry) -> None:
        if refused := restore_obstacle(self._runner.table_session(), obstacle, self._adapter.settings(entry)):
            self.result.refused.append(refused)

    def _reload_without_obstacles(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Reload refused tables without the definitions that rejected their rows, and then add those again.

        Each round removes constraints and reloads the tables. If a round neither removes an obstacle nor loads a table,
        the next one gives up generated columns instead. If there are none, the remaining tables stay refused.
        """
        row_errors = [error for entry, error in self._with_entries(errors) if entry.kind == TABLE_DATA]
        other_errors = [error for error in errors if error not in row_errors]
        removed: list[tuple[RowObstacle, TocEntry]] = []
        give_up_generated = False

        while any(map(_copy_had_started, row_errors)):
            obstacles = self._remove_obstacles(row_errors, give_up_generated=give_up_generated)
            if give_up_generated and not obstacles:
                break
            removed += obstacles

            refused_before = len(row_errors)
            _log.info("reloading %d refused tables without %d of their definitions", refused_before, len(removed))
            row_errors = self._run(self._refused_entries(row_errors))

            made_progress = bool(obstacles) or len(row_errors) < refused_before
            give_up_generated = not made_progress

        for obstacle, entry in reversed(removed):
            self._restore_obstacle(obstacle, entry)

        return row_errors + other_errors

    def _remove_obstacles(
        self, errors: list[RestoreError], *, give_up_generated: bool
    ) -> list[tuple[RowObstacle, TocEntry]]:
        """Remove either the constraints or the generation expressions of the refused tables."""
        removed: list[tuple[RowObstacle, TocEntry]] = []
        for entry, error in self._with_entries(errors):
            if give_up_generated and error.is_bad_input:  # no generated column was the cause
                continue

            session = self._runner.table_session()
            obstacles = remove_obstacles(session, self._toc.name(entry), error, give_up_generated=give_up_generated)
            removed += [(obstacle, entry) for obstacle in obstacles]

        return removed

    def _reload_after_indexes(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Create the indexes ahead of their section, and repeat the tables whose regclass values name an index."""
        if not any(map(_names_missing_relation, errors)):
            return errors

        indexes = [entry for entry in self._section(POST_DATA) if entry.kind in ("INDEX", "CONSTRAINT")]
        refused_ids = {error.entry_id for error in self._run(indexes)}
        self._early_index_ids = {entry.id for entry in indexes} - refused_ids

        return self._repeat_premature(errors, _names_missing_relation)

    def _load_accepted_rows(self, errors: list[RestoreError]) -> list[RestoreError]:
        """Load refused tables without the rows that PostgreSQL rejects, and report what is left out.

        The search for those rows is limited. If there are very many, valid rows near them are left out too.
        """
        remaining = []
        for error in errors:
            entry = self._entry(error)
            if entry is None or entry.kind != TABLE_DATA or not _copy_had_started(error):
                remaining.append(error)
                continue

            set_settings = self._toc.encode(self._adapter.settings(entry))
            with_settings = replace(entry, copy=set_settings + entry.copy)  # entry.copy is the COPY statement
            program = self._runner.table_program() if self._runner.runs_with_tables(entry) else self._program
            if lost := load_accepted_rows(self._dump, program, self._runner.protect(with_settings)):
                self._report_rows(entry, error.reason, lost)

        return remaining

    # Reporting what no remedy has fixed.

    def _report_rows(self, entry: TocEntry, reason: str, lost: Sequence[range]) -> None:
        count = sum(map(len, lost))
        schema, table = self._toc.name(entry)
        if recorded_name := self._recorded_tables.get((schema, table)):
            self.result.missing[recorded_name] = count

        lines = join_truncated([_describe_lines(span) for span in lost], _MAX_LISTED_LINES)
        advice = f"{_RELOAD_HINT} {shlex.quote(table)} --file=- (correct and load only these COPY lines: {lines})"
        what = f"{count} of the rows of {schema}.{table}"
        self.result.refused.append(RefusedObject(what=what, reason=reason, advice=advice))

    def _report_differences(self) -> None:
        """Report what differs from the source although no statement was refused."""
        self.result.warnings += extensions.describe_changed_versions(self._session, self._details)

        for table, extension in extensions.list_lost_tables(self._session, self._details):
            reason = f"it was added to the extension {extension}, so pg_dump left it out"
            advice = f"on the source, before the next backup: ALTER EXTENSION {extension} DROP TABLE {table};"
            lost = RefusedObject(what=f"table {table}", name=_bare_name(table), reason=reason, advice=advice)
            self.result.refused.append(lost)

        for entry in self._toc.entries:
            if entry.kind == "SUBSCRIPTION":
                name = quote_identifier(self._toc.text(entry.tag))
                self.result.warnings.append(_DISABLED_SUBSCRIPTION.format(name=name))

    def _settle_errors(self, errors: Sequence[RestoreError]) -> None:
        """Add the errors to ``result``. A refused foreign key or check is also created as NOT VALID, if possible."""
        follows_refusal = False

        for error in errors:
            entry = self._entry(error)
            if entry is not None:
                self._settle_entry(entry, error.reason)
            elif follows_refusal and " OWNER TO " in error.statement:
                # pg_restore has tried to give the refused object its owner. The user must repeat both statements.
                last = self.result.refused.pop()
                self.result.refused.append(replace(last, statement=f"{last.statement} {error.statement}"))
            else:
                owned = _CHANGE_OF_OWNER.match(error.statement)
                what = f"owner of {owned['object']}" if owned else "a statement"
                self.result.refused.append(RefusedObject(what=what, reason=error.reason, statement=error.statement))

            follows_refusal = entry is not None and entry.kind != "COMMENT"

    def _settle_entry(self, entry: TocEntry, reason: str) -> None:
        if entry.kind == "COMMENT":
            self.result.warnings.append(f"skipped the comment on {self._toc.text(entry.tag)}: {reason}")
            return

        refused = self._describe_refusal(entry, reason)

        if entry.kind == TABLE_DATA:
            self._record_missing(entry, self._details.row_counts)
            refused = replace(refused, advice=f"{_RELOAD_HINT} {shlex.quote(self._toc.text(entry.tag))}")
        elif entry.kind == SEQUENCE_SET:
            self._record_missing(entry, dict.fromkeys(self._details.sequence_values, 0))
        elif entry.kind in ("FK CONSTRAINT", "CHECK CONSTRAINT"):
            definition = self._toc.standard_strings(self._toc.text(entry.definition).strip())
            if validation := add_not_valid(self._runner.table_session(), definition):
                refused = replace(refused, reason=f"{reason} {NOT_VALID}", statement=validation, awaits_validation=True)

        self.result.refused.append(refused)

    def _describe_refusal(self, entry: TocEntry, reason: str) -> RefusedObject:
        name = self._display_name(entry)
        noun = _KIND_DESCRIPTIONS.get(entry.kind, entry.kind.lower())

        if entry.kind == "RULE" and name.endswith(" _RETURN"):  # pg_dump has created a placeholder for the view
            noun = "view"
            name = name.removesuffix(" _RETURN")
            reason = f"{reason} (the view returns one row of nulls)"

        definition = self._toc.text(entry.definition).strip()
        return RefusedObject(
            what=f"{noun} {name}",
            reason=reason,
            kind=_REFUSED_KINDS.get(entry.kind, RefusedKind.OTHER),
            name=_bare_name(name),
            statement=f"{definition} {self._runner.owner_statement(entry)}".strip(),
        )

    def _record_missing(self, entry: TocEntry, row_counts: dict[str, int]) -> None:
        """Let the comparison with the backup allow for a refused table or sequence. A sequence counts as 0 rows."""
        for name, rows in row_counts.items():
            if split_identifiers(name) == self._toc.name(entry):
                self.result.missing[name] = rows

    def _display_name(self, entry: TocEntry) -> str:
        """Return ``SCHEMA.NAME``, or only the name of an object that is in no schema."""
        return ".".join(part for part in self._toc.name(entry) if part)
