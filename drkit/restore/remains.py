"""What an earlier attempt of the same restore left at work in a server.

A way that is cut without a word ends at its other end much later than here: a program in a pod runs on until the API
has missed who called it, and a server waits for the client of a connection string for two hours, where nothing else is
set (tcp_keepalives_idle). So a restore's sessions are called by its id, and it ends those that its own attempts left:
of one restore there is never more than one attempt at a time (``drkit.restore.engine``). Those of others it names.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.postgres.connection import APPLICATION
from drkit.postgres.quoting import literal

if TYPE_CHECKING:
    from drkit.postgres.destination import Server
    from drkit.postgres.session import Session

_SESSIONS = "from pg_catalog.pg_stat_activity where pid <> pg_catalog.pg_backend_pid() and datname = "
_SHOWN = 3


def application(restore: str) -> str:
    """Return the ``application_name`` of a restore's sessions.

    The id must be shorter than 50 characters, because PostgreSQL truncates the name at 63.
    """
    return f"{APPLICATION} {restore}"


def end(session: Session, server: Server) -> int:
    """Signal this restore's other sessions in the database to terminate, and return their number.

    The sessions exit asynchronously. No other step of the restore may be using the database. Nothing is terminated if
    the server's application name carries no restore id.
    """
    if server.application == APPLICATION:
        return 0
    clause = f"{_SESSIONS}{literal(server.database)} and application_name = {literal(server.application)}"
    return len(session.execute(f"select pg_catalog.pg_terminate_backend(pid) {clause}").fetchall())


def others(session: Session, server: Server) -> str:
    """List the other visible sessions in the database, for messages."""
    query = f"select pid, coalesce(application_name, ''), count(*) over () {_SESSIONS}{literal(server.database)}"
    rows = session.execute(f"{query} order by pid limit {_SHOWN}").fetchall()
    listed = [f"{pid} ({name})" if name else str(pid) for pid, name, _ in rows]
    more = rows[0][2] - len(rows) if rows else 0
    return ", ".join(listed) + (f" and {more} more" if more else "")


def hint(session: Session, server: Server) -> str:
    """Return the hint for a database that another restore is using."""
    return (
        f"wait for the other restore to finish; its sessions in {server.database} are "
        f"{others(session, server) or 'not visible'}. "
        "If it was interrupted, wait for them to time out or run: select pg_terminate_backend(…). "
        "Then: drkit restore … --resume"
    )
