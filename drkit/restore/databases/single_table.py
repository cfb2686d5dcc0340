"""Restore one table of a dump, or some of its rows, as a new table beside the live one.

One transaction loads the rows into a temporary table, compares their number with the fingerprint, and copies the
selected ones. The new table has the original's columns and owner, but no constraints, indexes or triggers.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.common.errors import PreflightFailed, TargetNotEmpty, UsageError
from drkit.common.text_format import join_truncated
from drkit.points.archive_reader import open_stored_dump
from drkit.postgres.dump_format import TABLE_DATA, list_items
from drkit.postgres.programs import client_major
from drkit.postgres.source_settings import owner_settings, set_statement
from drkit.postgres.sql_session import TableScan, quote_identifier, quote_literal, split_identifiers
from drkit.postgres.system_catalog import server_major
from drkit.restore.databases.target_database import current_server, database_session, fetch_one

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.dump_format import Toc, TocEntry
    from drkit.restore.databases.load_and_verify import DumpOrigin
    from drkit.restore.databases.target_database import TargetDatabase


_TEMP_TABLE = "pg_temp.drkit_rows"
_MAX_NAME_BYTES = 63
_COPY_TARGET = re.compile(rb'^COPY (?:"[^"]*"|[^" ])+')
# pg_dump prints keywords in upper case, and quotes names that are not in lower case.
_COLUMN = re.compile(r'((?:"[^"]*")+|[^\sA-Z]+) ((?:"[^"]*"|\([^)]*\)|[^A-Z"(])+)(GENERATED .*)?', re.DOTALL)


@dataclass(frozen=True, kw_only=True)
class TableRequest:
    """The options ``--table``, ``--as`` and ``--where``. Names are written as in SQL."""

    table: str
    new_name: str
    where: str = ""

    def names(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return schema and name of the original and of the new table, or raise ``UsageError``."""
        old, new = split_identifiers(self.table), split_identifiers(self.new_name)
        if not {len(old), len(new)} <= {1, 2} or len(new[-1].encode()) > _MAX_NAME_BYTES:
            problem = "--table and --as each need a table name"
            if not self.new_name:
                problem = "--table needs --as, the name of the new table"
            raise UsageError(problem, "such as: --table public.orders --as orders_old")
        old = ("public", *old)[-2:]
        return old, (old[0], *new)[-2:]


def restore_table(database: TargetDatabase, origin: DumpOrigin, request: TableRequest) -> tuple[str, int]:
    """Create the new table, and return its name and its number of rows. A failure changes nothing.

    Raises:
        PreflightFailed: the backup has no such table.
        TargetNotEmpty: the new name is taken.
        RestoreFailed: PostgreSQL refused a statement.
    """
    source, server = database.source, current_server(database.destination)
    old, new = request.names()
    row_counts = _row_counts(source, old)
    find_new = f"select to_regclass({quote_literal(_quote(new))})::text"
    with database_session(server) as session:
        if taken := fetch_one(session, find_new)[0]:
            raise TargetNotEmpty(f"{server.display_name} already has {taken}", "choose another name with --as")
        program = server.pg_restore(max(server_major(session), client_major(source.details)))
        with open_stored_dump(origin.vault, source, origin.staging, origin.task) as dump:
            toc = dump.toc
            table = next(entry for entry in toc.entries if entry.kind == "TABLE" and toc.name(entry) == old)
            settings = owner_settings(source.details, owner=toc.text(table.owner), schema=old[0])
            if "lc_monetary" in source.details["session"]:
                settings["lc_monetary"] = source.details["session"]["lc_monetary"]
            data = [
                replace(entry, copy=_COPY_TARGET.sub(f"COPY {_TEMP_TABLE}".encode(), entry.copy))
                for entry in toc.entries
                if entry.kind == TABLE_DATA and toc.name(entry) in row_counts
            ]
            columns = ", ".join(f"{name} {definition}" for name, definition in _columns(toc, table).items())
            rows = f"select * from {_TEMP_TABLE} as {quote_identifier(old[1])} where ({request.where or 'true'}\n)"  # noqa: S608 - the user's own
            before = f"{set_statement(settings, local=True)} create table {_TEMP_TABLE} ({columns});"
            before += f"create table {_quote(new)} as {rows} with no data;"
            after = f"{_count_check_sql(sum(row_counts.values()))} insert into {_quote(new)} {rows};"
            dump.run_atomically(program, data, before=before, after=after + _ownership_sql(toc, table, _quote(new)))
        scan = TableScan(statement=f"copy {_quote(new)} to stdout")
        session.scan(scan)
        return fetch_one(session, find_new)[0], scan.rows


def _quote(name: Sequence[str]) -> str:
    return ".".join(map(quote_identifier, name))


def _row_counts(source: SourceEntry, name: tuple[str, ...]) -> dict[tuple[str, ...], int]:
    """Return the recorded row count of the table, or of each of its partitions."""
    tables = source.details["fingerprint"]["tables"]
    counts = {
        split_identifiers(key): table["rows"]
        for key, table in tables.items()
        if name in map(split_identifiers, (key, *table.get("partition_of", ())))
    }
    if not counts:
        raise PreflightFailed(
            f"the backup of {source.name} has no table {'.'.join(name)} (it has: {join_truncated(list(tables), 10)})",
            "list its tables with drkit points show, or choose an older backup with --at",
        )
    return counts


def _count_check_sql(expected: int) -> str:
    return (
        f"do $$ begin if (select pg_catalog.count(*) from {_TEMP_TABLE}) <> {int(expected)} then"  # noqa: S608 - a number
        f" raise 'the dump does not have the {int(expected)} rows of its fingerprint'; end if; end $$;"
    )


def _ownership_sql(toc: Toc, table: TocEntry, new: str) -> str:
    """Return the statements that give the new table to the original's owner, and to no other role."""
    owner = toc.text(table.owner)
    body = f"""declare grantee text; begin
        for grantee in select distinct case a.grantee when 0 then 'public' else a.grantee::regrole::text end
                from pg_class, aclexplode(relacl) a where oid = {quote_literal(new)}::regclass and a.grantee <> relowner
        loop execute format('revoke all on %s from %s', {quote_literal(new)}, grantee); end loop;
        begin alter table {new} owner to {quote_identifier(owner)};
        exception when undefined_object or insufficient_privilege then null; end;
    end"""  # noqa: S608 - quoted
    return f"set local search_path = ''; do {quote_literal(body)};"


def _columns(toc: Toc, table: TocEntry) -> dict[str, str]:
    """Return the type and any generation expression of each column, by quoted name."""
    columns: dict[str, str] = {}
    definition = toc.text(table.definition)
    outside_quotes = re.sub(r'"[^"]*"', "", definition)
    kind = "TYPE" if re.match(r"CREATE (UNLOGGED )?TABLE \S+ OF ", outside_quotes) else "TABLE"
    for parent in toc.entries:  # a table's definition omits the columns of its parents, or of its type
        if parent.id in table.dependencies and parent.kind == kind and (kind == "TYPE" or "\nINHERITS" in definition):
            columns |= _columns(toc, parent)
    for item in list_items(definition):
        if column := _COLUMN.match(item.strip()):
            columns[column[1]] = column[2] + (column[3] or "")
    return columns
