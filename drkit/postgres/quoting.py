"""Quote SQL identifiers and literals."""

from __future__ import annotations


def identifier(name: str) -> str:
    """Quote an SQL identifier (https://www.postgresql.org/docs/17/sql-syntax-lexical.html).

    Raises:
        ValueError: the name contains a NUL.
    """
    return '"' + _whole(name).replace('"', '""') + '"'


def literal(value: str | int) -> str:
    """Return an SQL literal that is independent of ``standard_conforming_strings``.

    Raises:
        ValueError: the string contains a NUL.
    """
    if isinstance(value, int):
        return str(value)
    quoted = "'" + _whole(value).replace("'", "''") + "'"
    return " E" + quoted.replace("\\", "\\\\") if "\\" in quoted else quoted


def _whole(text: str) -> str:
    if "\0" in text:
        raise ValueError("PostgreSQL names and strings cannot contain a NUL")
    return text
