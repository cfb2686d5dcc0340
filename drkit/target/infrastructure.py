"""The provider of a restore's target, and the resources that should exist there."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from drkit.cluster.nodes.base import Node
from drkit.common.clock import format_timestamp
from drkit.common.errors import ConfigurationError, NodeUnreachable, PreflightFailed
from drkit.common.process import DeadlineExceeded
from drkit.config.sections import Server, Target
from drkit.providers import factory
from drkit.providers.base import DesiredResources, ProvisionedServer
from drkit.providers.resource_planner import for_rehearsal, plan_resources
from drkit.steps.base import RestoreContext, RestorePlan
from drkit.steps.plan_contents import PlannedMachine
from drkit.steps.request import RestoreMode
from drkit.target.machines import TargetMachines, authorized_key

SSH = "ssh"
HETZNER = "hetzner"
"""The built-in providers."""


class Infrastructure:
    """Shared state of the steps that provision servers and move traffic.

    Raises:
        ConfigurationError: the target's servers or SSH key are not configured.
    """

    def __init__(self, context: RestoreContext) -> None:
        self.desired = desired_resources(context)
        self.provider = factory.create_provider(context.config, context.plan.target, context.reporter)

    def ensure_server(self, machine: str) -> ProvisionedServer:
        """Create or adopt the server for a machine of the plan."""
        name = next(server.name for server in self.desired.servers if server.node_name == machine)
        return self.provider.ensure_server(self.desired, name)


def connect_host(context: RestoreContext, machine: str) -> Node:
    """Return a lazy connection to one of the target's own hosts, before any step has run."""
    return context.shared(TargetMachines).connect(machine, context.shared(Infrastructure).ensure_server(machine))


@contextmanager
def checking_hosts() -> Iterator[None]:
    """Raise ``PreflightFailed`` if a host cannot be reached in the block, which must not change anything."""
    try:
        yield
    except (NodeUnreachable, DeadlineExceeded) as error:
        hint = error.hint if isinstance(error, NodeUnreachable) else ""
        raise PreflightFailed(f"{error}; nothing was changed", hint) from error


def desired_resources(context: RestoreContext) -> DesiredResources:
    """Return the provider resources of a restore, with the user's SSH key."""
    ssh = context.shared(TargetMachines).ssh
    keys = [authorized_key(f"targets.{context.plan.target}", ssh)] if context.target.creates_servers else []
    return resources_for_plan(context.plan, context.target, context.topology, context.restore_id, keys)


def resources_for_plan(
    plan: RestorePlan, target: Target, topology: Mapping[str, Any], restore_id: str, keys: Sequence[str]
) -> DesiredResources:
    """Return the provider resources that a plan needs.

    Args:
        keys: the public SSH keys to authorize on new servers.

    Raises:
        ConfigurationError: the target's configuration is incomplete.
    """
    desired = plan_resources(
        topology,
        machine_target(target, plan.all_machines),
        restore_id,
        keys,
        section=f"targets.{plan.target}",
        replace=plan.request.replace_servers,
        replaced_nodes={machine.name: machine.old_node for machine in plan.all_machines},
    )
    # A backup without access to the API has no list of PersistentVolumes, and its datastore may use any volume.
    if plan.mode is not RestoreMode.ETCD or "volumes" in topology:
        desired = replace(desired, volumes=tuple(plan.pending.reattached_volumes))
    expires = plan.request.expires
    return for_rehearsal(desired, format_timestamp(expires)) if expires else desired


def machine_target(target: Target, machines: Sequence[PlannedMachine]) -> Target:
    """Return the target with the planned machines, because it may omit them and rely on the backup."""
    roles = {"servers": "server", "agents": "agent", "etcd": "etcd"}
    names = {key: [machine.name for machine in machines if machine.role == role] for key, role in roles.items()}
    return target.model_copy(update={"provider": target.provider or SSH, **names})


def provider_name(name: str, target: Target) -> str:
    """Return the provider of the target ``name``, or raise ``ConfigurationError``."""
    if target.provider is not None:
        return target.provider
    if all(isinstance(server, Server) and server.address for server in (*target.servers, *target.agents)):
        return SSH
    raise ConfigurationError(
        f"targets.{name}.provider: expected hetzner or ssh; or the address of every server",
        f"add it: targets: {{{name}: {{provider: hetzner}}}}",
    )
