"""A dedicated PostgreSQL server with TLS, which the probe tests may kill."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.availability.drill.probes.database import DATABASE, SETUP_STATEMENTS, TABLE
from drkit_lab import postgres
from drkit_lab.postgres import LabPostgres, unprivileged_user
from drkit_lab.workload.artifacts import generate_certificate
from tests.support.drill.probe_clients import TLS_NAME


@pytest.fixture(scope="session")
def tls(lab_directory: Path) -> tuple[Path, Path]:
    """Write a certificate and key for ``TLS_NAME``, with the permissions that PostgreSQL requires."""
    files = lab_directory / "probed.crt", lab_directory / "probed.key"
    for file, content in zip(files, generate_certificate([TLS_NAME]), strict=True):
        file.write_text(content)
        file.chmod(0o600)
        if (user := unprivileged_user()) is not None:
            shutil.chown(file, user)
    return files


@pytest.fixture(scope="session")
def server(lab_directory: Path, tls: tuple[Path, Path]) -> Iterator[LabPostgres]:
    """Start the server and create the probe database."""
    directory = lab_directory / "probed"
    directory.mkdir()
    settings = {"ssl": "on", "ssl_cert_file": str(tls[0]), "ssl_key_file": str(tls[1]), "max_connections": "300"}
    with postgres.server(directory, settings=settings) as running:
        with running.dsn("postgres").connect() as connection:
            connection.execute(f"create database {DATABASE}")
        with running.dsn(DATABASE).connect() as connection:
            for statement in SETUP_STATEMENTS:
                connection.execute(statement)
        yield running


@pytest.fixture
def probe_server(server: LabPostgres) -> LabPostgres:
    """Return the server with an empty probe table."""
    with server.dsn(DATABASE).connect() as connection:
        connection.execute(f"truncate {TABLE}")
    return server
