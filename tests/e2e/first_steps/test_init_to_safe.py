"""From ``drkit init`` to no risk without an edit: a real API server and Borg, and the stand-in for Hetzner."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from drkit.cli.init_dialog import TerminalDialog
from drkit.cli.main import app
from drkit.common.config_location import find_config
from drkit.config import secrets
from drkit.config.loader import load_config, update_config
from drkit_lab.generated_files import SERVER_TYPE
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import create_old_cluster
from tests.support.hetzner.resources import find_resource
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.hollow.admin import drkit
from tests.support.hollow.first_setup import INIT, add_claim, cluster, store_recovery_key
from tests.support.lab.planes import Plane
from tests.support.recovery_key import KEY_FILE

__all__ = ["cluster"]

pytestmark = pytest.mark.release


def risks() -> dict[str, str]:
    findings = json.loads(drkit("status", "--json", expect=24).stdout)["findings"]
    return {finding["subject"]: finding["hint"] for finding in findings if finding["severity"] != "note"}


def init_with_answers(answers: list[str]) -> str:
    """Run ``drkit init`` as on a terminal, and decline rehearsals. It has to ask again after each wrong answer."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TerminalDialog, "interactive", True)
        result = CliRunner().invoke(app, ["init"], input="\n".join([*answers, "n", "y"]) + "\n")

    assert result.exit_code == 0, result.output
    assert not [answer for answer in answers if answer in result.output]
    return result.stdout


@pytest.fixture
def api() -> Iterator[HetznerStandIn]:
    with serve_api(MemoryBackend(), TOKEN) as running:
        yield running


@pytest.mark.usefixtures("public_dns")
def test_cluster_at_hetzner(
    cluster: Plane, api: HetznerStandIn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_old_cluster(api)
    server = find_resource(api, "servers", "k3s-w1")  # this machine, with its address and its architecture
    server["private_net"][0]["ip"] = "127.0.0.1"
    server["server_type"] = {**server["server_type"], "name": SERVER_TYPE}
    (tmp_path / "k3s-w1/srv/pages").mkdir()
    add_claim(cluster, "pages", Path("/srv/pages"))
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    monkeypatch.setenv("HCLOUD_TOKEN", api.read_only_token)
    assert "Read & Write" in drkit(*INIT, expect=16).stderr
    monkeypatch.setenv("HCLOUD_TOKEN", api.token)
    output = drkit(*INIT).output
    file = find_config(None)
    assert "EUR for each started hour" in output
    assert load_config(file).rehearsal.budget is None
    for variable in ("HCLOUD_TOKEN", "NOTIFY_URL", "PING_URL"):
        assert os.environ[variable] not in output + file.read_text()
        monkeypatch.delenv(variable)
    assert list(risks()) == ["recovery-key/stored"]
    store_recovery_key()
    text = file.read_text()
    again = drkit(*INIT).stdout
    assert "k3s: BACKED UP, REBUILD NOT REHEARSED" in again
    assert "claim pages" in again
    assert ("backed up as" in again, file.read_text()) == (False, text)
    plan = drkit("restore", "--recovery-key", KEY_FILE, "--to", "new-cluster", "--plan").stdout
    assert " balancer: " in plan
    assert " dns: " in plan

    update_config(file, {("targets", "new-cluster", "token"): {"env": "HCLOUD_TOKEN"}})
    assert risks()["restore to new-cluster"].startswith("HCLOUD_TOKEN=… drkit init  # ")
    update_config(file, {("targets",): None, ("drills",): None, ("notify",): None})
    monkeypatch.setenv("HCLOUD_READ_TOKEN", api.read_only_token)
    answers = [
        *("a-mistyped-token", "a-shortened-token…", api.read_only_token, api.token),
        *("owner@example.org", "json://[unclosed", file.with_name("k3s.notify-url").read_text().strip()),
        *("hc-ping.example/1234", file.with_name("k3s.ping-url").read_text().strip()),
    ]
    init_with_answers(answers)
    assert load_config(file).rehearsal.budget == 0
    token = load_config(file).cluster.token
    assert token
    assert secrets.fetch(token, "cluster.token") == api.read_only_token
    drkit("status")


def test_cluster_elsewhere_needs_hosts_and_a_way_to_move_the_traffic(cluster: Plane) -> None:
    assert "there is no target new-cluster" in drkit(*INIT[:-2]).stdout
    assert "has no spare machines" in drkit(*INIT, "--spare", "127.0.0.1").stdout  # as after an adoption
    assert "would need manual steps: move the traffic" in drkit("init", "--spare", "192.0.2.7").stdout
    assert "manual step: move the traffic" in drkit("restore", "--to", "new-cluster", "--plan").stdout
    drkit("init", "--no-traffic")
    store_recovery_key()
    drkit("status")
    assert "already exists" in drkit("init", "--name", "other", expect=2).stderr


@pytest.mark.usefixtures("cluster")
def test_owner_whose_own_tools_build_the_servers_follows_the_hints_to_safe() -> None:
    drkit(*INIT[:-2])
    store_recovery_key()

    for subject in ("rebuild", "rehearsal"):
        findings = json.loads(drkit("status", "--json", expect=24 if subject == "rebuild" else 0).stdout)["findings"]
        (hint,) = (finding["hint"] for finding in findings if finding["subject"] == subject)
        _, _, choice = hint.rpartition(": drkit ")
        drkit(*choice.split())

    status = drkit("status").stdout
    assert "k3s: SAFE (accepted: " in status
    assert "your own tools build the new cluster" in status
