"""Reading the probe rows from a primary and its streaming replica."""

from __future__ import annotations

import threading
import time
from typing import TYPE_CHECKING

import pytest

from drkit.cluster.server import InPod
from drkit.drill import replicas
from drkit.drill.probes.ledger import DATABASE, TABLE, Instance, read_everywhere
from drkit.drill.record import Recorder
from drkit.errors import SourceFailed
from drkit.postgres.access import ByDsn
from drkit.postgres.connection import Dsn
from tests.lab.pod_here import PodHere
from tests.unit.drill.probes.standby import standby

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.drill.probes.ledger import Reached
    from drkit.lab.postgres import LabPostgres
    from drkit.postgres.session import OwnSession

ROW = f"insert into {TABLE} (run, probe, number) values ('run', 'w', %s)"


def reached(dsn: Dsn) -> ByDsn:
    return ByDsn(dsn, None, ())


@pytest.fixture(scope="module")
def replica(server: LabPostgres, lab_directory: Path) -> Iterator[Dsn]:
    with standby(server, lab_directory / "standby") as dsn:
        yield dsn


@pytest.fixture
def recorder(tmp_path: Path) -> Iterator[Recorder]:
    with Recorder(tmp_path / "record", time.monotonic()) as writer:
        yield writer


@pytest.fixture(params=["by address", "in its pod"])
def either(request: pytest.FixtureRequest, probed: LabPostgres, lab_directory: Path) -> Reached:
    """Return access to the server, either by DSN or from inside its pod."""
    if request.param == "by address":
        return reached(probed.dsn(DATABASE))
    return InPod(PodHere(probed, lab_directory / "probed" / "postgres"), "postgres", "main-db-1", DATABASE)


def test_a_replica_that_does_not_follow_is_named(
    server: LabPostgres, replica: Dsn, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicas, "_PATIENCE_SECONDS", 5.0)
    monkeypatch.setattr(replicas, "_LOOK_SECONDS", 0.05)
    primary = reached(server.dsn("postgres"))
    assert replica.shown
    assert replicas.behind(primary, ["walreceiver"]) == []
    monkeypatch.setattr(replicas, "_PATIENCE_SECONDS", 0.0)
    assert replicas.behind(primary, ["walreceiver", "main-db-3"]) == ["main-db-3"]


def test_ranges_and_repetitions_are_told(probed: LabPostgres, either: Reached, recorder: Recorder) -> None:
    with probed.dsn(DATABASE).connect() as connection:
        for number in (0, 1, 2, 2, 7):
            connection.execute(ROW, (number,))
        connection.execute(f"insert into {TABLE} (run, probe, number) values ('other', 'w', 4), ('run', 'v', 5)")
    row_sets = read_everywhere(recorder, "run", ["w", "v"], [Instance("main-db-1", either)], patience=0)
    assert [(row_set.probe, row_set.instance, row_set.role) for row_set in row_sets] == [
        ("w", "main-db-1", "primary"),
        ("v", "main-db-1", "primary"),
    ]
    assert row_sets[0].ranges == ((0, 2), (7, 7))
    assert row_sets[0].twice == {"2": 2}
    assert row_sets[1].ranges == ((5, 5),)


def test_an_instance_that_cannot_be_asked_says_why(probed: LabPostgres, recorder: Recorder) -> None:
    unreachable = Dsn({"host": "127.0.0.1", "port": "1", "user": "postgres", "dbname": DATABASE}, "x")
    instances = [
        Instance("gone", reached(unreachable)),
        Instance("empty", reached(probed.dsn("postgres"))),
        Instance("there", reached(probed.dsn(DATABASE))),
    ]
    row_sets = {row_set.instance: row_set for row_set in read_everywhere(recorder, "run", ["w"], instances, patience=0)}
    assert "refused" in row_sets["gone"].said
    assert "does not exist" in row_sets["empty"].said
    assert row_sets["there"].said == ""


def test_an_instance_that_cannot_be_asked_yet_is_asked_again(probed: LabPostgres, recorder: Recorder) -> None:
    """Its kubelet may still be starting when the cluster looks healthy."""
    access = reached(probed.dsn(DATABASE))
    refusals = iter([SourceFailed("connection refused")])

    class Starting:
        """An instance that refuses the first connection."""

        def connect(self) -> OwnSession:
            for error in refusals:
                raise error
            return access.connect()

    (rows,) = read_everywhere(recorder, "run", ["w"], [Instance("main-db-1", Starting())], patience=30)
    assert (rows.role, rows.said) == ("primary", "")


def test_a_replica_is_read_when_it_has_caught_up(probed: LabPostgres, replica: Dsn, recorder: Recorder) -> None:
    """After the timeout, the rows of a lagging replica count as unknown, not as lost."""
    instances = [Instance("one", reached(probed.dsn(DATABASE))), Instance("two", reached(replica))]
    with replica.connect() as standby, probed.dsn(DATABASE).connect() as primary:
        primary.execute(ROW, (0,))
        in_sync = read_everywhere(recorder, "run", ["w"], instances, patience=30)
        assert [(row_set.role, row_set.ranges) for row_set in in_sync] == [("primary", ((0, 0),)), ("replica", ((0, 0),))]
        standby.execute("select pg_wal_replay_pause()")
        primary.execute(ROW, (1,))
        lagging = read_everywhere(recorder, "run", ["w"], instances, patience=0)
        assert [(row_set.role, row_set.ranges) for row_set in lagging] == [("primary", ((0, 1),)), ("replica", ())]
        assert "has not caught up" in lagging[1].said
        resuming = threading.Timer(0.5, standby.execute, ["select pg_wal_replay_resume()"])
        resuming.start()
        resumed = read_everywhere(recorder, "run", ["w"], instances, patience=30)
        resuming.join()
        assert [row_set.ranges for row_set in resumed] == [((0, 1),), ((0, 1),)]
