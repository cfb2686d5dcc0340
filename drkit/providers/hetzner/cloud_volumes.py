"""Hetzner volumes that outlive the old cluster and are handed over to the new one."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from drkit.common.errors import PreflightFailed
from drkit.providers import naming
from drkit.providers.base import REVERTED, DesiredResources, ProviderVolume, ResourceResult
from drkit.providers.hetzner import project
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_id, is_created_by, labels_of
from drkit.providers.hetzner.servers import location_name

if TYPE_CHECKING:
    from hcloud.volumes import BoundVolume


def fetch_volumes(api: HetznerApi, **filters: str) -> list[BoundVolume]:
    """Return the project's volumes. Hetzner replaces ``server`` with ``assignee`` on 2027-10-27, which hcloud drops."""
    from hcloud.volumes import BoundVolume  # noqa: PLC0415 - takes 0.3 s to import

    documents = api.list_raw("volumes", **filters)
    return [BoundVolume(api.client.volumes, {**raw, "server": project.assignee(raw)}) for raw in documents]


def attached_server(volume: BoundVolume) -> int | None:
    """Return the id of the server that a volume is attached to."""
    return volume.server.id if volume.server else None


def list_volumes(api: HetznerApi) -> dict[str, ProviderVolume]:
    """Return the project's volumes by CSI volume handle, which is their id."""
    return {
        str(volume.id): ProviderVolume(location=location_name(volume), server=attached_server(volume))
        for volume in fetch_volumes(api)
    }


def require_attachable(api: HetznerApi, desired: DesiredResources) -> None:
    """Check that the new servers can attach the cluster's volumes.

    Raises:
        PreflightFailed: a volume is missing, in another location, or attached to a server of another cluster.
    """
    existing = {server.id: server for server in api.client.servers.get_all()}
    new = {key: server for key, server in existing.items() if is_created_by(server, desired.restore_id)}
    locations = {location_name(server) for server in new.values()}
    volumes = list_volumes(api)
    for volume_id in desired.volumes:
        volume = volumes.get(str(volume_id))
        if volume is None or volume.location not in locations:
            problem = f"is in {volume.location}, where no new server is" if volume else "no longer exists"
            raise PreflightFailed(
                f"Hetzner volume {volume_id} {problem}", "run drkit teardown, then restore again with --volumes backup"
            )
        if volume.server is not None and volume.server not in new:
            server = existing[volume.server].name if volume.server in existing else volume.server
            raise PreflightFailed(
                f"Hetzner volume {volume_id} is attached to {server}, which may be using it",
                f"power off {server}, run hcloud volume detach {volume_id}, then continue with --resume",
            )


def revert_volume(api: HetznerApi, volume: BoundVolume) -> ResourceResult:
    """Reattach a volume to its original server, unless it is attached to another one."""
    path = f"/volumes/{volume.id}"
    original_id = naming.original_state(labels_of(volume))["server"]
    if volume.server is None and find_by_id(api.client.servers, original_id) is not None:
        # The request changes together with the document; see fetch_volumes.
        has_server = "server" in api.client.request("GET", path)["volume"]
        owner = {"server": original_id} if has_server else {"assignee": {"id": original_id, "type": "server"}}
        api.run_action(partial(api.post_raw, f"{path}/actions/attach", {**owner, "automount": False}))
    volume.update(labels=naming.unmark_changed(labels_of(volume)))
    return ResourceResult("volume", str(volume.name), REVERTED)
