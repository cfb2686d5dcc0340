"""Let each Service keep its load balancer in a cluster that is rebuilt from manifests.

Hetzner's cloud controller finds a load balancer by a label with the Service's UID, or by a name that is derived from
that UID unless an annotation sets it. A recreated Service has a new UID, so the controller would order a second load
balancer with another address (hetznercloud/hcloud-cloud-controller-manager, hcloud/load_balancers.go).

The label therefore changes after the Services are applied, and before the workloads, of which the controller is one.
The old cluster is off by then: the preflight check of the fence requires that if there is such a load balancer.
"""

from __future__ import annotations

from contextlib import suppress

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.common.errors import KubeRefused
from drkit.sources.objects.restore.selection import ObjectEntry, SpooledObjects
from drkit.steps.base import StepCall
from drkit.target.admin_api import admin_api
from drkit.target.infrastructure import HETZNER, Infrastructure
from drkit.target.providers.hetzner.provider import HetznerProvider


def link_balancers(call: StepCall, objects: SpooledObjects) -> None:
    """Give each load balancer of the cloud controller the new UID of its Service. Only a takeover does so."""
    context = call.context
    if not context.plan.takes_over or context.target.provider != HETZNER:
        return

    infrastructure = context.shared(Infrastructure)
    provider = infrastructure.provider
    managed = [balancer for balancer in infrastructure.desired.balancers if balancer.service_uid]
    if not managed or not isinstance(provider, HetznerProvider):
        return

    services = [entry for entry in objects.entries if entry.kind.kind == "Service"]
    by_old_uid = {fields.text(objects.load_raw(entry), "metadata", "uid"): entry for entry in services}

    for balancer in managed:
        entry = by_old_uid.get(balancer.service_uid)
        service = _ensure_service(admin_api(call), objects, entry) if entry else None
        if service is None:
            call.warn(
                f"load balancer {balancer.name}: its Service was not restored. To keep the address, create the"
                f" Service with the annotation load-balancer.hetzner.cloud/name: {balancer.name}"
            )
            continue

        provider.link_load_balancer(infrastructure.desired, balancer.name, service["metadata"]["uid"])
        call.note(f"Service {fields.qualified_name(service)} keeps the load balancer {balancer.name}")


def _ensure_service(api: KubeApi, objects: SpooledObjects, entry: ObjectEntry) -> Object | None:
    """Return the live Service, or None if the API server refuses it.

    The Service of k3s's own Traefik would be installed only once the controller runs. So it is created here, with the
    annotations by which Helm adopts it.
    """
    if get_if_exists(api, entry.path) is None:
        collection, _, _name = entry.path.rpartition("/")
        with suppress(KubeRefused):
            api.create(collection, objects.load(entry))

    return get_if_exists(api, entry.path)
