"""After each everyday error, a user does what the printed hint says, and succeeds.

The setup is that of the quick start, with an ordinary owner of the database.
"""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from drkit.config.loader import update_config
from drkit_lab.postgres import LabPostgres
from tests.support.hints import follow_hint
from tests.support.http_sink import sink
from tests.support.runbooks import Block
from tests.support.site import CommandResult, Site, finish
from tests.support.volume_site import NAME, volume_site
from tests.support.waiting import until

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


def test_hints_of_the_status_lead_to_safe(blank: Site) -> None:
    blank.run(*INIT, "--config-only")
    fail_and_follow(blank, "undo database/shop --plan")  # there is no backup yet

    # A test has neither a second machine nor systemd.
    update_config(blank.path / CONFIG, {("schedule", "external"): True})
    blank.run("status", "accept", "risk/onsite/databases")

    with sink() as inbox:
        samples = {
            "ntfys://…": f"json://{inbox.address}/",
            "https://…": f"http://{inbox.address}/",
            "drkit setup keys check": "cat .config/drkit/*.recovery-key"
            " | drkit setup keys check --recovery-key /dev/stdin",
        }
        followed = []
        while (status := blank.run("status", expect=None)).status != 0:
            hint = re.findall(r"(?m)^  ! .*\n +(.*)", status.out)[0]

            # This owner is no superuser, and cannot become one.
            _, _, command = hint.rpartition("once that is fixed; or do without: ")
            assert command not in followed, f"this did not help: {command}\n{status.out}"
            followed.append(command)

            for sample, value in samples.items():
                command = command.replace(sample, value)
            blank.run_block(Block(command, status=0))

    assert status.out.startswith("shop: SAFE")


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


def test_restore_on_a_blank_machine_continues_after_ctrl_c(
    shop: Site, site: Site, absent_database: Callable[..., str]
) -> None:
    shutil.copy(next(shop.path.glob(".config/drkit/*.recovery-key")), site.path / "key")
    target = absent_database(f"{shop.environment['SHOP']}_spare")
    typed = ["restore", "--to", "spare", "--recovery-key", "key", "--no-protect"]

    with site.connect("postgres") as admin, site.connect("postgres") as observer, admin.transaction():
        admin.execute("lock table pg_database in share mode")  # holds up the step that creates the database
        child = site.start(*typed)
        waiting = "select 1 from pg_stat_activity where wait_event_type = 'Lock' and backend_type = 'client backend'"
        until(lambda: child.poll() is not None or observer.execute(waiting).fetchall(), 300, 0.1)
        child.send_signal(signal.SIGINT)
    interrupted = finish(child)
    assert interrupted.status == 130, interrupted

    resume = follow_hint(typed, interrupted.err.partition("to go on without")[0])
    assert set(resume) == {*typed, "--resume"} - {"--recovery-key", "key"}
    site.run(*resume)
    assert count_orders(site, target) == 100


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
