"""Restore one table of a dump, or some of its rows, as a new table beside the live one.

One transaction loads the rows into a temporary table, compares their number with the fingerprint, and copies the
selected ones. The new table has the original's columns and owner, but no constraints, indexes or triggers.

drkit's user handles the rows only as text. Converting them runs domain checks, so that is left to ``owner_code``,
together with the generated columns and the condition.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from drkit.cluster.sql.session import TableScan, quote_identifier, quote_literal, split_identifiers
from drkit.common.errors import PreflightFailed, TargetNotEmpty, UsageError
from drkit.common.text_format import join_truncated
from drkit.sources.postgres.client.programs import client_major
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.dump_format import TABLE_DATA, Toc, TocEntry, list_items
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.owner_code import choose_role, restricted_script
from drkit.sources.postgres.restore.target_database import TargetDatabase, current_server, database_session, fetch_one
from drkit.sources.postgres.source_settings import owner_settings
from drkit.sources.postgres.stored_dump import open_stored_dump
from drkit.sources.postgres.system_catalog import server_major
from drkit.steps.request import TableRequest
from drkit.vault.points.descriptor import SourceEntry

_TEMP_TABLE = "pg_temp.drkit_rows"
_ROW_TYPE = "pg_temp.drkit_row"
_NEW_TABLE_VIEW = "pg_temp.drkit_new"
"""Lets a role fill the new table without access to its schema."""
_MAX_NAME_BYTES = 63
_COPY_TARGET = re.compile(rb'^COPY (?:"[^"]*"|[^" ])+')
# pg_dump prints keywords in upper case, and quotes names that are not in lower case.
_COLUMN = re.compile(r'((?:"[^"]*")+|[a-z0-9_]+) ((?:"[^"]*"|\([^)]*\)|[^A-Z"(])+)(GENERATED .*)?', re.DOTALL)


def table_names(request: TableRequest) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return schema and name of the original and of the new table, or raise ``UsageError``."""
    old = split_identifiers(request.table)
    new = split_identifiers(request.new_name)
    if not {len(old), len(new)} <= {1, 2} or len(new[-1].encode()) > _MAX_NAME_BYTES:
        raise UsageError(
            "database/NAME:TABLE and --as each need a table name",
            "such as: drkit undo database/shop:public.orders --as orders_old",
        )
    old = ("public", *old)[-2:]
    return old, (old[0], *new)[-2:]


@dataclass(frozen=True)
class _Column:
    type: str
    expression: str
    """Empty unless the column is generated."""


def restore_table(database: TargetDatabase, origin: DumpOrigin, request: TableRequest) -> tuple[str, int]:
    """Create the new table, and return its name and its number of rows. A failure changes nothing.

    Raises:
        PreflightFailed: the backup has no such table, or drkit's user cannot act as its owner.
        TargetNotEmpty: the new name is taken.
        RestoreFailed: PostgreSQL refused a statement.
    """
    old, new = table_names(request)
    source = database.source
    server = current_server(database.destination)
    row_counts = recorded_rows(source, old)
    find_new = f"select to_regclass({quote_literal(_quote(new))})::text"
    with database_session(server) as session:
        if taken := fetch_one(session, find_new)[0]:
            raise TargetNotEmpty(f"{server.display_name} already has {taken}", "choose another name with --as")
        program = server.pg_restore(max(server_major(session), client_major(database.details)))
        with open_stored_dump(origin.vault, source, origin.staging, origin.task) as dump:
            toc = dump.toc
            table = next(entry for entry in toc.entries if entry.kind == "TABLE" and toc.name(entry) == old)
            settings = owner_settings(database.details, owner=toc.text(table.owner), schema=old[0])
            if "lc_monetary" in database.details.session:
                settings["lc_monetary"] = database.details.session["lc_monetary"]
            data = [  # the definition is a comment, which a table's name can end if pg_dump is older than August 2025
                replace(entry, definition=b"", copy=_COPY_TARGET.sub(f"COPY {_TEMP_TABLE}".encode(), entry.copy))
                for entry in toc.entries
                if entry.kind == TABLE_DATA and toc.name(entry) in row_counts
            ]
            columns = _columns(toc, table)
            fill = restricted_script(
                choose_role(session, toc.text(table.owner), schema=old[0]),
                _insert_sql(columns, alias=old[1], condition=request.where or "true"),
                settings=settings,
                relations=f"{_TEMP_TABLE}, {_NEW_TABLE_VIEW}",
                condition=request.where,
            )
            before = _create_sql(columns, new, owner=toc.text(table.owner))
            dump.run_atomically(program, data, before=before, after=_count_check_sql(sum(row_counts.values())) + fill)
        session.execute("set row_security = off")  # the owner may have added a policy by now
        scan = TableScan(statement=f"copy {_quote(new)} to stdout")
        session.scan(scan)
        return fetch_one(session, find_new)[0], scan.rows


def _quote(name: Sequence[str]) -> str:
    return ".".join(map(quote_identifier, name))


def recorded_rows(source: SourceEntry, name: tuple[str, ...]) -> dict[tuple[str, ...], int]:
    """Return the recorded row count of the table, or of each of its partitions."""
    tables = DumpDetails.of(source).tables
    counts = {
        split_identifiers(key): table.rows
        for key, table in tables.items()
        if name in map(split_identifiers, (key, *table.partition_of))
    }
    if not counts:
        raise PreflightFailed(
            f"the backup of {source.name} has no table {'.'.join(name)} (it has: {join_truncated(list(tables), 10)})",
            "list its tables with drkit points show, or choose an older backup with --at",
        )
    return counts


def _create_sql(columns: Mapping[str, _Column], new: Sequence[str], *, owner: str) -> str:
    """Return the statements that create the tables. They have no expression, which PostgreSQL would simplify."""
    dumped = [name for name, column in columns.items() if not column.expression]
    # The schema's owner can swap it between two statements, but cannot prepare another table under a secret name.
    table = _quote((new[0], f"drkit_{secrets.token_hex(16)}"))
    # ANALYZE calls the function of a range type as the table's owner, and a type may have changed since the backup.
    skip_statistics = "".join(
        f"alter table {table} alter {name} set statistics 0;" for name, column in columns.items() if "." in column.type
    )
    return f"""set local search_path = '';
        create table {_TEMP_TABLE} ({", ".join(f"{name} text" for name in dumped)});
        create type {_ROW_TYPE} as ({", ".join(f"{name} {columns[name].type}" for name in dumped)});
        create table {table} ({", ".join(f"{name} {column.type}" for name, column in columns.items())});
        create view {_NEW_TABLE_VIEW} as table {table};
        {skip_statistics}
        {_ownership_sql(table, owner)}
        alter table {table} rename to {quote_identifier(new[1])};"""


def _insert_sql(columns: Mapping[str, _Column], *, alias: str, condition: str) -> str:
    values = ", ".join(
        f"({column.expression})::{column.type} as {name}" if column.expression else name
        for name, column in columns.items()
    )
    # Like COPY, the cast of an entire row uses the types' input functions. "offset 0" converts each row only once.
    return f"""insert into {_NEW_TABLE_VIEW} select * from (
        select {values} from (
            select (fields).* from (select row(t.*)::text::{_ROW_TYPE} as fields from {_TEMP_TABLE} t offset 0) as typed
        ) as dumped
    ) as {quote_identifier(alias)} where ({condition}\n)"""  # noqa: S608 - the user's own


def _count_check_sql(expected: int) -> str:
    return (
        f"do $$ begin if (select pg_catalog.count(*) from {_TEMP_TABLE}) <> {int(expected)} then"  # noqa: S608 - a number
        f" raise 'the dump does not have the {int(expected)} rows of its fingerprint'; end if; end $$;"
    )


def _ownership_sql(new: str, owner: str) -> str:
    """Return the statements that give the new table to the original's owner, and to no other role."""
    body = f"""declare grantee text; begin
        for grantee in select distinct case a.grantee when 0 then 'public' else a.grantee::regrole::text end
                from pg_class, aclexplode(relacl) a where oid = {quote_literal(new)}::regclass and a.grantee <> relowner
        loop execute format('revoke all on %s from %s', {quote_literal(new)}, grantee); end loop;
        begin alter table {new} owner to {quote_identifier(owner)};
        exception when undefined_object or insufficient_privilege then null; end;
    end"""  # noqa: S608 - quoted
    return f"do {quote_literal(body)};"


def _columns(toc: Toc, table: TocEntry) -> dict[str, _Column]:
    """Return the type and any generation expression of each column, by quoted name."""
    columns: dict[str, _Column] = {}
    definition = toc.text(table.definition)
    outside_quotes = re.sub(r'"[^"]*"', "", definition)
    kind = "TYPE" if re.match(r"CREATE (UNLOGGED )?TABLE \S+ OF ", outside_quotes) else "TABLE"
    for parent in toc.entries:  # a table's definition omits the columns of its parents, or of its type
        if parent.id in table.dependencies and parent.kind == kind and (kind == "TYPE" or "\nINHERITS" in definition):
            columns |= _columns(toc, parent)
    for item in list_items(definition):
        if column := _COLUMN.match(item.strip()):
            columns[column[1]] = _Column(column[2], next(list_items(column[3] or ""), ""))
    return columns
