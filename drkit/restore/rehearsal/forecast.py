"""What a rehearsal would rebuild, and at what price, before any machine is ordered."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass

from drkit.cluster.topology import ClusterTopology, hetzner_resources
from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL
from drkit.common.progress import Reporter
from drkit.config.model import Config
from drkit.restore.engine.prepare import Preparation, prepare
from drkit.restore.engine.rehearsal_record import ClusterShape
from drkit.restore.engine.way import RESTORE
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.request import RestoreRequest
from drkit.target.infrastructure import Infrastructure, machine_target
from drkit.target.providers.base import HourlyPrice
from drkit.target.providers.factory import create_provider
from drkit.target.providers.resource_planner import plan_resources
from drkit.vault.site import Site


@dataclass(frozen=True, kw_only=True)
class PriceEstimate:
    """The machines that a rebuild needs, and their price."""

    machines: int
    price: HourlyPrice


@dataclass(frozen=True, kw_only=True)
class Forecast(PriceEstimate):
    """The cluster in the backups, and the machines that it needs."""

    shape: ClusterShape


def forecast_rebuild(site: Site, target: str, reporter: Reporter) -> Forecast:
    """Return the forecast for the newest backups. Raises the errors of ``prepare`` and of ``forecast_of``."""
    return forecast_of(prepare(site, RestoreRequest(target=target), RESTORE, reporter))


def estimate_price(config: Config, target: str, topology: ClusterTopology, reporter: Reporter) -> PriceEstimate:
    """Return the price of a machine for each node, for a cluster that has no backup yet. Raises as ``forecast_of``."""
    settings = config.targets[target]
    if not settings.servers:
        machines = [
            PlannedMachine(
                name=node["name"],
                role="server" if CONTROL_PLANE_LABEL in node["labels"] else "agent",
                old_node=node["name"],
            )
            for node in topology.get("nodes", ())
        ]
        settings = machine_target(settings, machines)

    desired = plan_resources(topology, settings, "plan", keys=(), section=f"targets.{target}")
    price = create_provider(config, target, reporter).hourly_price(desired, _volume_gb(topology))
    return PriceEstimate(machines=len(desired.servers), price=price)


def _volume_gb(topology: ClusterTopology) -> float:
    return float(sum(volume.get("size", 0) for volume in hetzner_resources(topology, "volumes")))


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

    price = infrastructure.provider.hourly_price(infrastructure.desired, _volume_gb(context.topology))

    versions = {node["kubeletVersion"] for node in context.topology.get("nodes", ()) if "kubeletVersion" in node}
    point = backups.catalog.newest_cluster_point
    applications = backups.descriptor(point).applications if point else ()
    shape = ClusterShape(
        k3s_versions=tuple(sorted(versions)),
        applications=tuple(sorted(application.name for application in applications)),
    )

    return Forecast(shape=shape, machines=len(infrastructure.desired.servers), price=price)
