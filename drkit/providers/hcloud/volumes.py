"""Volumes that outlived their servers: Kubernetes goes on to use them where no other server has them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.providers import naming
from drkit.providers.hcloud import servers
from drkit.providers.port import PUT_BACK, Thing
from drkit.topology import select

if TYPE_CHECKING:
    from drkit.providers.hcloud.api import Api, Raw
    from drkit.providers.values import Wanted

VOLUMES = "volumes"


def free(api: Api, wanted: Wanted) -> None:
    """Detach the cluster's volumes from old servers that are off, and warn about the others.

    Hetzner's CSI driver does not attach a volume that is attached elsewhere, so its pods would wait forever
    (github.com/hetznercloud/csi-driver, internal/api/volume.go).
    """
    cluster_volumes = [volume for volume in api.all(f"/{VOLUMES}", VOLUMES) if volume["id"] in wanted.volumes] if wanted.volumes else []
    for _, server in servers.old_servers(api, wanted) if cluster_volumes else ():
        for volume in cluster_volumes:
            if server is None or select.assignee(volume) != server["id"]:
                continue
            if server["status"] != "off":
                problem = f"the volume {volume['name']} is attached to {server['name']}, which is not off"
                api.reporter.warn(f"{problem}: pods that use it wait until it is detached there")
                continue
            labels = naming.changed(wanted.restore_id, volume["labels"], {"server": server["id"]})
            api.change(f"/{VOLUMES}/{volume['id']}", "volume", labels=labels)
            api.act(f"/{VOLUMES}/{volume['id']}/actions/detach")


def put_back(api: Api, raw: Raw) -> Thing:
    """Reattach a volume to its original server, unless it is attached to another one."""
    path, original_id = f"/{VOLUMES}/{raw['id']}", naming.remembered(raw["labels"])["server"]
    if select.assignee(raw) is None and api.get(f"/{servers.SERVERS}/{original_id}", "server") is not None:
        # Hetzner replaces `server` with `assignee` on 2027-10-27.
        owner = {"server": original_id} if "server" in raw else {"assignee": {"id": original_id, "type": "server"}}
        api.act(f"{path}/actions/attach", {**owner, "automount": False})
    api.change(path, "volume", labels=naming.unchanged(raw["labels"]))
    return Thing("volume", raw["name"], PUT_BACK)
