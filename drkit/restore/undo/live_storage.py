"""What an undo finds in the live cluster's storage: which data has survived, and who else writes to it.

Data has *survived* if the mistake has removed only what leads to it, so that it is newer than any backup:

- The undo creates its claim again, and the volume has outlived the old claim.
- The undo creates its workloads again, and no other workload uses it.
- Its namespace was lost and created again, and the same directory still has files from before.

An undo keeps such data. Once the application runs on it again, a second undo saves and replaces it like any other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import PurePosixPath

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import is_being_deleted
from drkit.cluster.nodes import inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.workloads.claims import (
    HOST_PATH_PREFIX,
    affinity_hostnames,
    claim_key,
    is_bound,
    local_path,
    node_names,
)
from drkit.cluster.workloads.cluster_pods import WORKLOAD_KINDS, belongs_to, expected_pods, workload_of
from drkit.common.errors import NodeUnreachable, PreflightFailed
from drkit.common.values import Ref
from drkit.sources.inventory.exceptions import VolumeOwners, find_options
from drkit.sources.inventory.host_paths import application_mounts
from drkit.sources.inventory.storage import ClusterStorage, Mount, read_storage
from drkit.sources.objects.restore.backed_up_objects import BackedUpObjects, read_objects
from drkit.sources.objects.restore.running_cluster import find_differences
from drkit.sources.volumes.claim_access import VolumeDirectory
from drkit.sources.volumes.details import VolumeDetails
from drkit.sources.volumes.disk import count_files, has_any_path, has_file_before
from drkit.sources.volumes.files import spellings
from drkit.sources.volumes.surviving_steps import claim_to_renew, mounts_volume, pin_command
from drkit.steps.base import RestoreContext
from drkit.steps.request import LATEST
from drkit.steps.survey import FoundData
from drkit.target.cluster_nodes import connect_target_node
from drkit.target.gate.data_users import claims_of
from drkit.target.live_objects import AlsoDeleted, LiveObjects


@dataclass(frozen=True, kw_only=True)
class _Volume:
    """A claim or a ``hostPath`` that the undo loads or creates."""

    ref: Ref
    backup: VolumeDetails
    """Empty if the undo has no backup of its files."""
    stored_on: Object
    """The PersistentVolume that the claim has, or will get again. Empty for a ``hostPath``."""
    is_released: bool = False
    """Whether that volume has lost its claim, or is about to."""

    @property
    def source(self) -> str:
        return f"volumes/{self.ref}"

    @property
    def path(self) -> str:
        """Its directory on a node; empty for a volume that the kubelet mounts."""
        return local_path(self.stored_on) if self.stored_on else self.backup.path

    def is_mounted_by(self, pod: Object) -> bool:
        return mounts_volume(pod, self.ref, self.path)


def find_live_volumes(context: RestoreContext) -> dict[str, FoundData]:
    """Return what the cluster has in the place of each volume, and the dumps whose data has survived in one.

    Raises:
        AlsoDeleted: the request must also name a claim or a PersistentVolume.
        PreflightFailed: the files have survived on another node than the one that runs their pods.
    """
    storage = _LiveStorage(context)

    found = {}
    for volume in storage.volumes():
        found[volume.source] = storage.look_at(volume)
        if kept := found[volume.source].kept:
            found |= dict.fromkeys(storage.dumps_in(volume), FoundData(kept=kept))

    for claim, name in storage.passed_over({data.old_volume for data in found.values()}):
        data = found.get(f"volumes/{claim}", FoundData())
        warning = f"the retained volume {name} of an earlier claim {claim} is left alone, and may have newer data"
        found[f"volumes/{claim}"] = data.replace(warnings=(*data.warnings, warning))

    return found


class _LiveStorage:
    def __init__(self, context: RestoreContext) -> None:
        self._context = context
        self._request = context.request
        self._live = context.shared(LiveObjects)
        self._connect = cache(self._connect_node)

    @cached_property
    def _storage(self) -> ClusterStorage:
        return read_storage(self._live.api)

    @cached_property
    def _node_by_hostname(self) -> dict[str, str]:
        return node_names(inventory.list_nodes(self._live.api))

    # What the undo creates

    @cached_property
    def _new_objects(self) -> list[Object]:
        """The objects that the undo creates, as they were during the backup."""
        if not self._context.plan.namespaces:
            return []

        objects = self._context.shared(BackedUpObjects).load()
        return [objects.load_raw(missing.entry) for missing in find_differences(self._context) if missing.live is None]

    @cached_property
    def _new_claims(self) -> dict[Ref, Object]:
        return {claim_key(obj): obj for obj in self._new_objects if restorable.is_claim(obj)}

    @cached_property
    def _new_pods(self) -> list[Object]:
        workloads = [obj for obj in self._new_objects if obj["kind"] in WORKLOAD_KINDS]
        bare_pods = [obj for obj in self._new_objects if obj["kind"] == "Pod"]
        return [*bare_pods, *(pod for workload in workloads for pod in expected_pods(workload))]

    @cached_property
    def _backed_up_volumes(self) -> dict[str, Object]:
        source = self._context.shared(BackedUpObjects).source
        objects = read_objects(self._context.vaults, source, warn=lambda _: None)
        return {fields.name(obj): obj for kind, obj in objects if kind.kind == "PersistentVolume"}

    # Which storage each volume gets

    def volumes(self) -> Iterator[_Volume]:
        """Yield the volumes that the undo loads or creates, except the claims that get new storage."""
        sources = [source for source in self._context.sources.values() if source.kind == "volumes"]
        backups = {Ref.parse(source.name.removeprefix("volumes/")): VolumeDetails.of(source) for source in sources}

        servers = self._context.plan.pending.workloads
        server_pods = [pod for pod in self._new_pods if any(belongs_to(pod, server) for server in servers)]
        claims_of_servers = [claim for pod in server_pods for claim in claims_of(pod)]

        for ref in sorted({*backups, *claims_of_servers, *self._new_claims}):
            backup = backups.get(ref, VolumeDetails())
            if ref.name.startswith(HOST_PATH_PREFIX):
                yield _Volume(ref=ref, backup=backup, stored_on={})
            elif volume := self._find_claim(ref, backup):
                yield volume

    def _find_claim(self, ref: Ref, backup: VolumeDetails) -> _Volume | None:
        claim = self._storage.claims.get(ref, {})
        is_deleted = not claim or is_being_deleted(claim) or self._live.is_terminating(ref.namespace)
        if is_deleted and backup.path and ref not in self._new_claims:
            raise AlsoDeleted(f"the claim {ref}", f"manifests/{ref.namespace}/PersistentVolumeClaim/{ref.name}")

        current = self._storage.volume_of(claim)
        has_volume = bool(current) and is_bound(claim, current)
        if has_volume and ref not in self._new_claims:
            return _Volume(ref=ref, backup=backup, stored_on=current)

        old = current if has_volume else self._find_old_volume(ref, backup)
        if old and self._can_reuse(old, ref):
            return _Volume(ref=ref, backup=backup, stored_on=old, is_released=True)
        return None

    def _find_old_volume(self, ref: Ref, backup: VolumeDetails) -> Object:
        """Return the last PersistentVolume of a claim since the backup, if it exists or the undo creates it."""
        in_backup = self._new_claims.get(ref)
        name = fields.text(in_backup, "spec", "volumeName")

        def was_used_since_backup(volume: Object) -> bool:
            has_same_directory = bool(backup.path) and local_path(volume) == backup.path
            is_later = in_backup is not None and fields.creation_time(volume) > fields.creation_time(in_backup)
            return fields.name(volume) == name or (_claim_of(volume) == ref and (has_same_directory or is_later))

        existing = [volume for volume in self._storage.volumes.values() if not is_being_deleted(volume)]
        if used := list(filter(was_used_since_backup, existing)):
            return max(used, key=_release_time)

        lost = self._backed_up_volumes.get(name, {}) if name else {}
        if not lost or restorable.provisioner(lost):
            return {}

        # Nothing provisions a replacement for a static volume, and its files outlive its object.
        is_created = any(obj["kind"] == "PersistentVolume" and fields.name(obj) == name for obj in self._new_objects)
        if not is_created:
            raise AlsoDeleted(f"the volume of {ref}", f"manifests/-/PersistentVolume/{name}")
        return lost

    def _can_reuse(self, volume: Object, ref: Ref) -> bool:
        """Return whether a volume is free for a claim, and will still exist when the claim does."""
        if self._has_lost_its_node(volume) or _claim_of(volume) not in {None, ref}:
            return False

        if _is_retained(volume) or not restorable.provisioner(volume):
            return True

        # A deleted claim holds its volume for as long as a pod uses it. The pods of a deleted namespace are stopping.
        claim = self._storage.claims.get(ref, {})
        return bool(claim) and is_bound(claim, volume) and not self._live.is_terminating(ref.namespace)

    def _has_lost_its_node(self, volume: Object) -> bool:
        hostnames = affinity_hostnames(fields.mapping(volume, "spec"))

        return bool(hostnames) and self._node_by_hostname.keys().isdisjoint(hostnames)

    def passed_over(self, reused: Collection[str]) -> Iterator[tuple[Ref, str]]:
        """Yield the claim and the name of each retained volume whose place gets a backup instead."""
        pending = self._context.plan.pending
        if not (pending.claims or pending.clusters):
            return

        for name, volume in self._storage.volumes.items():
            claim = _claim_of(volume)
            is_released = fields.text(volume, "status", "phase") == "Released"
            if claim is None or name in reused or not (is_released and _is_retained(volume)):
                continue

            is_of_cluster = any(str(claim).startswith(f"{cluster}-") for cluster in pending.clusters)
            if is_of_cluster or claim in pending.claims:
                yield claim, name

    # What is in it

    def look_at(self, volume: _Volume) -> FoundData:
        if self._has_lost_its_node(volume.stored_on):
            if self._request.paths:
                hint = f"restore all of it: drkit undo {volume.source}"
                raise PreflightFailed(f"{volume.source} is on a node that the cluster no longer has", hint)

            return FoundData(lost_claim=claim_to_renew(self._storage.claims[volume.ref]))

        node = self._choose_node(volume)
        directory = self._directory(node, volume.path)

        paths = [path for path in self._request.paths if not directory or has_any_path(directory, spellings([path]))]
        inner = self._find_inner_volumes(volume, node)
        warnings = [f"{volume.source} leaves {path} alone: it belongs to {owner}" for path, owner in inner.items()]

        has_no_directory = bool(volume.stored_on) and directory is not None and _is_missing(directory)
        if has_no_directory:
            warnings.append(f"{volume.path} no longer exists on {node}; if its disk is not mounted, mount that first")

        return FoundData(
            kept=self._describe_survivor(volume, directory),
            old_volume=fields.name(volume.stored_on) if volume.is_released else "",
            node=node,
            has_no_directory=has_no_directory,
            named_paths=tuple(paths),
            other_writers=self._find_other_writers(volume, node, list(inner)),
            inner_volumes=tuple(str(path.relative_to(volume.path)) for path in inner),
            exclude=self._find_exclusions(volume),
            warnings=tuple(warnings),
        )

    def _connect_node(self, name: str) -> Node | None:
        return connect_target_node(name, self._context, self._live.api, self._context.stack)

    def _directory(self, node_name: str, path: str) -> VolumeDirectory | None:
        """Return None for a volume that only a pod can mount, or whose node is not known."""
        node = self._connect(node_name) if node_name and path else None
        return VolumeDirectory(node=node, path=path) if node else None

    def _mounts_of(self, volume: _Volume) -> list[Mount]:
        if self._live.is_terminating(volume.ref.namespace):
            return []
        return [
            mount
            for mount in self._storage.mounts
            if volume.is_mounted_by(mount.pod) and not is_being_deleted(mount.pod)
        ]

    def _pinned_nodes(self, persistent_volume: Object) -> set[str]:
        hostnames = affinity_hostnames(fields.mapping(persistent_volume, "spec"))
        return {self._node_by_hostname.get(hostname, hostname) for hostname in hostnames}

    def _choose_node(self, volume: _Volume) -> str:
        """Return the node whose directory the application uses. Empty if there is no such directory."""
        if not volume.path:
            return ""

        old_node = volume.backup.node
        nodes = self._pinned_nodes(volume.stored_on) or set(self._node_by_hostname.values())
        if len(nodes) == 1:
            return nodes.pop()

        # A path that several nodes have is named after its node. A revert returns to the directory that was saved.
        names_its_node = "@" in volume.ref.name or self._context.survey.is_revert
        in_use = sorted({mount.node for mount in self._mounts_of(volume) if mount.node})
        if names_its_node or not in_use or old_node in in_use:
            return old_node if old_node in self._node_by_hostname.values() else ""

        self._refuse_moved_pods(volume, in_use[0])
        return in_use[0]

    def _refuse_moved_pods(self, volume: _Volume, new_node: str) -> None:
        """Raise if the pods have left their files behind, unless the user has chosen an earlier state."""
        request = self._request
        old_node = volume.backup.node
        has_chosen_time = request.point != LATEST or (request.at and not self._context.survey.is_before_loss)
        if has_chosen_time or volume.source in dict(request.take):
            return

        old_directory = self._directory(old_node, volume.path)
        try:
            if old_directory is None or not has_file_before(old_directory, None):
                return
            state = "are still"
        except NodeUnreachable:
            state = "may still be"

        workload = workload_of(self._mounts_of(volume)[0].pod)
        point = self._context.plan.point_of(volume.source)
        raise PreflightFailed(
            f"the newest files of {volume.source} {state} on {old_node}, but its pods run on {new_node}",
            f"to use them, move the pods back: {pin_command(workload, old_node)}\n"
            f"to load the older backup on {new_node} instead: {request.command} --point {point}",
        )

    def _describe_survivor(self, volume: _Volume, directory: VolumeDirectory | None) -> str:
        """Return the data that has survived in a volume, or an empty string."""
        request = self._request
        if request.paths:
            return ""

        gets_its_pods = not self._mounts_of(volume) and any(map(volume.is_mounted_by, self._new_pods))
        is_unused = volume.is_released or gets_its_pods
        if directory is None:  # what cannot be looked at counts as survived, unless its node is gone
            has_lost_its_node = bool(volume.path and volume.backup.node)
            return f"the data in volume {volume.ref}" if is_unused and not has_lost_its_node else ""

        is_same_directory = (directory.node.name, directory.path) == (volume.backup.node, volume.backup.path)
        if not (is_unused or (self._was_recreated(volume.ref.namespace) and is_same_directory)):
            return ""

        lost_at = None if is_unused else request.at
        if not has_file_before(directory, lost_at):
            return ""

        in_backup = f"; the backup has {volume.backup.files}" if volume.backup.path else ""
        place = f"volume {volume.ref}" if volume.stored_on else f"{volume.path} on {directory.node.name}"
        return f"the data in {place} (files: {count_files(directory).files}{in_backup})"

    def _was_recreated(self, name: str) -> bool:
        """Return whether the undo goes back to before the loss of this very namespace."""
        namespace = self._storage.namespaces.get(name)
        lost_at = self._request.at if self._context.survey.is_before_loss else None
        return bool(namespace and lost_at and fields.creation_time(namespace) > lost_at)

    def dumps_in(self, volume: _Volume) -> Iterator[str]:
        """Yield the planned dumps whose server keeps its data in a volume."""
        users = list(filter(volume.is_mounted_by, self._new_pods))

        for source, location in self._context.data_locations().items():
            if location.server is None:
                continue

            # Without recorded claims, as with a hostPath or the user's own commands, any of its volumes may have it.
            is_its_server = any(belongs_to(pod, location.server) for pod in users)
            if volume.ref in location.claims or (is_its_server and not location.claims):
                yield source

    # What else is in the same directory

    def _find_exclusions(self, volume: _Volume) -> tuple[str, ...]:
        if self._request.paths:  # the user wants these files, even if backups no longer have them
            return ()

        owners = VolumeOwners(
            ref=volume.ref,
            namespace=self._storage.namespaces.get(volume.ref.namespace, {}),
            mounts=self._mounts_of(volume),
            claim=self._storage.claims.get(volume.ref, {}),
            volume=volume.stored_on,
        )
        return tuple(find_options(self._context.config, owners).exclude)

    def _find_inner_volumes(self, volume: _Volume, node: str) -> dict[PurePosixPath, str]:
        """Return the directories in a volume that are backed up by themselves, each with its claim or namespace."""
        others = {}
        for other in self._storage.volumes.values():
            if local_path(other) and (claim := _claim_of(other)) and node in (self._pinned_nodes(other) or {node}):
                others[PurePosixPath(local_path(other))] = f"volume {claim}"

        if not volume.stored_on:  # a hostPath in a claim's directory is backed up with that claim
            for path, mount in application_mounts(self._storage):
                if mount.is_writable and mount.node == node and mount.workload.namespace != volume.ref.namespace:
                    others[path] = f"namespace {mount.workload.namespace}"

        root = PurePosixPath(volume.path)
        named = [root / path for path in self._request.paths]
        return {
            path: owner
            for path, owner in sorted(others.items())
            if node and root in path.parents and not any(item.is_relative_to(path) for item in named)
        }

    def _find_other_writers(self, volume: _Volume, node: str, inner: Sequence[PurePosixPath]) -> tuple[Ref, ...]:
        if not node:
            return ()

        writers = set()
        for path, mount in self._writable_directories(node):
            overlaps = path.is_relative_to(volume.path) or PurePosixPath(volume.path).is_relative_to(path)
            is_left_alone = any(map(path.is_relative_to, inner))
            if overlaps and not is_left_alone and not volume.is_mounted_by(mount.pod):
                writers.add(workload_of(mount.pod))

        return tuple(sorted(writers))

    def _writable_directories(self, node: str) -> Iterator[tuple[PurePosixPath, Mount]]:
        """Yield each directory of a node that a pod can write to, as a ``hostPath`` or through a claim."""
        for path, mount in application_mounts(self._storage):
            may_start_there = not mount.node and mount.workload_kind == "CronJob"
            if mount.is_writable and (mount.node == node or may_start_there):
                yield path, mount

        for ref, mounts in self._storage.mounts_by_claim.items():
            stored_on = self._storage.volume_of(self._storage.claims.get(ref, {}))
            for mount in mounts:
                is_on_node = mount.node == node or self._pinned_nodes(stored_on) == {node}
                if local_path(stored_on) and mount.is_writable and is_on_node:
                    yield PurePosixPath(local_path(stored_on), mount.sub_path), mount


def _is_missing(directory: VolumeDirectory) -> bool:
    try:
        return not has_any_path(directory, ["."])
    except NodeUnreachable:  # the step that needs the node reports that
        return False


def _claim_of(volume: Object) -> Ref | None:
    claim = fields.mapping(volume, "spec", "claimRef")
    return Ref(claim.get("namespace", ""), claim.get("name", "")) if claim else None


def _is_retained(volume: Object) -> bool:
    return fields.text(volume, "spec", "persistentVolumeReclaimPolicy") == "Retain"


def _release_time(volume: Object) -> str:
    """Return when a released volume has lost its claim, in RFC 3339. Kubernetes records that since 1.29."""
    return fields.text(volume, "status", "lastPhaseTransitionTime") or volume["metadata"]["creationTimestamp"]
