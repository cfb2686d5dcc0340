"""Count and checksum the rows of tables without running their owners' code.

A query on another role's table is not safe, not even ``select count(*)``: the planner evaluates the constant parts of
index expressions, predicates and statistics, and calls the owner's functions with the session's privileges. Checking
for such objects first does not help, since the owner can add an index at any moment. ``COPY table TO`` is not planned,
applies no casts and refuses views, so drkit reads tables with it, as pg_dump does.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.postgres.session import OwnSession

_BATCH = 50
"""Tables per round trip. Their statements fit into a pipe's buffer, so sending them never waits for the results."""

# A table is "own" if table, schema and database all belong to the user: then no other role can change or replace it.
_TABLES = """
select pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname),
       (select pg_catalog.quote_ident(a.attname) from pg_catalog.pg_attribute a
         where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
         order by a.attlen < 0, a.attnum limit 1),
       c.relowner = d.datdba and pg_catalog.pg_get_userbyid(d.datdba) = session_user
           and pg_catalog.pg_get_userbyid(n.nspowner) in (session_user, 'pg_database_owner')
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
  join pg_catalog.pg_database d on d.datname = pg_catalog.current_database()
 where c.relkind = 'r'
"""


@dataclass(kw_only=True)
class Scan:
    """One COPY statement, and the totals of the rows that it has returned."""

    statement: str
    rows: int = 0
    checksum: int | None = None
    """The sum of the first 64 bits of each row's MD5, because rows have no order. ``None`` disables it."""

    def add(self, lines: Sequence[bytes | memoryview]) -> None:
        """Add rows in COPY's text format, each with its newline."""
        self.rows += len(lines)
        if self.checksum is not None:
            self.checksum += sum(
                int.from_bytes(hashlib.md5(line, usedforsecurity=False).digest()[:8]) for line in lines
            )


def checksums(session: OwnSession, names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return row count and checksum of each table, by quoted name."""
    target = _to_client(session)
    scans = {name: Scan(statement=f"copy {name} to {target}", checksum=0) for name in names}
    _run(session, scans)
    return {name: {"rows": scan.rows, "checksum": f"md5-64-sum:{scan.checksum}"} for name, scan in scans.items()}


def counts(session: OwnSession, names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the row count of each table, by quoted name."""
    superuser = session.execute("select pg_catalog.current_setting('is_superuser')").fetchone() == ("on",)
    target = "'/dev/null' (encoding 'SQL_ASCII')" if superuser else _to_client(session)
    tables = {name: (column, is_own) for name, column, is_own in session.execute(_TABLES)}
    own_tables, scans = [], {}
    for name in names:
        column, is_own = tables.get(name, (None, False))
        if is_own and not superuser:  # a query avoids the transfer
            own_tables.append(name)
        else:
            columns = f"({column})" if column else ""
            scans[name] = Scan(statement=f"copy {name} {columns} to {target}")
    _run(session, scans)
    totals = {name: {"rows": scan.rows} for name, scan in scans.items()}
    for batch in batches(own_tables):
        queries = (f"select {index}, count(*) from only {name}" for index, name in enumerate(batch))  # noqa: S608 - quoted by the server
        totals |= {batch[index]: {"rows": rows} for index, rows in session.execute(" union all ".join(queries))}
    return totals


def batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split names into groups that share one round trip to the server."""
    for offset in range(0, len(names), _BATCH):
        yield names[offset : offset + _BATCH]


def _run(session: OwnSession, scans: dict[str, Scan]) -> None:
    for batch in batches(list(scans)):
        session.scan([scans[name] for name in batch])


def _to_client(session: OwnSession) -> str:
    # Equal rows must have equal bytes in databases of different encodings; SQL_ASCII cannot be converted.
    if session.execute("select pg_catalog.getdatabaseencoding()").fetchone() == ("SQL_ASCII",):
        return "stdout (encoding 'SQL_ASCII')"
    return "stdout (encoding 'UTF8')"
