"""Which servers count as the old cluster's, and everything that a restore does to them at Hetzner.

``drkit.restore.step_order`` decides when. No old server is ever deleted.

- ``fence``, in the step of that name, removes them from the load balancer, cuts their power and detaches their volumes.
- ``release_addresses`` and ``free_name`` act only with ``--replace``, while the network and the new servers are
  created. They hand an old server's Primary IPs and name to its replacement, and power it off if it still runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.base import DesiredResources, OldServer, OldServerStatus
from drkit.providers.hetzner import cloud_volumes, load_balancer, servers
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_name, is_created_by, labels_of

if TYPE_CHECKING:
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


def select_old_servers(nodes: Mapping[str, frozenset[str]], ids: Mapping[str, int]) -> tuple[OldServer, ...]:
    """Return an old server for each node in the backup, control plane and workers, matched by name.

    Nodes report their own addresses. Matching by address would let a compromised node have any server in the project
    powered off.

    Args:
        nodes: the addresses of each node, by name.
        ids: the id of each Hetzner server in the backup, by name.
    """
    if not nodes:  # the backup lists no nodes, so it has only the servers that drkit.yaml names
        return tuple(OldServer(name, server_id) for name, server_id in ids.items())
    return tuple(OldServer(name, ids.get(name), addresses) for name, addresses in nodes.items())


def is_old_server(server: BoundServer, desired: DesiredResources) -> bool:
    """Return whether a server belongs to the old cluster."""
    return any(_is_same_server(server, old) for old in desired.old_servers)


def _is_same_server(server: BoundServer, old: OldServer) -> bool:
    if old.id is not None:
        return server.id == old.id
    # A name such as `web` or `db` may also belong to an unrelated server.
    return server.name == old.name and bool(servers.all_addresses(server) & old.addresses)


def _find_old_servers(api: HetznerApi, desired: DesiredResources) -> Iterator[tuple[OldServer, BoundServer | None]]:
    """Yield each old server with its current state, or with None if it no longer exists."""
    existing = [server for server in api.client.servers.get_all() if not is_created_by(server, desired.restore_id)]
    for old in desired.old_servers:
        yield old, next((server for server in existing if _is_same_server(server, old)), None)


def fence(api: HetznerApi, desired: DesiredResources) -> None:
    """Remove the old servers from the load balancer, power them off, and detach their volumes."""
    balancer = load_balancer.find_preexisting(api, desired)
    existing = [server for _, server in _find_old_servers(api, desired) if server is not None]
    if balancer is not None:
        load_balancer.record_original_state(api, balancer, desired.restore_id)
        for balancer_target in load_balancer.read_targets(api, balancer):
            if any(load_balancer.routes_to(balancer_target, server) for server in existing):
                load_balancer.remove_target(api, balancer, balancer_target)
    servers.power_off(api, *existing)
    detach_volumes(api, desired)


def detach_volumes(api: HetznerApi, desired: DesiredResources) -> None:
    """Detach the cluster's volumes from old servers that are off, and warn about the others.

    Hetzner's CSI driver does not attach a volume that is attached elsewhere, so its pods would wait forever
    (github.com/hetznercloud/csi-driver, internal/api/volume.go).
    """
    existing = cloud_volumes.fetch_volumes(api) if desired.volumes else []
    cluster_volumes = [volume for volume in existing if volume.id in desired.volumes]
    for _, server in _find_old_servers(api, desired) if cluster_volumes else ():
        for volume in cluster_volumes:
            if server is None or cloud_volumes.attached_server(volume) != server.id:
                continue
            if server.status != "off":
                problem = f"the volume {volume.name} is attached to {server.name}, which is not off"
                api.reporter.warn(f"{problem}: pods that use it wait until it is detached there")
                continue
            volume.update(labels=naming.mark_changed(desired.restore_id, labels_of(volume), {"server": server.id}))
            api.run_action(volume.detach)


def release_addresses(api: HetznerApi, desired: DesiredResources) -> None:
    """Remove the old servers whose Primary IPs are taken over from all load balancers that use a public address.

    Hetzner refuses to unassign the address of a target. Other servers behind the same label selector stay targets.
    """
    names = {name for server in desired.servers for name in server.primary_addresses}
    if not names:
        return
    owners = {address.assignee_id for address in _server_addresses(api, names)}
    existing = api.client.servers.get_all()
    leaving = {server.id for server in existing if server.id in owners and is_old_server(server, desired)}
    for balancer in api.client.load_balancers.get_all():
        for balancer_target in load_balancer.read_targets(api, balancer):
            matched = [
                server
                for server in existing
                if not balancer_target.private and load_balancer.routes_to(balancer_target, server)
            ]
            if not any(server.id in leaving for server in matched):
                continue
            load_balancer.record_original_state(api, balancer, desired.restore_id)
            for server in matched:
                if server.id in leaving:
                    api.reporter.warn(f"removing the old server {server.name} from load balancer {balancer.name}")
                elif servers.has_public_address(server, "ipv4"):
                    load_balancer.add_target(
                        api, balancer, load_balancer.HetznerTarget("server", server.id, private=False)
                    )
            load_balancer.remove_target(api, balancer, balancer_target)


def _server_addresses(api: HetznerApi, names: Collection[str]) -> list[BoundPrimaryIP]:
    """Return the named Primary IPs, except those of load balancers, whose ids may equal a server's."""
    addresses = api.client.primary_ips.get_all()
    return [address for address in addresses if address.name in names and address.assignee_type == "server"]


def free_name(api: HetznerApi, desired: DesiredResources, name: str) -> None:
    """With ``--replace``, power off and rename the old server that has this name, and unassign its Primary IPs.

    The server is normally off already. With ``--old-is-dead``, the ``fence`` step has not touched it.

    Raises:
        ProviderFailed: the server is not part of the old cluster.
    """
    server = find_by_name(api.client.servers, name) if desired.replace else None
    if server is None or is_created_by(server, desired.restore_id):
        return
    if not is_old_server(server, desired):
        raise ProviderFailed(f"server {name} exists and is not part of the old cluster", "rename it", code="taken")
    servers.power_off(api, server)
    for address in _server_addresses(api, desired.server(name).primary_addresses):
        if address.assignee_id == server.id:
            # Record the owner first, so that an interrupted run can still be reverted.
            address.update(
                labels=naming.mark_changed(desired.restore_id, labels_of(address), {"assignee_id": server.id})
            )
            api.run_action(address.unassign)
    labels = naming.mark_changed(desired.restore_id, labels_of(server), {"name": name})
    server.update(name=naming.retired_name(name, desired.restore_id), labels=labels)


def find_name_conflicts(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Yield a problem for each name of a new server that is taken, and that ``free_name`` would not free."""
    by_name = {server.name: server for server in api.client.servers.get_all()}
    for server in desired.servers:
        existing = by_name.get(server.name)
        if existing is not None and not is_created_by(existing, desired.restore_id):
            if not desired.replace:
                yield f"server {server.name}: already exists and was not created by this restore"
            elif not is_old_server(existing, desired):
                yield f"server {server.name}: already exists and is not part of the old cluster"


def read_statuses(api: HetznerApi, desired: DesiredResources) -> Iterator[OldServerStatus]:
    """Yield the status of each old server."""
    pairs = list(_find_old_servers(api, desired))
    same_project = any(current for _, current in pairs) or _is_old_project(api, desired)
    for old, current in pairs:
        if current is None:
            # A server that was never recorded in this project may be running elsewhere.
            yield OldServerStatus(old.name, off=same_project and old.id is not None)
        else:
            yield OldServerStatus(
                old.name, off=current.status == "off", exists=True, addresses=servers.all_addresses(current)
            )


def _is_old_project(api: HetznerApi, desired: DesiredResources) -> bool:
    """Return whether the token belongs to the old cluster's project. The API has no id for the project itself."""
    for collection, resource_id, name in desired.old_resources:
        resource = find_by_name(getattr(api.client, collection), name)
        if resource is not None and resource.id == resource_id:
            return True
    return False
