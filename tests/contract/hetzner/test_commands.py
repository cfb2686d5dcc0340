"""``check``, ``status`` and ``prune`` with Hetzner's API, on real Borg repositories."""

from __future__ import annotations

import getpass
import json
from pathlib import Path
from typing import Any

import pytest
from hcloud.storage_boxes import StorageBoxSubaccountAccessSettings
from typer.testing import CliRunner

from drkit.cli.main import app
from drkit.common.check_runner import run_check
from drkit.config.model import Config
from drkit.setup.checks import hetzner
from drkit.target.providers.hetzner import storage_box
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.storage_box_server import BorgServer
from tests.support.audit.reference_cluster import node
from tests.support.hetzner.hetzner_memory import add_storage_box
from tests.support.hetzner.old_cluster import create_old_cluster
from tests.support.hetzner.resources import FUTURE, find_resource
from tests.support.kube.api_server import memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig

pytestmark = pytest.mark.hours


READER = {"env": "READER"}
WRITER = {"env": "WRITER"}
TOKENS = {"token": READER}
URL = "ssh://u1@127.0.0.1:23/./k3s"


@pytest.fixture(autouse=True)
def _environment(api: HetznerStandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    variables = {"HCLOUD_ENDPOINT": api.endpoint, "READER": api.read_only_token, "WRITER": api.token}
    variables |= {
        "PASSPHRASE": "correct horse battery",
        "XDG_STATE_HOME": f"{tmp_path}/state",
        "XDG_CACHE_HOME": f"{tmp_path}/cache",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def drkit(*arguments: str, expect: int = 0) -> str:
    """Run a command and return its output."""
    result = CliRunner().invoke(app, [*arguments, "--config", "drkit.yaml"], catch_exceptions=False)
    assert result.exit_code == expect, result.output
    return result.stdout if "--json" in arguments else result.output


def back_up(api: HetznerStandIn, directory: Path, **vault: Any) -> None:
    """Back up a cluster with one Hetzner server, which is this machine."""
    create_old_cluster(api)
    find_resource(api, "servers", "k3s-w1")["private_net"][0]["ip"] = "127.0.0.1"
    with memory_api() as cluster:
        nodes = resource("nodes", "Node", namespaced=False)
        cluster.resources.append(nodes)
        cluster.add(nodes, node("k3s-w1", "127.0.0.1"))
        document = {
            "cluster": {"kubeconfig": str(kubeconfig(directory, cluster.url)), "token": READER},
            "vaults": {"cluster": {"url": "vault", "passphrase": {"env": "PASSPHRASE"}, **vault}},
            "targets": {"new": {"provider": "hetzner", "token": WRITER, "agents": ["renamed"]}},
        }
        (directory / "drkit.yaml").write_text(json.dumps(document))
        drkit("backup", "cluster", expect=3)  # partial: there is no k3s


def config(url: str = URL, tokens: Any = TOKENS, **overrides: Any) -> Config:
    """Return a configuration with two vaults on one Storage Box."""
    vault = {"url": url, "passphrase": {"env": "PASSPHRASE"}, "storage_box": tokens}
    return Config.model_validate({"vaults": {"cluster": vault, "databases": vault}, **overrides})


def test_daily_check_uses_the_newest_topology(api: HetznerStandIn, tmp_path: Path) -> None:
    """Type and image come from the backup; an announced removal fails the scheduled job, and nothing is written."""
    back_up(api, tmp_path)
    api.requests.clear()
    assert "can be ordered: cax11 with debian-13 in nbg1" in drkit("setup", "check", "--targets")
    api.project.injected.removals = {"cax11": FUTURE}
    drkit("setup", "schedule", "once", "check", expect=16)
    assert "cax11 in nbg1 cannot be ordered after 2099-03-01" in drkit("status", "--json", expect=24)
    assert {method for method, _ in api.requests} == {"GET"}


@pytest.mark.parametrize(
    ("change", "status", "message"),
    [
        ({}, "ok", "can be ordered"),
        ({"server_type": "cpx21"}, "warning", "a restore uses cpx22"),
        ({"image": "ubuntu-22.04"}, "warning", "cannot be ordered after"),
        ({"image": "debian-11"}, "error", "no image debian-11"),
        ({"location": "ash"}, "error", "nor a substitute"),
        ({"image": None}, "skipped", "no backup of the cluster yet"),
    ],
)
def test_target_before_the_first_backup(tmp_path: Path, change: Any, status: str, message: str) -> None:
    """The settings of the target are checked even without a topology."""
    target = {"provider": "hetzner", "token": READER, "server_type": "cax11", "image": "debian-13", "location": "nbg1"}
    (check,) = hetzner.availability_checks(config(str(tmp_path / "vault"), targets={"new": target | change}))
    result = run_check(check)
    assert (result.severity, message in result.message) == (status, True), result.message


def test_storage_box_check(api: HetznerStandIn) -> None:
    """A protected Storage Box passes; each weakness is named. The cluster's token is enough in the same project."""
    raw = add_storage_box(api.project, username="u2")
    raw.update(snapshot_plan={"max_snapshots": 10, "hour": 2, "minute": 0}, protection={"delete": True})
    access = StorageBoxSubaccountAccessSettings(ssh_enabled=True, reachable_externally=True)
    box = storage_box.connect(api.token).client.storage_boxes.get_by_id(raw["id"])
    box.create_subaccount(home_directory="k3s", password="A-password-0f-the-test", access_settings=access)
    url = "ssh://u2-sub1@u2-sub1.your-storagebox.de:23/./drkit"

    assert run_check(hetzner.storage_box_checks(config(url, {}))[0]).severity == "skipped"
    check = hetzner.storage_box_checks(config(url, {}, cluster={"token": READER}))[0]
    assert run_check(check).severity == "ok"

    raw.update(snapshot_plan=None, protection={"delete": False})
    (account,) = api.project.subaccounts[raw["id"]].values()
    account["access_settings"].update(ssh_enabled=False, reachable_externally=False)
    result = run_check(check)
    assert result.severity == "warning"
    for message in ("no snapshot plan", "no delete protection", "SSH is disabled", "external reachability is off"):
        assert message in result.message

    assert "has no Storage Box" in run_check(hetzner.storage_box_checks(config())[0]).message


def test_status_shows_the_fill_level(
    api: HetznerStandIn, borg_server: BorgServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw = add_storage_box(api.project, username=getpass.getuser())
    raw["stats"]["size"] = int(raw["storage_box_type"]["size"] * 0.95)
    ssh = {"key": str(borg_server.key), "known_hosts": str(borg_server.known_hosts)}
    back_up(api, tmp_path, url=borg_server.url("k3s"), ssh=ssh, storage_box=TOKENS)
    output = drkit("status", "--verbose", expect=24)
    assert "Storage Box backups is 95% full" in output
    assert "targets.new.token can delete Storage Box backups" in " ".join(output.split())
    assert "Hetzner: GET /storage_boxes: done in" in output
    monkeypatch.setenv("READER", "a-revoked-token")
    assert "unauthorized" in json.loads(drkit("status", "--json", expect=24))["vaults"][0]["storage_box_error"]
