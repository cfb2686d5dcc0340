"""SQL sessions: the protocols, quoting, and an implementation over psql."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.postgres.table_scan import Scan

Row = tuple[Any, ...]

LOCK_NOT_AVAILABLE = "55P03"
UNDEFINED_TABLE = "42P01"
OBJECT_IN_USE = "55006"
DUPLICATE_DATABASE = "42P04"
DUPLICATE_OBJECT = "42710"
WRONG_OBJECT_TYPE = "42809"
INVALID_PARAMETER_VALUE = "22023"
UNTRANSLATABLE_CHARACTER = "22P05"
"""https://www.postgresql.org/docs/17/errcodes-appendix.html"""


class StatementFailed(Exception):
    """The server rejected a statement, or the connection was lost.

    Args:
        sqlstate: empty if the server reported no error.
        lost: whether the connection or the host failed, which may be transient.
    """

    def __init__(self, message: str, sqlstate: str = "", *, lost: bool = False) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate
        self.lost = lost


class Rows(Protocol):
    """The rows that a statement returned."""

    def fetchone(self) -> Row | None:
        ...

    def fetchall(self) -> Sequence[Row]:
        ...

    def __iter__(self) -> Iterator[Row]: ...


class Session(Protocol):
    """A connection that runs one statement at a time. A psycopg connection satisfies this protocol."""

    def execute(self, query: str, /) -> Rows:
        """Run a statement. Numbers, strings, booleans, nulls, arrays and JSON become Python values."""
        ...


class OwnSession(Session, Protocol):
    """A session that drkit opens and closes. Failures raise ``StatementFailed``."""

    def scan(self, scans: Sequence[Scan]) -> None:
        """Run COPY TO statements and record their totals."""
        ...

    def cancel(self) -> None:
        """Cancel the running statement. Thread-safe."""
        ...

    def close(self) -> None:
        ...
