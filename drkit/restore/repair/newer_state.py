"""Keep a restored datastore from harming the data on the surviving nodes, which is newer than it.

The datastore has the cluster as it was at the backup. Since then, an application may have been upgraded and have
migrated its data, a database may have a new primary, and claims may have been created. The nodes still know all that.
So each one is asked, whatever its role, and the restored objects are corrected while only the API server runs.

The pods keep serving meanwhile. Those that must not go on are ended only when their kubelet can replace them at once.
"""

import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from operator import attrgetter
from pathlib import PurePosixPath
from typing import Final

from drkit.cluster.k3s import DATA_DIRECTORY
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_if_served
from drkit.cluster.kube.resources import CLAIMS, CLUSTERS, PODS
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import HOSTNAME_LABEL
from drkit.cluster.views.postgres import CLUSTER_LABEL, ROLE_LABEL
from drkit.cluster.workloads.claims import VOLUMES, local_path
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS
from drkit.common import process
from drkit.common.errors import PreflightFailed, RestoreFailed
from drkit.common.values import Ref, Value
from drkit.restore.rebuild import cluster_api, install_k3s
from drkit.restore.rebuild.node_setups import DATASTORE
from drkit.restore.rebuild.node_steps import StartApi
from drkit.restore.repair.living_nodes import delete_pods, living_node, repair_of
from drkit.restore.repair.revert_steps import NEWER_DATA
from drkit.restore.repair.stakes import SURVIVING_DATA
from drkit.restore.workloads.node_data import LOCAL_PATH, end_pods, find_directories, list_pods
from drkit.sources.volumes.steps import claim_path
from drkit.steps.base import RestoreContext, Step, StepCall, StepCategory
from drkit.steps.repair import DataDirectory, ExaminedNode
from drkit.steps.results import StepResult
from drkit.target.admin_api import admin_api
from drkit.target.gate.data_users import claims_of
from drkit.target.machines import TargetMachines

_BINDINGS: Final = [f"/apis/rbac.authorization.k8s.io/v1/{kind}" for kind in ("rolebindings", "clusterrolebindings")]
_PROXY_GRACE_SECONDS: Final = 2
_POD_SPEC: Final = ("spec", "template", "spec")
_POD_SUFFIXES: Final = {
    "StatefulSet": r"-\d+",
    "Deployment": r"-[a-z0-9]{1,10}-[a-z0-9]{5}",
    "DaemonSet": r"-[a-z0-9]{5}",
    "CronJob": r"-\d+-[a-z0-9]{5}",
}
"""What the controller of each kind appends to its name for a pod."""

# containerd runs only inside k3s, which cannot start on a damaged datastore. It is then started alone for a moment.
# Older versions of k3s pass its paths as options, and newer ones write them into the configuration.
_LIST_CONTAINERS_SCRIPT: Final = f"""
list() {{ k3s crictl ps --all --output json; }}
list 2>/dev/null && exit

config={DATA_DIRECTORY}/agent/etc/containerd/config.toml
grep -q '^root *=' "$config" || set -- --root {DATA_DIRECTORY}/agent/containerd \\
    --state /run/k3s/containerd --address /run/k3s/containerd/containerd.sock
PATH={DATA_DIRECTORY}/data/current/bin:$PATH containerd --config "$config" "$@" >/dev/null 2>&1 &
trap 'kill $!' EXIT

for second in $(seq 10); do
    list 2>/dev/null && exit
    sleep 1
done
list
"""

# Prints the names of the PersistentVolumes that a CSI driver has mounted for a pod.
_CSI_VOLUMES_SCRIPT: Final = """
find /var/lib/kubelet/pods -mindepth 4 -maxdepth 4 -path '*/kubernetes.io~csi/*' -printf '%f\\n' 2>/dev/null || true
"""

# Prints the timeline of a data directory that is no standby. $1: a local path, $2: the PersistentVolume's name.
_PRIMARY_SCRIPT: Final = """
for volume in "$1" /var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/"$2"/mount; do
    [ -f "$volume/pgdata/PG_VERSION" ] && ! [ -e "$volume/pgdata/standby.signal" ] || continue
    { echo 00000001; find "$volume/pgdata/pg_wal/" -maxdepth 1 -name '0000*' -printf '%.8f\\n'; } | sort | tail -n 1
    break
done
"""


class StartedContainer(Value):
    """A container on a node. ``created`` is in nanoseconds since 1970."""

    namespace: str
    pod: str
    name: str
    image: str
    created: int


class WorkerContainers(StepResult):
    """What the surviving nodes have run, as their container runtime lists it."""

    unmasked = ("containers",)

    containers: tuple[StartedContainer, ...]


class ListContainers(Step):
    """Comes before the first change, because without its result an older image could start on newer data."""

    action = "list-containers"
    title = "ask the surviving nodes which pods and images they run"
    category = StepCategory.CLUSTER
    stakes = (SURVIVING_DATA,)

    def run(self, call: StepCall) -> WorkerContainers:
        containers: list[StartedContainer] = []

        for node in repair_of(call.context).survivors:
            try:
                containers += _list_containers(living_node(call, node))
            except (RestoreFailed, ValueError) as error:
                raise PreflightFailed(
                    f"cannot list the containers of {node.name}, so an application that was upgraded since the backup"
                    f" would start in its older version: {error}",
                    "if none was upgraded, skip this step",
                ) from error

        return WorkerContainers(containers=tuple(containers))


class RefuseOlderImages(Step):
    """Part of a revert, which brings the earlier datastore back while the surviving nodes keep their files."""

    action = "refuse-older-images"
    title = "check that no application was upgraded since the repair"
    category = StepCategory.CLUSTER
    stakes = (NEWER_DATA,)

    @classmethod
    def preflight(cls, context: RestoreContext) -> None:
        if cls.action in context.results:
            return

        earlier_images = defaultdict(set)
        for item in (item for result in context.results_of(WorkerContainers) for item in result.containers):
            earlier_images[item.namespace, item.name].add(item.image)

        nodes = map(context.shared(TargetMachines).existing_node, repair_of(context).survivors)
        for item in (item for node in nodes for item in _list_containers(node)):
            earlier = earlier_images[item.namespace, item.name]
            if earlier and item.image not in earlier:
                raise PreflightFailed(
                    f"{item.namespace}/{item.pod} has got the image {item.image} since the repair, and its older"
                    " version would start on newer files; nothing was changed",
                    "to bring back an application's earlier state: drkit undo NAME",
                )

    def run(self, call: StepCall) -> None:
        """Do nothing more: the preflight has to refuse before the revert changes anything."""


def _list_containers(node: Node) -> list[StartedContainer]:
    listing = json.loads(install_k3s.run_script(node, _LIST_CONTAINERS_SCRIPT))
    return [_parse_container(item) for item in fields.items(listing, "containers")]


def _parse_container(container: Object) -> StartedContainer:
    """Convert a ``Container`` of the Container Runtime Interface (k8s.io/cri-api, ``api.proto``)."""
    labels = fields.strings(container, "labels")

    return StartedContainer(
        namespace=labels.get("io.kubernetes.pod.namespace", ""),
        pod=labels.get("io.kubernetes.pod.name", ""),
        name=fields.text(container, "metadata", "name"),
        image=fields.text(container, "image", "userSpecifiedImage"),
        created=int(fields.text(container, "createdAt") or 0),
    )


class StopAgents(Step):
    """Keeps the kubelets from acting on the restored objects before those are corrected. The pods keep running."""

    action = "stop-agents"
    title = "stop k3s on the workers; their pods keep running"
    category = StepCategory.CLUSTER
    stakes = (SURVIVING_DATA,)

    def run(self, call: StepCall) -> None:
        for node in repair_of(call.context).survivors:
            if node.role == "agent":
                install_k3s.stop_k3s(living_node(call, node), node.role)


class KeepNewerState(Step):
    """Corrects the restored objects by what the surviving nodes have."""

    action = "keep-newer-state"
    title = "keep the images, database primaries and volumes that are newer than the backup"
    category = StepCategory.CLUSTER
    stakes = (SURVIVING_DATA,)

    def run(self, call: StepCall) -> None:
        context = call.context
        if call.is_retry:  # k3s is not enabled yet, so it is down if the machine has rebooted
            StartApi(machine=context.plan.machines[0]).run(call)

        api = admin_api(call)
        backup_time = _backup_time(context)
        cluster_api.require_restored_datastore(api, backup_time)

        containers = [item for result in context.results_of(WorkerContainers) for item in result.containers]
        newer = [item for item in containers if item.created > backup_time.timestamp() * 1e9]

        _keep_images(call, api, newer)
        _keep_volumes(call, api)
        _keep_primaries(call, api)

        # The kubelet of a k3s server starts in the next step.
        if kept := repair_of(context).kept_server:
            end_unknown_pods(call, [kept])


def _backup_time(context: RestoreContext) -> datetime:
    ended = context.sources[DATASTORE].ended
    assert ended is not None  # noqa: S101 - a full descriptor has it
    return ended


def _keep_images(call: StepCall, api: KubeApi, containers: Sequence[StartedContainer]) -> None:
    """Give each workload the images that its pods have last started with."""
    for kind, suffix in _POD_SUFFIXES.items():
        for workload in list_if_served(api, WORKLOAD_KINDS[kind].path):
            namespace, name = fields.namespaced_name(workload)
            pod_name = re.compile(re.escape(name) + suffix)
            started = [item for item in containers if item.namespace == namespace and pod_name.fullmatch(item.pod)]

            images = {item.name: item.image for item in sorted(started, key=attrgetter("created")) if item.image}
            keys = ("spec", "jobTemplate", *_POD_SPEC) if kind == "CronJob" else _POD_SPEC
            pod_spec = with_images(fields.mapping(workload, *keys), images)
            if pod_spec is None:
                continue

            # The pods go first: an interrupted attempt finds no difference once the workload is patched.
            _remove_old_pods(api, workload, pod_name)
            api.patch(WORKLOAD_KINDS[kind].object_path(namespace, name), _nested(keys, pod_spec))
            call.warn(
                f"{kind} {namespace}/{name} keeps its newer image {', '.join(sorted(set(images.values())))};"
                " apply its current manifest again, because its other settings are those of the backup"
            )


def _nested(keys: Sequence[str], value: Object) -> Object:
    return {keys[0]: _nested(keys[1:], value)} if keys else value


def with_images(pod_spec: Object, images: Mapping[str, str]) -> Object | None:
    """Return the lists of a pod's containers with these images, by container name; None if nothing changes."""
    before: Object = {key: pod_spec[key] for key in ("initContainers", "containers") if key in pod_spec}
    after = {
        key: [{**container, "image": images.get(container["name"], container["image"])} for container in containers]
        for key, containers in before.items()
    }

    return None if after == before else after


def _remove_old_pods(api: KubeApi, workload: Object, pod_name: re.Pattern[str]) -> None:
    namespace = fields.namespace(workload)
    replica_sets = WORKLOAD_KINDS["ReplicaSet"]

    for replica_set in list_if_served(api, replica_sets.collection_path(namespace)):
        owners = [owner["uid"] for owner in fields.items(replica_set, "metadata", "ownerReferences")]
        if workload["metadata"]["uid"] in owners:
            api.patch(replica_sets.object_path(namespace, fields.name(replica_set)), {"spec": {"replicas": 0}})

    pods = list_if_served(api, PODS.collection_path(namespace))
    delete_pods(api, [pod for pod in pods if pod_name.fullmatch(fields.name(pod))])


def _keep_volumes(call: StepCall, api: KubeApi) -> None:
    """Reserve each directory that no PersistentVolume has for its claim, and name the other unknown volumes."""
    volumes = {fields.name(volume): volume for volume in list_if_served(api, VOLUMES)}
    known_paths = set(map(local_path, volumes.values()))
    repair = repair_of(call.context)

    for node in repair.survivors:
        connection = living_node(call, node)

        for directory in find_directories(connection, repair.directories):
            if directory.path not in known_paths:
                _reserve(call, api, directory, node.hostname)

        for name in sorted(set(install_k3s.run_script(connection, _CSI_VOLUMES_SCRIPT).split()) - volumes.keys()):
            call.partial(
                f"the volume {name}",
                reason=f"a pod on {node.name} has used it, but it is newer than the backup",
                retry="its storage still has the files: create a PersistentVolume for them, and then its claim",
            )


def _reserve(call: StepCall, api: KubeApi, directory: DataDirectory, hostname: str) -> None:
    match = LOCAL_PATH.fullmatch(PurePosixPath(directory.path).name)
    if match is None:
        return

    claim = Ref(match["namespace"], match["claim"])
    is_abandoned = directory.claim != claim and directory.changed_at < _backup_time(call.context).timestamp()
    if is_abandoned:
        return

    api.apply(
        f"{VOLUMES}/{match['volume']}",
        _reserved_volume(match["volume"], claim, directory.path, hostname),
        dry_run=False,
    )

    if fields.text(get_if_exists(api, claim_path(claim)), "spec", "volumeName") in {"", match["volume"]}:
        call.warn(f"the claim {claim} is newer than the backup; create it again, and it gets its files back")
    else:
        call.partial(
            f"the claim {claim}",
            reason=f"it was created again since the backup, and its files are in {directory.path} on {directory.node}",
            retry="delete the claim and its pods, and apply it again: it then gets that directory",
        )


def _reserved_volume(name: str, claim: Ref, path: str, hostname: str) -> Object:
    """Return a volume that any claim of this name can bind. local-path enforces no size, and the claim's is unknown."""
    on_node = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [hostname]}]}

    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Ti"},
            "claimRef": {"namespace": claim.namespace, "name": claim.name},
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": "local-path",
        },
    }


def _keep_primaries(call: StepCall, api: KubeApi) -> None:
    """Tell CloudNativePG which instance is the primary by now. It would rewind that one to follow the earlier one."""
    claims = list(list_if_served(api, CLAIMS.path))

    for cluster in list_if_served(api, CLUSTERS.path):
        ref = Ref(*fields.namespaced_name(cluster))
        own_claims = [
            claim
            for claim in claims
            if Ref(fields.namespace(claim), fields.labels(claim).get(CLUSTER_LABEL, "")) == ref
        ]
        timelines = dict(_find_primaries(call, api, own_claims))
        primary = max(timelines, key=timelines.__getitem__, default="")

        if primary and primary != fields.text(cluster, "status", "currentPrimary"):
            _label_instances(api, ref, map(fields.name, own_claims), primary)
            status = {"currentPrimary": primary, "targetPrimary": primary}
            api.patch(f"{CLUSTERS.object_path(*ref)}/status", {"status": status})
            call.note(f"{primary} stays the primary of {ref}, which it has become since the backup")


def _label_instances(api: KubeApi, cluster: Ref, instances: Iterable[str], primary: str) -> None:
    """Point the Service ``-rw`` at the primary at once. A pooler would keep its connections to a standby for long."""
    for instance in instances:
        pod = PODS.object_path(cluster.namespace, instance)
        role = "primary" if instance == primary else "replica"

        if get_if_exists(api, pod):
            api.patch(pod, {"metadata": {"labels": {ROLE_LABEL: role, "role": role}}})  # "role" is its earlier name


def _find_primaries(call: StepCall, api: KubeApi, claims: Iterable[Object]) -> Iterator[tuple[str, int]]:
    """Yield the name and the timeline of each surviving instance whose data directory is no standby."""
    for claim in claims:
        name = fields.text(claim, "spec", "volumeName")
        path = local_path(get_if_exists(api, f"{VOLUMES}/{name}") or {}) if name else ""

        for node in repair_of(call.context).survivors:
            timeline = install_k3s.run_script(living_node(call, node), _PRIMARY_SCRIPT, path, name).strip()
            if re.fullmatch("[0-9A-F]{8}", timeline):
                yield fields.name(claim), int(timeline, 16)


def end_unknown_pods(call: StepCall, nodes: Iterable[ExaminedNode]) -> None:
    """End the pods that the datastore does not have. A kubelet would start their predecessors beside them."""
    known = {pod["metadata"]["uid"] for pod in list_if_served(admin_api(call), PODS.path)}
    connections = [living_node(call, node) for node in nodes]

    end_pods([(connection, list_pods(connection) - known) for connection in connections])


class RestartWatchers(Step):
    """Restarts the containers that may watch the API, as an operator or an ingress controller does.

    They would keep the objects that they have cached, and miss all changes until the datastore has passed the revision
    that they have seen. k3s does not raise the revision in a restore (kubernetes/kubernetes#118501).
    """

    action = "restart-watchers"
    title = "restart the containers that watch the API"
    category = StepCategory.CLUSTER
    stakes = (SURVIVING_DATA,)

    def run(self, call: StepCall) -> None:
        api = admin_api(call)
        call.before_change(RefuseOlderImages())

        accounts = _accounts_with_roles(api)
        backup_time = _backup_time(call.context)

        with_data: set[str] = set()
        without_data: set[str] = set()
        for pod in list_if_served(api, PODS.path):
            is_restored = datetime.fromisoformat(pod["metadata"]["creationTimestamp"]) <= backup_time
            if is_restored and not accounts.isdisjoint(_identities(pod)):
                (with_data if claims_of(pod) else without_data).add(pod["metadata"]["uid"])

        # A proxy refuses new connections while it waits for its old ones, so its grace period would be an outage.
        nodes = [living_node(call, node) for node in repair_of(call.context).survivors]
        with process.thread_pool(2, "watchers") as pool:
            databases = pool.submit(end_pods, [(node, with_data) for node in nodes])
            end_pods([(node, without_data) for node in nodes], grace_seconds=_PROXY_GRACE_SECONDS)
            databases.result()


def _accounts_with_roles(api: KubeApi) -> set[str]:
    """Return the names of the users and groups that a binding gives a role."""
    names = set()
    for binding in (binding for path in _BINDINGS for binding in list_if_served(api, path)):
        for subject in fields.items(binding, "subjects"):
            if subject["kind"] == "ServiceAccount":
                namespace = subject.get("namespace") or fields.namespace(binding)
                names.add(f"system:serviceaccount:{namespace}:{subject['name']}")
            else:
                names.add(subject["name"])

    return names


def _identities(pod: Object) -> tuple[str, str]:
    """Return the user of a pod's ServiceAccount, and the group of its namespace."""
    namespace = fields.namespace(pod)
    account = fields.text(pod, "spec", "serviceAccountName")

    return f"system:serviceaccount:{namespace}:{account}", f"system:serviceaccounts:{namespace}"
