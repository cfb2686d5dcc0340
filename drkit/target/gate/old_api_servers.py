"""Keeping the pods of a rebuilt cluster away from the API servers of the old one.

Each API server announces its address with a key in the datastore, which the API does not expose. A restored key lives
for another 15 seconds after each start of the datastore. Meanwhile, the new API server lists the old ones as endpoints
of the Service ``kubernetes`` (k8s.io/kubernetes, pkg/controlplane/reconcilers/lease.go). The first pods would then
crash or hang, or reach the old cluster if that still runs.

So a rebuild removes these endpoints, and the gate keeps the API server from adding them again.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.views.network import SliceView

_API_ENDPOINTS: Final = SliceView.resource.object_path("default", "kubernetes")


def find_old_api_servers(api: KubeApi, new_addresses: Collection[str]) -> tuple[str, ...]:
    """Return the addresses behind the Service ``kubernetes`` that belong to no new machine.

    The result is empty if no address is recognized as new. The API server then announces one that the user has chosen.
    """
    addresses = {_address(endpoint) for endpoint in _read_endpoints(api)}
    if addresses.isdisjoint(new_addresses):
        return ()

    return tuple(sorted(addresses.difference(new_addresses)))


def remove_api_endpoints(api: KubeApi, addresses: Collection[str]) -> None:
    """Remove these addresses from the Service ``kubernetes``."""
    remaining = [endpoint for endpoint in _read_endpoints(api) if _address(endpoint) not in addresses]
    api.patch(_API_ENDPOINTS, {"endpoints": remaining})


def _read_endpoints(api: KubeApi) -> list[Object]:
    return list(fields.items(get_if_exists(api, _API_ENDPOINTS), "endpoints"))


def _address(endpoint: Object) -> str:
    address, *_ = endpoint["addresses"]  # kube-proxy ignores any further ones
    return str(address)
