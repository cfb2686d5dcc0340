"""The quick start and the guides that follow it work when they are copied. The others are in ``tests/e2e``."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from drkit.common.errors import NOT_SAFE
from drkit.sources.postgres.client.programs import find_client
from drkit.sources.postgres.load.pg_restore import pg_restore_command, restore_environment
from tests.support.guide_reader import fill_in
from tests.support.runbooks import document, guide
from tests.support.site import Site

pytestmark = pytest.mark.slow


def test_quick_start_then_verification_and_escrow(
    site: Site, small_database: str, absent_database: Callable[..., str]
) -> None:
    config, databases = (
        site.path / ".config/drkit/drkit.yaml",
        {"shop": small_database, "shop_restored": absent_database()},
    )
    page = document("docs/quick-start.md")
    address = r"postgresql://USER:PASSWORD@HOST/(\w+)"
    page = replace(page, text=re.sub(address, lambda url: f"'{site.postgres.address(databases[url[1]])}'", page.text))
    backup, restore, status = page.blocks

    assert "everything is intact" in site.run_block(backup).out
    config.write_text(config.read_text().replace("#   spare", "  spare"))
    assert page.settings[0].splitlines()[1] in config.read_text()
    site.run_block(restore)
    with site.connect(databases["shop_restored"]) as connection:
        assert connection.execute("select count(*) from purchase").fetchone() == (2000,)
    assert "AT RISK" in site.run_block(replace(status, status=NOT_SAFE)).out

    site.run_runbook(guide("verify"))

    page = guide("escrow")
    create_key, export, recover = page.blocks
    recipient = site.run_block(create_key).out.strip()
    section = page.settings[0].replace("ssh-ed25519 YOURPUBLICKEY", recipient)
    config.write_text(re.sub(r"(?m)^escrow:.*\n  recipients:.*\n", section, config.read_text()))
    site.environment["SPARE_DSN"] = site.postgres.address(databases["shop_restored"])
    site.run_block(export)
    for name in ("drkit.yaml", "databases.passphrase", "signing.key", "signing.key.pub"):
        config.with_name(name).unlink()
    assert re.search(r"\d{8}T\d{6}Z-", site.run_block(recover).out)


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
    (script,) = (block.text for block in document("docs/guides/restore.md").blocks if block.text.startswith("#!"))
    command = ["sh", "-c", "nsupdate() { cat; }\n" + script, "set-record", "a.test", "A", "192.0.2.1", "192.0.2.2"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).splitlines() == [
        "update delete a.test A",
        "update add a.test 60 A 192.0.2.1",
        "update add a.test 60 A 192.0.2.2",
        "send",
    ]


def test_undo_shows_its_changes(site: Site, small_database: str) -> None:
    site.write({"shop": small_database})
    site.run("backup")
    assert "replace database shop" in site.run_runbook(guide("undo"))[0].out
