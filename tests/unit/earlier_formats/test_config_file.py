"""A ``drkit.yaml`` of an earlier format is updated once, and protects no less afterwards."""

import errno
import json
import subprocess

import pytest

from drkit.common import state
from drkit.common.errors import ConfigurationError, NewerFormat
from drkit.config import secrets
from drkit.config.loader import load_config

DAY = 86400
FIRST_FORM = """\
# My cluster.
cluster:
  name: shop
vaults:
  cluster:
    url: a
    passphrase: {env: A}
    schedule: "0 3 * * *"
  databases:
    url: b
    passphrase: {env: B}  # in the safe
    schedule: "0 */4 * * *"
"""


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "drkit.yaml"
    path.write_text(FIRST_FORM)
    path.chmod(0o640)
    return path


def load_with(file, *, vault=None, **settings):
    vault = {"url": "a", "passphrase": {"env": "A"}, "schedule": "0 */6 * * *", **(vault or {})}
    file.write_text(json.dumps({"vaults": {"cluster": vault}, **settings}))
    return load_config(file)


def test_file_is_replaced_once_and_the_earlier_one_is_kept(file, capsys):
    assert load_config(file).schedule.backup == "0 */4 * * *"
    assert "removed vaults.cluster.schedule" in capsys.readouterr().err

    updated = file.read_text()
    assert "# My cluster." in updated
    assert "# in the safe" in updated
    assert "\nformat: 2\n" in updated
    assert file.stat().st_mode & 0o777 == 0o640
    assert file.with_name("drkit.yaml.format-1").read_text() == FIRST_FORM

    load_config(file)
    assert file.read_text() == updated
    assert capsys.readouterr().err == ""


def test_link_stays_a_link(file):
    link = file.with_name("values.yaml")
    link.symlink_to(file)

    load_config(link)

    assert link.is_symlink()
    assert "format: 2" in file.read_text()


def test_read_only_file_is_updated_in_memory(file, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(state, "write_durably", refuse)

    assert load_config(file).schedule.backup == "0 */4 * * *"
    assert file.read_text() == FIRST_FORM


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (FIRST_FORM + "typo: 1\n", "drkit.yaml:13:1: typo: unknown key"),
        (FIRST_FORM + "format: 2\n", "vaults.cluster.schedule: unknown key"),
        (FIRST_FORM + "volumes: 7\n", "volumes: expected a list"),
        (FIRST_FORM.replace("0 3 * * *", "daily"), "vaults.cluster.schedule: unknown key"),
        (FIRST_FORM + "a: [\n", "expected YAML"),
    ],
)
def test_invalid_file_is_not_changed(file, text, message):
    file.write_text(text)

    with pytest.raises(ConfigurationError, match=message):
        load_config(file)

    assert [path.read_text() for path in file.parent.iterdir()] == [text]


def test_newer_file_asks_for_an_upgrade_and_not_for_edits(file):
    file.write_text(FIRST_FORM + "format: 3\n")

    with pytest.raises(NewerFormat, match=r"drkit\.yaml in format 3"):
        load_config(file)


@pytest.mark.parametrize(
    ("keep", "expected"),
    [
        ({"hourly": 4}, {"within": 3 * DAY}),
        ({"hourly": 48}, {"within": 12 * DAY}),  # there are four backups in a day
        ({"hourly": 2, "daily": 0, "weekly": 0, "monthly": 0, "within": 0}, {"within": DAY, "daily": 1}),
        ({"manual": "7d"}, {"within": 3 * DAY}),
        ({"manual": "90d"}, {"within": 90 * DAY}),
        ({"yearly": 2, "monthly": 6}, {"monthly": 24}),
        ({"yearly": 1, "monthly": 18}, {"monthly": 18}),
    ],
)
def test_no_backup_expires_earlier(file, keep, expected):
    policy = load_with(file, vault={"keep": keep}).vaults["cluster"].keep

    assert policy.model_dump(include=set(expected)) == expected


def test_jobs_keep_their_times_their_limit_and_their_ping(file):
    config = load_with(
        file,
        schedule={"prune": {"cron": "1 2 * * *", "limit": "20h"}, "verify": None, "harden": {"cron": "* * * * *"}},
        notify={"ping": {"backup/cluster": {"env": "PING"}}, "remind": "1d"},
    )

    assert config.schedule.prune == "1 2 * * *"
    assert config.schedule.verify is None
    assert config.schedule.limit == 20 * 3600
    assert {name: url.env for name, url in config.notify.ping.items()} == {"backup": "PING"}


def test_options_for_some_volumes_do_not_spread_to_the_others(file):
    entry = {"namespace": "shop", "exclude": ["uploads"], "stop": True}

    with_labels, without = load_with(file, volumes=[{**entry, "labels": {"a": "b"}}, {**entry, "labels": {}}]).volumes

    assert (with_labels.exclude, with_labels.stop) == ([], False)
    assert (without.exclude, without.stop) == (["uploads"], True)


def test_vault_that_only_a_dump_has_named_stays_in_use(file):
    vaults = {name: {"url": name, "passphrase": {"env": "A"}} for name in ("cluster", "second")}
    dump = {"workload": "shop/db", "preset": "mariadb", "vaults": ["second"]}

    assert load_with(file, vaults=vaults, command_sources=[dump]).cluster.vaults == ["cluster", "second"]


def test_program_for_dns_gets_the_same_arguments(file):
    targets = {"new": {"dns_command": ["echo", "it's 100%s"]}, "other": {"dns_command": [], "alternatives": []}}
    config = load_with(file, targets=targets)

    script = secrets.fetch(config.targets["new"].dns_command, "dns_command")
    output = subprocess.check_output(["sh", "-c", script, "sh", "shop.example", "A"], text=True)

    assert output == "it's 100%s shop.example A\n"
    assert config.targets["other"].dns_command is None
