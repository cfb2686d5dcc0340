"""Load as many rows as possible of a table whose COPY was refused. ``load/run.py`` decides which means to try.

PostgreSQL never rechecks stored rows, so a working database can hold rows that it would not accept today. A check may
also read a table that is loaded later. Such *obstacles* are therefore removed for the load and added afterwards.
If the rows are still refused, they are loaded in ever smaller batches, so that a bad row costs no good one.
"""

from __future__ import annotations

import math
import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal, try_statement
from drkit.sources.postgres import dump_format
from drkit.sources.postgres.dump_format import Toc, TocEntry
from drkit.sources.postgres.load import pg_restore
from drkit.sources.postgres.load.pg_restore import PgRestore, RestoreError, StoredDump
from drkit.sources.postgres.load.result import RefusedKind, RefusedObject

NOT_VALID = "(added as NOT VALID)"
_END_MARKER = b"\\."
_BATCH_BYTES = 16 * 1024**2
_ROW_OVERHEAD_BYTES = 40
"""Roughly the memory that Python needs for a row besides its content."""
_PARTS = 128
"""The number of parts into which a refused batch is split."""
_MAX_REFUSALS = 20_000
"""Limits the time that one table can take. After this many refused COPY statements, batches are no longer split."""

# Parents come first, because an inherited constraint cannot be dropped.
_TABLE_AND_PARENTS = """
with recursive family (oid, depth) as (
    select to_regclass({table})::oid, 0
    union select inhparent, depth + 1 from pg_inherits join family on inhrelid = family.oid
), members as (select oid, max(depth) as depth from family group by oid)"""

# Each of these three returns a description, and the statements that drop, add and comment on an obstacle.
_CHECK_CONSTRAINTS = """
select format('check constraint %I of %s', conname, name), format('ALTER %s DROP CONSTRAINT %I', name, conname),
       format('ALTER %s ADD CONSTRAINT %I %s;', name, conname, pg_get_constraintdef(c.oid)),
       format('COMMENT ON CONSTRAINT %I ON %s IS %L', conname, regexp_replace(name, '^TABLE ', ''),
              obj_description(c.oid, 'pg_constraint'))
  from pg_constraint c left join members m on m.oid = conrelid,
       lateral (select case contypid when 0 then 'TABLE ' || conrelid::regclass::text
                                     else 'DOMAIN ' || contypid::regtype::text end) as parent (name)
 where contype = 'c' and conislocal and (m.oid is not null or contypid <> 0 and (
           strpos({reason}, '"' || conname || '"') > 0
           or contypid in (select atttypid from pg_attribute join members on attrelid = members.oid)))
 order by depth desc"""
_NOT_NULL_CONSTRAINTS = """
select format('NOT NULL of %s.%I', attrelid::regclass, attname), command || ' DROP NOT NULL',
       command || ' SET NOT NULL;', ''
  from pg_attribute join members on attrelid = members.oid join pg_class c on c.oid = attrelid,
       format('ALTER TABLE %s ALTER %I', attrelid::regclass, attname) as command
 where attnotnull and attgenerated = '' and (depth = 0 or relkind = 'p')
   and starts_with({reason}, 'null value in column "' || attname || '"')
union all
select format('NOT NULL of domain %s', oid::regtype), command || ' DROP NOT NULL', command || ' SET NOT NULL;', ''
  from pg_type, format('ALTER DOMAIN %s', oid::regtype) as command
 where typnotnull and strpos(replace({reason}, '"', ''), typname || ' does not allow null values') > 0"""
_GENERATED_COLUMNS = """
select format('values of generated column %s.%I', attrelid::regclass, attname),
       format('ALTER TABLE %s ALTER %I DROP EXPRESSION, ALTER %2$I DROP NOT NULL', attrelid::regclass, attname),
       format('ALTER TABLE %s DROP %I, ADD %2$I %s GENERATED ALWAYS AS (%s) STORED%s;', attrelid::regclass, attname,
              format_type(atttypid, atttypmod), pg_get_expr(adbin, adrelid), case when attnotnull then ' NOT NULL' end),
       ''
  from pg_attribute join members on attrelid = members.oid join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
 where attgenerated = 's' and attinhcount = 0"""
_ADD_CONSTRAINT = re.compile(r'(?P<alter>ALTER (?:"[^"]*"|[^"])+?)\s+ADD CONSTRAINT (?P<name>(?:"[^"]*")+|\S+)')


@dataclass(frozen=True, kw_only=True)
class RowObstacle:
    """A constraint or generated column that was removed for a load, with the statements that restore it."""

    description: str
    kind: RefusedKind
    add: str
    comment: str
    """The statement that restores its comment, if it can have one."""
    generation_error: str
    """The error that a generated column's expression raised; empty for a constraint."""


def remove_obstacles(
    session: SqlSession, table: Sequence[str], error: RestoreError, *, give_up_generated: bool
) -> list[RowObstacle]:
    """Drop the check or NOT NULL constraints of a table and of its domains, and return them in the order of removal.

    Args:
        table: its schema and name.
        error: the error with which its rows were refused.
        give_up_generated: turn its generated columns into empty ordinary columns instead.
    """
    reason = error.server_message
    kind = RefusedKind.OTHER
    generation_error = ""

    if give_up_generated:
        template = _GENERATED_COLUMNS
        kind = RefusedKind.TABLE_PART
        generation_error = error.reason
    elif reason.startswith("null value in column") or reason.endswith("does not allow null values"):
        template = _NOT_NULL_CONSTRAINTS
    else:
        template = _CHECK_CONSTRAINTS

    qualified_name = ".".join(map(quote_identifier, table))
    query = (_TABLE_AND_PARENTS + template).format(table=quote_literal(qualified_name), reason=quote_literal(reason))

    removed = []
    for description, drop, add, comment in session.execute(query).fetchall():
        refusal = try_statement(session, drop)
        if not refusal:
            removed.append(
                RowObstacle(
                    description=description, kind=kind, add=add, comment=comment, generation_error=generation_error
                )
            )

    return removed


def restore_obstacle(session: SqlSession, obstacle: RowObstacle, set_settings: str) -> RefusedObject | None:
    """Restore a removed definition, and return None if that succeeds.

    A constraint that the rows violate is added as NOT VALID if possible. A generated column is only reported.

    Args:
        set_settings: the statement that gives a transaction the settings for the table's expressions.
    """
    refused = partial(RefusedObject, what=obstacle.description, kind=obstacle.kind)
    if obstacle.generation_error:
        return refused(reason=obstacle.generation_error, statement=obstacle.add)

    session.execute("begin")
    session.execute(set_settings)
    reason = try_statement(session, obstacle.add)
    session.execute("rollback" if reason else "commit")

    validation = add_not_valid(session, obstacle.add) if reason else ""
    if obstacle.comment:
        try_statement(session, obstacle.comment)

    if validation:
        return refused(reason=f"{reason} {NOT_VALID}", statement=validation, awaits_validation=True)
    if reason:
        return refused(reason=reason, statement=obstacle.add)
    return None


def allow_nulls_statement(table: str, columns: Sequence[str]) -> str:
    """Return a statement that drops a table's inherited NOT NULLs. It does nothing in version 18, which refuses it."""
    drops = ", ".join(f"alter {quote_identifier(column)} drop not null" for column in columns)
    body = f"begin alter table only {table} {drops}; exception when invalid_table_definition then null; end"
    return f"do {quote_literal(body)};\n"


def add_not_valid(session: SqlSession, statement: str) -> str:
    """Run an ADD CONSTRAINT for new rows only. Return the statement that validates it, or "" if it was not added."""
    match = _ADD_CONSTRAINT.match(statement)
    if match is None:
        return ""

    refusal = try_statement(session, f"{statement.removesuffix(';')} NOT VALID")
    if refusal:
        return ""

    return f"{match['alter']} VALIDATE CONSTRAINT {match['name']};"


def load_accepted_rows(dump: StoredDump, program: PgRestore, entry: TocEntry) -> list[range]:
    """Load the rows of a table that PostgreSQL accepts, and return the positions of the others, counted from 1."""
    lost: list[range] = []
    batch_start = 1
    refusals = 0

    for rows in _batches(dump.table_data(entry)):
        # Each round splits the spans that are not loaded yet, and tries their parts. The first span is the batch.
        refused = [range(len(rows))]
        while True:
            parts = [part for span in refused for part in _split(span)]
            copies = [b"".join(rows[part.start : part.stop]) for part in parts]
            refused = [parts[index] for index in _refused_copies(dump.toc, program, entry, copies)]
            refusals += len(refused)

            only_single_rows = all(len(span) == 1 for span in refused)
            may_exceed_limit = refusals + _split_count(refused) > _MAX_REFUSALS
            if only_single_rows or may_exceed_limit:
                break

        lost += [range(batch_start + span.start, batch_start + span.stop) for span in refused]
        batch_start += len(rows)

    return lost


def _split(span: range) -> list[range]:
    size = math.ceil(len(span) / _PARTS)
    return [span[offset : offset + size] for offset in range(0, len(span), size)]


def _split_count(spans: Iterable[range]) -> int:
    return sum(min(len(span), _PARTS) for span in spans)


def _batches(blocks: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield the rows of COPY data in batches of about ``_BATCH_BYTES``. Each row ends with its newline."""
    rows: list[bytes] = []
    unsplit = bytearray()
    size = 0
    has_ended = False

    for block in blocks:  # read to the end, where the dump's checksum is compared
        unsplit += block
        if has_ended or b"\n" not in block:
            continue

        *lines, incomplete_line = bytes(unsplit).split(b"\n")
        has_ended = _END_MARKER in lines
        if has_ended:
            lines = lines[: lines.index(_END_MARKER)]

        rows += [line + b"\n" for line in lines]
        size += len(unsplit) + _ROW_OVERHEAD_BYTES * len(lines)
        unsplit = bytearray(incomplete_line)

        if size >= _BATCH_BYTES and rows:
            yield rows
            rows = []
            size = 0

    if rows:
        yield rows


def _refused_copies(toc: Toc, program: PgRestore, entry: TocEntry, copies: Sequence[bytes]) -> list[int]:
    """Run the entry's COPY once for each piece of data, and return the indexes of the refused ones."""
    archive = dump_format.copy_archive(toc, entry, copies)

    def read() -> Generator[bytes]:
        yield archive

    with closing(pg_restore.StoredDump(read, len(archive))) as dump:
        status, stderr = dump.run(program, dump.toc.entries)
    pg_restore.require_completed(status, stderr)

    refused = {error.entry_id for error in pg_restore.parse_errors(stderr)}
    return [index for index, copy in enumerate(dump.toc.entries) if copy.id in refused]
