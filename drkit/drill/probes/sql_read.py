"""Probes of kind ``sql-read``: a row that any instance has, a replica too."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.probes.ledger import TABLE
from drkit.drill.probes.sql import SERVER, SqlKind

if TYPE_CHECKING:
    from drkit.drill.probes.doors import Ways
    from drkit.drill.probes.wanted import Sql

# Read the table too: a server that has lost its disk can still return its own address.
_STATEMENT = f"select {SERVER} from (select pg_catalog.count(*) from (select from {TABLE} limit 1) as few) as seen"  # noqa: S608 - constants


def sql_read(wanted: Sql, ways: Ways) -> SqlKind:
    """Return a client that runs a query which replicas can serve too."""
    return SqlKind(wanted, ways, lambda _: _STATEMENT, writes=False)
