"""Wait events are sampled from a real PostgreSQL server whose synchronous standby is missing."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest

from drkit.availability.drill import record
from drkit.availability.drill.judge.outage_breakdown import SYNC_REP
from drkit.availability.drill.probes.database import DATABASE
from drkit.availability.drill.wait_events import sample_wait_events
from drkit.common.values import Ref
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit_lab import postgres as lab_postgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.waiting import until

_SETTINGS = {
    "synchronous_standby_names": "dead",
    "synchronous_commit": "local",
    "max_wal_senders": "2",
    "wal_level": "replica",
    "max_connections": "5",
    "log_disconnections": "on",
}


@pytest.fixture
def directory(lab_directory: Path) -> Iterator[Path]:
    """Yield a directory that an unprivileged server can enter."""
    with tempfile.TemporaryDirectory(dir=lab_directory) as name:
        Path(name).chmod(0o755)
        yield Path(name)


def test_commit_that_waits_is_recorded_while_no_slot_is_free(directory: Path) -> None:
    """The record names the event, the clients and the duration, and no process is left in the pod."""
    with ExitStack() as stack:
        primary = stack.enter_context(lab_postgres.server(directory, settings=_SETTINGS))
        admin = stack.enter_context(primary.dsn("postgres").connect())
        admin.execute("create role client login password 'client'")
        admin.execute(f"create database {DATABASE} owner client")
        address = primary.address(DATABASE, user="client", password="client")
        client = stack.enter_context(closing(psycopg.connect(address)))
        recorder = record.Recorder(directory / "record", time.monotonic())

        client.pgconn.send_query(b"set synchronous_commit = on; create table written ()")
        with pytest.raises(psycopg.OperationalError, match="connection slots"):
            psycopg.connect(address)

        pod = LocalPod(primary, directory / "postgres")
        log = directory / "postgres" / "log"
        with sample_wait_events(
            recorder, [(Ref("postgres", "db"), DatabaseInPod(pod, "postgres", "db-2", "postgres"))]
        ):
            until(lambda: log.read_text().count("host=[local]") >= 3, 60, 0.1)
            waited = recorder.at()
            admin.execute("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'")
            until(lambda: list(record.read_record(recorder.path)), 30, 0.1)
        until(lambda: not pod.find_leftovers(), 30, 0.1)

    (event,) = record.read_record(recorder.path)
    assert isinstance(event, record.ClusterEvent)
    details = event.details.model_dump()
    assert waited - 1 < float(details.pop("seconds")) <= event.at
    assert (event.type, event.subject) == (record.WAIT_ENDED, "postgres/db")
    assert details == {"instance": "db-2", "clients": record.PROBES, "event": SYNC_REP}
