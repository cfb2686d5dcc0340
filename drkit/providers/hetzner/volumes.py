"""Look up the Hetzner volumes that outlived a cluster, and free them for the new one."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.common.errors import PreflightFailed
from drkit.providers.hetzner import project, servers
from drkit.providers.hetzner.cloud_api import parsing_responses
from drkit.providers.provider import ProviderVolume

if TYPE_CHECKING:
    from drkit.providers.desired_resources import DesiredResources
    from drkit.providers.hetzner.cloud_api import HetznerApi


def list_volumes(api: HetznerApi) -> dict[str, ProviderVolume]:
    """Return the project's volumes by CSI volume handle, which is their id."""
    with parsing_responses():
        return {
            str(raw["id"]): ProviderVolume(location=raw["location"]["name"], server=project.assignee(raw))
            for raw in api.list_all(servers.VOLUMES)
        }


def take_over_volumes(api: HetznerApi, desired: DesiredResources) -> None:
    """Detach the volumes from old servers that are off, and check that the new servers can attach them.

    Raises:
        PreflightFailed: a volume is missing, in another location, or attached to a server of another cluster.
    """
    with parsing_responses():
        servers.detach_old_volumes(api, desired)
        existing = {raw["id"]: raw for raw in api.list_all(servers.SERVERS)}
        new = {key: raw for key, raw in existing.items() if servers.is_created_by(raw, desired.restore_id)}
        locations = {raw["location"]["name"] for raw in new.values()}
    volumes = list_volumes(api)
    for volume_id in desired.volumes:
        volume = volumes.get(str(volume_id))
        if volume is None or volume.location not in locations:
            problem = f"is in {volume.location}, where no new server is" if volume else "no longer exists"
            raise PreflightFailed(
                f"Hetzner volume {volume_id} {problem}", "run --destroy, then restore again with --volumes backup"
            )
        if volume.server is not None and volume.server not in new:
            server = existing.get(volume.server, {}).get("name", volume.server)
            raise PreflightFailed(
                f"Hetzner volume {volume_id} is attached to {server}, which may be using it",
                f"power off {server}, run hcloud volume detach {volume_id}, then continue with --resume",
            )
