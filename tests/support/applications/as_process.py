"""Run an application as a process on loopback."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from drkit.common import process
from drkit_lab import postgres as lab_postgres
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres
from tests.support.applications.application import PASSWORD, Application, Endpoint, Place, database_statements
from tests.support.waiting import until

_START_SECONDS = 300


@contextmanager
def new_server(major: int) -> Iterator[LabPostgres]:
    """Run a server without any role or database, and delete its data afterwards."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        with lab_postgres.server(Path(directory), major) as server:
            yield server


def create_database(application: Application, server: LabPostgres) -> None:
    with server.dsn("postgres").connect() as admin:
        for statement in database_statements(application):
            admin.execute(statement)


@contextmanager
def run_process(
    application: Application, installation: Path, directory: Path, *, volume: Path, server: LabPostgres
) -> Iterator[Endpoint]:
    """Yield the endpoint once the application is ready. Fail with its log if it does not start.

    Args:
        installation: the result of ``application.install``. Call that before the test moves the cache.
        directory: gets the configuration and the log. Use the same one for each start.
    """
    name = application.name
    place = Place(
        installation=installation,
        settings=directory,
        volume=volume,
        database_url=server.address(name, user=name, password=PASSWORD),
        address="127.0.0.1",
        port=free_port(),
    )
    launch = application.launch(place)
    for file, text in launch.files.items():
        (directory / file).write_text(text)

    log = directory / f"{name}.log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), **launch.environment}
    with log.open("wb") as output:
        child = process.spawn(launch.argv, env=environment, cwd=str(directory), stdout=output, stderr=output)

    endpoint = Endpoint(f"http://{place.address}:{place.port}")
    try:
        until(lambda: child.poll() is not None or endpoint.answers(application.ready_path), _START_SECONDS, 0.2)
        assert child.poll() is None, f"{name} does not start\n{process.tail(log.read_text())}"
        yield endpoint
    finally:
        process.stop(child)
