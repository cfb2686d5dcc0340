"""The key of the first day opens everything on a blank machine, and the status says so only if that is true."""

from __future__ import annotations

import getpass
import itertools
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from borg.repository import Repository

from drkit.backup.recovery_key.key import parse_key
from drkit.backup.recovery_key.publish import keep_published
from drkit.backup.recovery_key.sealed import unseal
from drkit.common.clock import format_timestamp
from drkit.common.progress import PlainReporter
from drkit.config.loader import load_config, update_config
from drkit.restore.rehearsal.blank_machine import blank_machine
from drkit.vault.site import open_site
from drkit_lab.packages import ensure_conda_programs
from drkit_lab.storage_box_server import run_storage_box
from tests.support.draws import draw
from tests.support.recovery_key import (
    CREATE_KEY,
    PasswordManager,
    create_recovery_key,
    recovery_store,
    take_recovery_key,
)
from tests.support.runbooks import document
from tests.support.site import DRKIT, PASSPHRASE, Site
from tests.support.terminal import converse
from tests.support.vault.run_key_rotation import kill_rotation_at
from tests.support.volume_site import SOURCE, volume_site

pytestmark = pytest.mark.slow

NewMachine = Callable[[], Site]


@pytest.fixture
def new_machine(site: Site, tmp_path_factory: pytest.TempPathFactory) -> NewMachine:
    return lambda: Site(tmp_path_factory.mktemp("blank"), site.postgres, forked=True)


@pytest.fixture
def key(site: Site, small_database: str) -> Path:
    """Back up a database, and return the file of its recovery key."""
    site.write({"shop": small_database})
    site.run("backup")
    return create_recovery_key(site)


def opened(blank: Site, key: Path, *options: str) -> Site:
    blank.run("setup", "keys", "open", f"--recovery-key={key}", "--output=.config/drkit", *options)
    return blank


def refusal(blank: Site, key: Path, status: int) -> str:
    error = blank.run("setup", "keys", "open", f"--recovery-key={key}", "--output=opened", expect=status).err
    assert not (blank.path / "opened").exists()
    return " ".join(error.split())


def key_risks(site: Site) -> str:
    findings = site.run("status", "--json", expect=None).json()["recovery"]["findings"]
    return "; ".join(finding["message"] for finding in findings if finding["severity"] == "error")


def newest_text(site: Site) -> str:
    with recovery_store(site) as store:
        return store.newest().text


def plant(site: Site, text: str) -> None:
    """Add a version, as the owner of the storage can."""
    with recovery_store(site) as store:
        store.append(text, after=store.newest())


def move_into_key_slot(text: str, store: Path) -> None:
    """Make the repository as the first release has made it."""
    shutil.rmtree(store)
    with Repository(str(store), create=True, lock=False) as repository:
        repository.save_key(text.encode())


def test_key_of_the_first_day_restores_after_edits_and_rotations(
    site: Site, small_database: str, absent_database: Callable[..., str], new_machine: NewMachine, tmp_path: Path
) -> None:
    """The first day was with the first release, which stored the configuration in another way."""
    site.environment |= {"DATABASE_URL": site.postgres.address(small_database)}
    with run_storage_box(tmp_path) as box:
        url = f"ssh://{getpass.getuser()}@127.0.0.1:{box.port}/./k3s"
        site.run("init", "--database=shop", f"--vault={url}", "--config=drkit.yaml", "--config-only")
        shutil.copy(site.path / "vault-keys.pub", box.authorized_keys)
        shutil.copy(box.known_hosts, site.path / "known_hosts")
        key = create_recovery_key(site)

        (store,) = tmp_path.glob("**/*-recovery/*")
        move_into_key_slot(newest_text(site), store)
        assert (opened(new_machine(), key).path / ".config/drkit/drkit.yaml").exists()

        site.run("setup", "keys", "rotate", "passphrase", "databases")
        site.environment["SPARE"] = site.postgres.address(absent_database())
        update_config(site.config, {("targets", "spare", "databases"): [{"name": "shop", "dsn": {"env": "SPARE"}}]})
        site.run("backup")

        restore = ("restore", f"--recovery-key={key}", "--to=spare", "--json")
        assert new_machine().run(*restore).json()["verified"]

        logins = box.authorized_keys.read_text()
        box.authorized_keys.write_text(re.sub(".*drkit-recovery.*", "", logins))
        assert "refused the login" in key_risks(site)


@pytest.mark.hours
def test_key_file_of_a_vault_reaches_the_blank_machine(
    site: Site, small_database: str, new_machine: NewMachine
) -> None:
    site.write({"shop": small_database}, vault=", key_file: borg.key")
    site.borg("init", "--encryption=keyfile")
    (key_file,) = site.path.glob("other-borg/**/keys/*")
    key_file.rename(site.path / "borg.key")

    point = site.run("backup", "--json").json()["id"]
    blank = opened(new_machine(), create_recovery_key(site))

    assert [listed["id"] for listed in blank.points()] == [point]


def test_rolled_back_or_forged_configuration_is_refused(site: Site, key: Path, new_machine: NewMachine) -> None:
    old = newest_text(site)
    update_config(site.config, {("vaults", "databases", "keep", "daily"): 14})
    site.run("backup")

    plant(site, old)
    assert "was rolled back" in refusal(new_machine(), key, 13)
    shutil.rmtree(site.path / "state")
    assert "was rolled back" in key_risks(site)

    lines = old.splitlines()
    lines[-6] = lines[-6].swapcase()
    plant(site, "\n".join(lines))
    assert "damaged or forged" in refusal(new_machine(), key, 13)

    last_intact = opened(new_machine(), key, "--ignore-after=2999-01-01")
    assert last_intact.points()

    site.run("setup", "keys", "publish")
    blank = opened(new_machine(), key)
    assert load_config(blank.path / ".config/drkit/drkit.yaml").vaults["databases"].keep.daily == 14


def test_retired_key_opens_each_earlier_version_and_no_later_secret(
    site: Site, key: Path, new_machine: NewMachine
) -> None:
    former = key.rename(site.path / "former")
    update_config(site.config, {("notify", "urls"): [{"env": "NOTIFY_URL"}]})
    site.environment["NOTIFY_URL"] = "json://later/"

    with recovery_store(site) as store:
        first_versions = store.versions()
        output = site.run(*CREATE_KEY, f"--recovery-key={create_recovery_key(site)}").out
        assert "still opens those published so far" in output

        notice, *kept = store.versions()
        assert kept == first_versions
        retired = unseal(store.read(notice), parse_key(former.read_text(), "former").new_record(), "the store")

    assert "was replaced by" in refusal(new_machine(), former, 12)

    assert retired.published
    before_rotation = format_timestamp(retired.published - timedelta(seconds=1))
    earlier = opened(new_machine(), former, f"--ignore-after={before_rotation}")
    assert (earlier.path / ".config/drkit/keys/vaults.databases.passphrase").exists()
    assert not (earlier.path / ".config/drkit/keys/notify.urls.0").exists()


def test_overwritten_key_of_a_volume_is_repaired(site: Site, new_machine: NewMachine) -> None:
    with volume_site(site.path) as volume:
        site.environment |= {name: str(site.path / name) for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME")}
        key = create_recovery_key(site)
        (volume.root / "file").write_text("content")
        volume.back_up()
        keep_published(volume.site, PlainReporter())

        config = Path(volume.repository.repository.url, "config")
        config.write_text(re.sub(r"(?s)\nkey = .*", "\nkey = cnVpbmVk\n", config.read_text()))

    blank = opened(new_machine(), key)
    assert blank.run("setup", "keys", "repair", "--json").json()["repaired"] == [str(config.parent)]
    blank.run("extract", f"{SOURCE}:file", "--output=out")
    assert [file.read_text() for file in blank.path.glob("out/**/file")] == ["content"]


@pytest.mark.release
@pytest.mark.parametrize("secret", draw(["passphrase", "signing-key"], 1))
def test_blank_machine_restores_wherever_a_rotation_is_killed(site: Site, new_machine: NewMachine, secret: str) -> None:
    with volume_site(site.path) as volume:
        site.environment |= {name: str(site.path / name) for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME")}
        volume.back_up()
        key = create_recovery_key(site)

        for step in itertools.count():
            if not kill_rotation_at(site, secret, step):
                break

            # This point is made without a publication, as the chart's backup of the databases does.
            volume.site = open_site(site.config)
            (volume.root / "file").write_text(str(step))
            volume.back_up()
            assert key_risks(site) == ""

            blank = opened(new_machine(), key)
            blank.run("extract", f"{SOURCE}:file", "--output=out")
            assert [file.read_text() for file in blank.path.glob("out/**/file")] == [str(step)]
            site.run("setup", "keys", "rotate", secret, *(["cluster"] if secret == "passphrase" else []))

    assert step >= 6


@pytest.mark.hours
def test_wrong_or_unset_secret_does_not_replace_the_published_one(
    site: Site, key: Path, new_machine: NewMachine
) -> None:
    update_config(site.config, {("notify", "urls"): [{"env": "NOTIFY_URL"}]})
    site.run("setup", "keys", "publish", expect=3)
    assert "notify.urls.0" in key_risks(site)
    replace(site, environment={"NOTIFY_URL": "json://localhost/"}).run("backup")

    update_config(site.config, {("notify", "urls"): [{"command": "echo json://other/"}, {"env": "NOTIFY_URL"}]})
    site.run("backup")
    assert key_risks(site) == ""

    (site.path / "passphrase").write_text("wrong\n")
    site.run("backup", expect=12)
    site.run("setup", "keys", "publish", expect=12)

    blank = opened(new_machine(), key)
    assert len(blank.points()) == 3
    assert (blank.path / ".config/drkit/keys/notify.urls.1").read_text() == "json://localhost/\n"


@pytest.mark.hours
def test_rehearsal_reads_what_the_key_would_read(site: Site, key: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    key.unlink()
    for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, site.env()[name])

    with blank_machine(open_site(site.config), from_vault="") as machine:
        assert machine.untested == ()
        assert machine.site.read_catalog().points

    shutil.rmtree(site.path / "vault-recovery")
    with blank_machine(open_site(site.config), from_vault="") as machine:
        assert "would find no configuration" in str(machine.untested)


@pytest.mark.hours
def test_accepted_risks_outlive_the_state_directory(site: Site, key: Path, new_machine: NewMachine) -> None:
    accepted = "(accepted: onsite/databases)"
    site.run("status", "accept", "risk/onsite/databases")
    shutil.rmtree(site.path / "state")
    assert accepted in site.run("status", expect=24).out
    assert accepted in opened(new_machine(), key).run("status", expect=24).out

    site.run("status", "accept", "--revoke", "risk/onsite/databases")
    assert accepted not in opened(new_machine(), key).run("status", expect=24).out


@pytest.mark.hours
def test_second_machine_publishes_only_after_it_has_taken_over(site: Site, key: Path, new_machine: NewMachine) -> None:
    def published_timeout() -> float:
        return load_config(opened(new_machine(), key).path / ".config/drkit/drkit.yaml").stall_timeout

    second = opened(new_machine(), key)
    update_config(second.path / ".config/drkit/drkit.yaml", {("stall_timeout",): 500})
    second.run("backup")
    assert published_timeout() == 900

    second.run("setup", "keys", "publish")
    update_config(site.config, {("stall_timeout",): 600})
    site.run("backup")
    assert "another installation" in site.run("setup", "keys", "publish", expect=16).err
    assert published_timeout() == 500

    # With the record of an opened configuration, the first machine has seen what it supersedes.
    shutil.copy(opened(new_machine(), key).path / ".config/drkit/drkit.recovery.json", site.path)
    site.run("setup", "keys", "publish")
    assert published_timeout() == 600


@pytest.mark.hours
def test_new_key_is_pasted_back_and_retires_the_lost_one(site: Site, key: Path, new_machine: NewMachine) -> None:
    rotate = [DRKIT, *CREATE_KEY, f"--config={site.config}"]
    manager = PasswordManager()

    end_of_input = "\x04"
    assert converse(rotate, [("Paste it", end_of_input)], site.env())[0] != 0
    assert key_risks(site) == "a new recovery key is unfinished"
    assert "stays valid" in site.run(*CREATE_KEY).out
    site.run("setup", "keys", "check", f"--recovery-key={key}")

    mistakes = [("Paste it", "a typo"), ("Paste it", key.read_text().strip())]
    assert converse(rotate, [*mistakes, manager.store_and_paste], site.env())[0] == 0
    assert key_risks(site) == ""
    assert len(list(site.path.glob("vault-recovery/*"))) == 2

    name, secret, *_ = manager.key.split()
    assert not [file for file in site.path.rglob("*") if file.is_file() and secret.encode() in file.read_bytes()]
    assert f"replaced by {name}" in refusal(new_machine(), key, 12)

    blank = new_machine()
    _, screen = converse([DRKIT, "restore", "--to=here", "--plan"], [manager.paste], blank.env())
    assert "database/shop" in screen
    assert secret not in screen + blank.run("restore", "--to=here", f"--recovery-key={manager.key}", expect=2).err
    assert not (blank.path / ".config").exists()

    site.run(*CREATE_KEY, f"--recovery-key={create_recovery_key(site)}")  # as a script does it
    assert key_risks(site) == ""


@pytest.mark.hours
def test_moved_vault_is_opened_by_its_address_and_needs_a_new_key(
    site: Site, key: Path, new_machine: NewMachine
) -> None:
    for suffix in ("", "-recovery"):
        (site.path / f"vault{suffix}").rename(site.path / f"moved{suffix}")
    update_config(site.config, {("vaults", "databases", "url"): "moved"})
    site.run("backup")

    assert "leads to no vault" in key_risks(site)
    assert "drkit-machine-lost" in refusal(new_machine(), key, 10)
    assert len(opened(new_machine(), key, f"--address={site.path}/moved").points()) == 2

    former = key.rename(site.path / "former")
    assert "keep the former key" in site.run("init").out
    assert opened(new_machine(), take_recovery_key(site.path, site.path)).points()
    opened(new_machine(), former, f"--address={site.path}/moved")


@pytest.mark.hours
def test_setup_with_another_name_gets_a_key_of_its_own(site: Site, key: Path, new_machine: NewMachine) -> None:
    (first_point,) = site.points()
    former = key.rename(site.path / "former")
    update_config(site.config, {("cluster", "name"): "blog"})

    site.run("backup")
    assert "belongs to the backups of shop" in key_risks(site)
    assert "keep the former key" in site.run("init").out

    assert first_point["id"] in {point["id"] for point in opened(new_machine(), former).points()}
    assert first_point not in opened(new_machine(), take_recovery_key(site.path, site.path)).points()


@pytest.mark.hours
def test_commands_reach_the_blank_machine(
    site: Site, small_database: str, absent_database: Callable[..., str], new_machine: NewMachine
) -> None:
    programs = "postgresql: {bin_dirs: [/opt/programs]}"
    targets = {"shop": absent_database()}
    site.write({"shop": small_database}, targets=targets, extra_yaml=programs)
    site.run("backup")
    restore = ("restore", f"--recovery-key={create_recovery_key(site)}", "--to=spare")

    blank = new_machine()
    assert "/opt/programs" in blank.run(*restore, expect=2).err
    assert blank.run(*restore, "--confirm=shop", "--json").json()["verified"]
    blank.run(*restore, expect=14)
    assert len(list(blank.path.rglob("drkit.yaml"))) == 1


@pytest.mark.hours
@pytest.mark.usefixtures("key")
def test_passphrase_is_read_without_drkit(site: Site) -> None:
    age = Path(ensure_conda_programs("age-1.3.1", ["age ==1.3.1"], ["age"])["age"])
    site.environment["PATH"] = f"{age.parent}:{os.environ['PATH']}"
    (store,) = site.path.glob("vault-recovery/*")
    shutil.copytree(store, site.path / "store")

    by_hand = next(block for block in document("docs/design/formats.md").blocks if "sealed.json" in block.text)
    assert site.run_block(by_hand).out == f"{PASSPHRASE}\n"
