"""The stand-in's Storage Box API as Hetzner's own library uses it, and how a vault's Storage Box is found."""

from __future__ import annotations

import hcloud
import pytest
from hcloud.locations import Location
from hcloud.storage_box_types import StorageBoxType
from hcloud.storage_boxes import BoundStorageBox, StorageBoxSnapshotPlan

from drkit.target.providers.hetzner import storage_box
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.hetzner_memory import add_storage_box

PASSWORD = "Long-enough-1"


@pytest.fixture
def bound_box(api: HetznerStandIn) -> BoundStorageBox:
    """Create a Storage Box through the library."""
    client = hcloud.Client(api.token, api.endpoint, api_endpoint_hetzner=api.endpoint)
    created = client.storage_boxes.create(
        name="backups", password=PASSWORD, location=Location(name="fsn1"), storage_box_type=StorageBoxType(name="bx11")
    )
    created.action.wait_until_finished()
    return created.storage_box


def test_write_token_lifts_delete_protection(api: HetznerStandIn, bound_box: BoundStorageBox) -> None:
    """Delete protection stops a mistake, but not the holder of a write token."""
    bound_box.change_protection(delete=True)
    with pytest.raises(hcloud.APIException, match="protected"):
        bound_box.delete()
    with pytest.raises(hcloud.APIException, match="forbidden"):
        hcloud.Client(api.read_only_token, api_endpoint_hetzner=api.endpoint).storage_boxes.delete(bound_box)
    bound_box.change_protection(delete=False)
    bound_box.delete()
    assert not api.project.resources["storage_boxes"]


def test_rollback_deletes_newer_snapshots(bound_box: BoundStorageBox) -> None:
    older, restored, _newer = (bound_box.create_snapshot().snapshot for _ in range(3))
    bound_box.rollback_snapshot(restored)
    assert {snapshot.id for snapshot in bound_box.get_snapshot_all()} == {older.id, restored.id}


def test_snapshots_are_limited(bound_box: BoundStorageBox) -> None:
    """A BX11 holds ten manual snapshots, and a plan of at most ten."""
    for _ in range(10):
        bound_box.create_snapshot()
    with pytest.raises(hcloud.APIException, match="limit"):
        bound_box.create_snapshot()
    bound_box.get_snapshot_all()[0].delete()
    bound_box.create_snapshot()
    with pytest.raises(hcloud.APIException, match="max_snapshots"):
        bound_box.enable_snapshot_plan(StorageBoxSnapshotPlan(11, 5, 0))
    bound_box.enable_snapshot_plan(StorageBoxSnapshotPlan(10, 5, 0))
    bound_box.reload()
    assert bound_box.snapshot_plan is not None


def test_subaccount_has_its_own_host(bound_box: BoundStorageBox) -> None:
    """A sub-account needs a strong password, and gets a user and host name of its own."""
    with pytest.raises(hcloud.APIException, match="password"):
        bound_box.create_subaccount(home_directory="k3s", password=PASSWORD.lower())
    bound_box.create_subaccount(home_directory="k3s", password=PASSWORD)
    assert [account.server for account in bound_box.get_subaccount_all()] == [
        f"{bound_box.username}-sub1.your-storagebox.de"
    ]


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("ssh://u1@u1.your-storagebox.de:23/./k3s", "first"),
        ("ssh://u12-sub3@u12-sub3.your-storagebox.de:23/./k3s", "second"),
        ("ssh://u12-sub3@alias:23/./k3s", "second"),
        ("ssh://U12.your-storagebox.de:23/./k3s", "second"),
        ("ssh://u123@u123.your-storagebox.de:23/./k3s", None),
        ("/srv/u1", None),
    ],
)
def test_storage_box_of_a_vault(
    api: HetznerStandIn, monkeypatch: pytest.MonkeyPatch, url: str, name: str | None
) -> None:
    """A read-only token finds the Storage Box by the account in the vault's address."""
    monkeypatch.setenv("HCLOUD_ENDPOINT", api.endpoint)
    add_storage_box(api.project, "first", username="u1")
    add_storage_box(api.project, "second", username="u12")
    details = storage_box.find_storage_box(storage_box.connect(api.read_only_token), url)
    assert (details.name if details else None) == name
