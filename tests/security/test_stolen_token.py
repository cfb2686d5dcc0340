"""An attacker has one of the Hetzner tokens in drkit.yaml, for example from the watchdog host of a drill."""

from __future__ import annotations

import copy
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import hcloud
import pytest

from drkit.checks import tokens
from drkit.checks.together import tried
from drkit.config.model import Config
from drkit.lab.hcloud import storage_boxes
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import StandIn, serving

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.checks.result import Result

TOKEN = {"token": {"env": "STOLEN"}}
SECTIONS = {
    "cluster": TOKEN,
    "drills": {"provider": "hetzner", **TOKEN},
    "clusters": {"new": {"provider": "hetzner", **TOKEN}},
}


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandIn]:
    """Serve a Hetzner project, and put its write token into the environment."""
    with serving(MemoryMachines(), "write-token-of-the-test") as running:
        monkeypatch.setenv("HCLOUD_ENDPOINT", running.endpoint)
        monkeypatch.setenv("STOLEN", running.token)
        yield running


def check_token(section: str) -> Result:
    """Run the token check for a vault in a sub-account of u1."""
    vault = {"url": "ssh://u1-sub1@127.0.0.1:23/./k3s", "passphrase": {"env": "UNUSED"}}
    document: dict[str, Any] = {"vaults": {"cluster": vault}, section: SECTIONS[section]}
    (check,) = tokens.looks(Config.model_validate(document))
    return tried(check)


def delete_storage_boxes(api: StandIn, token: str) -> None:
    """Delete what the token can delete."""
    for box in hcloud.Client(token, api.endpoint, api_endpoint_hetzner=api.endpoint).storage_boxes.get_all():
        with suppress(hcloud.APIException):
            box.change_protection(delete=False)
            box.delete()


@pytest.mark.parametrize("protected", [False, True])
@pytest.mark.parametrize("section", SECTIONS)
def test_token_that_can_delete_the_storage_box_is_reported(api: StandIn, section: str, protected: bool) -> None:
    """The check warns and changes nothing. Delete protection does not stop the attacker, so it does not silence it."""
    box = storage_boxes.add(api.project, username="u1", protection={"delete": protected})
    before = copy.deepcopy(box), list(api.project.actions)
    result = check_token(section)
    assert result.status == "warning"
    assert "can delete Storage Box backups" in result.said
    assert (box, list(api.project.actions)) == before
    delete_storage_boxes(api, api.token)
    assert not api.project.things["storage_boxes"]


def test_read_only_token_is_harmless(api: StandIn, monkeypatch: pytest.MonkeyPatch) -> None:
    """The token that backups need deletes nothing."""
    storage_boxes.add(api.project, username="u1")
    monkeypatch.setenv("STOLEN", api.read_only_token)
    assert check_token("cluster").status == "ok"
    delete_storage_boxes(api, api.read_only_token)
    assert api.project.things["storage_boxes"]


def test_storage_box_in_another_project_is_not_reported(api: StandIn) -> None:
    """Only Storage Boxes that hold a vault count."""
    storage_boxes.add(api.project, username="u12")
    assert check_token("drills").status == "ok"
