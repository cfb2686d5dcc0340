"""Interrupted and killed runs: partial work never counts as complete, and is cleaned up."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Callable

import pytest

from drkit.sources.postgres.restore.staging_database import staging_name
from tests.support.draws import draw
from tests.support.processes import descendants, find_descendant, is_alive, stderr_so_far
from tests.support.site import Site, finish
from tests.support.vault.remote_backups import LARGE_TABLE_SQL
from tests.support.waiting import until

pytestmark = pytest.mark.hours


def _vault_size(site: Site) -> int:
    return sum(file.stat().st_size for file in (site.vault / "data").rglob("*") if file.is_file())


def _kill(child: subprocess.Popen[str], number: signal.Signals = signal.SIGKILL) -> list[int]:
    """Kill only the drkit process and return the ids of its descendants."""
    started = descendants(child.pid)
    child.send_signal(number)
    child.wait()
    return started


KILL_POINTS: dict[str, Callable[[Site, subprocess.Popen[str]], bool]] = {
    "while connecting": lambda _, child: find_descendant(child.pid, "borg") is not None,
    "when pg_dump starts": lambda _, child: find_descendant(child.pid, "pg_dump") is not None,
    "with data in the vault": lambda site, _: _vault_size(site) > 4_000_000,
    "after the first source": lambda _, child: "database/first: done" in stderr_so_far(child),
    "while the small sources are stored": lambda _, child: "globals/first: done" in stderr_so_far(child),
    "before the descriptor": lambda _, child: "sources in vault databases: done" in stderr_so_far(child),
}


@pytest.mark.parametrize("moment", draw(KILL_POINTS))
def test_killed_backup_adds_no_point_and_the_next_run_cleans_up(
    site: Site, database: Callable[..., str], small_database: str, moment: str
) -> None:
    site.write({"first": small_database, "bulky": database(LARGE_TABLE_SQL)})
    site.run("backup")
    before = [point["id"] for point in site.points()]

    with site.connect("postgres"):
        child = site.start("backup", "--verbose")
        until(lambda: KILL_POINTS[moment](site, child) or child.poll() is not None)
        assert child.poll() is None, "the process exited before it could be killed"
        started = _kill(child)
    until(lambda: not any(is_alive(pid) for pid in started))

    assert [point["id"] for point in site.points()] == before
    site.run("verify")

    site.run("backup")
    points = site.points()
    assert len(points) == len(before) + 1
    assert all(point["complete"] for point in points)
    archived_ids = {name.split(".")[1] for name in site.archives()}
    assert archived_ids == {point["id"] for point in points}, "the killed run left archives behind"


@pytest.mark.parametrize("number", draw([signal.SIGINT, signal.SIGTERM], 1))
def test_interrupted_backup_exits_130_and_removes_its_archives(
    site: Site, database: Callable[..., str], small_database: str, number: signal.Signals
) -> None:
    site.write({"first": small_database, "bulky": database(LARGE_TABLE_SQL)})
    site.run("backup")
    before = site.archives()
    child = site.start("backup", "--verbose")
    until(lambda: "database/first: done" in stderr_so_far(child) or child.poll() is not None)
    child.send_signal(number)
    result = finish(child)
    assert result.status == 130, result
    assert site.archives() == before
    site.run("backup")


@pytest.mark.parametrize("option", [["--resume"], []], ids=["resumed", "restarted"])
def test_killed_restore_publishes_nothing_and_the_next_run_completes(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str], option: list[str]
) -> None:
    second = absent_database()
    site.write({"b": database(LARGE_TABLE_SQL)}, targets={"b": second})
    site.run("backup")

    child = site.start("restore", "--to", "spare")
    until(lambda: _is_loading(site, staging_name(second)) or child.poll() is not None)
    started = _kill(child)
    until(lambda: not any(is_alive(pid) for pid in started))
    assert not _exists(site, second)
    assert _exists(site, staging_name(second))

    report = site.run("restore", "--to", "spare", *option, "--json").json()
    assert report["verified"] is True
    assert [attempt["status"] for attempt in report["attempts"]] == [*(["killed"] if option else []), "finished"]
    site.run("restore", "--to", "spare", "--resume", expect=16)
    assert not _exists(site, staging_name(second))
    with site.connect(second) as connection:
        assert connection.execute("select count(*) from bulky").fetchone() == (3000,)


def test_database_created_during_the_restore_is_not_overwritten(
    site: Site, database: Callable[..., str], absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"b": database(LARGE_TABLE_SQL)}, targets={"b": target})
    site.run("backup")

    child = site.start("restore", "--to", "spare")
    until(lambda: _is_loading(site, staging_name(target)) or child.poll() is not None)
    with site.connect("postgres") as server:
        server.execute(f"create database {target}")
    result = finish(child)
    assert result.status == 14, result
    assert staging_name(target) in result.err

    with site.connect("postgres") as server:
        server.execute(f"drop database {target}")
    site.run("restore", "--to", "spare", "--resume")
    with site.connect(target) as connection:
        assert connection.execute("select count(*) from bulky").fetchone() == (3000,)


def _exists(site: Site, database: str) -> bool:
    with site.connect("postgres") as server:
        return server.execute("select from pg_database where datname = %s", [database]).fetchone() is not None


def _is_loading(site: Site, database: str) -> bool:
    with site.connect("postgres") as server:
        row = server.execute("select count(*) from pg_stat_progress_copy where datname = %s", [database]).fetchone()
    return row is not None and row[0] > 0


def test_resume_detects_a_load_that_was_committed_but_not_journaled(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    target = absent_database()
    site.write({"a": small_database}, targets={"a": target})
    site.run("backup")
    site.run("restore", "--to", "spare")
    journal = next((site.path / "state/drkit/restores/spare").iterdir())
    lines = journal.read_text().splitlines(keepends=True)
    entries = [json.loads(line) for line in lines]
    loads = [number for number, entry in enumerate(entries) if entry.get("step", "").startswith("load")]
    load_done_line = next(number for number in loads if entries[number].get("status") == "done")
    journal.write_text("".join(lines[:load_done_line]) + lines[load_done_line][:10])
    assert site.run("restore", "--to", "spare", "--resume", "--json").json()["verified"] is True
