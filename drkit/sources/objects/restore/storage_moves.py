"""Adapting the objects that describe storage to the machines of a rebuild.

- An NFS server on a node has a new address, in volumes, storage classes and workloads.
- A storage class gets the definition of its replacement.
- Longhorn starts without its records of the old nodes and volumes. It would refuse an empty disk under a known name.

``StorageMoves.adapt`` does that to an exported object, and ``move_restored_storage`` to those in a restored datastore.
"""

from __future__ import annotations

import copy
import hashlib
import json
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, Resource, get_if_exists, list_if_served, patch_if_exists
from drkit.cluster.kube.resources import CONFIG_MAPS, STORAGE_CLASSES, VOLUMES, WORKLOADS, path_of
from drkit.cluster.kube.restorable import provisioner
from drkit.cluster.topology import host_addresses, recorded_host
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.pod_specs import pod_spec
from drkit.common.errors import KubeRefused, RestoreFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.sources.objects.restore.adapt_volumes import for_local_path
from drkit.sources.objects.restore.replaced_classes import DEFINITION_FIELDS, local_replacements, replacements
from drkit.steps.base import RestoreContext, StepCall
from drkit.target.machines import TargetMachines
from drkit.target.providers.plugins import is_disposable
from drkit.target.readdressing import ReaddressingStep

_MOVED = "drkit.dev/nfs-moved-by"
"""Names the restore that has changed the address. A new address may be the old one of another server."""
_RECORD_LABEL = "drkit.dev/recreates"
_RECORDS = "/api/v1/namespaces/kube-system/configmaps"

_LONGHORN_DRIVER = "driver.longhorn.io"
_LONGHORN_WEBHOOKS = frozenset({"longhorn-webhook-validator", "longhorn-webhook-mutator"})
"""They refuse changes of volumes and claims while Longhorn is down. Its manager creates them when it starts."""
_WEBHOOK_SECONDS = 30.0
_WEBHOOK_KINDS = tuple(
    api_resource("admissionregistration.k8s.io/v1", f"{kind.lower()}s", kind, namespaced=False)
    for kind in ("ValidatingWebhookConfiguration", "MutatingWebhookConfiguration")
)
_LONGHORN_KINDS = tuple(
    api_resource("longhorn.io/v1beta2", f"{kind.lower()}s", kind, namespaced=True)
    for kind in ("Volume", "VolumeAttachment", "Engine", "Replica", "Snapshot", "ShareManager", "Node")
)

_recreating = threading.Lock()


@dataclass(frozen=True, kw_only=True)
class StorageMoves:
    """The changes of one restore. The defaults change nothing."""

    restore_id: str = ""
    nfs_servers: Mapping[str, str] = field(default_factory=dict)
    """The new address for each old address or name of a node with exports."""
    classes: Mapping[str, Object] = field(default_factory=dict)
    """The new definition of each replaced class."""
    local_classes: frozenset[str] = frozenset()
    """Those of them that a rehearsal has replaced by local-path."""
    resets_longhorn: bool = False

    def adapt(self, obj: Object) -> Object | None:
        """Return an object as the new cluster needs it, or None if the cluster must not have it."""
        if self.resets_longhorn and _is_longhorn_state(obj):
            return None

        if obj.get("kind") == STORAGE_CLASSES.kind and fields.name(obj) in self.classes:
            definition = self._move_server({"kind": STORAGE_CLASSES.kind, **self.classes[fields.name(obj)]})
            return {key: value for key, value in obj.items() if key not in DEFINITION_FIELDS} | definition

        obj = for_local_path(obj, self.local_classes)

        # A provisioned volume is not moved: its claim gets a new one.
        is_moved = fields.text(obj, "metadata", "annotations", _MOVED) == self.restore_id
        if not self.nfs_servers or is_moved or provisioner(obj):
            return obj

        moved = self._move_server(obj)
        if moved != obj:
            annotations = fields.mapping(obj, "metadata", "annotations")
            moved["metadata"]["annotations"] = {**annotations, _MOVED: self.restore_id}
        return moved

    def _move_server(self, obj: Object) -> Object:
        mounts_share = any(fields.text(holder, "server") in self.nfs_servers for holder in _server_holders(obj))
        if not (mounts_share or any(map(self._names_server, _variables(obj)))):
            return obj

        moved = copy.deepcopy(obj)
        for holder in _server_holders(moved):
            self._replace(holder, "server")

        # A provisioner writes the address from its environment into new volumes.
        for variable in _variables(moved):
            self._replace(variable, "value")

        return moved

    def _names_server(self, variable: Object) -> bool:
        """Recognize a provisioner that mounts its share through a claim, and so has the address only here."""
        return "NFS" in fields.text(variable, "name").upper() and fields.text(variable, "value") in self.nfs_servers

    def _replace(self, holder: Object, key: str) -> None:
        if address := self.nfs_servers.get(fields.text(holder, key)):
            holder[key] = address


def _variables(obj: Object) -> Iterator[Object]:
    for container in fields.items(pod_spec(obj), "containers"):
        yield from fields.items(container, "env")


def storage_moves(context: RestoreContext) -> StorageMoves:
    """Return the changes of a restore. Only a rebuild has any, and its nodes must have their files."""
    topology = context.topology
    if not context.plan.machines or is_disposable(context.target.provider):
        return StorageMoves()

    servers = {}
    for machine in context.plan.machines:
        if recorded_host(topology, machine.old_node).get("exports"):
            new_addresses = ReaddressingStep.of(context).new_addresses(context)
            default = context.shared(TargetMachines).machine(machine.name).internal[0]
            for old in (machine.old_node, *host_addresses(topology, machine.old_node)):
                servers[old] = new_addresses.get(old, default)

    classes = replacements(topology, context.plan.target, context.target)
    local = local_replacements(topology) if context.policies.isolates_workloads else {}
    local |= {old: local[new] for old, new in context.target.storage_classes.items() if new in local and old in classes}

    drivers = {definition["provisioner"] for definition in topology.get("storage_classes", {}).values()}
    return StorageMoves(
        restore_id=context.restore_id,
        nfs_servers=servers,
        classes=classes | local,
        local_classes=frozenset(local),
        resets_longhorn=_LONGHORN_DRIVER in drivers,
    )


def move_restored_storage(api: KubeApi, moves: StorageMoves) -> None:
    """Adapt the objects of a restored datastore, while no controller runs. Idempotent."""
    if moves.resets_longhorn:
        _reset_longhorn(api, moves)

    if moves.nfs_servers:
        with_mutable_pods = [kind for kind in WORKLOADS if kind.kind != "Job"]
        _adapt_all(api, moves, STORAGE_CLASSES, VOLUMES, *with_mutable_pods)

    if moves.classes:
        _adapt_all(api, moves, STORAGE_CLASSES)


def replace_classes(api: KubeApi, moves: StorageMoves) -> None:
    """Replace the classes of a running cluster that still have their old driver. Idempotent and thread-safe."""
    if not moves.classes:
        return

    drivers = {fields.name(live): live["provisioner"] for live in list_if_served(api, STORAGE_CLASSES.path)}
    outdated = {name: new for name, new in moves.classes.items() if drivers.get(name) != new["provisioner"]}
    if outdated:
        _adapt_all(api, replace(moves, classes=outdated), STORAGE_CLASSES)


def remind_of_moves(call: StepCall) -> None:
    """Tell the user what a deployment from Git would revert."""
    context = call.context
    moves = storage_moves(context)
    what = "the manifests of your storage, such as in Git"

    used = {volume.get("nfs_server", "") for volume in context.topology.get("volumes", ())}
    for old, new in sorted(moves.nfs_servers.items()):
        if old in used and old != new:
            call.reissue(what, f"the NFS server {old} is now at {new}")

    for name, definition in moves.classes.items():
        call.reissue(what, f"the storage class {name} now has the provisioner {definition['provisioner']}")

    if moves.resets_longhorn:
        call.note("Longhorn starts with its default disk on each node: add again any that you had added by hand")


def _server_holders(obj: Object) -> Iterator[Object]:
    """Yield the parts of an object whose key ``server`` may name an NFS server."""
    if obj.get("kind") == STORAGE_CLASSES.kind:
        yield fields.mapping(obj, "parameters")

    volumes = (
        [fields.mapping(obj, "spec")] if obj.get("kind") == VOLUMES.kind else fields.items(pod_spec(obj), "volumes")
    )
    for volume in volumes:
        yield fields.mapping(volume, "nfs")
        yield fields.mapping(volume, "csi", "volumeAttributes")


def _is_longhorn_state(obj: Object) -> bool:
    if any(obj.get("kind") == kind.kind for kind in _WEBHOOK_KINDS):
        return fields.name(obj) in _LONGHORN_WEBHOOKS
    return any((fields.api_group(obj), obj.get("kind")) == (kind.group, kind.kind) for kind in _LONGHORN_KINDS)


def _reset_longhorn(api: KubeApi, moves: StorageMoves) -> None:
    def remove_state() -> None:
        try:
            _adapt_all(api, moves, *_WEBHOOK_KINDS, *_LONGHORN_KINDS)
        except KubeRefused as error:  # the API server calls a deleted webhook for another moment
            raise NotReady(error.message) from error

    hint = "restore with --mode manifests, which leaves these records out"
    wait_for(
        "the removal of Longhorn's records", remove_state, seconds=_WEBHOOK_SECONDS, error=RestoreFailed, hint=hint
    )


def _adapt_all(api: KubeApi, moves: StorageMoves, *kinds: Resource) -> None:
    with _recreating:
        for record in list(list_if_served(api, f"{_RECORDS}?labelSelector={_RECORD_LABEL}%3D{moves.restore_id}")):
            _recreate(api, record)

        for kind in kinds:
            for item in list(list_if_served(api, kind.path)):
                _adapt(api, moves, kind, {"apiVersion": kind.api_version, "kind": kind.kind, **item})


def _adapt(api: KubeApi, moves: StorageMoves, kind: Resource, obj: Object) -> None:
    adapted = moves.adapt(obj)
    if adapted == obj:
        return

    if adapted is None:
        _delete(api, path_of(kind, obj))
    elif kind in WORKLOADS:
        annotations = adapted["metadata"]["annotations"]
        api.patch(path_of(kind, obj), {"metadata": {"annotations": annotations}, "spec": adapted["spec"]})
    else:
        # Volumes and classes are immutable. drkit may be killed between a deletion and the creation.
        record = _build_record(kind, adapted, moves.restore_id)
        api.apply(path_of(CONFIG_MAPS, record), record, dry_run=False)
        _recreate(api, record)


def _build_record(kind: Resource, obj: Object, restore_id: str) -> Object:
    """Return the ConfigMap that keeps an object while it is recreated. A volume keeps its claim's UID."""
    metadata = {key: value for key, value in obj["metadata"].items() if key in {"name", "labels", "annotations"}}
    content = {key: value for key, value in obj.items() if key != "status"} | {"metadata": metadata}

    path = path_of(kind, obj)
    name = f"drkit-recreate-{hashlib.sha256(path.encode()).hexdigest()[:32]}"
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": "kube-system", "name": name, "labels": {_RECORD_LABEL: restore_id}},
        "data": {"path": path, "uid": obj["metadata"]["uid"], "content": json.dumps(content)},
    }


def _recreate(api: KubeApi, record: Object) -> None:
    path = record["data"]["path"]
    if fields.text(get_if_exists(api, path), "metadata", "uid") == record["data"]["uid"]:
        _delete(api, path)

    api.apply(path, json.loads(record["data"]["content"]), dry_run=False)
    api.delete(path_of(CONFIG_MAPS, record))


def _delete(api: KubeApi, path: str) -> None:
    """Delete an object without waiting for the controllers behind its finalizers."""
    api.delete(path)
    patch_if_exists(api, path, {"metadata": {"finalizers": None}})
