"""A hostile node can log in to the Storage Box with the volume key while its volume is read."""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.common.check_runner import run_check
from drkit.common.findings import Finding
from drkit.config import secrets
from drkit.config.loader import load_config, update_config
from drkit.setup.checks.ssh_keys import SFTP_PORTS, ssh_key_checks
from drkit.setup.checks.volume_keys import volume_key_checks
from drkit.setup.complete_config import relocate_vaults
from drkit_lab.storage_box_server import LoopbackStorageBox, run_storage_box
from tests.support.site import Site
from tests.support.vault.storage_box import client, ssh

pytestmark = pytest.mark.slow


CONFIG = """\
vaults:
  cluster: {url: cluster, passphrase: {env: A}}
  databases: {url: databases, passphrase: {env: B}}
cluster: {kubeconfig: kubeconfig}
"""
VOLUME_KEY = ("vaults", "cluster", "ssh", "volume_key")
VOLUME_OPTIONS = 'restrict,command="borg serve --append-only --restrict-to-path k3s/cluster-volumes"'


@dataclass(frozen=True)
class Setup:
    """What ``drkit init --vault`` creates, with its keys installed."""

    account: LoopbackStorageBox
    file: Path
    url: str

    def edit_keys(self, old: str, new: str) -> None:
        text = self.account.authorized_keys.read_text()
        assert old in text
        self.account.authorized_keys.write_text(text.replace(old, new))

    def check(self) -> Finding:
        (spec,) = volume_key_checks(load_config(self.file))
        return run_check(spec)


@pytest.fixture
def setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Setup]:
    with run_storage_box(tmp_path) as account:
        monkeypatch.setitem(SFTP_PORTS, account.port, account.sftp_port)
        file = tmp_path / "config/drkit.yaml"
        url = f"ssh://127.0.0.1:{account.port}/./k3s"
        file.parent.mkdir()
        file.write_text(CONFIG)
        list(relocate_vaults(file, url))
        shutil.copy(account.known_hosts, file.with_name("known_hosts"))
        with account.authorized_keys.open("a") as keys:
            keys.write(file.with_name("vault-keys.pub").read_text())
        yield Setup(account, file, url)


def test_volume_key_of_init_opens_the_volumes_and_no_vault(setup: Setup, site: Site) -> None:
    volume = f"{setup.url}/cluster-volumes/{'a' * 32}"
    site.environment["BORG_RSH"] = shlex.join(
        client("ssh", setup.file.with_name("cluster.ssh-key"), setup.account.port)
    )
    for url in (f"{setup.url}/cluster", volume):
        site.borg("init", "--encryption=repokey", "--make-parent-dirs", url)
    assert setup.check().severity == "ok"

    key = setup.file.with_name("cluster.volume-key")
    site.environment["BORG_RSH"] = shlex.join(client("ssh", key, setup.account.port))
    site.borg("list", volume)
    for path in ("cluster", "databases", "cluster-volumes/../cluster"):
        assert "not allowed" in site.borg("list", f"{setup.url}/{path}", expect=None).err

    setup.edit_keys(VOLUME_OPTIONS, VOLUME_OPTIONS.replace("/cluster-volumes", ""))
    assert "can open vault cluster" in setup.check().message


@pytest.mark.hours
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("restrict", "has shell or SFTP access"),
        ("#", "cannot log in"),
        (VOLUME_OPTIONS.replace('-volumes"', '-volumes --restrict-to-path k3s/databases"'), "can open vault databases"),
        (VOLUME_OPTIONS.replace("k3s/", "other/"), "may not open"),
    ],
    ids=["shell", "missing", "another vault", "another directory"],
)
def test_wrong_line_of_the_volume_key_fails_the_check(setup: Setup, options: str, message: str) -> None:
    setup.edit_keys(VOLUME_OPTIONS, options)
    finding = setup.check()
    assert finding.is_failure
    assert f"ssh.volume_key {message}" in finding.message
    assert VOLUME_OPTIONS in finding.hint


def test_older_setup_gets_both_lines_as_hints(setup: Setup) -> None:
    update_config(setup.file, {VOLUME_KEY: None})
    paths = "--restrict-to-path k3s/cluster --restrict-to-path k3s/cluster-volumes"
    old = "--restrict-to-repository k3s/cluster"
    finding = setup.check()
    assert (finding.severity, VOLUME_OPTIONS in finding.hint) == ("warning", True)
    setup.edit_keys(paths, old)
    finding = setup.check()
    assert (finding.is_failure, paths in finding.hint) == (True, True)


def test_volume_key_with_sftp_on_the_second_port_fails_the_check(setup: Setup) -> None:
    check, _ = ssh_key_checks(load_config(setup.file))
    assert run_check(check).severity == "ok"
    public = setup.file.with_name("cluster.volume-key.pub").read_text()
    ssh(setup.account.full_key, setup.account.port, "install-ssh-key", public)
    finding = run_check(check)
    assert finding.is_failure
    assert "ssh.volume_key bypasses append-only" in finding.message


def test_volume_key_that_is_another_vaults_key_is_reported_as_shared(setup: Setup) -> None:
    assert secrets.find_shared_credentials(load_config(setup.file)) == []
    update_config(setup.file, {VOLUME_KEY: "databases.ssh-key"})
    assert secrets.find_shared_credentials(load_config(setup.file)) == [
        "vaults cluster and databases share the same SSH key"
    ]
