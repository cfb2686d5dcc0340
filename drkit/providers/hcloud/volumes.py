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
    """Take the cluster's volumes from its old servers that are off; of one that runs it is said that it has some.

    Hetzner's driver attaches no volume that another server has (github.com/hetznercloud/csi-driver,
    internal/api/volume.go): pods that use it would wait for ever.
    """
    held = [each for each in api.all(f"/{VOLUMES}", VOLUMES) if each["id"] in wanted.volumes] if wanted.volumes else []
    for _, server in servers.old_servers(api, wanted) if held else ():
        for each in held:
            if server is None or select.assignee(each) != server["id"]:
                continue
            if server["status"] != "off":
                where = f"the volume {each['name']} is attached to {server['name']}, which is not off"
                api.reporter.warn(f"{where}: pods that use it wait until it is detached there")
                continue
            labels = naming.changed(wanted.restore_id, each["labels"], {"server": server["id"]})
            api.change(f"/{VOLUMES}/{each['id']}", "volume", labels=labels)
            api.act(f"/{VOLUMES}/{each['id']}/actions/detach")


def put_back(api: Api, raw: Raw) -> Thing:
    """Give a volume back to the server that had it, where nobody has it now."""
    path, had = f"/{VOLUMES}/{raw['id']}", naming.remembered(raw["labels"])["server"]
    if select.assignee(raw) is None and api.get(f"/{servers.SERVERS}/{had}", "server") is not None:
        # Hetzner replaces `server` with `assignee` on 2027-10-27.
        owner = {"server": had} if "server" in raw else {"assignee": {"id": had, "type": "server"}}
        api.act(f"{path}/actions/attach", {**owner, "automount": False})
    api.change(path, "volume", labels=naming.unchanged(raw["labels"]))
    return Thing("volume", raw["name"], PUT_BACK)
