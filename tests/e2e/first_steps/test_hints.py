"""After each everyday error, a user does what the printed hint says, and succeeds.

The setup is that of the quick start, with an ordinary owner of the database.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit.config.loader import update_config
from drkit_lab.postgres import LabPostgres
from tests.support.draws import draw
from tests.support.hints import follow_hint
from tests.support.site import CommandResult, Site
from tests.support.volume_site import NAME, volume_site

pytestmark = pytest.mark.hours

CONFIG = ".config/drkit/drkit.yaml"
INIT = ("init", "--database", "shop", "--vault", "vault")


@contextmanager
def new_shop(directory: Path, postgres: LabPostgres) -> Iterator[Site]:
    """Yield a machine without a configuration. ``$SHOP`` is the name of its database, and of that database's owner."""
    name = f"shop_{uuid.uuid4().hex[:8]}"
    password = uuid.uuid4().hex
    with postgres.dsn("postgres").connect() as admin:
        admin.execute(f"create user {name} password '{password}'")
        admin.execute(f"create database {name} owner {name}")
    with postgres.dsn(name, user=name, password=password).connect() as owner:
        owner.execute("create table orders as select generate_series(1, 100) as id")

    environment = {"SHOP": name, "DATABASE_URL": postgres.address(name, user=name, password=password)}
    yield Site(directory, postgres, environment, forked=True)

    with postgres.dsn("postgres").connect() as admin:
        owned = admin.execute(
            "select datname from pg_database where datdba = %s::regrole or datname ^@ %s", [name, name]
        )
        for (database,) in owned.fetchall():
            admin.execute(f'drop database "{database}" with (force)')
        admin.execute(f"drop user {name}")


@pytest.fixture
def blank(tmp_path: Path, postgres: LabPostgres) -> Iterator[Site]:
    with new_shop(tmp_path, postgres) as site:
        yield site


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, postgres: LabPostgres) -> Iterator[Site]:
    """Yield a machine after ``drkit init``, with a target. The owner may create databases."""
    with new_shop(tmp_path_factory.mktemp("shop"), postgres) as site:
        run_sql(site, f"alter user {site.environment['SHOP']} createdb")
        site.run(*INIT, "--config-only")

        site.environment["SPARE"] = postgres.address(f"{site.environment['SHOP']}_spare")
        target = {"databases": [{"name": "shop", "dsn": {"env": "SPARE"}}]}
        update_config(site.path / CONFIG, {("targets",): {"spare": target}})
        site.run("init")
        yield site


def run_sql(site: Site, statement: str, database: str = "postgres") -> None:
    with site.connect(database) as connection:
        connection.execute(statement)


def count_orders(site: Site, database: str) -> int:
    with site.connect(database) as connection:
        return len(connection.execute("table orders").fetchall())


def provoke(site: Site, line: str) -> str:
    """Return the error of a command that must fail, but not with an unexpected error."""
    result = site.run(*shlex.split(line), expect=None)
    assert result.status not in {0, 1}, result
    return result.err


def fail_and_follow(site: Site, line: str) -> CommandResult:
    return site.run(*follow_hint(shlex.split(line), provoke(site, line)))


@pytest.mark.parametrize(
    ("line", "success"),
    draw(
        [
            ("undo --plan shpo", "database/shop"),
            ("undo --plan database/shpo", "database/shop"),
            ("undo database", "database/shop"),
            ("undo database/shop", "to revert:"),
            ("undo database/shop --point 2001", "BACKUP"),
            ("undo database/shop --at 2001-01-01", "BACKUP"),
            ("undo database/shop:orders", "restored 100 rows"),
            ("extract --output out shpo", "database/shop"),
            ("restore --plan --to spar", "restore to spare"),
            ("restore --plan --to spare --only shpo", "database/shop"),
            ("restore --to spare --at 2001-01-01", "BACKUP"),
            ("backups show 2001", "BACKUP"),
            ("verify 2001", "BACKUP"),
        ],
        4,
    ),
)
def test_slip_on_the_command_line(shop: Site, line: str, success: str) -> None:
    assert success in fail_and_follow(shop, line).out


@pytest.mark.parametrize(
    ("line", "success"),
    [
        ("undo --plan shop", "replace database"),
        ("undo shop:orders --as orders_copy --at now", "restored 100 rows"),
        ("extract shop", "database-shop"),
        ("restore --plan", "restore to spare"),
        ("backups show now", "database/shop"),
    ],
)
def test_obvious_spelling_works(shop: Site, line: str, success: str) -> None:
    assert success in shop.run(*line.split()).out


def test_undo_has_the_options_that_hints_about_vaults_suggest(shop: Site) -> None:
    undo = "undo database/shop --confirm shop --from-vault databases --expect-point"
    assert "20990101T000000Z-1a2b3c" in provoke(shop, f"{undo} 20990101T000000Z-1a2b3c")

    run_sql(shop, "delete from orders", shop.environment["SHOP"])
    shop.run(*undo.split(), shop.points()[0]["id"])
    assert count_orders(shop, shop.environment["SHOP"]) == 100


def test_owner_who_may_not_create_a_database(blank: Site) -> None:
    blank.run(*INIT, "--config-only")
    blank.run("backup")
    copy = f"{blank.environment['SHOP']}_restored"

    beside = f"undo database/shop --as {copy} --confirm shop"
    run_sql(blank, first_statement(provoke(blank, beside)))
    blank.run(*beside.split())
    assert count_orders(blank, copy) == 100

    run_sql(blank, "delete from orders", blank.environment["SHOP"])
    in_place = "undo database/shop --confirm shop"
    run_sql(blank, first_statement(provoke(blank, in_place)))
    blank.run(*in_place.split())
    assert count_orders(blank, blank.environment["SHOP"]) == 100


def first_statement(error: str) -> str:
    statement = re.search(r"(create database|alter role) [^\n;]*", error.partition("hint: ")[2])
    assert statement, error
    return statement[0]


@pytest.mark.parametrize("file", ["wrong-key", "wrong-key.pub"])
def test_wrong_key_is_named_as_typed(shop: Site, tmp_path: Path, file: str) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "wrong-key"], check=True)
    error = provoke(shop, f"restore --recovery-key {tmp_path / file} --to spare --plan")
    assert f"error: {tmp_path / file}" in error


def test_path_as_the_pod_sees_it(site: Site) -> None:
    with volume_site(site.path) as volume:
        site.environment |= {name: str(site.path / name) for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME")}
        (volume.root / "img").mkdir()
        (volume.root / "img/p3.jpg").write_text("a picture")
        volume.back_up()

        fail_and_follow(site, f"extract --output out {NAME}:/var/data/img/p3.jpg")
        assert [file.read_text() for file in site.path.glob("out/**/p3.jpg")] == ["a picture"]

        (volume.root / "img/p3.jpg").unlink()
        volume.back_up()
        assert "did you mean img/p3.jpg?" in provoke(site, f"undo {NAME}:/data/img/p3.jpg")
        assert f"{NAME}:img/p3.jpg" in fail_and_follow(site, f"undo {NAME}:p3.jpg").out
