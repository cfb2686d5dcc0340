"""The plan actions that turn machines into nodes: install k3s, write files, restore the datastore, join."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

from drkit.cluster.cnpg import PostgresCluster
from drkit.datastore.look import Kind
from drkit.errors import RestoreFailed
from drkit.restore import quarantine, rebuild_plan
from drkit.restore.cnpg import cluster as clusters
from drkit.restore.cnpg import removal
from drkit.restore.engine.action import Action
from drkit.restore.etcd import cluster, datastores, kept, machine, program, scrub
from drkit.restore.node_setups import DATASTORE
from drkit.restore.wanted import SERVER

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from drkit.cluster.kube import Api
    from drkit.cluster.volumes import Claim
    from drkit.restore.engine.action import Call
    from drkit.restore.machines import Machines
    from drkit.restore.new_cluster import NewCluster
    from drkit.restore.node_setups import NodeSetups
    from drkit.restore.rebuild import Means

READY_SECONDS = 600.0
"""Includes the time to pull the images of the network plugin."""


class Waking:
    """The actions that set up and start the nodes."""

    def __init__(self, means: Means, machines: Machines, setups: NodeSetups, new: NewCluster) -> None:
        self._means, self._machines, self._setups, self._new = means, machines, setups, new

    def actions(self) -> dict[str, Action]:
        """Return the actions by name."""
        return {
            rebuild_plan.K3S: Action(self._k3s),
            rebuild_plan.FILES: Action(self._files),
            rebuild_plan.DATASTORE: Action(self._datastore),
            rebuild_plan.WAKE: Action(self._wake),
            rebuild_plan.SCRUB: Action(self._scrub),
            rebuild_plan.START: Action(self._start),
            rebuild_plan.JOIN: Action(self._join),
            rebuild_plan.LABELS: Action(self._labels),
            rebuild_plan.RELEASE: Action(self._release),
        }

    def _k3s(self, call: Call) -> None:
        details = call.step.details
        source = self._means.config.clusters[self._means.plan.target].k3s
        program.install(self._machines.node(details["name"], call), details["role"], details["version"], source)

    def _files(self, call: Call) -> None:
        name = call.step.details["name"]
        setup = self._setups.of(name, call)
        machine.put_files(self._machines.node(name, call), setup)
        for message in setup.said:
            call.note(message)

    def _datastore(self, call: Call) -> None:
        name = call.step.details["name"]
        node, settings = self._machines.node(name, call), self._setups.of(name, call).settings
        source = self._means.sources[DATASTORE]
        archive = datastores.Archive(self._means.vaults[source.vault], source)
        match Kind(source.details["datastore"]):
            case Kind.EMBEDDED_ETCD:
                datastores.restore_etcd(node, settings, archive, call.restore, token=self._setups.token())
            case Kind.SQLITE:
                datastores.restore_sqlite(node, settings, archive, call.restore)
            case Kind.POSTGRESQL:
                bin_dirs = tuple(self._means.config.postgresql.bin_dirs)
                datastores.restore_postgresql(node, settings, archive, call.restore, bin_dirs)
            case Kind.EXTERNAL_ETCD:
                # By resuming, the user confirms that etcd has been restored.
                if not call.begun_before:
                    raise RestoreFailed("an external etcd must be restored manually", by_hand(self._setups))
        machine.put_own_credentials(node, self._setups.of(name, call))

    def _wake(self, call: Call) -> None:
        name = self._machines.first
        datastores.wake(self._machines.node(name, call), self._setups.of(name, call).settings)

    def _scrub(self, call: Call) -> None:
        """Suspend workloads before deleting the CloudNativePG Clusters, which identify the database clients."""
        if call.begun_before:
            self._wake(call)  # k3s is not enabled yet, so it is down if the server has rebooted
        api, cnpg_clusters = self._new.api(call), [postgres_cluster(name) for name in call.step.details["clusters"]]
        backup_time = datetime.fromisoformat(self._means.sources[DATASTORE].ended)
        cluster.see_restored(api, backup_time)
        claims = everything(api, removal.CLAIMS.path)
        cnpg_claims = frozenset(claim for postgres in cnpg_clusters for claim in removal.claims(postgres, claims))
        restored_claims = volume_claims(call.step.details)
        request = scrub.Asked(call.restore, backup_time, cnpg_claims, hosts_of_databases(self._means), filled=restored_claims)
        cleanup = cluster.scrub(api, request)
        for volume in cleanup.lost:
            if (volume.namespace, volume.claim) in restored_claims:
                continue
            users = f", used by {', '.join(volume.used_by)}" if volume.used_by else ""
            call.warn(f"the volume {volume.namespace}/{volume.claim} will be empty{users}")
        for message in cleanup.said:
            call.warn(message)
        for postgres in cnpg_clusters:
            for warning in clusters.prepare(api, postgres, databases_of(self._means, postgres), call.restore):
                call.warn(f"{postgres}: {warning}")

    def _start(self, call: Call) -> None:
        name = call.step.details["name"]
        datastores.start_whole(self._machines.node(name, call), self._setups.of(name, call).settings)

    def _join(self, call: Call) -> None:
        name = call.step.details["name"]
        machine.enable(self._machines.node(name, call), call.step.details["role"])
        self._wait(call, [self._machines.machine(name, call).name])

    def _labels(self, call: Call) -> None:
        api = self._new.api(call)
        nodes = {name: self._machines.machine(name, call).name for name in self._machines.steps}
        self._wait(call, nodes.values())
        for name, node in nodes.items():
            cluster.set_labels(api, node, self._setups.of(name, call).labels)
        first = self._machines.first
        path, address = self._setups.of(first, call).kubeconfig, self._machines.made(first, call).address
        port = self._setups.of(first, call).settings.api_port
        call.note(f"the new kubeconfig is {path} on {nodes[first]}; from other machines, use the server https://{address}:{port}")

    def _wait(self, call: Call, nodes: Iterable[str]) -> None:
        network = not self._setups.network_is_applied(call)
        cluster.wait_ready(self._new.api(call), nodes, READY_SECONDS, network=network)

    def _release(self, call: Call) -> dict[str, Any]:
        resumed = cluster.release(self._new.api(call))
        if quarantine.expiry(call.step.details) is not None:
            # The user's manifest files may contain objects that a rehearsal excludes. The rest is already applied.
            return {"released": resumed}
        for name, step in self._machines.steps.items():
            if step.details["role"] == SERVER:
                machine.unhold(self._machines.node(name, call), self._setups.of(name, call).settings, kept.HELD)
        return {"released": resumed}


_HERE = frozenset({"localhost", "127.0.0.1", "::1"})


def hosts_of_databases(means: Means) -> tuple[str, ...]:
    """Return the remote host names in the connection strings of the target's databases."""
    hosts = (dsn.parameters.get("host", "") for dsn in means.dsns.values())
    return tuple(sorted({host for host in hosts if host and not host.startswith("/") and host not in _HERE}))


def by_hand(setups: NodeSetups) -> str:
    """Return the commands that extract the snapshot and restore an external etcd from it."""
    return f"drkit restore --only datastore --into DIR\n{datastores.by_hand(setups.settings(), 'DIR/datastore')}"


def volume_claims(details: Mapping[str, Any]) -> frozenset[Claim]:
    """Return the claims that a step's details list for restoring."""
    parts = (claim.partition("/") for claim in details.get("volumes", ()))
    return frozenset((namespace, name) for namespace, _, name in parts)


def postgres_cluster(named: str) -> PostgresCluster:
    """Parse a CloudNativePG cluster name of the form ``NAMESPACE/NAME``."""
    namespace, _, name = named.partition("/")
    return PostgresCluster(namespace, name)


def databases_of(means: Means, named: PostgresCluster) -> dict[str, Mapping[str, Any]]:
    """Return the descriptor details of the databases that the plan restores into a cluster, by name."""
    action = f"{rebuild_plan.IN_POD}load"
    steps = [step for step in means.plan.steps if step.action == action and step.details["cluster"] == str(named)]
    return {step.details["database"]: means.sources[step.details["source"]].details for step in steps}


def everything(api: Api, path: str) -> Sequence[dict[str, Any]]:
    """Return the items of all pages of a list request."""
    pages: Iterable[dict[str, Any]] = api.pages(path)
    return [item for page in pages for item in page["items"]]
