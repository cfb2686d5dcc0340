"""The session in which a dump's rows are counted."""

from __future__ import annotations

from collections.abc import Callable

from psycopg import sql

from drkit.sources.postgres import fingerprints
from drkit_lab.postgres import LabPostgres

_ACTIVE_TIMEOUTS = r"""select name from pg_catalog.pg_settings
 where name ~ '^(lock|statement|.*(session|transaction))_timeout$' and setting <> '0' order by 1"""


def test_database_timeouts_are_disabled_for_the_session(postgres: LabPostgres, database: Callable[..., str]) -> None:
    name = database()
    with postgres.dsn(name).connect() as connection:
        limits = [row[0] for row in connection.execute(_ACTIVE_TIMEOUTS.replace("<> '0'", "= '0'"))]
        for limit in limits:
            statement = sql.SQL("alter database {} set {} = '1min'").format(sql.Identifier(name), sql.Identifier(limit))
            connection.execute(statement)
    with postgres.dsn(name).connect() as connection:
        assert [row[0] for row in connection.execute(_ACTIVE_TIMEOUTS)] == limits
        fingerprints.prepare_session(connection)
        assert connection.execute(_ACTIVE_TIMEOUTS).fetchall() == []
