"""What a rehearsal would rebuild, and at what price, before any machine is ordered."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass

from drkit.cluster.topology import hetzner_resources
from drkit.common.progress import Reporter
from drkit.restore.prepare import Preparation, prepare
from drkit.restore.rehearsal.record import ClusterShape
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.target.infrastructure import Infrastructure
from drkit.target.providers.base import HourlyPrice
from drkit.vault.site import Site


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The cluster in the backups, and the machines that it needs."""

    shape: ClusterShape
    machines: int
    price: HourlyPrice


def forecast_rebuild(site: Site, target: str, reporter: Reporter) -> Forecast:
    """Return the forecast for the newest backups. Raises the errors of ``prepare`` and of ``forecast_of``."""
    return forecast_of(prepare(site, RestoreRequest(target=target), Operation.RESTORE, reporter))


def forecast_of(preparation: Preparation) -> Forecast:
    """Return the forecast for a planned rebuild.

    Raises:
        ConfigurationError: the target is incomplete.
        ProviderFailed: the provider does not name a price.
    """
    backups = preparation.backups
    with ExitStack() as stack:
        context = backups.context(preparation.plan, stack, restore_id="plan")
        infrastructure = context.shared(Infrastructure)

    volume_gb = sum(volume.get("size", 0) for volume in hetzner_resources(context.topology, "volumes"))
    price = infrastructure.provider.hourly_price(infrastructure.desired, volume_gb)

    versions = {node["kubeletVersion"] for node in context.topology.get("nodes", ()) if "kubeletVersion" in node}
    point = backups.catalog.newest_cluster_point
    applications = backups.descriptor(point).applications if point else ()
    shape = ClusterShape(
        k3s_versions=tuple(sorted(versions)),
        applications=tuple(sorted(application.name for application in applications)),
    )

    return Forecast(shape=shape, machines=len(infrastructure.desired.servers), price=price)
