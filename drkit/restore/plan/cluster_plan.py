"""The actions of a cluster restore, and the pure function that arranges them into steps.

Only a step's ``needs`` determine when it runs. The order of the list is for display.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final

from drkit.cluster.k3s import DatastoreType
from drkit.restore.fencing import FENCE, FenceTiming, fence_timing, fence_title
from drkit.restore.plan.rebuild_spec import (
    AGENT,
    ETCD,
    HETZNER,
    HETZNER_DRIVER,
    MANIFESTS,
    PARTIAL,
    SERVER,
    SSH,
    CnpgClusterSpec,
    DumpSpec,
    MachineSpec,
    RebuildSpec,
)
from drkit.restore.request import FROM_BACKUP
from drkit.sources.postgres.restore import database_plan
from drkit.steps.executor import ConcurrencyGroup
from drkit.steps.step_graph import (
    DatabaseDetails,
    DnsDetails,
    DumpDetails,
    NodeDetails,
    PendingDataDetails,
    PostgresDetails,
    ReattachDetails,
    ResumeDetails,
    RolesDetails,
    Step,
    StepDetails,
    VolumeDetails,
)

NETWORK = "network"
PROVISION = "server"
MARK_MACHINE = "mark"
K3S = "k3s"
FILES = "files"
DATASTORE = "datastore"
FIRST_START = "first-start"
REMOVE_STALE_OBJECTS = "remove-stale-objects"
START = "start"
JOIN = "join"
LABELS = "labels"
CHECK_API = "check-api"
APPLY = "apply"
POSTGRES = "postgres"
LOAD_VOLUME = "load-volume"
VERIFY_VOLUME = "verify-volume"
MERGE_FILES = "merge-files"
REATTACH = "reattach-volumes"
LOAD_DUMP = "load-dump"
OWNERS = "owners"
RESUME_WORKLOADS = "resume-workloads"
PATCHES = "patches"
OBJECTS = "objects"
BALANCER = "balancer"
HEALTH = "health"
DNS = "dns"
POD_PREFIX = "pod-"
"""The prefix of database actions that run inside a CloudNativePG pod."""


_DATASTORE_TITLES = {
    DatastoreType.EMBEDDED_ETCD: "upload and verify the snapshot, then reset etcd to it",
    DatastoreType.SQLITE: "upload and verify the SQLite database",
    DatastoreType.POSTGRESQL: "load the dump into the external PostgreSQL",
    DatastoreType.EXTERNAL_ETCD: "stop and show how to restore the external etcd manually",
}

PARALLEL_LOADS = 2
"""Each load needs one core on this machine and one on the server."""
_DATABASE_GROUP = ConcurrencyGroup("databases", PARALLEL_LOADS)
_STATISTICS_GROUP = ConcurrencyGroup("statistics", PARALLEL_LOADS)
"""A separate group, so that ANALYZE can run while rows are counted."""
_DATABASE_ACTION_GROUPS = {
    database_plan.CREATE: _DATABASE_GROUP,
    database_plan.LOAD: _DATABASE_GROUP,
    database_plan.ANALYZE: _STATISTICS_GROUP,
    database_plan.VERIFY: _DATABASE_GROUP,
    database_plan.RENAME_DATABASE: _DATABASE_GROUP,
    database_plan.SETTINGS: _DATABASE_GROUP,
}
_VOLUME_GROUP = ConcurrencyGroup("volumes", PARALLEL_LOADS)
CONCURRENCY_GROUPS: Mapping[str, ConcurrencyGroup] = {
    LOAD_VOLUME: _VOLUME_GROUP,
    MERGE_FILES: _VOLUME_GROUP,
    LOAD_DUMP: _VOLUME_GROUP,
    VERIFY_VOLUME: _VOLUME_GROUP,
    **_DATABASE_ACTION_GROUPS,
    **{f"{POD_PREFIX}{name}": group for name, group in _DATABASE_ACTION_GROUPS.items()},
}
"""The concurrency limit of each action that has one."""

_DATABASE_CATEGORIES = {
    **dict.fromkeys((database_plan.ROLES, *_DATABASE_ACTION_GROUPS), "data"),
    database_plan.VERIFY: "verification",
}
_ACTIONS_BY_CATEGORY = {
    "machines": (NETWORK, PROVISION, MARK_MACHINE),
    "cluster": (K3S, FILES, DATASTORE, FIRST_START, REMOVE_STALE_OBJECTS, START, JOIN, LABELS, CHECK_API),
    "objects": (APPLY, OWNERS, RESUME_WORKLOADS, PATCHES),
    "data": (POSTGRES, LOAD_VOLUME, MERGE_FILES, REATTACH, LOAD_DUMP),
    "verification": (VERIFY_VOLUME, OBJECTS, HEALTH),
    "traffic": (FENCE, BALANCER, DNS),
}
ACTION_CATEGORIES: Final = {
    **_DATABASE_CATEGORIES,
    **{f"{POD_PREFIX}{action}": category for action, category in _DATABASE_CATEGORIES.items()},
    **{action: category for category, actions in _ACTIONS_BY_CATEGORY.items() for action in actions},
}
"""The category that determines each action's color in the report."""


def build_cluster_steps(spec: RebuildSpec) -> tuple[Step, ...]:
    """Return the steps of a cluster restore."""
    return _StepBuilder(spec).build()


class _StepBuilder:
    """Adds steps in display order. Each method returns the ids that later steps depend on."""

    def __init__(self, spec: RebuildSpec) -> None:
        self._spec, self._request = spec, spec.request
        self._nodes = {
            machine.name: NodeDetails(name=machine.name, role=role, node=machine.node, version=spec.version)
            for role, machine in spec.machines
        }
        self._pending_data = PendingDataDetails(
            clusters=tuple(cluster.name for cluster in spec.clusters),
            volumes=(
                *(volume.claim for volume in spec.volumes),
                *(volume.claim for volume in spec.reused_volumes),
                *(claim for dump in spec.dumps for claim in dump.claims),
            ),
            services=tuple(service for dump in spec.dumps for service in dump.services),
            replaced_volumes=spec.replaced_volumes,
        )
        self._steps: list[Step] = []

    def build(self) -> tuple[Step, ...]:
        spec = self._spec
        fence_steps = self._add_fence(()) if fence_timing(self._request) is FenceTiming.FIRST else ()
        ready: tuple[str, ...] = ()
        if spec.mode != PARTIAL:
            ready = self._add_nodes(fence_steps)
        elif spec.manifests is not None or spec.clusters or spec.volumes or spec.dumps:
            ready = (self._add(CHECK_API, "check that the API server responds"),)
        applies = spec.mode != ETCD and spec.manifests is not None
        if applies:
            ready = (self._add_apply(ready),)
        verified = (*self._add_databases(ready), *self._add_volumes(ready, after_fence=False))
        verified += self._add_dumps((*ready, *verified), after_fence=False)
        if applies or (spec.mode == ETCD and spec.clusters):
            title = "restore owner references, so that operators recognize their objects"
            verified = (self._add(OWNERS, title, (*ready, *verified)),)
        if spec.mode != PARTIAL:
            self._add_cutover(ready, verified, fence_steps)
        return tuple(self._steps)

    def _add(
        self, action: str, title: str, needs: Iterable[str] = (), name: str = "", details: StepDetails | None = None
    ) -> str:
        step = Step(f"{action} {name}".strip(), action, title, tuple(dict.fromkeys(needs)), details or StepDetails())
        self._steps.append(step)
        return step.id

    def _add_nodes(self, fence_steps: tuple[str, ...]) -> tuple[str, ...]:
        spec = self._spec
        prepared = self._add_machines(fence_steps)
        first = self._add_first_server(spec.servers[0].name, prepared)
        last = self._add_joins(spec.servers[1:], SERVER, (first,), prepared)
        joined = self._add_joins(spec.agents, AGENT, last, prepared)
        title = "restore labels and taints that only the API can set"
        return (self._add(LABELS, title, joined),)

    def _add_machines(self, fence_steps: tuple[str, ...]) -> Mapping[str, tuple[str, ...]]:
        """Return, for each machine, the steps that must finish before k3s starts on it."""
        spec, before = self._spec, fence_steps
        title = "wait for SSH and pin the host key"
        if spec.provider != SSH:
            network_title = "create or adopt network, subnet and SSH key"
            if spec.firewall:
                network_title = "create or adopt network, subnet, firewall, SSH key and placement group"
            before = (self._add(NETWORK, network_title, fence_steps),)
            title = f"create or adopt the server; {title}"
        for name, details in self._nodes.items():
            self._add(PROVISION, title, before, name, details)
        for name, details in self._nodes.items():
            title = "claim the machine for this restore; fails if k3s has run on it"
            self._add(MARK_MACHINE, title, (f"{PROVISION} {name}",), name, details)
        for name, details in self._nodes.items():
            title = f"install k3s {spec.version or 'of the same version'} without starting it"
            self._add(K3S, title, (f"{MARK_MACHINE} {name}",), name, details)
        for _, machine in spec.machines:
            self._add_files(machine)
        return {name: (f"{FILES} {name}",) for name in self._nodes}

    def _add_files(self, machine: MachineSpec) -> None:
        fresh = self._spec.mode == MANIFESTS
        token = "rewritten" if fresh else "token, rewritten"
        title = f"copy {token} configuration, registries, environment files and custom manifests"
        # Every node's configuration may refer to the new address of any other node.
        marked = (f"{MARK_MACHINE} {other.name}" for _, other in self._spec.machines)
        # k3s's installer removes the service's unit and environment, tokens included, and writes its own.
        needs = (*marked, f"{K3S} {machine.name}")
        details = self._nodes[machine.name]
        if machine.files:
            details = replace(details, source=machine.files.source, size=machine.files.size)
        self._add(FILES, title, needs, machine.name, details)

    def _add_first_server(self, name: str, prepared: Mapping[str, tuple[str, ...]]) -> str:
        spec, node = self._spec, self._nodes[name]
        if spec.mode == MANIFESTS:
            return self._add(START, "start k3s with a fresh identity", prepared[name], name, node)
        datastore = spec.datastore
        if datastore is None:
            raise ValueError("mode etcd without a datastore")
        details = replace(node, source=datastore.archive.source, size=datastore.archive.size)
        restored = self._add(DATASTORE, _DATASTORE_TITLES[datastore.kind], prepared[name], name, details)
        title = "start only the API server, without scheduler, controller manager and kubelet"
        api_started = self._add(FIRST_START, title, (restored,), name, node)
        title = "remove stale nodes, node passwords, leases, volume attachments and bound pods; suspend workloads"
        cleaned = self._add(REMOVE_STALE_OBJECTS, title, (api_started,), details=self._pending_data)
        return self._add(START, "restart k3s with all components", (cleaned,), name, node)

    def _add_joins(
        self,
        machines: Iterable[MachineSpec],
        role: str,
        after: tuple[str, ...],
        prepared: Mapping[str, tuple[str, ...]],
    ) -> tuple[str, ...]:
        """Add the join steps. Servers with embedded etcd join one at a time, all other nodes in parallel."""
        spec = self._spec
        sequential = role == SERVER and (spec.datastore is None or spec.datastore.kind is DatastoreType.EMBEDDED_ETCD)
        joined: tuple[str, ...] = ()
        for machine in machines:
            needs = (*(joined[-1:] if sequential and joined else after), *prepared[machine.name])
            title = "join the cluster with the node's labels and taints; wait until Ready"
            joined += (self._add(JOIN, title, needs, machine.name, self._nodes[machine.name]),)
        return joined or after

    def _add_apply(self, ready: tuple[str, ...]) -> str:
        spec = self._spec
        assert spec.manifests is not None  # noqa: S101 - checked by the caller
        details = replace(self._pending_data, source=spec.manifests.source, size=spec.manifests.size)
        title = (
            "apply the manifests, workloads suspended"
            if spec.mode == MANIFESTS
            else f"apply {', '.join(self._request.objects)}"
        )
        # The id "objects" is taken by the final verification.
        self._steps.append(Step("objects apply", APPLY, title, ready, details))
        return "objects apply"

    def _add_databases(self, ready: tuple[str, ...]) -> tuple[str, ...]:
        spec = self._spec
        last_ids: list[str] = []
        for cluster in spec.clusters:
            before = ready
            if spec.mode != PARTIAL:
                title = "recreate the CloudNativePG cluster and wait for its primary"
                details = PostgresDetails(cluster=cluster.name)
                before = (self._add(POSTGRES, title, ready, cluster.name, details),)
            last_ids += self._add_pod_databases(cluster, before) or before
        roles = [database_plan.roles_step(source, all_roles=spec.all_roles) for source in spec.dsn_roles]
        self._steps += roles
        after = tuple(step.id for step in roles)
        for database in spec.databases:
            added = database_plan.build_database_steps(
                database.archive.source, database.name, database.archive.size, after
            )
            self._steps += added
            last_ids.append(added[-1].id)
        return tuple(last_ids)

    def _add_dumps(self, before: tuple[str, ...], *, after_fence: bool) -> tuple[str, ...]:
        added: dict[str, DumpSpec] = {}
        for dump in sorted(self._spec.dumps, key=lambda dump: dump.stage):
            if after_fence == (dump.needs_fence and self._spec.mode != PARTIAL):
                details = DumpDetails(workload=dump.workload, source=dump.archive.source, size=dump.archive.size)
                title, name = f"load the dump in a pod of {dump.workload}", dump.archive.source.partition("/")[2]
                # One at a time for each workload, because a load may restart its pod.
                earlier = [
                    step for step, other in added.items() if other.stage < dump.stage or other.workload == dump.workload
                ]
                added[self._add(LOAD_DUMP, title, (*before, *earlier), name, details)] = dump
        return tuple(added)

    def _add_fenced_data(self, before: tuple[str, ...]) -> tuple[str, ...]:
        """Add the steps that use the old cluster's storage or start its applications.

        Each needs the fence directly: a resumed restore repeats the fence, but not the completed steps after it.
        """
        volumes = [volume for volume in self._spec.reused_volumes if volume.driver == HETZNER_DRIVER]
        if volumes and self._spec.provider == HETZNER:
            title = "take over Hetzner volumes: " + ", ".join(f"{volume.handle} ({volume.claim})" for volume in volumes)
            details = ReattachDetails(ids=tuple(int(volume.handle) for volume in volumes))
            before += (self._add(REATTACH, title, before, details=details),)
        before += self._add_volumes(before, after_fence=True)
        return before + self._add_dumps(before, after_fence=True)

    def _add_volumes(self, ready: tuple[str, ...], *, after_fence: bool) -> tuple[str, ...]:
        last_ids = []
        for volume in (volume for volume in self._spec.volumes if volume.survived == after_fence):
            details = VolumeDetails(
                claim=volume.claim,
                node=volume.node,
                survived=volume.survived,
                source=volume.archive.source,
                size=volume.archive.size,
            )
            if self._spec.mode == PARTIAL or (volume.survived and self._request.volumes == FROM_BACKUP):
                title = f"restore {', '.join(self._request.paths) or 'all files'} into the volume; read them back"
                last_ids.append(self._add(MERGE_FILES, title, ready, volume.claim, details))
                continue
            title = "provision the volume on the replacement node and unpack its files"
            if volume.survived:
                title = "mount the old volume; unpack the backup only if it is empty"
            loaded = self._add(LOAD_VOLUME, title, ready, volume.claim, details)
            title = "read the files back; compare names, contents, owners, modes, times and attributes"
            last_ids.append(self._add(VERIFY_VOLUME, title, (loaded,), volume.claim, details))
        return tuple(last_ids)

    def _add_pod_databases(self, cluster: CnpgClusterSpec, before: tuple[str, ...]) -> tuple[str, ...]:
        if cluster.roles is not None:
            roles = Step(
                f"{database_plan.ROLES} {cluster.name}",
                f"{POD_PREFIX}{database_plan.ROLES}",
                "create missing roles",
                before,
                RolesDetails(cluster=cluster.name, source=cluster.roles.source, size=cluster.roles.size, all=True),
            )
            self._steps.append(roles)
            before = (roles.id,)
        last_ids = []
        for database in cluster.databases:
            archive = database.archive
            for step in database_plan.build_database_steps(
                archive.source, f"{cluster.name}/{database.name}", archive.size, before
            ):
                details = replace(step.details_as(DatabaseDetails), cluster=cluster.name, database=database.name)
                self._steps.append(Step(step.id, f"{POD_PREFIX}{step.action}", step.title, step.needs, details))
            last_ids.append(self._steps[-1].id)
        return tuple(last_ids)

    def _add_fence(self, needs: tuple[str, ...]) -> tuple[str, ...]:
        return (self._add(FENCE, fence_title(self._request), needs),)

    def _add_cutover(self, ready: tuple[str, ...], verified: tuple[str, ...], fence_steps: tuple[str, ...]) -> None:
        """Add the steps that resume workloads and admit traffic: after all verification, and DNS last."""
        spec = self._spec
        before = (*ready, *verified, *fence_steps)
        if fence_timing(self._request) is FenceTiming.LAST:
            before = self._add_fence(before)
        before = self._add_fenced_data(before)
        title = "resume suspended applications, poolers and CronJobs"
        if self._request.is_rehearsal:
            title = (
                f"resume applications and poolers, but not CronJobs; the rehearsal expires at {self._request.expires}"
            )
        resumed = self._add(RESUME_WORKLOADS, title, before, details=ResumeDetails(empty_volumes=spec.empty_volumes))
        patched = self._add(PATCHES, "apply the declared patches again", (resumed,)) if spec.patches else resumed
        if spec.manifests is not None:
            title = "compare all objects with the backup; check that nodes and operators are ready"
            details = StepDetails(source=spec.manifests.source, size=spec.manifests.size)
            self._add(OBJECTS, title, (patched,), details=details)
        serving, via = (resumed,), ""
        if spec.balancer:
            serving = (self._add(BALANCER, "move floating IPs; wait for healthy load balancer targets", serving),)
            via = " through the new load balancer"
        if spec.health:
            self._add(HEALTH, f"check every health endpoint{via}", serving)
        if spec.dns:
            needed = {need for step in self._steps for need in step.needs}
            last = [step.id for step in self._steps if step.id not in needed]
            title = "update DNS records; the report keeps the old values"
            self._add(DNS, title, last, details=DnsDetails(names=spec.dns))
