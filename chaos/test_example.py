"""A high-availability test and a migration test, to copy. They start a cluster in containers, so they need Docker.

Run them with ``pytest chaos/test_example.py``. To test your own cluster instead, delete the fixture ``drkit_config``.
"""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest

from drkit import api
from drkit.pytest_plugin import DrillFixture, ScratchDatabaseFixture
from drkit_lab.disposable import K3sLab


@pytest.fixture(scope="session")
def drkit_config() -> Iterator[Path]:
    """Give drkit's fixtures a disposable cluster, with a sample application and a backup of its databases."""
    with K3sLab() as lab:
        api.backup("databases", config=lab.config)
        yield lab.config


def test_migration_works_on_the_last_backup(scratch_database: ScratchDatabaseFixture) -> None:
    """Add a constraint, which fails if any existing row violates it."""
    database = scratch_database("docfast")

    with psycopg.connect(database.url) as connection:
        connection.execute("alter table account add unique (name)")


def test_application_survives_the_loss_of_its_primary(drill: DrillFixture) -> None:
    """Kill PostgreSQL's primary while drkit requests pages and writes rows."""
    result = drill("primary-pod-killed")

    assert result.longest_outage < timedelta(seconds=60)
    assert result.lost_writes == 0
