"""An attacker has one of the Hetzner tokens in drkit.yaml, for example from the watchdog host of a drill."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import hcloud
import pytest

from drkit.common.check_runner import run_check
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.setup.checks import hetzner
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.hetzner.hetzner_memory import MemoryBackend, add_storage_box

TOKEN = {"token": {"env": "STOLEN"}}
SECTIONS = {
    "cluster": TOKEN,
    "drills": {"provider": "hetzner", **TOKEN},
    "targets": {"new": {"provider": "hetzner", **TOKEN}},
}


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[HetznerStandIn]:
    """Serve a Hetzner project, and put its write token into the environment."""
    with serve_api(MemoryBackend(), "write-token-of-the-test") as running:
        monkeypatch.setenv("HCLOUD_ENDPOINT", running.endpoint)
        monkeypatch.setenv("STOLEN", running.token)
        yield running


def check_token(section: str) -> Finding:
    """Run the token check for a vault in a sub-account of u1."""
    vault = {"url": "ssh://u1-sub1@127.0.0.1:23/./k3s", "passphrase": {"env": "UNUSED"}}
    document: dict[str, Any] = {"vaults": {"cluster": vault}, section: SECTIONS[section]}
    (check,) = hetzner.token_checks(Config.model_validate(document))
    return run_check(check)


def delete_storage_boxes(api: HetznerStandIn, token: str) -> None:
    """Delete everything that the token has access to."""
    for box in hcloud.Client(token, api.endpoint, api_endpoint_hetzner=api.endpoint).storage_boxes.get_all():
        with suppress(hcloud.APIException):
            box.change_protection(delete=False)
            box.delete()


@pytest.mark.parametrize("protected", [False, True])
@pytest.mark.parametrize("section", SECTIONS)
def test_token_that_can_delete_the_storage_box_is_reported(api: HetznerStandIn, section: str, protected: bool) -> None:
    """The check warns and changes nothing. Delete protection does not stop the attacker, so it does not silence it."""
    box = add_storage_box(api.project, username="u1", protection={"delete": protected})
    before = copy.deepcopy(box), list(api.project.actions)
    result = check_token(section)
    assert result.severity == "warning"
    assert "can delete Storage Box backups" in result.message
    assert (box, list(api.project.actions)) == before
    delete_storage_boxes(api, api.token)
    assert not api.project.resources["storage_boxes"]


def test_read_only_token_is_harmless(api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    """The token that backups need deletes nothing."""
    add_storage_box(api.project, username="u1")
    monkeypatch.setenv("STOLEN", api.read_only_token)
    assert check_token("cluster").severity == "ok"
    delete_storage_boxes(api, api.read_only_token)
    assert api.project.resources["storage_boxes"]


def test_storage_box_in_another_project_is_not_reported(api: HetznerStandIn) -> None:
    """Only Storage Boxes that hold a vault count."""
    add_storage_box(api.project, username="u12")
    assert check_token("drills").severity == "ok"
