"""A streaming standby of a test PostgreSQL server."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drkit.availability.drill.probes.database import DATABASE
from drkit.cluster.sql.connection import Dsn, libpq_environment
from drkit.common import process
from drkit.sources.postgres.client.programs import wait_until_ready
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres, unprivileged_user


@contextmanager
def standby(server: LabPostgres, home: Path) -> Iterator[Dsn]:
    """Run a standby in the new directory ``home``, and yield a superuser DSN for its probe database."""
    home.mkdir()
    user = unprivileged_user()
    if user is not None:
        shutil.chown(home, user)
    data = home / "data"
    port = free_port()

    with libpq_environment(server.dsn("postgres")) as (_, descriptors):
        argv = [str(server.bin_dir / "pg_basebackup"), "-D", str(data), "-R", "--no-sync", "-c", "fast"]
        env = {
            **process.clean_environment(),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(server.port),
            "PGUSER": "postgres",
            "PGPASSWORD": server.password,
        }
        result = process.run(argv, deadline=60, env=env, user=user)
        assert result.status == 0, (result.stderr, descriptors)

    log = home / "log"
    settings = ["-c", f"port={port}", "-c", "listen_addresses=127.0.0.1", "-c", "max_connections=300"]
    with log.open("wb") as output:
        child = process.spawn(
            [str(server.bin_dir / "postgres"), "-D", str(data), "-k", str(home), *settings],
            env=process.clean_environment(),
            stdout=output,
            stderr=output,
            user=user,
        )

    dsn = Dsn({"host": "127.0.0.1", "port": str(port), "user": "postgres", "dbname": DATABASE}, server.password)
    try:
        wait_until_ready(dsn, child, log)
        yield dsn
    finally:
        process.stop(child)
