"""PostgreSQL in a plain workload: real servers, set up as the official image, Bitnami's and Debian set them up."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest
import yaml

from drkit.common.errors import RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.common.values import Ref
from drkit.sources.interfaces.source import UnavailableSource
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.leftover_databases import list_logins
from drkit.sources.postgres.leftover_marks import setup_ids
from drkit.sources.postgres.pod_databases import OnlyStandby, probe_server
from drkit.sources.postgres.restore import pod_steps
from drkit.sources.postgres.wal.enable import probe_archiving, set_slot_limit
from drkit.steps.plan_draft import RestorePhase
from drkit.steps.request import RestoreMode
from drkit_lab.postgres import LabPostgres
from tests.support.draws import draw
from tests.support.kube.command_pod import PODS, CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, postgres_server, run_psql
from tests.support.postgres.pod_server import back_up_server, discover, server_entry
from tests.support.restore.step_runner import make_config
from tests.support.runbooks import guide
from tests.support.vault.memory_vault import store_source
from tests.support.vault.verify_source import ContentReport, verify_source

pytestmark = pytest.mark.hours

DATABASES = "select string_agg(datname, ' ' order by datname) from pg_database where datname !~ '^template'"
AWKWARD = r"""
create role readers; create role web login password 'web' in role readers; alter role web set work_mem = '7MB';
create table notes (id serial primary key, body text check (body <> ''));
insert into notes (body) values (E'two\nlines'), (repeat('é', 1100000)); grant select on notes to readers;
create function known(int) returns bool language sql as 'select exists (select from notes where id = $1)';
create table early (id int check (known(id))); insert into early values (1);
select lo_from_bytea(4242, 'large'); create extension pg_trgm;
create database "o'dd ""db=1" owner web encoding 'LATIN1' locale 'C' template template0 is_template true;
alter database postgres set default_transaction_read_only = on;
"""
INIT_SCRIPT = """
create role web password 'of an init script'; create table notes as select 'an example' as body;
create database "o'dd ""db=1";
"""


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        running.env |= {"POSTGRES_USER": "app", "POSTGRES_PASSWORD": PASSWORD, "PGHOST": "another-server.invalid"}
        running.pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = "/"
        yield running


def probe(pod: CommandPod, **settings: Any) -> None:
    probe_server(cast("Any", pod), server_entry(**settings))


def dump_all(pod: CommandPod) -> list[str]:
    dump = run_psql(pod, r"\! pg_dumpall -E UTF8 --exclude-database='drkit_before_*'")
    return re.sub(r"\\(un)?restrict \w{20,}", "", dump).splitlines()


def test_server_comes_back_after_its_image_has_initialized_it(
    pod: CommandPod, postgres: LabPostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, "alter system set max_slot_wal_keep_size = '2GB'; select pg_reload_conf()")
        run_psql(pod, AWKWARD)
        probe(pod)
        backup = back_up_server(pod)
        original = dump_all(pod)

        with pytest.raises(TargetNotEmpty):
            backup.restore(pod, RestoreMode.PARTIAL, only=("database/shop/db/postgres",))

    dump = backup.sources["database/shop/db/postgres"]
    assert list(backup.sources) == ["database/shop/db/o'dd \"db=1", dump.name, "globals/shop/db"]
    assert DumpDetails.of(dump).row_counts == {"public.early": 1, "public.notes": 2}
    assert verify_source(backup.vault, dump) == ContentReport()
    assert backup.plan(RestoreMode.ETCD).pending.claims == [Ref("shop", "data")]

    # The official image first runs a server without network addresses, which must get no data.
    monkeypatch.setattr(pod_steps, "START_SECONDS", 0)
    with (
        postgres_server(pod, postgres.bin_dir, "--listen_addresses="),
        pytest.raises(RestoreFailed, match="does not accept network connections yet"),
    ):
        backup.restore(pod)

    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, INIT_SCRIPT)
        runner = backup.restore(pod)

        assert (runner.unrestored, runner.texts("warning")) == ([], [])
        assert dump_all(pod) == original
        assert run_psql(pod, "show max_slot_wal_keep_size") == "2GB"
        assert run_psql(pod, "select count(*) from notes", user="web", password="web") == "2"
        assert run_psql(pod, DATABASES) == "drkit_before_20260301t120000z_postgres o'dd \"db=1 postgres"

        # These are the steps of its expiry.
        (login,) = list_logins(discover(pod))
        ((previous, usage),) = login.list_leftovers(setup_ids(runner.context.config)).items()
        saved = store_source(backup.vault, login.source_for(previous), archive="previous")
        assert DumpDetails.of(saved).row_counts == {"public.notes": 1}
        login.drop_unless_written(previous, usage.writes)
        assert run_psql(pod, DATABASES) == "o'dd \"db=1 postgres"

    assert PASSWORD not in str(pod.commands) + str(backup.sources)


@pytest.mark.parametrize("has_superuser", draw([True, False], 1))
def test_bitnami(pod: CommandPod, postgres: LabPostgres, *, has_superuser: bool) -> None:
    password = " it's \\n $old\n"
    create = "create user app createdb password E' it''s \\\\n $old\\n'; create database shop owner app"

    with postgres_server(pod, postgres.bin_dir, superuser="postgres", local="md5") as directory:
        run_psql(pod, create, user="postgres")
        run_psql(pod, "create extension citext; create table t as select 1", "shop", password=password)

        pod.env |= {"POSTGRES_PASSWORD": password, "POSTGRES_POSTGRES_PASSWORD": "wrong"}
        with pytest.raises(SourceFailed, match=r'cannot log in.*authentication failed for user "postgres"'):
            probe(pod)

        del pod.env["POSTGRES_POSTGRES_PASSWORD"]
        probe(pod)
        probe(pod, user="postgres", password_file=str(directory / "password"))
        if has_superuser:
            pod.env["POSTGRES_POSTGRES_PASSWORD_FILE"] = str(directory / "password")

        backup = back_up_server(pod)
        assert backup.sources["globals/shop/db"].details["passwords"] == has_superuser
        assert ("database/shop/db/postgres" in backup.sources) == has_superuser

    with postgres_server(pod, postgres.bin_dir, superuser="postgres", local="md5") as directory:
        run_psql(pod, create, user="postgres")
        if has_superuser:
            pod.env["POSTGRES_POSTGRES_PASSWORD_FILE"] = str(directory / "password")

        assert backup.restore(pod).unrestored == []
        assert run_psql(pod, f"table t; {DATABASES}", "shop", password=password) == "1\npostgres shop"


def test_login_of_the_guide(pod: CommandPod, postgres: LabPostgres) -> None:
    (example,) = re.findall(r"(?s)```yaml\n(.*?)```", guide("postgresql-in-pods").text)
    (settings,) = yaml.safe_load(example)["databases"]
    del settings["workload"]
    pod.env["ADMIN_PASSWORD"] = pod.env.pop("POSTGRES_PASSWORD")

    with postgres_server(pod, postgres.bin_dir, superuser="admin", local="md5"):
        with pytest.raises(SourceFailed, match="cannot log in"):
            probe(pod)
        probe(pod, **settings)


def test_copy_goes_into_its_own_pod_and_never_onto_the_originals_disk(pod: CommandPod, postgres: LabPostgres) -> None:
    options: dict[str, Any] = {"only": ("database/shop/",), "namespaces": (("shop", "copy"),)}
    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, "create table notes as select 1")
        backup = back_up_server(pod)

    pod.delete("/api/v1/namespaces/shop/pods/db-5f7-x")
    copy = {**pod.pod, "metadata": {**pod.pod["metadata"], "namespace": "copy"}}
    pod.memory.add(PODS, copy)

    with postgres_server(pod, postgres.bin_dir):
        backup.restore(pod, RestoreMode.PARTIAL, **options)
        assert run_psql(pod, "table notes") == "1"

        pod.delete("/api/v1/namespaces/copy/pods/db-5f7-x")
        pod.memory.add(
            PODS, {**copy, "spec": {**copy["spec"], "volumes": [{"name": "data", "hostPath": {"path": "/"}}]}}
        )
        with pytest.raises(RestoreFailed, match="shares its volume data with the original"):
            backup.restore(pod, RestoreMode.PARTIAL, **options)


def test_standby_is_recognized_by_asking_it(pod: CommandPod, postgres: LabPostgres) -> None:
    with postgres_server(pod, postgres.bin_dir, is_standby=True), pytest.raises(OnlyStandby):
        probe(pod)


def test_problems_cost_only_their_own_source(pod: CommandPod, postgres: LabPostgres, tmp_path: Path) -> None:
    pod.pod["spec"]["containers"][0]["volumeMounts"][0]["mountPath"] = str(tmp_path)
    (failed,) = discover(pod)
    assert isinstance(failed, UnavailableSource)
    assert (failed.name, failed.error.message) == (
        "database/shop/db",
        "no PostgreSQL server runs in container db of pod shop/db-5f7-x",
    )

    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, "create database closed allow_connections false")
        unavailable = [source.name for source in discover(pod) if isinstance(source, UnavailableSource)]
        assert unavailable == ["database/shop/db/closed"]

    pod.delete("/api/v1/namespaces/shop/pods/db-5f7-x")
    assert discover(pod) == []


def test_pod_with_an_application_starts_only_after_the_fencing(pod: CommandPod, postgres: LabPostgres) -> None:
    pod.pod["spec"]["containers"].insert(0, {"name": "app", "image": "postgres:17"})

    with postgres_server(pod, postgres.bin_dir):
        backup = back_up_server(pod, container="db")

    assert backup.plan(RestoreMode.MANIFESTS).steps[RestorePhase.APPLICATION_DATA]


def test_wal_can_be_received_through_the_pod(
    pod: CommandPod, postgres: LabPostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drkit.cluster.kube.connect.connect_cluster", lambda _: pod)
    config = make_config(postgresql={"bin_dirs": [postgres.bin_dir]})

    with postgres_server(pod, postgres.bin_dir):
        offer = probe_archiving(config, server_entry())
        assert offer.needs_limit

        set_slot_limit(offer.stream, api=None)
        assert run_psql(pod, "show max_slot_wal_keep_size") == "1GB"
