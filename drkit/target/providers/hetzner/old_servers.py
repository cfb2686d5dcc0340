"""Which Hetzner servers count as the old cluster's, and everything that a restore does to them.

``drkit.restore.engine.step_order`` decides when. No old server is ever deleted.

- ``fence``, in the step of that name, removes them from the load balancer, cuts their power and detaches their volumes.
- ``power_on`` starts them again, if the user gives up a move. ``restart`` also resets those that run.
- ``free_name`` renames an old server, so that its replacement and the node keep one name. Drills, the next fence and
  Hetzner's cloud controller find a node's server by that name. A running server does not notice the change.
- With ``--replace``, ``release_addresses`` and ``free_name`` also hand an old server's Primary IPs to its replacement,
  and power it off if it still runs. In a repair, a k3s server hands over its private address too.

Hetzner may be unable to do any of this if a server's host has failed. With ``--old-is-dead``, each such request
therefore fails soon, and only with a warning.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

from drkit.common.errors import ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import DesiredResources, OldMachine, OldMachineStatus
from drkit.target.providers.hetzner import cloud_volumes, load_balancer, servers
from drkit.target.providers.hetzner.cloud_api import HetznerApi, find_by_name, hurried, id_of, is_created_by, labels_of
from drkit.target.providers.hetzner.load_balancer import HetznerTarget, routes_to
from drkit.target.providers.hetzner.original_states import (
    NetworkAttachment,
    OriginalPrimaryIp,
    OriginalServer,
    OriginalVolume,
)

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


_log = logging.getLogger(__name__)


def select_old_servers(nodes: Mapping[str, frozenset[str]], ids: Mapping[str, int]) -> tuple[OldMachine, ...]:
    """Return the machines to fence: each node, with the id of the Hetzner server that has its name, if there is one.

    Nodes report their own addresses. Matching by address would let a compromised node have any server in the project
    powered off.

    Args:
        nodes: the addresses of each node, by name.
        ids: the id of each Hetzner server in the backup, by name.
    """
    if not nodes:  # the backup lists no nodes, so it has only the servers that drkit.yaml names
        return tuple(OldMachine(name, server_id) for name, server_id in ids.items())

    return tuple(OldMachine(name, ids.get(name), addresses) for name, addresses in nodes.items())


def is_old_server(server: BoundServer, desired: DesiredResources) -> bool:
    """Return whether a Hetzner server belongs to the old cluster."""
    return any(_is_same_server(server, old) for old in desired.old_servers)


def _is_same_server(server: BoundServer, old: OldMachine) -> bool:
    if old.id is not None:
        return server.id == old.id

    # A name such as `web` or `db` may also belong to an unrelated server, so an address must match too.
    return _name_before_restore(server) == old.name and bool(servers.all_addresses(server) & old.addresses)


def _name_before_restore(server: BoundServer) -> str:
    if naming.CHANGED_BY not in labels_of(server):
        return str(server.name)

    original: OriginalServer = naming.original_state(labels_of(server))
    return original["name"]


def _find_old_servers(api: HetznerApi, desired: DesiredResources) -> dict[OldMachine, BoundServer]:
    """Return the current state of each old Hetzner server that still exists in the project."""
    candidates = [server for server in api.client.servers.get_all() if not is_created_by(server, desired.restore_id)]

    existing: dict[OldMachine, BoundServer] = {}
    for old in desired.old_servers:
        server = next((candidate for candidate in candidates if _is_same_server(candidate, old)), None)
        if server is not None:
            existing[old] = server

    return existing


@contextmanager
def _warning_on_failure(api: HetznerApi, consequence: str) -> Iterator[None]:
    try:
        with hurried():
            yield
    except ProviderFailed as error:
        api.reporter.warn(f"{consequence}: {error.message}")


def _optional_if_dead(api: HetznerApi, desired: DesiredResources, consequence: str) -> AbstractContextManager[None]:
    return _warning_on_failure(api, consequence) if desired.old_is_dead else nullcontext()


def fence(api: HetznerApi, desired: DesiredResources) -> None:
    """Remove the old Hetzner servers from the load balancers, power them off, and detach their volumes."""
    old_servers = _find_old_servers(api, desired).values()
    _log.info("fencing the old Hetzner servers in this project: %d of %d", len(old_servers), len(desired.old_servers))

    for balancer in load_balancer.find_preexisting(api, desired):
        load_balancer.record_original_state(api, balancer, desired.restore_id)
        for target in load_balancer.read_targets(api, balancer):
            # A selector may lead to other nodes too. The health check keeps its traffic from a server that is off.
            is_shared = desired.keeps_other_nodes and target.kind == "label_selector"
            if not is_shared and any(routes_to(target, server) for server in old_servers):
                with _optional_if_dead(api, desired, f"load balancer {balancer.name} keeps an old target"):
                    load_balancer.remove_target(api, balancer, target)

    if desired.old_is_dead:
        for server in old_servers:
            _power_off(api, desired, server)
    else:
        servers.power_off(api, *old_servers)

    detach_volumes(api, desired)


def _power_off(api: HetznerApi, desired: DesiredResources, server: BoundServer) -> None:
    consequence = f"the old Hetzner server {server.name} may start again with its host, so power it off when you can"
    with _optional_if_dead(api, desired, consequence):
        servers.power_off(api, server)


def power_on(api: HetznerApi, desired: DesiredResources) -> None:
    """Power on the old Hetzner servers that are off."""
    for server in _find_old_servers(api, desired).values():
        if server.status == "off":
            api.run_action(server.power_on)


def restart(api: HetznerApi, desired: DesiredResources) -> list[str]:
    """Power on or reset each old Hetzner server, and return the recorded names of those for which that has worked."""
    restarted = []

    for old, server in _find_old_servers(api, desired).items():
        with _warning_on_failure(api, f"cannot restart the Hetzner server {server.name}"):
            api.run_action(server.power_on if server.status == "off" else server.reset)
            restarted.append(old.name)

    return restarted


def detach_volumes(api: HetznerApi, desired: DesiredResources) -> None:
    """Detach the cluster's volumes from old Hetzner servers that are off, and warn about the others.

    Hetzner's CSI driver does not attach a volume that is attached elsewhere, so its pods would wait forever
    (github.com/hetznercloud/csi-driver, internal/api/volume.go).
    """
    if not desired.volumes:
        return

    cluster_volumes = [volume for volume in cloud_volumes.fetch_volumes(api) if volume.id in desired.volumes]
    if not cluster_volumes:
        return

    for server in _find_old_servers(api, desired).values():
        attached = [volume for volume in cluster_volumes if cloud_volumes.attached_server(volume) == server.id]
        for volume in attached:
            if server.status != "off":
                problem = f"the volume {volume.name} is attached to {server.name}, which is not off"
                api.reporter.warn(f"{problem}: pods that use it wait until it is detached there")
                continue

            _log.info("detaching volume %s: the old Hetzner server %s is off", volume.name, server.name)
            original = OriginalVolume(server=id_of(server))
            volume.update(labels=naming.mark_changed(desired.restore_id, labels_of(volume), original))
            with _optional_if_dead(api, desired, f"the volume {volume.name} stays attached to {server.name}"):
                api.run_action(volume.detach)


def release_addresses(api: HetznerApi, desired: DesiredResources) -> None:
    """Make the load balancers stop using the Primary IPs that the new Hetzner servers take over.

    Hetzner refuses to unassign an address at which a load balancer reaches a target. The old servers with these
    addresses therefore leave every load balancer in the project that does not reach them through a private network.
    """
    address_names = {name for spec in desired.servers for name in spec.primary_addresses}
    if not (address_names and desired.replace):
        return

    owner_ids = {address.assignee_id for address in _primary_ips_of_servers(api, address_names)}
    all_servers = api.client.servers.get_all()
    leaving_ids = {server.id for server in all_servers if server.id in owner_ids and is_old_server(server, desired)}

    for balancer in api.client.load_balancers.get_all():
        public_targets = [target for target in load_balancer.read_targets(api, balancer) if not target.private]
        for target in public_targets:
            matched = [server for server in all_servers if routes_to(target, server)]
            if any(server.id in leaving_ids for server in matched):
                load_balancer.record_original_state(api, balancer, desired.restore_id)
                with _optional_if_dead(api, desired, f"load balancer {balancer.name} keeps an old target"):
                    _remove_leaving_servers(api, balancer, target, matched, leaving_ids)


def _remove_leaving_servers(
    api: HetznerApi,
    balancer: BoundLoadBalancer,
    target: HetznerTarget,
    matched: Collection[BoundServer],
    leaving_ids: Collection[int | None],
) -> None:
    """Remove a target. If it is a label selector, first add the servers that stay as targets of their own."""
    for server in matched:
        if server.id in leaving_ids:
            api.reporter.warn(f"removing the old Hetzner server {server.name} from load balancer {balancer.name}")
        elif servers.has_public_address(server, "ipv4"):
            load_balancer.add_target(api, balancer, HetznerTarget("server", server.id, private=False))

    load_balancer.remove_target(api, balancer, target)


def _primary_ips_of_servers(api: HetznerApi, names: Collection[str]) -> list[BoundPrimaryIP]:
    """Return the named Primary IPs, except those of load balancers, whose ids may equal a server's."""
    addresses = api.client.primary_ips.get_all()
    return [address for address in addresses if address.name in names and address.assignee_type == "server"]


def free_name(api: HetznerApi, desired: DesiredResources, name: str) -> str:
    """Rename the old Hetzner server that has this name, and return the name that its replacement must take.

    With ``--replace``, take the old server's addresses first.

    Raises:
        ProviderFailed: the server is not part of the old cluster.
    """
    substitute = naming.substitute_name(name, desired.restore_id)
    if desired.old_is_dead and find_by_name(api.client.servers, substitute) is not None:
        return substitute  # an earlier call has decided

    server = find_by_name(api.client.servers, name)
    if server is None or is_created_by(server, desired.restore_id):
        return name
    if conflict := _describe_conflict(server, desired):
        raise ProviderFailed(conflict, code="taken")

    labels = _with_original_state(desired, server)
    if desired.replace:
        _take_addresses(api, desired, server, labels)

    retired_name = naming.retired_name(name, desired.restore_id)
    api.reporter.note(f"renaming the old Hetzner server {name} to {retired_name}: its replacement takes the name")

    consequence = (
        f"the node {name} gets the Hetzner server {substitute}, because the old one keeps its name;"
        f" when you can, delete the old one and run `hcloud server update {substitute} --name {name}`"
    )
    available_name = substitute
    with _optional_if_dead(api, desired, consequence):
        server.update(name=retired_name, labels=labels)
        available_name = name

    return available_name


def _with_original_state(desired: DesiredResources, server: BoundServer) -> dict[str, str]:
    """Return the labels from which a teardown reverts the server. An interrupted run may have changed it already."""
    labels = dict(labels_of(server))
    if labels.get(naming.CHANGED_BY) == desired.restore_id:
        return labels

    networks = [NetworkAttachment(network=id_of(item.network), ip=item.ip) for item in server.private_net or ()]
    return naming.mark_changed(desired.restore_id, labels, OriginalServer(name=str(server.name), networks=networks))


def _take_addresses(api: HetznerApi, desired: DesiredResources, server: BoundServer, labels: dict[str, str]) -> None:
    replacement = desired.server(str(server.name))

    # The server is normally off already. With --old-is-dead, the step ``fence`` has not touched it.
    _power_off(api, desired, server)

    for address in _primary_ips_of_servers(api, replacement.primary_addresses):
        if address.assignee_id == server.id:
            # Record the owner first, so that an interrupted run can still be reverted.
            original = OriginalPrimaryIp(assignee_id=id_of(server))
            address.update(labels=naming.mark_changed(desired.restore_id, labels_of(address), original))
            with _optional_if_dead(api, desired, f"{server.name} gets a new address in place of {address.ip}"):
                api.run_action(address.unassign)

    for attachment in server.private_net or ():
        if attachment.ip == replacement.private_address:
            detach = partial(server.detach_from_network, attachment.network)
            with _optional_if_dead(api, desired, f"the old Hetzner server {server.name} keeps {attachment.ip}"):
                server.update(labels=labels)
                api.run_action(detach, ignore=["server_not_attached_to_network"])


def find_name_conflicts(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Yield a problem for each name of a new Hetzner server that is taken, and that ``free_name`` would not free."""
    names = {spec.name for spec in desired.servers}

    for server in api.client.servers.get_all():
        is_in_the_way = server.name in names and not is_created_by(server, desired.restore_id)
        if is_in_the_way and (conflict := _describe_conflict(server, desired)):
            yield conflict


def _describe_conflict(server: BoundServer, desired: DesiredResources) -> str:
    """Return why a Hetzner server must keep its name, and what the user can do. Empty if it may be renamed."""
    if is_old_server(server, desired):
        return ""

    creator = labels_of(server).get(naming.CREATED_BY)
    if creator is None:
        rename = f"hcloud server update {server.name} --name NAME"
        return f"server {server.name}: already exists and is not part of the old cluster; rename it: {rename}"
    if server.status != "off":
        return (
            f"server {server.name}: the restore {creator} has created it; power it off, or use drkit restore teardown"
        )

    return ""


def read_statuses(api: HetznerApi, desired: DesiredResources) -> Iterator[OldMachineStatus]:
    """Yield the status of each old Hetzner server.

    A missing server counts as deleted, and so as off, only if the backup has its id and this is the project that it was
    in. Otherwise it may be running elsewhere.
    """
    existing = _find_old_servers(api, desired)
    is_same_project = bool(existing) or _is_old_project(api, desired)

    for old in desired.old_servers:
        server = existing.get(old)
        if server is None:
            is_deleted = is_same_project and old.id is not None
            yield OldMachineStatus(old.name, off=is_deleted)
        else:
            is_off = server.status == "off"
            yield OldMachineStatus(old.name, off=is_off, exists=True, addresses=servers.all_addresses(server))


def _is_old_project(api: HetznerApi, desired: DesiredResources) -> bool:
    """Return whether the token belongs to the old cluster's project.

    The API has no id for the project itself, so this looks for any resource with a recorded name and id.
    """
    for recorded in desired.old_resources:
        resource = find_by_name(getattr(api.client, recorded.collection), recorded.name)
        if resource is not None and resource.id == recorded.id:
            return True

    return False
