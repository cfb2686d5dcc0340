"""Probes of kind ``sql-write``: one row for each question, committed by the statement that writes it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.probes.ledger import TABLE
from drkit.drill.probes.sql import SERVER, SqlKind
from drkit.postgres.quoting import literal

if TYPE_CHECKING:
    from drkit.drill.probes.doors import Ways
    from drkit.drill.probes.wanted import Sql


def sql_write(wanted: Sql, probe: str, ways: Ways) -> SqlKind:
    """Return a client that commits one row per request, tagged with the name ``probe``."""
    tags = f"{literal(wanted.run)}, {literal(probe)}"

    def statement(row: int | None) -> str:
        return f"insert into {TABLE} (run, probe, number) values ({tags}, {row}) returning {SERVER}"  # noqa: S608 - literals

    return SqlKind(wanted, ways, statement, writes=True)
