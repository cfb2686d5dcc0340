"""Database fingerprints: row counts, checksums and sequences, taken at backup and compared after a restore.

A query on another role's table is not safe, not even ``select count(*)``: the planner evaluates the constant parts of
index expressions, predicates and statistics, and calls the owner's functions with the session's privileges. Checking
for such objects first does not help, since the owner can add an index at any moment. ``COPY table TO`` is not planned,
applies no casts and refuses views. A backup counts the rows in pg_dump's output, and reads no table itself.

Materialized views and generated columns are not in a dump, and only a query can read them. A backup therefore skips
those in relations that have such code. Since the owner can add it at any moment, a superuser runs the query in a
temporary SECURITY DEFINER function of that owner, in which PostgreSQL forbids changing the role, and rolls back.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from drkit.cluster.sql.session import (
    ManagedSession,
    RowTotals,
    SqlSession,
    StatementFailed,
    TableScan,
    order_by_name,
    quote_identifier,
    quote_literal,
)
from drkit.sources.postgres import system_catalog
from drkit.sources.postgres.details import DumpDetails, Fingerprint, SequenceState, TableFingerprint
from drkit.sources.postgres.source_settings import set_statement
from drkit.sources.postgres.system_catalog import HAS_PLANNED_CODE, CatalogTable

_CHECKSUM_PREFIX = "md5-64-sum:"

# These settings make a row's text form independent of the server's configuration.
_CANONICAL_SETTINGS = (
    "set statement_timeout = 0",
    "set search_path = ''",
    "set jit = off",
    "set constraint_exclusion = off",  # it evaluates check constraints
    "set datestyle = 'ISO, YMD'",
    "set intervalstyle = 'postgres'",
    "set timezone = 'UTC'",
    "set extra_float_digits = 3",
    "set bytea_output = 'hex'",
    "set xmlbinary = 'base64'",
    "set row_security = off",
    # An owner can replace a sequence with a view while drkit reads (CVE-2024-7348).
    """select pg_catalog.set_config(name, 'view, foreign-table', false) from pg_catalog.pg_settings
        where name = 'restrict_nonsystem_relation_kind'""",
    # Timeouts for applications must not end a backup. The last two exist since PostgreSQL 14 and 17.
    """select pg_catalog.set_config(name, '0', false) from pg_catalog.pg_settings
        where name in ('statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                       'idle_session_timeout', 'transaction_timeout')""",
)

_BATCH = 50
"""Relations per query."""

_MAKE_READABLE = """
select format('alter table %s no force row level security', oid::regclass) from pg_class
 where relforcerowsecurity and row_security_active(oid)
union all select format('grant select on %s to current_user', oid::regclass) from pg_class
 where relkind in ('r', 'S') and pg_has_role(relowner, 'usage') and not has_table_privilege(oid, 'select')"""


_RELATIONS = f"""
select format('%I.%I', n.nspname, c.relname), {{columns}}, c.oid::int8, pg_get_userbyid(c.relowner), {HAS_PLANNED_CODE},
       (select bool_and(rolsuper or rolname in (current_user, session_user)) from pg_roles where oid in (
            c.relowner, case pg_get_userbyid(n.nspowner) when 'pg_database_owner' then d.datdba else n.nspowner end)),
       getdatabaseencoding()
  from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_database d on d.datname = current_database()
 where {{condition}}
   and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
 order by 1"""  # noqa: S608 - constants
_VIEWS = _RELATIONS.format(columns="'v.*'::text", condition="c.relkind = 'm' and c.relispopulated")
# Only a function that is not written in C can be replaced, or read settings and tables while it claims to be immutable.
# A text search configuration or dictionary can be altered, too.
_TABLES_WITH_GENERATED_COLUMNS = _RELATIONS.format(
    columns="""(select string_agg(quote_ident(attname), ', ' order by attname) from pg_attribute
                 where attrelid = c.oid and attgenerated = 's')""",
    condition="""c.relkind = 'r' and c.relpersistence <> 't' and c.oid in (
        select adrelid from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum),
               regexp_matches(adbin::text, ':(?:op)?funcid (\\d+)', 'g') as call
          join pg_proc p on p.oid = call[1]::oid join pg_language l on l.oid = prolang
         where attgenerated = 's' and p.oid > 16383 and lanname not in ('c', 'internal')
        union select adrelid from pg_attrdef d join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
          join pg_depend on (classid, objid) in ((d.tableoid, d.oid), ('pg_class'::regclass::oid, adrelid))
         where attgenerated = 's' and refobjid > 16383
           and refclassid in ('pg_ts_config'::regclass, 'pg_ts_dict'::regclass))""",
)
# format() uses output functions, which only a superuser can define; a cast to text could be the owner's.
_DIGEST = """select format('%s rows, checksum %s', count(*),
    coalesce(sum(hashtextextended({text} collate "C", 0)), 0)) from only {name} as v"""
_DIGEST_TEXT = re.compile(r"(\d{1,20}) rows, checksum (-?\d{1,40})")


def prepare_session(session: SqlSession) -> None:
    """Apply the session settings that fingerprints require."""
    for statement in _CANONICAL_SETTINGS:
        session.execute(statement)


def take_fingerprint(session: ManagedSession, *, checksums: bool, original: DumpDetails | None = None) -> Fingerprint:
    """Count the rows and large objects of a restored database. Call ``prepare_session`` first.

    Args:
        checksums: also compute a checksum of each table.
        original: the details of the dump, so that the same columns are hashed in the same encoding.
    """
    tables = system_catalog.list_tables(session)
    encoding = "SQL_ASCII"  # no conversion
    if original is not None:
        tables = [_with_recorded_columns(table, original.tables.get(table.name)) for table in tables]
        encoding = original.encoding
    totals: dict[str, RowTotals] = {table.name: new_totals(table, checksums=checksums) for table in tables}
    readable = [table for table in tables if not table.unlogged_on_standby]
    scans = {
        table.name: _table_scan(table, totals[table.name], encoding)
        for table in readable
        if checksums or table.has_planned_code
    }
    for scan in scans.values():
        session.scan(scan)
    for batch in batches([table.name for table in readable if table.name not in scans]):
        queries = (f"select {index}, count(*) from only {name}" for index, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for index, rows in session.execute(" union all ".join(queries)):
            totals[batch[index]].rows = rows
    return Fingerprint(
        tables=table_fingerprints(tables, {**totals, **scans}), large_objects=count_large_objects(session)
    )


def _with_recorded_columns(table: CatalogTable, recorded: TableFingerprint | None) -> CatalogTable:
    """Hash the same columns as the backup, although the load may have turned generated ones into ordinary ones."""
    if recorded is None:
        return table
    columns = [name for name in table.columns if name not in recorded.generated]
    return table._replace(columns=columns, unchecked=list(recorded.unchecked))


def _table_scan(table: CatalogTable, totals: RowTotals, encoding: str) -> TableScan:
    names = table.columns[:1] if totals.checksum is None else table.columns
    columns = f"({', '.join(map(quote_identifier, names))})" if names else ""
    statement = f"copy {table.name} {columns} to stdout (encoding {quote_literal(encoding)})"
    return TableScan(statement=statement, checksum=totals.checksum, order=totals.order)


def new_totals(table: CatalogTable, *, checksums: bool) -> RowTotals:
    """Return empty totals for a table. A restore may change the order of inherited columns."""
    order = order_by_name(table.columns, table.unchecked) if table.inherits or table.unchecked else ()
    return RowTotals(checksum=0 if checksums else None, order=order)


def table_fingerprints(tables: Sequence[CatalogTable], totals: Mapping[str, RowTotals]) -> dict[str, TableFingerprint]:
    """Return the ``tables`` part of a fingerprint."""
    result = {}
    for table in sorted(tables):
        checksum = totals[table.name].checksum
        optional = {key: getattr(table, key) for key in ("generated", "nullable", "unchecked", "partition_of")}
        optional["checksum"] = None if checksum is None else f"{_CHECKSUM_PREFIX}{checksum}"
        # A descriptor has only the fields that are set.
        stored = {key: value for key, value in optional.items() if value}
        result[table.name] = TableFingerprint(rows=totals[table.name].rows, **stored)
    return result


def count_large_objects(session: SqlSession) -> int:
    """Return the number of large objects in the database."""
    ((count,),) = session.execute("select count(*) from pg_catalog.pg_largeobject_metadata")
    return int(count)


def compare_restored(
    session: ManagedSession, details: DumpDetails, missing: Mapping[str, int] | None = None
) -> list[str]:
    """Describe how a restored database differs from the fingerprint in a dump's details.

    Args:
        missing: the tables and sequences whose data was refused, with the number of refused rows.
    """
    expected = details.fingerprint
    missing = missing or {}
    prepare_session(session)
    session.execute(set_statement(details.session, local=False))
    secured = session.execute(_MAKE_READABLE).fetchall()
    if secured:  # a transaction keeps all its locks, so it is avoided otherwise
        session.execute("begin;" + ";".join(statement for (statement,) in secured))
    actual = take_fingerprint(session, checksums=expected.has_checksums, original=details)
    actual = actual.replace(sequences=_read_sequences(session))
    if secured:
        session.execute("rollback")
    tables = dict(expected.tables)
    for name in tables.keys() & missing:
        rows = tables[name].rows - missing[name]
        tables[name] = tables[name].replace(rows=rows, checksum=None if rows else f"{_CHECKSUM_PREFIX}0")
        if not rows:
            actual.tables.setdefault(name, tables[name])
    sequences = {name: state for name, state in expected.sequences.items() if name not in missing}
    return diff_fingerprints(expected.replace(tables=tables, sequences=sequences), actual)


def compare_computed(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return warnings about restored materialized views and generated columns. Call ``compare_restored`` first."""
    views = details.fingerprint.materialized_views
    tables = details.fingerprint.generated_columns
    label = "generated columns of {name}"
    causes = "a function or a text search configuration changed"
    return [
        *_compare_computed(session, details, views, _VIEWS, label="materialized view {name}", causes="it was stale"),
        *_compare_computed(session, details, tables, _TABLES_WITH_GENERATED_COLUMNS, label=label, causes=causes),
    ]


def _read_sequences(session: SqlSession) -> dict[str, SequenceState]:
    steps = {name: step for name, step, _ in system_catalog.list_sequences(session)}
    states = {}
    for batch in batches(list(steps)):
        queries = (f"select {number}, last_value, is_called from {name}" for number, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for number, last, used in session.execute(" union all ".join(queries)):
            states[batch[number]] = SequenceState(int(last), bool(used), steps[batch[number]])
    return states


def diff_fingerprints(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    """Describe each mismatch. Checksums are compared only if both fingerprints have them."""
    problems: list[str] = []
    before = expected.tables
    after = actual.tables
    for name in sorted(before.keys() | after.keys()):
        if name not in after:
            problems.append(f"table {name} is missing (expected {before[name].rows} rows)")
        elif name not in before:
            problems.append(f"table {name} was not expected ({after[name].rows} rows)")
    for root, names in _group_partitions(expected, sorted(before.keys() & after.keys())).items():
        (rows, checksum) = _sum_partitions(before, names)
        (actual_rows, actual_checksum) = _sum_partitions(after, names)
        if rows != actual_rows:
            problems.append(f"table {root} has {actual_rows} rows, expected {rows}")
        elif None not in (checksum, actual_checksum) and checksum != actual_checksum:
            problems.append(f"table {root} has a different checksum")
    return problems + _diff_sequences_and_large_objects(expected, actual)


def _group_partitions(fingerprint: Fingerprint, names: Iterable[str]) -> dict[str, list[str]]:
    """Return the names by their root table, because a restore may move rows between partitions."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(fingerprint.root_of(name), []).append(name)
    return groups


def _sum_partitions(tables: Mapping[str, TableFingerprint], names: Sequence[str]) -> tuple[int, object]:
    rows = sum(tables[name].rows for name in names)
    checksums = [tables[name].checksum for name in names]
    if len(names) == 1 or None in checksums:
        return rows, None if None in checksums else checksums[0]
    return rows, sum(int(checksum.removeprefix(_CHECKSUM_PREFIX)) for checksum in checksums if checksum)


def _diff_sequences_and_large_objects(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    problems = []
    sequences = actual.sequences
    for name, recorded in sorted(expected.sequences.items()):
        if name not in sequences:
            problems.append(f"sequence {name} is missing")
        elif sequences[name].is_behind(recorded):
            problems.append(f"sequence {name} is at {sequences[name].last_value}, behind {recorded.last_value}")
    if expected.large_objects != actual.large_objects:
        problems.append(f"{actual.large_objects} large objects, expected {expected.large_objects}")
    return problems


def batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split names into groups that share one round trip to the server."""
    for offset in range(0, len(names), _BATCH):
        yield names[offset : offset + _BATCH]


def fingerprint_views(session: SqlSession, *, can_switch_role: bool) -> dict[str, str | None]:
    """Return a digest of each populated view, or ``None`` if it cannot be read safely. Call it in a transaction.

    Args:
        can_switch_role: the session is a superuser's and may write.
    """
    return _digest_relations(session, _VIEWS, can_switch_role=can_switch_role)


def fingerprint_generated_columns(session: SqlSession, *, can_switch_role: bool) -> dict[str, str | None]:
    """Like ``fingerprint_views``, for the tables whose generated columns may get other values in a restore."""
    return _digest_relations(session, _TABLES_WITH_GENERATED_COLUMNS, can_switch_role=can_switch_role)


def _digest_relations(session: SqlSession, relations: str, *, can_switch_role: bool) -> dict[str, str | None]:
    digests: dict[str, str | None] = {}
    for name, columns, oid, owner, has_code, is_trusted, encoding in session.execute(relations).fetchall():
        digests[name] = None
        if has_code or not (is_trusted or can_switch_role):
            continue
        session.execute("savepoint view")
        try:
            session.execute("set local lock_timeout = '2s'")  # a running REFRESH must not hold up the backup
            query = _digest_query(name, columns, encoding)
            if not is_trusted:
                query = _query_as_owner(session, query, name, oid, owner)
            digests[name] = session.execute(query).fetchall()[0][0]
        except StatementFailed as error:
            if not error.sqlstate:
                raise
        session.execute("rollback to view")
        session.execute("release view")
        session.execute("deallocate all")
    return digests


def _digest_query(name: str, columns: str, encoding: str) -> str:
    """Return a query whose result is the same in the original encoding and in UTF8."""
    text = f"format('%s', row({columns}))"
    if encoding not in ("UTF8", "SQL_ASCII"):
        text = f"encode(convert_to({text}, {quote_literal(encoding)}), 'hex')"
    return _DIGEST.format(name=name, text=text)


def _query_as_owner(session: SqlSession, query: str, name: str, oid: int, owner: str) -> str:
    """Return a query that runs ``query`` with the privileges of the relation's owner."""
    for statement in (
        f"prepare lock_view as {query}",  # locks without planning
        "set local session_replication_role = replica",  # no event triggers
        f"create function pg_temp.digest() returns text language sql security definer as {quote_literal(query)}",
        f"alter function pg_temp.digest() owner to {quote_identifier(owner)}",
        "set local session_replication_role = origin",
        "set local transaction_read_only = on",
    ):
        session.execute(statement)
    return f"select case when to_regclass({quote_literal(name)})::oid::int8 = {int(oid)} then pg_temp.digest() end"


def _compare_computed(
    session: SqlSession,
    details: DumpDetails,
    expected: Mapping[str, str | None],
    relations: str,
    *,
    label: str,
    causes: str,
) -> list[str]:
    """Return a warning for each relation that is not known to hold its original values."""
    columns = {name: names for name, names, *_ in session.execute(relations).fetchall()} if expected else {}
    warnings = []
    for root, names in _group_partitions(details.fingerprint, expected).items():
        what = label.format(name=root)
        recorded = [digest for name in names if (digest := expected[name])]
        if len(recorded) < len(names):
            warnings.append(f"{what}: computed again but not compared, because the backup could not read the original")
            continue
        if not columns.keys() >= set(names):
            warnings.append(f"{what}: not compared, because the restore did not compute the values")
            continue
        try:
            queries = (_digest_query(name, columns[name], details.encoding) for name in names)
            actual = _sum_digests([session.execute(query).fetchall()[0][0] for query in queries])
        except StatementFailed as error:
            if not error.sqlstate:
                raise
            warnings.append(f"{what}: not compared: {error.reason}")
            continue
        if actual != (original := _sum_digests(recorded)):
            warnings.append(
                f"{what}: computed again, with other contents ({actual[0]} rows, had {original[0]} rows):"
                f" {causes}, or they depend on the time, the database's name or a session's settings"
            )
    return warnings


def _sum_digests(digests: Sequence[str]) -> tuple[int, int]:
    matches = [match for digest in digests if (match := _DIGEST_TEXT.fullmatch(digest))]
    return sum(int(match[1]) for match in matches), sum(int(match[2]) for match in matches)
