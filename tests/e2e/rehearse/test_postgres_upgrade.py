"""``drkit verify --deep --postgres``, from the installed PostgreSQL to version 18."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.postgres import versions
from tests.support.postgres.dump_routes import start_server
from tests.support.runbooks import guide
from tests.support.site import Site

pytestmark = pytest.mark.hours

_HEALTHY = """
create table note as select g as id, md5(g::text) from generate_series(1, 100) g;
create function notes() returns bigint language sql as 'select count(*) from note';
set check_function_bodies = off;
create function broken_before() returns bigint language sql as 'select count(*) from missing';
alter database shop set work_mem = '7MB'"""
_REMOVED_IN_18 = """
create view wal_writes as select wal_write from pg_stat_wal;
create function wal_syncs() returns bigint language sql as 'select wal_sync from pg_stat_wal'"""
_REMOVED_IN_16 = "alter database shop set force_parallel_mode = off; alter role shop set force_parallel_mode = off"


def test_planted_incompatibilities_are_named(tmp_path: Path, lab_directory: Path) -> None:
    with start_server(lab_directory, versions.OLDEST) as server:
        site = Site(tmp_path, server.postgres, forked=True)
        server.sql("create database shop", "postgres")
        server.sql(_HEALTHY, "shop")
        site.write({"shop": "shop"})
        programs = versions.bin_dir(18)
        site.config.write_text(f"{site.config.read_text()}\npostgresql: {{bin_dirs: [{programs}]}}\n")
        site.run("backup")
        _, *command = guide("upgrades").commands[0]
        assert "what loads today survives" in site.run(*command).out
        assert "or newer" in site.run("verify", "--deep", "--postgres", "12", expect=16).out

        server.sql(f"{_REMOVED_IN_18}; {_REMOVED_IN_16}", "shop")
        site.run("backup")
        findings = site.run(*command, "--json", expect=3).json()["findings"]
    problems = [finding["message"] for finding in findings if finding["severity"] == "error"]
    for name in ("view public.wal_writes", "function public.wal_syncs()"):
        assert any(problem.startswith(name) for problem in problems), problems
    assert sum("force_parallel_mode" in problem for problem in problems) == 2
    assert len(problems) == 4
    assert not any(point["verified"] for point in site.points())
