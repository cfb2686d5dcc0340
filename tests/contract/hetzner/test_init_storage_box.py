"""``drkit init --storage-box`` against the stand-in's API and a real sshd that asks for a password."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.common import host_keys, process
from drkit.common.config.loader import load_config
from drkit.common.errors import ProviderFailed
from drkit.providers.hetzner.storage_box import connect
from drkit.setup import create_storage_box
from drkit_lab.hetzner_api.error_responses import RequestFault
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.storage_box_server import BorgServer
from tests.contract.cli.test_init_command import init
from tests.contract.hetzner.test_api_rules import find_resource
from tests.support.hetzner.hetzner_memory import add_storage_box


@pytest.fixture(autouse=True)
def _environment(api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("STORAGE_BOX_TOKEN", api.token)
    monkeypatch.delenv("HCLOUD_TOKEN", raising=False)


@pytest.fixture
def home(api: HetznerStandIn, borg_server: BorgServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve the sub-account over SFTP on loopback, with the password that the API was given; yield its directory."""
    if os.geteuid() != 0 or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("sshd needs a mount namespace for a password file of its own")
    shadow, create = borg_server.directory / "shadow", create_storage_box.create_account
    shadow.touch()

    def on_loopback(*arguments: Any) -> create_storage_box.SubAccount:
        account = create(*arguments)
        password = api.project.passwords[account.user]
        hashed = subprocess.check_output(["openssl", "passwd", "-6", "-stdin"], input=password, text=True)
        shadow.write_text(f"root:{hashed.strip()}:::::::\n")
        return replace(account, user="root", host="127.0.0.1")

    monkeypatch.setattr(create_storage_box, "create_account", on_loopback)
    monkeypatch.setattr(create_storage_box, "PORT", borg_server.port)
    borg_server.stop()
    options = ["UsePAM no", "PasswordAuthentication yes", "PermitRootLogin yes", "Subsystem sftp internal-sftp"]
    options.append(f"ForceCommand internal-sftp -d {borg_server.storage}")
    isolated = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/shadow && exec "$@"', str(shadow)]
    argv = [
        "/usr/sbin/sshd",
        "-D",
        "-f",
        str(borg_server.directory / "sshd_config"),
        *(f"-o{option}" for option in options),
    ]
    sshd = process.spawn([*isolated, *argv], env=process.clean_environment())
    yield borg_server.storage
    process.stop(sshd)


def test_init_sets_up_a_storage_box(
    api: HetznerStandIn, borg_server: BorgServer, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only Hetzner's host gets the password; append-only keys are added once, and no password or token is stored."""
    directory, keys = tmp_path / "config", home / ".ssh/authorized_keys"
    arguments = ("--kubeconfig", str(tmp_path / "missing"), "--storage-box", "backups")
    status, output = init(directory, *arguments)
    assert status != 0
    assert "does not offer SHA256:" in output
    assert not keys.exists()

    monkeypatch.setattr(
        create_storage_box, "HOST_KEY", host_keys.parse_host_keys(borg_server.known_hosts.read_text())[0].fingerprint
    )
    status, output = init(directory, *arguments)
    assert status == 0, output
    assert ["--append-only" in line for line in keys.read_text().splitlines()] == [True, True]
    vault = load_config(directory / "drkit.yaml").vaults["databases"]
    assert vault.url == f"ssh://root@127.0.0.1:{borg_server.port}/./drkit/databases"
    assert host_keys.known_host_keys(vault.url, vault.ssh)
    (password,) = api.project.passwords.values()
    for text in (output, *(path.read_text() for path in directory.iterdir())):
        assert password not in text
        assert api.token not in text

    expected = keys.read_text() + "ssh-ed25519 AAAA prune-machine\n"
    keys.write_text(expected)
    assert init(directory, *arguments, "--force")[0] == 0
    assert keys.read_text() == expected


@pytest.mark.parametrize("completed", range(4))
def test_interrupted_setup_continues(api: HetznerStandIn, completed: int) -> None:
    """After any failed request there is one protected Storage Box, away from the cluster, with one sub-account."""
    api.project.injected.faults = [RequestFault(".*", "POST", disconnect=True, after=True, skip=completed)]
    with pytest.raises(ProviderFailed):
        create_storage_box.create_account(connect(api.token), "backups", "k3s", "hel1")
    account = create_storage_box.create_account(connect(api.token), "backups", "k3s", "hel1")
    raw = find_resource(api, "storage_boxes", "backups")
    assert (raw["location"]["name"], raw["protection"]["delete"], bool(raw["snapshot_plan"])) == ("fsn1", True, True)
    assert api.project.passwords == {account.user: account.password}


def test_existing_storage_box_keeps_its_settings(api: HetznerStandIn) -> None:
    """Each cluster gets a sub-account of its own, and nothing else changes."""
    raw = add_storage_box(api.project)
    before = dict(raw)
    for cluster in ("first", "second"):
        create_storage_box.create_account(connect(api.token), "backups", cluster, "")
    assert raw == before
    assert len({account["home_directory"] for account in api.project.subaccounts[raw["id"]].values()}) == 2


def test_usage_errors_order_nothing(api: HetznerStandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The options and the token are checked before the first request."""
    assert init(tmp_path, "--storage-box", "backups", "--vault", "/srv/vault")[0] == 2
    monkeypatch.delenv("STORAGE_BOX_TOKEN")
    assert "STORAGE_BOX_TOKEN" in init(tmp_path, "--storage-box", "backups")[1]
    assert not api.requests
