"""PostgreSQL in a plain workload: real servers, set up as the official image and Bitnami's set them up."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.sandbox.supervisor import LANDLOCK
from drkit.common.values import Ref
from drkit.sources.commands.presets import preset_for_image
from drkit.steps.request import RestoreMode
from drkit_lab.postgres import LabPostgres
from tests.support.kube.command_pod import PODS, CommandPod, command_pod
from tests.support.kube.database_servers import PASSWORD, postgres_server, run_psql
from tests.support.security.sandboxes import use_sandbox
from tests.support.vault.verify_source import ContentReport

pytestmark = pytest.mark.slow

REBUILD = next(mode for mode in RestoreMode if mode.is_rebuild)
DATABASES = "select string_agg(datname, ' ' order by datname) from pg_database where datallowconn or oid > 16000"
AWKWARD = r"""
create role readers; create role web login password 'web' in role readers; alter role web set work_mem = '7MB';
create table notes (id serial primary key, body text check (body <> ''));
comment on constraint notes_body_check on notes is 'kept';
insert into notes (body) values (E'two\nlines'), (repeat('é', 1100000)); grant select on notes to readers;
create table lines (line text);
insert into lines values ('\.'), ('COPY public.notes (id) FROM stdin;'), ('\restrict a'), ('');
create function known(int) returns bool language sql as 'select exists (select from notes where id = $1)';
create table early (id int check (known(id))); insert into early values (1);
create table parts (n int check (n > 0)) partition by list (n); create table part partition of parts default;
insert into parts values (1); create materialized view totals as select count(*) from notes;
select lo_from_bytea(4242, 'large'); create extension pg_trgm;
create database "o'dd ""db=1" owner web encoding 'LATIN1' locale 'C' template template0 is_template true;
alter database postgres set default_transaction_read_only = on;
"""


@pytest.fixture
def pod(tmp_path: Path) -> Iterator[CommandPod]:
    with command_pod(tmp_path) as running:
        running.env |= {"POSTGRES_USER": "app", "POSTGRES_PASSWORD": PASSWORD, "PGHOST": "another-server.invalid"}
        yield running


def dump_all(pod: CommandPod) -> list[str]:
    return re.sub(r"\\(un)?restrict \w{20,}", "", run_psql(pod, r"\! pg_dumpall -E UTF8")).splitlines()


def test_settings_of_one_owner_do_not_stop_the_dump_of_all(pod: CommandPod, postgres: LabPostgres) -> None:
    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, "create table notes as select 1; create database blog")
        for setting in ("idle_session_timeout = 1", "transaction_timeout = 1", "local_preload_libraries = absent"):
            run_psql(pod, f"alter database blog set {setting}")
        entry = pod.back_up(preset="postgres")

    assert entry.details["counts"] == {"postgres.public.notes": 1}
    assert pod.verify(entry) == ContentReport()


def test_awkward_server_comes_back(pod: CommandPod, postgres: LabPostgres, monkeypatch: pytest.MonkeyPatch) -> None:
    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, AWKWARD)
        entry = pod.back_up(preset="postgres")
        original = dump_all(pod)
    counts = {"early": 1, "lines": 4, "notes": 2, "part": 1}
    assert entry.details["counts"] == {f"postgres.public.{name}": rows for name, rows in counts.items()}
    assert pod.verify(entry) == ContentReport()
    with postgres_server(pod, postgres.bin_dir):
        run_psql(pod, "create role web password 'of an init script'")
        assert (pod.restore(entry, REBUILD), pod.warnings) == ([], [])
        assert dump_all(pod) == original
        assert run_psql(pod, "select count(*) from notes", user="web", password="web") == "2"
    assert PASSWORD not in str(pod.commands)

    use_sandbox(monkeypatch, LANDLOCK)
    report = pod.verify(pod.edit_dump(entry, {b"'C.UTF-8'": b"'xx_XX.utf8'"}))
    assert (report.problems, report.refused) == ((), ())
    assert "the database postgres has the locale C" in report.notes[0]
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere")
    with pytest.raises(PreflightFailed, match="does not have the extensions rare"):
        pod.verify(entry.replace(details={**entry.details, "server_arguments": ["extension=rare"]}))


def test_refused_table_is_named_and_never_replaces_live_data(pod: CommandPod, postgres: LabPostgres) -> None:
    with postgres_server(pod, postgres.bin_dir):
        run_psql(
            pod,
            """create table a as select '; create role injected; '''::text as line;
            create function ok() returns bool return true; create table b (n int check (ok()));
            insert into b values (1); create or replace function ok() returns bool return false""",
        )
        entry = pod.edit_dump(pod.back_up(preset="postgres"), {b"line text": b"line text default missing()"})
        run_psql(pod, "insert into a values ('newer'); alter role app connection limit 50")
        live = dump_all(pod)

        (reason,) = pod.restore(entry)
        assert "refused TABLE public.a in postgres: SQLSTATE 42883" in reason
        assert (dump_all(pod), run_psql(pod, DATABASES)) == (live, "postgres template1")

        assert "postgres.public.a has none of 1 rows" in pod.restore(entry, REBUILD)
        assert run_psql(pod, "select n, to_regrole('injected') from b") == "1|"
        assert "the check b_check of b is NOT VALID" in pod.warnings[-1]


@pytest.mark.parametrize("has_superuser", [True, pytest.param(False, marks=pytest.mark.hours)])
def test_bitnami(pod: CommandPod, postgres: LabPostgres, *, has_superuser: bool) -> None:
    with postgres_server(pod, postgres.bin_dir, superuser="postgres", local="md5") as directory:
        run_psql(pod, "create user app createdb password 'old'; create database shop owner app", user="postgres")
        run_psql(pod, "create extension citext; create table t as select 1", "shop", password="old")

        pod.env |= {"POSTGRES_PASSWORD": "old", "POSTGRES_POSTGRES_PASSWORD": "wrong"}
        with pytest.raises(SourceFailed, match="cannot log in"):
            pod.back_up(preset="postgres")

        del pod.env["POSTGRES_POSTGRES_PASSWORD"]
        if has_superuser:
            pod.env["POSTGRES_POSTGRES_PASSWORD_FILE"] = str(directory / "password")
        entry = pod.back_up(preset="postgres")
        assert ("only the databases of app" in str(entry.details)) != has_superuser
        assert has_superuser or pod.verify(entry) == ContentReport()

        run_psql(pod, "insert into t values (2); alter role app password 'new'", "shop", password="old")
        pod.env["POSTGRES_PASSWORD"] = "new"
        assert pod.restore(entry) == []
        assert run_psql(pod, f"table t; {DATABASES}", "shop", password="new") == "1\npostgres shop template1"


def test_claim_with_a_sub_path_is_covered_unless_it_is_shared(pod: CommandPod) -> None:
    pod.pod["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = "pgdata"
    assert pod.source(preset="postgres").covered_claims() == {Ref("shop", "data")}
    pod.memory.add(PODS, {**pod.pod, "metadata": {"namespace": "shop", "name": "web"}})
    assert not pod.source(preset="postgres").covered_claims()


def test_images_are_recognized() -> None:
    images = ("bitnami/postgresql:16", "pgvector/pgvector:pg17", "ghcr.io/immich-app/postgres:14", "postgis/postgis")
    assert set(map(preset_for_image, images)) == {"postgres"}
