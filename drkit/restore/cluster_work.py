"""What carries out the steps of a cluster's rebuild that concern the cluster itself, and what is looked at before."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.config.model import Server
from drkit.datastore.look import Kind
from drkit.errors import PreflightFailed
from drkit.providers.port import SSH_PORT
from drkit.restore import needed_images, rebuild_plan
from drkit.restore.applying import Applying
from drkit.restore.cnpg import remade
from drkit.restore.engine.action import Action
from drkit.restore.etcd import program
from drkit.restore.filling import Filling
from drkit.restore.new_cluster import NewCluster, Way
from drkit.restore.node_setups import DATASTORE, NodeSetups
from drkit.restore.pod_databases import PodDatabases
from drkit.restore.sealed_objects import MANIFESTS, SealedObjects
from drkit.restore.waking import Waking, by_hand, databases_of, postgres_cluster
from drkit.restore.wanted import ETCD, PARTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from drkit.config.model import Config, Ssh
    from drkit.restore.engine.action import Call
    from drkit.restore.machines import Machines
    from drkit.restore.rebuild import Means


@contextmanager
def working(means: Means, machines: Machines, *, resumed: bool) -> Iterator[Mapping[str, Action]]:
    """Run the preflight checks and yield the actions for nodes, objects, databases and volumes.

    Args:
        resumed: skip the image check, which an earlier attempt has done.

    Raises:
        WrongKey: the backed-up token does not decrypt the backed-up datastore.
        VerificationFailed: an archive does not match its checksum.
        PreflightFailed: the backup cannot be restored to this target.
    """
    objects_step = next((step for step in means.plan.steps if step.action in _OF_OBJECTS), None)
    with ExitStack() as stack:
        setups = NodeSetups(means.plan, means.vaults, means.sources, machines)
        backup = SealedObjects(means.vaults, means.sources, objects_step.details if objects_step else {}, stack)
        admin_api = NewCluster(_way(means, machines, setups, stack), stack, lives=means.plan.mode == PARTS)
        if means.plan.mode != PARTS:
            _read(means, setups, backup)
            _preflight(means, setups, backup)
            if not resumed and MANIFESTS in means.sources:
                files = setups.olds()[machines.first].files
                accepted = means.accept_incomplete
                needed_images.see(backup.gathered(), setups.topology, files, means.reporter, accepted=accepted)
        yield {
            rebuild_plan.REACH: Action(lambda call: _see(admin_api, call)),
            **Waking(means, machines, setups, admin_api).actions(),
            **Applying(means, machines, backup, admin_api).actions(),
            **PodDatabases(means, admin_api).actions(),
            **Filling(means, machines, admin_api).actions(),
        }


_OF_OBJECTS = (rebuild_plan.APPLY, rebuild_plan.OBJECTS)


def _see(new: NewCluster, call: Call) -> None:
    new.api(call).discover()


def _way(means: Means, machines: Machines, setups: NodeSetups, stack: ExitStack) -> Callable[[Call], Way]:
    """Return a function that locates the first server: a new one, or an existing one for a partial restore."""
    if means.plan.mode != PARTS:
        first = machines.first if machines.steps else ""
        # The SSH host key identifies the machine at an address only without jump host and port forwarding.
        direct = not machines.ssh.jump and machines.ssh.port in {None, SSH_PORT}
        return lambda call: Way(
            machines.node(first, call),
            machines.made(first, call).address,
            setups.of(first, call).kubeconfig,
            direct=direct,
        )

    return lambda _: to_standing(means.config, means.plan.target, machines.ssh, stack)


def to_standing(config: Config, target: str, ssh: Ssh, stack: ExitStack) -> Way:
    """Return the first server of an existing target that has a configured address.

    Raises:
        PreflightFailed: no server of the target has an address.
    """
    for server in config.clusters[target].servers:
        if isinstance(server, Server) and server.address:
            node = reach(server.name, server.address, ssh)
            if isinstance(node, SshNode):
                stack.callback(node.close)
            return Way(node, server.address, KUBECONFIG, direct=not ssh.jump)
    raise PreflightFailed(
        f"no server address configured for target {target}",
        f"add it: clusters: {{{target}: {{servers: [{{name: k3s-1, address: 198.51.100.7}}]}}}}",
    )


def _read(means: Means, setups: NodeSetups, sealed: SealedObjects) -> None:
    """Read the manifests and the server files from the vaults concurrently."""
    with ThreadPoolExecutor(1, "preflight") as pool:
        objects = pool.submit(sealed.gathered) if MANIFESTS in means.sources else None
        setups.olds()
        if objects is not None:
            objects.result()


def _preflight(means: Means, setups: NodeSetups, sealed: SealedObjects) -> None:
    program.require_files(means.plan.target, means.config.clusters[means.plan.target].k3s)
    for warning in setups.missing_files():
        if warning not in means.plan.warnings:
            means.reporter.warn(warning)
    if means.plan.mode == ETCD:
        setups.token()
        if means.sources[DATASTORE].details["datastore"] == Kind.EXTERNAL_ETCD:
            means.reporter.warn(f"the restore will stop and ask you to run these commands:\n{by_hand(setups)}")
    problems = []
    for step in means.plan.steps if MANIFESTS in means.sources else ():
        if step.action == rebuild_plan.POSTGRES:
            cluster = postgres_cluster(step.details["cluster"])
            conflicts = remade.problems(sealed.postgres(cluster), databases_of(means, cluster))
            problems += [f"{cluster}: {problem}" for problem in conflicts]
    if problems:
        raise PreflightFailed(
            "\n".join(problems), "change the Cluster before the next backup, or exclude its databases with --only"
        )
