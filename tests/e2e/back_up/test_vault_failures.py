"""A vault that is locked, missing, full, unreachable, damaged or tampered with."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from drkit.config.loader import update_config
from drkit_lab.ports import free_port
from drkit_lab.storage_box_server import BorgServer, run_borg_server
from tests.support.draws import draw
from tests.support.site import BORG, PASSPHRASE, Site
from tests.support.tcp_proxy import cutting_proxy
from tests.support.vault.remote_backups import LARGE_TABLE_SQL, ssh_options
from tests.support.vault.retention import KEEP_ONE_DAY
from tests.support.waiting import until

pytestmark = pytest.mark.hours


def test_wrong_passphrase_exits_12_and_is_not_printed(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    (site.path / "passphrase").write_text("not the right one\n")
    for command in (["backup"], ["backups"], ["verify"], ["extract", "--output", "out"]):
        result = site.run(*command, expect=12)
        assert "not the right one" not in result.out + result.err
    site.run("setup", "check", expect=12)


def test_unknown_host_key_is_shown_and_can_be_accepted(
    site: Site, small_database: str, borg_server: BorgServer
) -> None:
    known_hosts = site.path / "hosts"
    site.write({"shop": small_database}, url=borg_server.url("db"), vault=ssh_options(borg_server, known_hosts))
    result = site.run("backup", expect=10)
    fingerprint = borg_server.fingerprint()
    assert "unknown" in result.err
    assert f"drkit setup check --trust-host-key {fingerprint}" in result.err
    site.run("setup", "check", "--trust-host-key", "SHA256:" + "A" * 43, expect=10)
    assert not known_hosts.exists()
    assert "no check failed" in site.run("setup", "check", "--trust-host-key", fingerprint).out
    site.run("backup")


def test_changed_host_key_is_refused_with_both_fingerprints(
    site: Site, small_database: str, borg_server: BorgServer
) -> None:
    site.write({"shop": small_database}, url=borg_server.url("db"), vault=ssh_options(borg_server))
    site.run("backup")
    borg_server.replace_host_key()
    result = site.run("backup", expect=10)
    assert "has changed" in result.err
    assert "offered now: SHA256:" in result.err
    assert "known_hosts: SHA256:" in result.err
    new = next(line.split()[2] for line in result.err.splitlines() if "offered now" in line)
    site.run("setup", "check", "--trust-host-key", new)
    site.run("backups")


def test_unreachable_vault_exits_10(site: Site, small_database: str, borg_server: BorgServer) -> None:
    site.write({"shop": small_database}, url=borg_server.url("db", port=free_port()), vault=ssh_options(borg_server))
    for command in ("backup", "backups", "verify", "setup check"):
        site.run(*command.split(), expect=10)


def test_missing_repository_is_an_error_and_is_not_recreated(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backups", expect=10)
    site.run("backup")
    site.vault.rename(site.path / "moved")
    result = site.run("backup", expect=10)
    assert "no longer exists" in result.err
    assert not site.vault.exists()


def test_mistyped_address_starts_no_new_history(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    former = site.vault.rename(site.path / "moved")

    update_config(site.config, {("vaults", "databases", "url"): "mvoed"})
    refusal = site.run("backup", expect=10).err
    assert f"there are no backups at {site.path}/mvoed; they were at {site.vault}" in refusal
    assert "correct vaults.databases.url" in site.run("setup", "check", expect=10).out
    assert not list(site.path.glob("mvoed*"))

    update_config(site.config, {("vaults", "databases", "url"): former.name})
    site.run("backup")
    assert len(site.points()) == 2

    update_config(site.config, {("vaults", "databases", "url"): "empty"})
    site.run("status", "accept", "replaced/databases", "--confirm=shop")
    site.run("backup")
    assert len(site.points()) == 1


def test_source_that_does_not_fit_into_the_vault_fails_alone(
    site: Site, database: Callable[..., str], small_database: str, lab_directory: Path
) -> None:
    bulky = database(LARGE_TABLE_SQL + "insert into bulky select id, reverse(content) from bulky;")
    directory = lab_directory / "full"
    directory.mkdir()
    with run_borg_server(directory, quota="10M") as box:
        site.write({"shop": small_database, "bulky": bulky}, url=box.url("db"), vault=ssh_options(box))
        result = site.run("backup", expect=3)
        assert "full" in result.err
        (point,) = site.points()
        assert [source["name"] for source in point["sources"] if source["status"] != "ok"] == ["database/bulky"]
        site.write({"shop": small_database}, url=box.url("db"), vault=ssh_options(box))
        site.run("backup")
        site.run("verify", "--deep")


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")
@pytest.mark.parametrize("full", ["state", "state/drkit/borg/.cache"])
def test_full_local_disk_is_not_a_full_vault(
    site: Site, small_database: str, borg_server: BorgServer, full: str
) -> None:
    """The user is told to make room on this machine, not to prune good backups."""
    site.write({"shop": small_database}, url=borg_server.url("db"), vault=ssh_options(borg_server))
    (site.path / full).mkdir(parents=True)
    site.wrapper = ("unshare", "--mount", "sh", "-ec", f'mount -t tmpfs -o size=4k none {full}; exec "$@"', "sh")
    result = site.run("backup", expect=16)
    assert "this machine's disk is full" in result.err
    assert "prune" not in result.err


def test_lost_connection_seals_nothing_and_the_next_backup_succeeds(
    site: Site, database: Callable[..., str], borg_server: BorgServer
) -> None:
    bulky = database(LARGE_TABLE_SQL)
    with cutting_proxy(borg_server.port) as proxy:
        known_hosts = proxy.write_known_hosts(borg_server.known_hosts, site.path)
        site.write(
            {"bulky": bulky}, url=borg_server.url("db", port=proxy.port), vault=ssh_options(borg_server, known_hosts)
        )

        proxy.cut_after(3_000_000)
        result = site.run("backup", "--json", expect=10)
        assert proxy.cuts > 0
        assert "lost the connection" in result.err
        error = json.loads(result.out)["error"]
        assert "cannot be reached" in error["message"]
        assert error["transient"]  # the scheduler retries this error

        proxy.heal()
        assert site.points() == []
        site.run("backup")
        site.run("verify", "--deep")
        assert len(site.points()) == 1


def test_lock_of_a_dead_process_is_taken_over(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    environment = {**site.env(), "BORG_PASSPHRASE": PASSPHRASE, "BORG_BASE_DIR": str(site.path / "other-borg")}
    environment["BORG_RELOCATED_REPO_ACCESS_IS_OK"] = "yes"
    holder = subprocess.Popen(
        [BORG, "with-lock", str(site.vault), "sleep", "600"], env=environment, start_new_session=True
    )
    until((site.vault / "lock.exclusive").exists)
    os.killpg(holder.pid, signal.SIGKILL)
    holder.wait()
    assert (site.vault / "lock.exclusive").exists()
    site.run("backup")


def test_tampered_descriptor_is_neither_shown_nor_restored(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    name = next(name for name in site.archives() if name.endswith(".point"))
    comment = json.loads(site.borg("info", "--json", f"::{name}").out)["archives"][0]["comment"]
    text = site.borg("extract", "--stdout", f"::{name}").out
    changed = site.path / "descriptor.json"
    changed.write_text(text.replace('"rows": 500', '"rows": 501', 1))
    assert changed.read_text() != text
    site.borg("delete", f"::{name}")
    site.borg("create", "--comment", comment, f"::{name}", changed.name)
    result = site.run("verify", expect=13)
    assert "descriptor" in result.out
    site.run("backups", "show", expect=13)
    site.run("extract", "--output", "out", expect=13)


def test_tampered_summary_is_listed_as_a_problem_instead_of_a_point(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")

    name = next(name for name in site.archives() if name.endswith(".point"))
    comment = json.loads(site.borg("info", "--json", f"::{name}").out)["archives"][0]["comment"]
    text = site.borg("extract", "--stdout", f"::{name}").out
    (site.path / "descriptor.json").write_text(text)
    site.borg("delete", f"::{name}")
    position = len(comment) // 2
    other = "B" if comment[position] == "A" else "A"
    site.borg(
        "create", "--comment", comment[:position] + other + comment[position + 1 :], f"::{name}", "descriptor.json"
    )

    listing = site.run("backups", "--json").json()
    assert listing["points"] == []
    assert len(listing["problems"]) == 1
    site.run("verify", expect=13)


def test_deleted_archive_makes_the_point_incomplete_and_an_older_one_is_used(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    site.write({"shop": small_database}, targets={"shop": absent_database()})
    site.run("backup")
    site.run("backup")

    newest, older = site.points()
    victim = next(source["archive"] for source in newest["sources"] if source["name"] == "database/shop")
    site.borg("delete", f"::{victim}")

    newest, older = site.points()
    assert newest["complete"] is False
    assert newest["missing"] == ["database/shop", "globals/shop"]
    assert older["complete"] is True
    site.run("verify", expect=13)

    assert newest["id"] in site.run("restore", "--to", "spare", expect=16).err
    plan = site.run("restore", "--to", "spare", "--plan", "--json", "--allow-data-loss").json()["plan"]
    point_by_source = {entry["source"]: entry["point"] for entry in plan["sources"]}
    assert point_by_source["database/shop"] == older["id"]
    assert plan["warnings"]
    site.run("restore", "--to", "spare", "--point", newest["id"], expect=16)


def test_replaced_archive_makes_the_point_incomplete(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    victim = next(source["archive"] for source in site.points()[0]["sources"] if source["name"] == "database/shop")
    (site.path / "database.dump").write_bytes(b"PGDMP something else")
    site.borg("delete", f"::{victim}")
    site.borg("create", f"::{victim}", "database.dump")
    assert site.points()[0]["complete"] is False
    site.run("verify", expect=13)


@pytest.mark.parametrize("command", draw([["verify"], ["verify", "latest"], ["verify", "--deep"]], 1))
def test_flipped_bit_fails_every_kind_of_verification(
    site: Site, database: Callable[..., str], command: list[str]
) -> None:
    site.write({"bulky": database(LARGE_TABLE_SQL)})
    site.run("backup")
    segment = max((site.vault / "data").rglob("*"), key=lambda path: path.stat().st_size if path.is_file() else 0)
    with segment.open("r+b") as file:
        position = segment.stat().st_size // 3
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 0x10]))
    site.run(*command, expect=13)


def test_points_stay_ordered_when_the_clock_goes_back(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    first = site.points()[0]["id"]

    shifted = site.path / "shifted"
    shifted.mkdir()
    (shifted / "sitecustomize.py").write_text(_CLOCK_AN_HOUR_BACK)
    site.environment["PYTHONPATH"] = str(shifted)
    result = site.run("backup")
    assert "clock" in result.err

    del site.environment["PYTHONPATH"]
    points = site.points()
    assert points[1]["id"] == first
    assert len(points) == 2
    site.run("verify")

    site.run("backup")
    assert len(site.points()) == 3
    assert site.points()[0]["id"] not in {point["id"] for point in points}


_CLOCK_AN_HOUR_BACK = """
import datetime, time
_time, _datetime = time.time, datetime.datetime
time.time = lambda: _time() - 3600
class Shifted(_datetime):
    @classmethod
    def now(cls, tz=None):
        return cls.fromtimestamp(time.time(), tz)
datetime.datetime = Shifted
"""


def test_prune_uses_the_reserved_space(site: Site, small_database: str) -> None:
    site.write({"shop": small_database}, vault=f", {KEEP_ONE_DAY}")
    site.run("backup", "--scheduled")
    newest = site.run("backup", "--scheduled", "--json").json()["id"]
    site.run("verify", "latest")
    site.borg("config", str(site.path / "vault"), "additional_free_space", "1000T")
    assert "is full" in site.run("backup", "--scheduled", expect=3).err
    site.run("backups", "prune")
    assert [point["id"] for point in site.points()] == [newest]
