"""Deep verification of a ``globals`` source: its roles are created in a scratch server, as a restore creates them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.postgres import roles
from drkit.postgres.session import INVALID_PARAMETER_VALUE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.points.descriptor import SourceEntry
    from drkit.postgres.scratch.server import Scratch

DEFAULT_MAJOR = 17
"""The server version for roles whose recovery point has no database that would show theirs."""


def is_script(source: SourceEntry) -> bool:
    """Return whether a source holds the output of pg_dumpall."""
    return source.kind == "globals" and "digest" in source.details


def databases_of(source: SourceEntry, sources: Sequence[SourceEntry]) -> list[SourceEntry]:
    """Return the dumps that come from the same server as the roles."""
    named = source.details.get("databases", ())
    cluster = f"database/{source.name.partition('/')[2]}/"
    dumps = (other for other in sources if "dump_format" in other.details)
    return [dump for dump in dumps if dump.name in named or dump.name.startswith(cluster)]


def load(script: str, scratch: Scratch) -> list[str]:
    """Create the roles of a script and return any problems."""
    import psycopg  # noqa: PLC0415 - see Dsn.connect

    if not roles.created_by(roles.statements(script)):
        return ["the script creates no role"]
    with scratch.dsn("postgres").connect() as server:
        existing = [name for (name,) in server.execute("select rolname from pg_catalog.pg_roles")]
        for statement in roles.for_missing(script, existing):
            try:
                server.execute(statement)
            except psycopg.Error as error:
                # The full message quotes the statement, which may hold a password hash.
                reason = str(error).partition("\n")[0]
                missing_locale = error.sqlstate == INVALID_PARAMETER_VALUE and '"lc_' in reason
                if not missing_locale:
                    return [f"the roles cannot be restored: {reason}"]
    return []
