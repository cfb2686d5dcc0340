"""Backups outlive versions: this drkit restores what each release has stored, and carries on with its state."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from drkit.common.errors import NOT_SAFE
from drkit.config.loader import update_config
from drkit_lab.postgres import LabPostgres
from tests.support.postgres import versions
from tests.support.site import Site
from tests.support.stored_examples.contents import DIRECTORY, IN_DUMP, NOTES, ONLY_IN_WAL
from tests.support.stored_examples.unpack import Example, unpack_example
from tests.support.unattended.clock import run_with_own_clock

pytestmark = pytest.mark.slow


@pytest.fixture(params=sorted(DIRECTORY.glob("*.tar.gz")), ids=lambda path: path.name)
def example(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Example]:
    with (
        unpack_example(request.param, tmp_path_factory.mktemp("example")) as unpacked,
        versions.on_path(unpacked.facts["postgresql"]),
    ):
        yield unpacked


@pytest.fixture
def old_machine(example: Example, postgres: LabPostgres) -> Site:
    """Return the installation that has made the example, after an upgrade to this version."""
    example.update_addresses(example.home / "config")
    example.rename_records()

    return Site(example.home / "config", postgres, {"XDG_STATE_HOME": str(example.home / "state")}, forked=True)


def open_with_key(site: Site, example: Example, address: str) -> None:
    key = example.home / "recovery-key"
    site.run("setup", "keys", "open", f"--recovery-key={key}", f"--address={address}", "--output=.config/drkit")
    example.update_addresses(site.path / ".config/drkit")


def restored_notes(site: Site, database: str, *options: str) -> list[str]:
    (target,) = site.path.glob(".config/drkit/keys/targets.spare.*")
    target.write_text(site.postgres.address(database))

    assert site.run("restore", "--to=spare", "--json", *options).json()["verified"]
    with site.connect(database) as connection:
        return [note for (note,) in connection.execute(NOTES)]


def assert_all_is_extracted(site: Site, example: Example, *options: str) -> None:
    result = site.run("extract", f"--point={example.facts['point']}", "--output=out", "--json", *options).json()
    assert len(result["files"]) == len(example.facts["sources"])

    for pattern, text in example.facts["files"].items():
        assert [file.read_text() for file in site.path.glob(f"out/{pattern}")] == [text], pattern


def test_recovery_key_restores_the_vaults_and_the_wal(
    example: Example, site: Site, absent_database: Callable[..., str]
) -> None:
    example.objects.clear()  # the copy must not make up for a vault that cannot be read
    open_with_key(site, example, str(example.home / "storage/cluster"))

    assert_all_is_extracted(site, example)
    assert restored_notes(site, absent_database()) == [IN_DUMP, ONLY_IN_WAL]


@pytest.mark.parametrize("with_wal", [False, pytest.param(True, marks=pytest.mark.hours)], ids=["dump", "wal"])
def test_recovery_key_restores_the_locked_copy(
    example: Example, site: Site, absent_database: Callable[..., str], with_wal: bool
) -> None:
    shutil.rmtree(example.home / "storage")
    site.environment |= {"AWS_ACCESS_KEY_ID": "any-access-key", "AWS_SECRET_ACCESS_KEY": "any-secret-key"}
    open_with_key(site, example, example.bucket_url)

    from_copy = "--from-vault=offsite"
    assert_all_is_extracted(site, example, from_copy)

    if with_wal:
        assert restored_notes(site, absent_database(), from_copy) == [IN_DUMP, ONLY_IN_WAL]
    else:
        assert restored_notes(site, absent_database(), from_copy, f"--point={example.facts['point']}") == [IN_DUMP]


def test_state_is_read_and_still_reveals_a_deleted_point(example: Example, old_machine: Site) -> None:
    status = old_machine.run("status", "--json", expect=NOT_SAFE).json()
    assert status["verified_by_a_restore"]["point"] == example.facts["point"]
    assert [restore["target"] for restore in status["restores"]] == ["spare"]

    # With the point deleted from every vault, only the state directory knows of it.
    for vault in ("cluster", "databases"):
        old_machine.borg("delete", f"--glob-archives=*{example.facts['point']}*", str(example.home / "storage" / vault))

    assert example.facts["point"] in old_machine.run("backups", "prune", "--plan", expect=13).err
    assert not list(example.home.glob("state/drkit/unreadable/*"))


@pytest.mark.hours
def test_upgraded_machine_verifies_backs_up_and_prunes(
    example: Example, old_machine: Site, database: Callable[..., str]
) -> None:
    old_machine.run("verify", "--deep", example.facts["point"])

    # The tests' server takes the place of the dead one. It is shared, so it must not get a replication slot.
    live = database("create table orders as select 1 as id")
    (old_machine.path / "live.dsn").write_text(old_machine.postgres.address(live))
    update_config(old_machine.config, {("cluster",): {"name": "shop"}, ("databases", 0, "continuous"): False})

    new_point = old_machine.run("backup", "--json").json()["id"]
    old_machine.run("backups", "prune")

    assert [point["id"] for point in old_machine.points()] == [new_point, example.facts["point"]]
    assert not list(example.home.glob("state/drkit/unreadable/*"))


@pytest.mark.hours
@pytest.mark.parametrize("year", [2024, 2037])
def test_examples_do_not_depend_on_the_date(year: int) -> None:
    """The first year is before all examples. In the second, their locks and their retention have long ended."""
    if os.geteuid() != 0:
        pytest.skip("the namespaces need root")

    with TemporaryDirectory() as name:
        Path(name).chmod(0o1777)  # PostgreSQL runs as another user
        status = run_with_own_clock(
            Path(name), "tests.support.unattended.pytest_in_year", str(year), __file__, "-mnot hours"
        )

    assert status == 0
