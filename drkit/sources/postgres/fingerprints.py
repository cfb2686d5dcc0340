"""Database fingerprints: row counts, checksums and sequences, taken at backup and compared after a restore.

A query on another role's table is not safe, not even ``select count(*)``: the planner evaluates the constant parts of
index expressions, predicates and statistics, and calls the owner's functions with the session's privileges. Checking
for such objects first does not help, since the owner can add an index at any moment. ``COPY table TO`` is not planned,
applies no casts and refuses views. A backup counts the rows in pg_dump's output, and reads the tables itself only if it
cannot parse that output. ``has_planned_code`` marks the relations that have such indexes or statistics at the moment.

Materialized views and generated columns are not in a dump, and only a query can read them. A backup therefore skips
those in relations that have such code. Since the owner can add it at any moment, a superuser runs the query in a
temporary SECURITY DEFINER function of that owner, in which PostgreSQL forbids changing the role, and rolls back.

After a restore, ``compare_restored`` finds lost or changed data. ``compare_computed`` gives only warnings, because a
correct restore may compute other values, as for a materialized view that was stale.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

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

_log = logging.getLogger(__name__)

_RELATIONS_PER_QUERY = 50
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

# The statements that let an owner read all its rows, although it has forced row security or revoked its own privilege.
_MAKE_READABLE = """
select format('alter table %s no force row level security', oid::regclass) from pg_class
 where relforcerowsecurity and row_security_active(oid)
union all select format('grant select on %s to current_user', oid::regclass) from pg_class
 where relkind in ('r', 'S') and pg_has_role(relowner, 'usage') and not has_table_privilege(oid, 'select')"""

# A template for the two queries below. Each row is a _ComputedRelation.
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

# A generated column can get other values in a restore only if it uses one of these user-defined objects (OID > 16383):
# - A function that is not written in C. It can be replaced, or read settings and tables though declared immutable.
# - A text search configuration or dictionary. It can be altered.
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
_DIGEST_TEXT = re.compile(r"(?P<rows>\d{1,20}) rows, checksum (?P<checksum>-?\d{1,40})")


class _ComputedRelation(NamedTuple):
    """A materialized view or a table with generated columns. A restore computes their values again."""

    name: str
    columns: str
    """The computed columns, as a list in SQL."""
    oid: int
    owner: str
    has_planned_code: bool
    is_trusted: bool
    """Whether both the relation and its schema belong to a superuser or to the session's own role."""
    encoding: str


class _TableSum(NamedTuple):
    """The totals of a table and all its partitions."""

    rows: int
    checksum: int | str | None
    """Only good for a test of equality. None if a partition has no checksum."""


def prepare_session(session: SqlSession) -> None:
    """Apply the session settings that fingerprints require."""
    for statement in _CANONICAL_SETTINGS:
        session.execute(statement)


def take_fingerprint(session: ManagedSession, *, checksums: bool, original: DumpDetails | None = None) -> Fingerprint:
    """Count the rows and large objects by reading the database. Call ``prepare_session`` first.

    The result has no sequences, materialized views or generated columns.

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

    # A query is enough to count rows, but only COPY is safe on a table whose owner's code the planner would run.
    countable = []
    for table in readable:
        if checksums or table.has_planned_code:
            scan = _table_scan(table, totals[table.name], encoding)
            session.scan(scan)
            totals[table.name] = scan
        else:
            countable.append(table.name)

    for batch in batches(countable):
        queries = (f"select {index}, count(*) from only {name}" for index, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for index, rows in session.execute(" union all ".join(queries)):
            totals[batch[index]].rows = rows

    return Fingerprint(tables=table_fingerprints(tables, totals), large_objects=count_large_objects(session))


def _with_recorded_columns(table: CatalogTable, recorded: TableFingerprint | None) -> CatalogTable:
    """Hash the same columns as the backup, although the load may have turned generated ones into ordinary ones."""
    if recorded is None:
        return table

    columns = [name for name in table.columns if name not in recorded.generated]
    return table._replace(columns=columns, unchecked=list(recorded.unchecked))


def _table_scan(table: CatalogTable, totals: RowTotals, encoding: str) -> TableScan:
    # Without a checksum, one column is enough to count the rows.
    names = table.columns[:1] if totals.checksum is None else table.columns
    columns = f"({', '.join(map(quote_identifier, names))})" if names else ""

    statement = f"copy {table.name} {columns} to stdout (encoding {quote_literal(encoding)})"
    return TableScan(statement=statement, checksum=totals.checksum, order=totals.order)


def new_totals(table: CatalogTable, *, checksums: bool) -> RowTotals:
    """Return empty totals for a table, whose checksum does not depend on what a correct restore may change."""
    checksum = 0 if checksums else None  # 0 starts a sum, and None only counts the rows

    # A restore may change the order of inherited columns, and the text of unchecked ones.
    if table.inherits or table.unchecked:
        return RowTotals(checksum=checksum, order=order_by_name(table.columns, table.unchecked))
    return RowTotals(checksum=checksum)


def table_fingerprints(tables: Sequence[CatalogTable], totals: Mapping[str, RowTotals]) -> dict[str, TableFingerprint]:
    """Return the ``tables`` part of a fingerprint, given the totals of each table by its name."""
    return {table.name: _table_fingerprint(table, totals[table.name]) for table in sorted(tables)}


def _table_fingerprint(table: CatalogTable, totals: RowTotals) -> TableFingerprint:
    optional: dict[str, Any] = {
        "generated": table.generated,
        "nullable": table.nullable,
        "unchecked": table.unchecked,
        "partition_of": table.partition_of,
    }
    if totals.checksum is not None:
        optional["checksum"] = f"{_CHECKSUM_PREFIX}{totals.checksum}"

    # A descriptor stores only the fields that are set, so empty ones are not passed.
    stored = {field: value for field, value in optional.items() if value}
    return TableFingerprint(rows=totals.rows, **stored)


def count_large_objects(session: SqlSession) -> int:
    """Return the number of large objects in the database."""
    ((count,),) = session.execute("select count(*) from pg_catalog.pg_largeobject_metadata")
    return int(count)


def batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split names into groups that share one round trip to the server."""
    for offset in range(0, len(names), _RELATIONS_PER_QUERY):
        yield names[offset : offset + _RELATIONS_PER_QUERY]


def compare_restored(
    session: ManagedSession, details: DumpDetails, missing: Mapping[str, int] | None = None
) -> list[str]:
    """Describe how a restored database differs from the fingerprint in a dump's details. An empty list means a match.

    Call it outside a transaction. The session keeps the settings of ``prepare_session`` and of the dump afterwards.

    Args:
        missing: the tables and sequences whose data was refused, with the number of refused rows.
    """
    expected = details.fingerprint
    missing = missing or {}
    actual = _fingerprint_restored(session, details)

    # The load has reported the refused data already, so it must not count as a difference again.
    tables = dict(expected.tables)
    for name in tables.keys() & missing:
        remaining_rows = tables[name].rows - missing[name]
        if remaining_rows:
            tables[name] = tables[name].replace(rows=remaining_rows, checksum=None)
        else:
            tables[name] = tables[name].replace(rows=0, checksum=f"{_CHECKSUM_PREFIX}0")
            actual.tables.setdefault(name, tables[name])  # the table itself may have been refused

    sequences = {name: state for name, state in expected.sequences.items() if name not in missing}
    return diff_fingerprints(expected.replace(tables=tables, sequences=sequences), actual)


def _fingerprint_restored(session: ManagedSession, details: DumpDetails) -> Fingerprint:
    prepare_session(session)
    session.execute(set_statement(details.session, local=False))

    # These changes must be rolled back. Without any, a transaction is avoided, because it would keep all its locks.
    make_readable = [statement for (statement,) in session.execute(_MAKE_READABLE).fetchall()]
    if make_readable:
        session.execute("begin;" + ";".join(make_readable))

    fingerprint = take_fingerprint(session, checksums=details.fingerprint.has_checksums, original=details)
    sequences = _read_sequences(session)

    if make_readable:
        session.execute("rollback")

    return fingerprint.replace(sequences=sequences)


def _read_sequences(session: SqlSession) -> dict[str, SequenceState]:
    increments = {sequence.name: sequence.increment for sequence in system_catalog.list_sequences(session)}

    states = {}
    for batch in batches(list(increments)):
        queries = (f"select {index}, last_value, is_called from {name}" for index, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for index, last_value, is_called in session.execute(" union all ".join(queries)):
            name = batch[index]
            states[name] = SequenceState(int(last_value), bool(is_called), increments[name])

    return states


def diff_fingerprints(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    """Describe each mismatch. Checksums are compared only if both fingerprints have them."""
    problems = _diff_tables(expected, actual) + _diff_sequences(expected.sequences, actual.sequences)
    if expected.large_objects != actual.large_objects:
        problems.append(f"{actual.large_objects} large objects, expected {expected.large_objects}")

    return problems


def _diff_tables(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    before = expected.tables
    after = actual.tables

    problems = []
    for name in sorted(before.keys() | after.keys()):
        if name not in after:
            problems.append(f"table {name} is missing (expected {before[name].rows} rows)")
        elif name not in before:
            problems.append(f"table {name} was not expected ({after[name].rows} rows)")

    common_tables = sorted(before.keys() & after.keys())
    for root, partitions in _group_partitions(expected, common_tables).items():
        original = _sum_partitions(before, partitions)
        restored = _sum_partitions(after, partitions)
        both_have_checksums = original.checksum is not None and restored.checksum is not None

        if restored.rows != original.rows:
            problems.append(f"table {root} has {restored.rows} rows, expected {original.rows}")
        elif both_have_checksums and restored.checksum != original.checksum:
            problems.append(f"table {root} has a different checksum")

    return problems


def _group_partitions(fingerprint: Fingerprint, names: Iterable[str]) -> dict[str, list[str]]:
    """Return the names by their root table, because a restore may move rows between partitions."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(fingerprint.root_of(name), []).append(name)

    return groups


def _sum_partitions(tables: Mapping[str, TableFingerprint], names: Sequence[str]) -> _TableSum:
    rows = sum(tables[name].rows for name in names)
    checksums = [tables[name].checksum for name in names]

    if None in checksums:
        return _TableSum(rows, checksum=None)
    if len(checksums) == 1:
        return _TableSum(rows, checksums[0])

    # A checksum is a sum over rows, so the checksums of partitions add up.
    total = sum(int(checksum.removeprefix(_CHECKSUM_PREFIX)) for checksum in checksums if checksum)
    return _TableSum(rows, total)


def _diff_sequences(expected: Mapping[str, SequenceState], actual: Mapping[str, SequenceState]) -> list[str]:
    """Describe the sequences that are missing or behind. Refreshing a materialized view may have put one ahead."""
    problems = []
    for name, recorded in sorted(expected.items()):
        if name not in actual:
            problems.append(f"sequence {name} is missing")
        elif actual[name].is_behind(recorded):
            problems.append(f"sequence {name} is at {actual[name].last_value}, behind {recorded.last_value}")

    return problems


def fingerprint_views(session: SqlSession, *, can_switch_role: bool) -> dict[str, str | None]:
    """Return a digest of each populated view, or ``None`` if it cannot be read safely. Call it in a transaction.

    A digest is a text such as ``12 rows, checksum -4711``.

    Args:
        can_switch_role: the session is a superuser's and may write.
    """
    return _digest_relations(session, _VIEWS, can_switch_role=can_switch_role)


def fingerprint_generated_columns(session: SqlSession, *, can_switch_role: bool) -> dict[str, str | None]:
    """Like ``fingerprint_views``, for the tables whose generated columns may get other values in a restore."""
    return _digest_relations(session, _TABLES_WITH_GENERATED_COLUMNS, can_switch_role=can_switch_role)


def _digest_relations(session: SqlSession, relations_query: str, *, can_switch_role: bool) -> dict[str, str | None]:
    digests: dict[str, str | None] = {}
    for relation in map(_ComputedRelation._make, session.execute(relations_query).fetchall()):
        digest = None
        if relation.has_planned_code:
            _log.info("skipping the computed values of %s: a query could run its owner's code", relation.name)
        elif relation.is_trusted or can_switch_role:
            digest = _digest_relation(session, relation)
        else:
            _log.info("skipping the computed values of %s: this session cannot act as its owner", relation.name)

        digests[relation.name] = digest

    return digests


def _digest_relation(session: SqlSession, relation: _ComputedRelation) -> str | None:
    """Return the digest, or None if PostgreSQL refuses the query. Roll back whatever the query has needed."""
    digest: str | None = None
    session.execute("savepoint view")

    try:
        session.execute("set local lock_timeout = '2s'")  # a running REFRESH must not hold up the backup
        query = _digest_query(relation.name, relation.columns, relation.encoding)
        if not relation.is_trusted:
            query = _query_as_owner(session, query, relation)
        digest = _fetch_value(session, query)
    except StatementFailed as error:
        if not error.sqlstate:  # the session has failed, not just the statement
            raise
        _log.info("skipping the computed values of %s: PostgreSQL refused the query", relation.name)

    session.execute("rollback to view")
    session.execute("release view")
    session.execute("deallocate all")  # a prepared statement survives a rollback
    return digest


def _digest_query(name: str, columns: str, encoding: str) -> str:
    """Return a query whose result is the same in the original encoding and in UTF8."""
    text = f"format('%s', row({columns}))"
    if encoding not in ("UTF8", "SQL_ASCII"):
        text = f"encode(convert_to({text}, {quote_literal(encoding)}), 'hex')"

    return _DIGEST.format(name=name, text=text)


def _query_as_owner(session: SqlSession, query: str, relation: _ComputedRelation) -> str:
    """Create a function that runs ``query`` as the relation's owner, and return the query that calls it.

    The result of that call is null if the relation's name refers to another object by now.
    """
    statements = (
        f"prepare lock_view as {query}",  # locks without planning
        "set local session_replication_role = replica",  # no event triggers
        f"create function pg_temp.digest() returns text language sql security definer as {quote_literal(query)}",
        f"alter function pg_temp.digest() owner to {quote_identifier(relation.owner)}",
        "set local session_replication_role = origin",
        "set local transaction_read_only = on",
    )
    for statement in statements:
        session.execute(statement)

    is_same_relation = f"to_regclass({quote_literal(relation.name)})::oid::int8 = {int(relation.oid)}"
    return f"select case when {is_same_relation} then pg_temp.digest() end"


def _fetch_value(session: SqlSession, query: str) -> Any:
    first_row = session.execute(query).fetchall()[0]
    return first_row[0]


def compare_computed(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return warnings about restored materialized views and generated columns. Call ``compare_restored`` first."""
    view_warnings = _compare_relations(
        session,
        details,
        expected=details.fingerprint.materialized_views,
        relations_query=_VIEWS,
        label="materialized view",
        likely_cause="it was stale",
    )
    column_warnings = _compare_relations(
        session,
        details,
        expected=details.fingerprint.generated_columns,
        relations_query=_TABLES_WITH_GENERATED_COLUMNS,
        label="generated columns of",
        likely_cause="a function or a text search configuration changed",
    )

    return view_warnings + column_warnings


def _compare_relations(
    session: SqlSession,
    details: DumpDetails,
    *,
    expected: Mapping[str, str | None],
    relations_query: str,
    label: str,
    likely_cause: str,
) -> list[str]:
    """Return a warning for each relation that is not known to hold its original values."""
    if not expected:
        return []

    computed_columns = {name: columns for name, columns, *_ in session.execute(relations_query).fetchall()}

    warnings = []
    for root, partitions in _group_partitions(details.fingerprint, expected).items():
        what = f"{label} {root}"

        recorded = [digest for name in partitions if (digest := expected[name])]
        if len(recorded) < len(partitions):
            warnings.append(f"{what}: computed again but not compared, because the backup could not read the original")
            continue

        if any(name not in computed_columns for name in partitions):
            warnings.append(f"{what}: not compared, because the restore did not compute the values")
            continue

        queries = (_digest_query(name, computed_columns[name], details.encoding) for name in partitions)
        try:
            restored = _sum_digests([_fetch_value(session, query) for query in queries])
        except StatementFailed as error:
            if not error.sqlstate:  # the session has failed, not just the statement
                raise
            warnings.append(f"{what}: not compared: {error.reason}")
            continue

        original = _sum_digests(recorded)
        if restored != original:
            warnings.append(
                f"{what}: computed again, with other contents ({restored.rows} rows, had {original.rows} rows):"
                f" {likely_cause}, or they depend on the time, the database's name or a session's settings"
            )

    return warnings


def _sum_digests(digests: Sequence[str]) -> _TableSum:
    rows = 0
    checksum = 0
    for digest in digests:
        if parts := _DIGEST_TEXT.fullmatch(digest):
            rows += int(parts["rows"])
            checksum += int(parts["checksum"])

    return _TableSum(rows, checksum)
