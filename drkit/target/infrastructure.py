"""The provider of a restore's target, and the resources that should exist there.

A *provider* supplies the machines of a rebuild: ``hetzner`` creates them, and ``ssh`` uses existing ones. The *desired
resources* are the machines and what surrounds them, such as networks and firewalls. They are modeled on the *topology*,
the backup's record of the old cluster.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from drkit.cluster.nodes.base import Node
from drkit.cluster.topology import ClusterTopology
from drkit.common.clock import format_timestamp
from drkit.common.errors import ConfigurationError, NodeUnreachable, PreflightFailed
from drkit.common.process import DeadlineExceeded
from drkit.config.sections import Server, Target
from drkit.steps.base import RestoreContext, RestorePlan
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.request import RestoreMode
from drkit.steps.results import StepResult
from drkit.target.host_setup import read_host_setup
from drkit.target.machines import TargetMachines, authorized_key, with_ssh_settings
from drkit.target.providers import factory
from drkit.target.providers.base import DesiredResources, ProvisionedMachine
from drkit.target.providers.resource_planner import for_rehearsal, plan_resources, require_blank_images

SSH = "ssh"
HETZNER = "hetzner"
"""The built-in providers."""


class SharedResources(StepResult):
    """The result of the step that provides what the machines share."""

    unmasked = ("api_addresses",)

    api_addresses: tuple[str, ...] = ()
    """The addresses of the load balancers in front of the API server."""


class Infrastructure:
    """Shared state of the steps that provision machines and move traffic.

    Raises:
        ConfigurationError: the target's machines or SSH key are not configured.
    """

    def __init__(self, context: RestoreContext) -> None:
        setup = read_host_setup(context.plan.target, context.target)
        self.desired = replace(desired_resources(context), cloud_config=setup.cloud_config)
        self.provider = factory.create_provider(context.config, context.plan.target, context.reporter)

    def ensure_machine(self, machine: str) -> ProvisionedMachine:
        """Return the machine that has this name in the plan. The provider creates it unless it exists."""
        name_at_provider = next(server.name for server in self.desired.servers if server.node_name == machine)
        return self.provider.ensure_machine(self.desired, name_at_provider)


def connect_existing_machine(context: RestoreContext, machine: str) -> Node:
    """Return a lazy connection to an existing machine of the target, before any step has run.

    Do not call this for a target that creates its machines: it would create this one.
    """
    machines = context.shared(TargetMachines)
    adopted = context.shared(Infrastructure).ensure_machine(machine)
    return machines.connect(machine, adopted)


@contextmanager
def checking_machines() -> Iterator[None]:
    """Raise ``PreflightFailed`` if a machine cannot be reached in the block, which must not change anything."""
    try:
        yield
    except (NodeUnreachable, DeadlineExceeded) as error:
        hint = error.hint if isinstance(error, NodeUnreachable) else ""
        raise PreflightFailed(f"{error}; nothing was changed", hint) from error


def desired_resources(context: RestoreContext) -> DesiredResources:
    """Return the provider resources of a restore. New machines authorize drkit's SSH key and the owner's.

    Raises:
        ConfigurationError: the target's configuration is incomplete, or the public key cannot be read.
    """
    ssh = context.shared(TargetMachines).ssh
    keys = []
    if context.target.creates_machines:
        keys.append(authorized_key(f"targets.{context.plan.target}", ssh))
        keys += context.config.cluster.owner_keys

    target = with_ssh_settings(context.target, context.config.cluster.ssh)
    return resources_for_plan(context.plan, target, context.topology, context.restore_id, keys)


def resources_for_plan(
    plan: RestorePlan, target: Target, topology: ClusterTopology, restore_id: str, keys: Sequence[str]
) -> DesiredResources:
    """Return the provider resources that a plan needs.

    Args:
        keys: the public SSH keys to authorize on new machines.

    Raises:
        ConfigurationError: the target's configuration is incomplete, or its image is not safe for a rehearsal.
    """
    section = f"targets.{plan.target}"
    repair = plan.survey.repair
    machines = plan.all_machines
    if repair and not machines:  # the lost machines are fenced all the same
        machines = tuple(PlannedMachine(name=node.name, role=node.role, old_node=node.name) for node in repair.lost)

    desired = plan_resources(
        topology,
        machine_target(target, machines),
        restore_id,
        keys,
        section=section,
        replace=plan.request.replace_servers,
        replaced_nodes={machine.name: machine.old_node for machine in machines},
        keeps_other_nodes=repair is not None,
    )
    desired = replace(desired, old_is_dead=plan.request.old_is_dead)

    if repair:
        lost = {node.name for node in repair.lost}
        return replace(desired, old_servers=tuple(old for old in desired.old_servers if old.name in lost))

    # So far, desired.volumes are all old volumes at the provider. Keep only those that the plan attaches again. But a
    # backup without access to the API has no list of PersistentVolumes, and its datastore may use any of them.
    may_use_any_volume = plan.mode is RestoreMode.ETCD and "volumes" not in topology
    if not may_use_any_volume:
        desired = replace(desired, volumes=tuple(plan.pending.reattached_volumes))

    if plan.request.expires is None:
        return desired

    if target.image is None:
        require_blank_images(desired, topology, section)
    return for_rehearsal(desired, format_timestamp(plan.request.expires))


def machine_target(target: Target, machines: Sequence[PlannedMachine]) -> Target:
    """Return the target with the names of the planned machines, which the user may omit and leave to the backup."""
    return target.model_copy(
        update={
            "provider": target.provider or SSH,
            "servers": [machine.name for machine in machines if machine.role == "server"],
            "agents": [machine.name for machine in machines if machine.role == "agent"],
            "etcd": [machine.name for machine in machines if machine.role == "etcd"],
        }
    )


def provider_name(name: str, target: Target) -> str:
    """Return the provider of the target ``name``. It defaults to ``ssh`` if every machine has an address.

    Raises:
        ConfigurationError: no provider is configured, and a machine has no address.
    """
    if target.provider is not None:
        return target.provider

    if all(isinstance(machine, Server) and machine.address for machine in (*target.servers, *target.agents)):
        return SSH

    raise ConfigurationError(
        f"targets.{name}.provider: expected hetzner or ssh; or the address of every machine",
        f"add it: targets: {{{name}: {{provider: hetzner}}}}",
    )
