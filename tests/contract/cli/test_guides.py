"""The quick start and the guides that follow it work when they are copied. The others are in ``tests/e2e``."""

from __future__ import annotations

import getpass
import re
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.sources.postgres.client.programs import find_client
from drkit.sources.postgres.load.pg_restore import pg_restore_command, restore_environment
from drkit_lab.storage_box_server import run_storage_box
from tests.support.guide_reader import fill_in
from tests.support.http_sink import sink
from tests.support.recovery_key import KEY_FILE, take_recovery_key
from tests.support.runbooks import document, guide
from tests.support.site import DRKIT, Site
from tests.support.terminal import Answers, converse

pytestmark = pytest.mark.hours


@pytest.mark.release
def test_quick_start_then_verification_and_the_recovery_key(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    config = site.path / ".config/drkit/drkit.yaml"
    databases = {"shop": small_database, "shop_restored": absent_database()}
    page = document("docs/quick-start.md")
    address = r"postgresql://USER:PASSWORD@HOST/(\w+)"
    page = replace(page, text=re.sub(address, lambda url: f"'{site.postgres.address(databases[url[1]])}'", page.text))
    init, status, _accept, restore = fill_in(page, {"shop_restored": databases["shop_restored"]}).blocks

    assert "AT RISK" in site.run_block(init).out
    with sink() as receiver:
        site.environment |= {"NOTIFY_URL": f"json://{receiver.address}/", "PING_URL": f"http://{receiver.address}/"}
        site.run("init", "--offsite", "--external-schedule")
    take_recovery_key(config.parent, site.path)
    assert site.run_block(status).out.startswith("shop: SAFE")
    site.run_block(restore)
    with site.connect(databases["shop_restored"]) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)
    assert "RTO of a full restore   not measured" in site.run("status", "--verbose").out

    site.run_runbook(guide("verify"))

    pasted = {command: f"{command} --recovery-key {KEY_FILE}" for command in ("setup keys check", "setup keys open")}
    check, recover = fill_in(guide("recovery-key"), pasted).blocks
    site.run_block(check)
    for name in ("drkit.yaml", "databases.passphrase", "signing.key", "signing.key.pub"):
        config.with_name(name).unlink()
    assert re.search(r"\d{8}T\d{6}Z-", site.run_block(recover).out)


@pytest.mark.release
def test_backups_move_to_a_storage_box_as_its_guide_says(site: Site, small_database: str, tmp_path: Path) -> None:
    site.environment["DATABASE_URL"] = site.postgres.address(small_database)
    assert "own disk" in site.run("init", "--database", "shop").out

    with run_storage_box(tmp_path) as box:
        account = f"{getpass.getuser()}@127.0.0.1:{box.port}"
        fingerprint = box.fingerprint()
        assert fingerprint in site.run("init", "--vault", f"ssh://{account}/./k3s", expect=10).err
        checks = site.run("setup", "check", "--json", expect=10).json()["checks"]
        assert [check["subject"] for check in checks if "host key" in check["message"].lower()] == ["vault databases"]

        address = {"u1-sub1@u1-sub1.your-storagebox.de:k3s": f"ssh://{account}/./k3s"}
        page = fill_in(guide("storage-box"), {**address, "FINGERPRINT": fingerprint})
        # The account's first key stands in for its password.
        script = f"ssh-agent sh -ec 'ssh-add {box.full_key}; {page.blocks[0].text}'"
        output = site.run_block(replace(page.blocks[0], text=script)).out

        assert "own disk" not in output
        assert "the backup was restored in a test" in output
        assert (
            box.full_key.with_suffix(".pub").read_text().split()[1]
            in (box.storage / ".ssh/authorized_keys").read_text()
        )


def test_mistyped_address_is_corrected_until_it_has_a_backup(site: Site, small_database: str, tmp_path: Path) -> None:
    site.environment["DATABASE_URL"] = site.postgres.address(small_database)
    mistyped = "ssh://me@127.0.0.1:1/./k3s"

    with run_storage_box(tmp_path) as box:
        keys = box.storage / ".ssh/authorized_keys"
        users_keys = keys.read_text()

        def start(_screen: str) -> str:
            assert keys.read_text() == users_keys, "the questions change nothing"
            return "y"

        script = f"ssh-add {box.full_key}; {DRKIT} init --database shop --vault {mistyped}"
        answers: Answers = [
            *(("NOTIFY_URL", ""), ("PING_URL", "")),
            ("Store", f"ssh://{getpass.getuser()}@127.0.0.1:{box.port}/./k3s"),
            *(("host key", "n"), ("Store", ""), ("host key", "y")),
            *(("BUCKET_URL", ""), ("Paste it", ""), ("Start?", start)),
        ]
        status, screen = converse(["ssh-agent", "sh", "-ec", script], answers, site.env())

    assert status == 0, screen
    assert "the backup was restored in a test" in screen
    assert "already uses" in site.run("init", "--vault", mistyped, expect=2).err


@pytest.mark.parametrize(("rows", "part"), [(10, "small-sources-1"), (300_000, "database-shop")])
def test_dump_is_extracted_with_borg_alone(site: Site, database: Callable[..., str], rows: int, part: str) -> None:
    source = database(f"create table notes as select md5(i::text) from generate_series(1, {rows}) i")
    site.write({"shop": source})
    site.run("backup")
    page = fill_in(
        guide("troubleshooting"), {"VAULT_URL": str(site.vault), "PASSPHRASE_FILE": str(site.path / "passphrase")}
    )
    block = page.blocks[1]
    names = site.run_block(replace(block, text=block.text.partition("mkdir")[0])).out.split()
    (archive,) = (name for name in names if f".{part}" in name)

    site.run_block(replace(block, text=block.text.replace("ARCHIVE", archive)))

    (dump,) = (site.path / "extracted").rglob("database.dump")
    copy = database()
    argv = pg_restore_command([find_client("pg_restore", site.postgres.major)], copy, [str(dump)])
    with restore_environment(site.postgres.dsn(copy)) as (env, fds):
        subprocess.run(argv, env=env, pass_fds=fds, check=True)
    with site.connect(copy) as connection:
        assert connection.execute("select count(*) from notes").fetchone() == (rows,)


def test_dns_script_replaces_all_values_of_a_record(tmp_path: Path) -> None:
    (script,) = (block.text for block in document("docs/guides/public-names.md").blocks if block.text.startswith("#!"))
    command = ["sh", "-c", "nsupdate() { cat; }\n" + script, "set-record", "a.test", "A", "192.0.2.1", "192.0.2.2"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).splitlines() == [
        "key hmac-sha256:drkit THE-SECRET",
        "update delete a.test A",
        "update add a.test 60 A 192.0.2.1",
        "update add a.test 60 A 192.0.2.2",
        "send",
    ]


def test_own_scenario_is_valid_and_listed(site: Site) -> None:
    config = site.path / ".config/drkit/drkit.yaml"
    config.parent.mkdir(parents=True)
    config.write_text("cluster: {name: shop}\n")

    listing = site.run_block(guide("own-scenario").blocks[0]).out
    assert re.search(r"(?m)^shop-pod-killed .*A pod of the shop is killed", listing)


def test_undo_shows_its_changes(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    assert "replace database shop" in site.run_runbook(guide("undo"))[0].out
