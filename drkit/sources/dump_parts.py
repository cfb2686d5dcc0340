"""Which sources make up the dump of one database server."""

from __future__ import annotations


def parts_of_dump(dump: str) -> tuple[str, ...]:
    """Return the names of a dump's sources, for ``is_among``. PostgreSQL has one for each database, and its roles."""
    kind, _, server = dump.partition("/")
    return (dump, f"{dump}/", f"globals/{server}") if kind == "database" else (dump,)
