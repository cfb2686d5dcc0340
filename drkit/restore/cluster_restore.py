"""Restoring a cluster: runs the preflight checks and maps each action of the plan to its implementation."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace

from drkit.cluster.k3s import KUBECONFIG, DatastoreType
from drkit.cluster.nodes.inventory import connect_node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.config import secrets
from drkit.common.config.model import Config
from drkit.common.config.sections import Server, SshConfig
from drkit.common.errors import PreflightFailed
from drkit.providers.provider import SSH_PORT
from drkit.restore.context import RestoreContext, parse_cluster_name, planned_databases
from drkit.restore.plan import cluster_plan
from drkit.restore.plan.rebuild_spec import ETCD, PARTIAL
from drkit.restore.provision import Infrastructure, ProvisionSteps, load_infrastructure
from drkit.restore.traffic_cutover import CutoverSteps
from drkit.restore.workload_data import CommandSteps, VolumeSteps
from drkit.sources.k3s.restore import install_k3s
from drkit.sources.k3s.restore.cluster_api import AdminApi, ApiHost, report_image_pulls
from drkit.sources.k3s.restore.node_steps import DATASTORE, NodeSetups, NodeSteps, external_etcd_hint
from drkit.sources.k3s.restore.server_access import TargetMachines
from drkit.sources.objects.restore.object_selection import MANIFESTS_SOURCE
from drkit.sources.objects.restore.object_steps import BackedUpObjects, ObjectSteps
from drkit.sources.postgres.restore import cnpg_spec
from drkit.sources.postgres.restore.database_actions import DatabaseRestore, PodDatabaseSteps
from drkit.steps.executor import StepAction, StepCall
from drkit.steps.restore_journal import RestoreHistory
from drkit.steps.step_graph import PostgresDetails


class ClusterRestore:
    """The ``RestoreWork`` that restores a cluster, or selected data into an existing one."""

    def __init__(self, context: RestoreContext) -> None:
        self._context = context

    @contextmanager
    def prepare(self, restore_id: str, history: RestoreHistory) -> Iterator[Mapping[str, StepAction]]:
        """Run the preflight checks, which change nothing, and yield the actions by name.

        Raises:
            WrongKey: the backed-up token does not decrypt the backed-up datastore.
            VerificationFailed: an archive does not match its checksum.
            PreflightFailed: the backup cannot be restored to this target.
        """
        context, plan = self._context, self._context.plan
        with ExitStack() as stack:
            external = DatabaseRestore(context.config, context.vaults, plan, context.sources, context.dsns)
            actions = dict(stack.enter_context(external.prepare(restore_id, history)))
            machines = stack.enter_context(TargetMachines(plan, context.config))
            setups = NodeSetups(plan, context.vaults, context.sources, machines, endpoint=_datastore_endpoint(context))
            backup = BackedUpObjects(context.vaults, context.sources, plan.request, stack)
            if plan.mode != PARTIAL:
                infra = load_infrastructure(context, machines, restore_id)
                with _prefetching(context, setups, backup):
                    actions |= _prepare_provider_actions(infra, restore_id, history)
                _preflight(context, setups, backup)
            admin_api = AdminApi(
                _api_host_locator(context, machines, setups, stack), stack, needs_lease=plan.mode == PARTIAL
            )
            actions |= {
                cluster_plan.CHECK_API: StepAction(lambda call: _check_api(admin_api, call)),
                **NodeSteps(context, machines, setups, admin_api).actions(),
                **ObjectSteps(context, machines, backup, admin_api).actions(),
                **PodDatabaseSteps(context, admin_api).actions(),
                **CommandSteps(context, admin_api).actions(),
                **VolumeSteps(context, machines, admin_api).actions(),
            }
            yield report_image_pulls(actions, plan, admin_api.diagnostic_api)


def _prepare_provider_actions(
    infra: Infrastructure, restore_id: str, history: RestoreHistory
) -> Mapping[str, StepAction]:
    """Run the provider's preflight checks and return the provisioning and cutover actions."""
    infra = replace(infra, started_steps=frozenset(history.steps))
    provisioning, cutover = ProvisionSteps(infra), CutoverSteps(infra)
    infra.require_servers_exist(history.results)
    provisioning.preflight(restore_id, results=history.results)
    return {**provisioning.actions(), **cutover.actions()}


def _datastore_endpoint(context: RestoreContext) -> str:
    secret = context.config.targets[context.plan.target].datastore_endpoint
    if secret is None or context.plan.mode != ETCD:
        return ""
    return secrets.fetch(secret, f"targets.{context.plan.target}.datastore_endpoint")


def _check_api(admin_api: AdminApi, call: StepCall) -> None:
    admin_api.api(call).discover()


def _api_host_locator(
    context: RestoreContext, machines: TargetMachines, setups: NodeSetups, stack: ExitStack
) -> Callable[[StepCall], ApiHost]:
    """Return a function that locates the first server: a new one, or an existing one for a partial restore."""
    if context.plan.mode != PARTIAL:
        first = machines.first if machines.planned else ""
        # The SSH host key identifies the machine at an address only without jump host and port forwarding.
        direct = not machines.ssh.jump and machines.ssh.port in {None, SSH_PORT}
        return lambda call: ApiHost(
            machines.node(first, call),
            machines.server(first, call).address,
            setups.for_node(first, call).kubeconfig,
            direct=direct,
        )

    return lambda _: find_existing_api_host(context.config, context.plan.target, machines.ssh, stack)


def find_existing_api_host(config: Config, target: str, ssh: SshConfig, stack: ExitStack) -> ApiHost:
    """Return the first server of an existing target that has a configured address.

    Raises:
        PreflightFailed: no server of the target has an address.
    """
    for server in config.targets[target].servers:
        if isinstance(server, Server) and server.address:
            node = connect_node(server.name, server.address, ssh)
            if isinstance(node, SshNode):
                stack.callback(node.close)
            return ApiHost(node, server.address, KUBECONFIG, direct=not ssh.jump)
    raise PreflightFailed(
        f"no server address configured for target {target}",
        f"add it: targets: {{{target}: {{servers: [{{name: k3s-1, address: 198.51.100.7}}]}}}}",
    )


@contextmanager
def _prefetching(context: RestoreContext, setups: NodeSetups, backup: BackedUpObjects) -> Iterator[None]:
    """Read the manifests and the server files while the block waits for probes of the old cluster."""
    with ThreadPoolExecutor(2, "preflight") as pool:
        objects = pool.submit(backup.load) if MANIFESTS_SOURCE in context.sources else None
        nodes = pool.submit(setups.old_nodes)
        yield
        nodes.result()
        if objects is not None:
            objects.result()


def _preflight(context: RestoreContext, setups: NodeSetups, backup: BackedUpObjects) -> None:
    install_k3s.require_install_files(context.plan.target, context.config.targets[context.plan.target].k3s)
    for warning in setups.missing_files():
        if warning not in context.plan.warnings:
            context.reporter.warn(warning)
    if context.plan.mode == ETCD:
        setups.token()
        if context.sources[DATASTORE].details["datastore"] == DatastoreType.EXTERNAL_ETCD:
            context.reporter.warn(
                f"the restore will stop and ask you to run these commands:\n{external_etcd_hint(context, setups)}"
            )
    if MANIFESTS_SOURCE in context.sources:
        _require_compatible_cnpg_clusters(context, backup)


def _require_compatible_cnpg_clusters(context: RestoreContext, backup: BackedUpObjects) -> None:
    problems = []
    for details in context.plan.details_of(cluster_plan.POSTGRES, PostgresDetails):
        cluster = parse_cluster_name(details.cluster)
        manifest, databases = backup.find_cnpg_cluster(cluster), planned_databases(context, cluster)
        problems += [f"{cluster}: {problem}" for problem in cnpg_spec.find_incompatibilities(manifest, databases)]
    if problems:
        raise PreflightFailed(
            "\n".join(problems), "change the Cluster before the next backup, or exclude its databases with --only"
        )
