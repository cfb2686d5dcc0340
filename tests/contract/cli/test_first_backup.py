"""A new user's way from ``drkit init`` to a verified backup and a restore of one database."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import datetime, timedelta

import pytest
from typer.testing import CliRunner, Result

from drkit.cli.main import app
from drkit.config.loader import load_config
from tests.support.recovery_key import PasswordManager
from tests.support.site import DRKIT, Site
from tests.support.terminal import Answers, converse
from tests.support.vault.retention import KEEP_ONE_DAY

pytestmark = pytest.mark.hours

WRITE_CONFIG = ("init", "--config-only", "--database", "shop", "--config", "drkit.yaml")


@pytest.fixture(autouse=True)
def _home(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.environment = {"KUBECONFIG": "none", "COLUMNS": "80", "NO_COLOR": "1", "TERM": "xterm"}
    monkeypatch.chdir(site.path)
    for name, value in site.env().items():
        monkeypatch.setenv(name, value)


def drkit(*words: str, expect: int = 0) -> Result:
    result = CliRunner().invoke(app, words)
    assert result.exit_code == expect, result.output
    return result


def run_init(site: Site, answers: Answers) -> str:
    status, screen = converse([DRKIT, "init", "--config", "drkit.yaml"], answers, site.env())
    assert status == 0, screen
    return screen


def test_questions_lead_to_a_verified_backup_that_is_not_called_safe(
    site: Site, small_database: str, absent_database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> None:
    address = re.sub(r":[^:]*@", "@", site.postgres.address(small_database))
    answers = [("one PostgreSQL", ""), ("Connection", "typo"), ("Connection", address), ("Password", "mistyped")]
    answers += [("Password", site.postgres.password)]
    places = [("Store", "me@host:23/./dir"), ("Store", "/dev/null/backups"), ("Store", "ssh://me@127.0.0.1:1/./shop")]
    corrections = [("Store", ""), ("Store", "backups")]
    alerts = [("NOTIFY_URL", ""), ("PING_URL", "")]
    manager = PasswordManager()
    screen = run_init(site, [*answers, *places, *alerts, *corrections, manager.store_and_paste, ("Start?", "n")])
    assert re.search(r"(?s)drkit will add:.*the backups .*nothing was changed outside", screen)
    assert not (site.path / "backups").exists()

    first_key = manager.key
    screen += run_init(site, [*alerts, manager.store_and_paste, ("Start?", "y")])
    assert manager.key == first_key
    assert screen.count("cannot be reached") == 2
    assert "not found" not in screen, "a user without a cluster is not told what a cluster needs"
    assert "the backup was restored in a test" in screen
    assert "step 1 of 2: back up" in screen
    assert re.search(r"testing the backups: done in .* \(2 of 2 steps\)", screen)
    assert f"globals/{small_database}: done" not in screen
    assert f"{small_database}: AT RISK" in screen
    assert address in screen, "the user sees the connection string while typing it"
    assert site.postgres.password not in screen + site.config.read_text()
    (error,) = re.findall(r"(?s)cannot connect.*?\n(?=Password)", screen)
    assert error.count("FATAL") == 1
    assert max(map(len, error.splitlines())) <= 80
    assert not re.search(r"\x1b\[(\d+;)?3\d[;m]", screen), "NO_COLOR is set"
    assert list(load_config(site.config).vaults) == ["databases"]

    status = drkit("status", expect=24).stdout
    assert "no backup" not in status
    for risk in ("AT RISK", "on this machine's own disk", "no scheduler is running", "no notification"):
        assert risk in status
    site.config.write_text(site.config.read_text().replace("#   spare", "  spare"))
    monkeypatch.setenv("SPARE_DSN", site.postgres.address(target := absent_database()))
    plan = drkit("restore", "--to", "spare", "--plan")
    restored = drkit("restore", "--to", "spare")
    assert "STEP" not in restored.stdout
    assert " ".join(restored.stdout.split()).endswith("Z from vault databases; row counts match the backup")
    assert "(deep)" in drkit("backups").stdout
    assert "did you mean --to spare?" in drkit("restore", "--to", "spar", expect=4).stderr
    with site.connect(target) as connection:
        assert connection.execute("select count(*) from customer").fetchone() == (500,)
    for text in (
        status,
        plan.stdout,
        restored.stdout,
        drkit("backups").stdout,
        drkit("setup", "schedule", "show").stdout,
    ):
        assert max(map(len, text.splitlines())) <= 80, text
        assert len(text.splitlines()) <= 24, text


def test_paths_in_the_home_directory_fit_80_columns(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = site.path / ("long-name" * 8)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setenv("DATABASE_URL", site.postgres.address(small_database))
    config = str(home / "shop/drkit.yaml")
    output = drkit(*WRITE_CONFIG, "--config", config).stdout
    assert output.endswith("run: drkit init --config ~/shop/drkit.yaml\n")
    for command, code in (("backup", 0), ("verify", 0), ("backups show latest", 0), ("setup check", 0), ("status", 24)):
        output += drkit(*command.split(), "--config", config, expect=code).stdout
    assert [line for line in output.splitlines() if len(line) > 80] == []


def test_directory_that_cannot_be_created_fails_the_check_and_the_backup(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", site.postgres.address(small_database))
    drkit(*WRITE_CONFIG, "--vault", "/proc/sys/backups")  # read-only even for root
    for command in ("setup check", "backup"):
        output = " ".join(drkit(*command.split(), expect=16).output.split())
        assert "no permission to write to /proc/sys" in output
        assert "sudo install -d" in output


def test_second_setup_with_the_same_name_is_refused(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", site.postgres.address(small_database))
    drkit(*WRITE_CONFIG)
    drkit(*WRITE_CONFIG, "--config", "second/drkit.yaml")
    drkit("backup")
    commands = (
        "backup",
        "verify",
        "status",
        "setup check",
        "setup schedule show",
        "setup keys publish",
        "drill run worker-down",
    )
    for command in commands:
        error = drkit(*command.split(), "--config", "second/drkit.yaml", expect=4).stderr
        assert f"{site.config} also uses the name shop" in error
    restore = CliRunner().invoke(app, "extract --output out --config second/drkit.yaml")
    assert "also uses the name" not in restore.output

    (site.path / "copy.yaml").write_text(site.config.read_text())
    drkit("setup", "schedule", "show", "--config", "copy.yaml")
    site.config.unlink()
    drkit("setup", "schedule", "show", "--config", "second/drkit.yaml")


def test_reason_of_a_failed_connection_is_reported_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    two_attempts = re.sub(r"@([^/]+)", r"@\1,\1", site.postgres.address("misspelled"))
    monkeypatch.setenv("DATABASE_URL", two_attempts)
    assert drkit(*WRITE_CONFIG, expect=4).stderr.count("FATAL") == 1


def test_unused_vault_is_skipped_and_a_bad_passphrase_is_explained_once(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", site.postgres.address("misspelled"))
    assert "cannot connect" in drkit(*WRITE_CONFIG, expect=4).stderr
    monkeypatch.setenv("DATABASE_URL", site.postgres.address(small_database))
    drkit(*WRITE_CONFIG)
    unused = "vaults:\n  cluster: {url: unused, passphrase: {file: shop.dsn}}"
    site.config.write_text(site.config.read_text().replace("vaults:", unused, 1))
    passphrase = site.path / "databases.passphrase"
    log = drkit("backup", "--verbose").stderr
    assert re.search(r"pg_dump exited with 0 after \d", log)
    assert passphrase.read_text().strip() not in log
    assert "vault cluster: skipped" in drkit("verify").stderr
    job = site.run("setup", "schedule", "once", "prune", "--json", "--verbose")
    assert job.json()["outcome"] == "done"
    messages = [json.loads(line)["message"] for line in job.err.splitlines()]
    assert any("borg exited" in message for message in messages)
    assert any(re.search(r"vault databases keeps \S+: \w", message) for message in messages)
    assert "[Service]" in json.loads(drkit("setup", "schedule", "install", "--print", "--json").stdout)["unit"]
    assert '"name": "drkit_points"' in drkit("status", "metrics", "--json").stdout

    brief = drkit("setup", "check").stdout
    detailed = drkit("setup", "check", "--verbose").stdout
    assert "WARNING  recovery key" in brief
    assert "signing key" not in brief
    assert "ok       signing key" in detailed

    passphrase.write_text("not the right one")
    for command in ("backup", "verify", "status", "setup check"):
        output = drkit(*command.split(), expect=12).output
        assert " ".join(output.split()).count("rejected the passphrase") == 1, output
    passphrase.unlink()
    assert "restore the saved passphrase" in drkit("backups", expect=4).stderr


def test_default_retention_keeps_recent_points_and_those_made_by_hand(
    site: Site, small_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DATABASE_URL", site.postgres.address(small_database))
    drkit(*WRITE_CONFIG)
    drkit("backup", "--keep", "90d", "--note", "before the upgrade")
    site.run("setup", "schedule", "once", "backup")
    drkit("backup")

    by_hand, scheduled, pinned = site.points()
    assert (scheduled["manual"], scheduled["expires"]) == (False, None)
    for point, days in ((by_hand, 14), (pinned, 90)):
        assert datetime.fromisoformat(point["expires"]) - datetime.fromisoformat(point["created"]) == timedelta(days)

    listed = " ".join(drkit("backups").stdout.split())
    assert f"{pinned['id']}: made by hand, kept at least until {pinned['expires']}: before the upgrade" in listed
    assert site.run("backups", "prune", "--json").json()["vaults"]["databases"]["removed"] == []

    defaults = site.config.read_text()
    site.config.write_text(defaults.replace("keep: {within: 3d, daily: 7, weekly: 4}", KEEP_ONE_DAY))
    lowered = site.run("backups", "prune", "--json").json()["vaults"]["databases"]
    assert lowered["removed"] == [scheduled["id"]]
    assert lowered["kept"][pinned["id"]] == f"made by hand, until {pinned['expires']}: before the upgrade"

    drkit("backups", "drop", pinned["id"], "--confirm", "shop")
    assert [point["id"] for point in site.points()] == [by_hand["id"]]
    drkit("backups", "prune")
