"""Reading the probe rows from a primary and its streaming replica."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.availability.drill import preconditions
from drkit.availability.drill.probes.database import DATABASE, TABLE, InstanceAccess, LedgerInstance, read_all_instances
from drkit.availability.drill.record import Recorder
from drkit.cluster.sql.connection import Dsn
from drkit.cluster.sql.session import ManagedSession
from drkit.common.errors import SourceFailed
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit_lab.postgres import LabPostgres
from tests.support.kube.fake_pod import LocalPod
from tests.support.postgres.standby import standby

ROW = f"insert into {TABLE} (run, probe, number) values ('run', 'w', %s)"


def by_dsn(dsn: Dsn) -> NetworkDatabase:
    return NetworkDatabase(dsn, ())


@pytest.fixture(scope="module")
def replica(server: LabPostgres, lab_directory: Path) -> Iterator[Dsn]:
    with standby(server, lab_directory / "standby") as dsn:
        yield dsn


@pytest.fixture
def recorder(tmp_path: Path) -> Recorder:
    return Recorder(tmp_path / "record", time.monotonic())


@pytest.fixture(params=["by address", "in its pod"])
def access(request: pytest.FixtureRequest, probe_server: LabPostgres, lab_directory: Path) -> InstanceAccess:
    """Return access to the server, either by DSN or from inside its pod."""
    if request.param == "by address":
        return by_dsn(probe_server.dsn(DATABASE))
    return DatabaseInPod(
        LocalPod(probe_server, lab_directory / "probed" / "postgres"), "postgres", "main-db-1", DATABASE
    )


def test_replica_that_is_not_streaming_is_reported(
    server: LabPostgres, replica: Dsn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preconditions, "_CATCH_UP_SECONDS", 5.0)
    monkeypatch.setattr(preconditions, "_POLL_SECONDS", 0.05)
    primary = by_dsn(server.dsn("postgres"))
    assert replica.display_name
    assert preconditions.lagging_replicas(primary, ["walreceiver"]) == []
    monkeypatch.setattr(preconditions, "_CATCH_UP_SECONDS", 0.0)
    assert preconditions.lagging_replicas(primary, ["walreceiver", "main-db-3"]) == ["main-db-3"]


def test_ranges_and_duplicates_are_read_per_run_and_probe(
    probe_server: LabPostgres, access: InstanceAccess, recorder: Recorder
) -> None:
    with probe_server.dsn(DATABASE).connect() as connection:
        for number in (0, 1, 2, 2, 7):
            connection.execute(ROW, (number,))
        connection.execute(f"insert into {TABLE} (run, probe, number) values ('other', 'w', 4), ('run', 'v', 5)")
    row_sets = read_all_instances(recorder, "run", ["w", "v"], [LedgerInstance("main-db-1", access)], timeout=0)
    assert [(row_set.probe, row_set.instance, row_set.role) for row_set in row_sets] == [
        ("w", "main-db-1", "primary"),
        ("v", "main-db-1", "primary"),
    ]
    assert row_sets[0].ranges == ((0, 2), (7, 7))
    assert row_sets[0].duplicates == {2: 2}
    assert row_sets[1].ranges == ((5, 5),)


def test_unreadable_instance_is_recorded_with_reason(probe_server: LabPostgres, recorder: Recorder) -> None:
    unreachable = Dsn({"host": "127.0.0.1", "port": "1", "user": "postgres", "dbname": DATABASE}, "x")
    instances = [
        LedgerInstance("gone", by_dsn(unreachable)),
        LedgerInstance("empty", by_dsn(probe_server.dsn("postgres"))),
        LedgerInstance("there", by_dsn(probe_server.dsn(DATABASE))),
    ]
    row_sets = {
        row_set.instance: row_set for row_set in read_all_instances(recorder, "run", ["w"], instances, timeout=0)
    }
    assert "refused" in row_sets["gone"].message
    assert "does not exist" in row_sets["empty"].message
    assert row_sets["there"].message == ""


def test_unreachable_instance_is_retried(probe_server: LabPostgres, recorder: Recorder) -> None:
    """Its kubelet may still be starting when the cluster looks healthy."""
    access = by_dsn(probe_server.dsn(DATABASE))
    refusals = iter([SourceFailed("connection refused")])

    class Starting:
        """An instance that refuses the first connection."""

        def connect(self) -> ManagedSession:
            for error in refusals:
                raise error
            return access.connect()

    (rows,) = read_all_instances(recorder, "run", ["w"], [LedgerInstance("main-db-1", Starting())], timeout=30)
    assert (rows.role, rows.message) == ("primary", "")


def test_replica_is_read_only_after_catching_up(probe_server: LabPostgres, replica: Dsn, recorder: Recorder) -> None:
    """After the timeout, the rows of a lagging replica count as unknown, not as lost."""
    instances = [LedgerInstance("one", by_dsn(probe_server.dsn(DATABASE))), LedgerInstance("two", by_dsn(replica))]
    with replica.connect() as standby, probe_server.dsn(DATABASE).connect() as primary:
        primary.execute(ROW, (0,))
        in_sync = read_all_instances(recorder, "run", ["w"], instances, timeout=30)
        assert [(row_set.role, row_set.ranges) for row_set in in_sync] == [
            ("primary", ((0, 0),)),
            ("replica", ((0, 0),)),
        ]

        standby.execute("select pg_wal_replay_pause()")
        primary.execute(ROW, (1,))
        lagging = read_all_instances(recorder, "run", ["w"], instances, timeout=0)
        assert [(row_set.role, row_set.ranges) for row_set in lagging] == [("primary", ((0, 1),)), ("replica", ())]
        assert "has not caught up" in lagging[1].message

        resuming = threading.Timer(0.5, standby.execute, ["select pg_wal_replay_resume()"])
        resuming.start()
        resumed = read_all_instances(recorder, "run", ["w"], instances, timeout=30)
        resuming.join()
        assert [row_set.ranges for row_set in resumed] == [((0, 1),), ((0, 1),)]
