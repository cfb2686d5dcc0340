"""Decide for each claim and each ``hostPath`` whether its files are backed up. These are pure functions."""

from __future__ import annotations

import glob
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.claims import HostDirectory, affinity_hostnames, is_bound, local_path
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.sources.inventory.exceptions import VolumeOptions, VolumeOwners
from drkit.sources.inventory.host_paths import HostData
from drkit.sources.inventory.storage import ClusterStorage, Mount
from drkit.vault.points.applications import DataItem, Protection

_OptionsOf = Callable[[VolumeOwners], VolumeOptions]


@dataclass(frozen=True, kw_only=True)
class FoundVolume:
    """A claim or a ``hostPath``, and what a backup does about it."""

    ref: Ref
    host: HostDirectory | None
    """None for a claim."""
    mounts: Sequence[Mount]
    options: VolumeOptions
    item: DataItem

    @property
    def is_backed_up(self) -> bool:
        """Whether it is a source of its own. A ``hostPath`` may be the source of another namespace."""
        return self.item.protection is Protection.FILES and self.item.source == f"volumes/{self.ref}"

    def path_of(self, mount: Mount) -> PurePosixPath | None:
        """Return the directory that one of its mounts gets, from the volume's root; None if that is not known."""
        if mount.settings.get("subPathExpr"):
            return None
        if self.host and mount.host_path:
            return mount.host_path.relative_to(self.host.path) if mount.node == self.host.node else None
        return PurePosixPath(mount.sub_path)


def find_volumes(
    config: Config,
    storage: ClusterStorage,
    host_data: Sequence[HostData],
    cnpg_clusters: Collection[Ref],
    options_of: _OptionsOf,
) -> list[FoundVolume]:
    """Return the volumes of the applications, except the claims that have no volume yet and those of CloudNativePG."""
    claims = list(_find_claims(config, storage, cnpg_clusters, options_of))
    skipped = {volume.ref for volume in claims if not volume.is_backed_up}
    directories = list(_claim_directories(storage, skipped))

    outside_claims = [data for data in host_data if not any(directory.covers(data) for directory in directories)]
    host_volumes = _share_directories([_describe_host_data(storage, data, options_of) for data in outside_claims])

    return [*claims, *(_without_inner_sources(volume, host_volumes, directories) for volume in host_volumes)]


def list_directories(storage: ClusterStorage, host_data: Sequence[HostData]) -> Iterator[tuple[Ref, str, str]]:
    """Yield the name, the node and the path of each volume on a node's disk, whether it is backed up or not."""
    directories = list(_claim_directories(storage, skipped=()))
    for directory in directories:
        yield from ((directory.claim, node, str(directory.path)) for node in sorted(directory.nodes))

    for data in host_data:
        is_data = not (data.is_file or data.is_of_storage_driver or data.is_of_node_agent)
        if is_data and not any(directory.covers(data) for directory in directories):
            yield data.ref, data.directory.node, data.directory.path


@dataclass(frozen=True, kw_only=True)
class _ClaimDirectory:
    """The directory of a claim's local volume."""

    claim: Ref
    path: PurePosixPath
    nodes: Collection[str]
    """Empty if it may be on any node."""
    is_skipped: bool

    def covers(self, data: HostData) -> bool:
        """Return whether the claim decides about a ``hostPath``. It cannot skip the data of another namespace."""
        if self.is_skipped and self.claim.namespace != data.ref.namespace:
            return False

        is_on_same_node = not self.nodes or data.directory.node in self.nodes
        return is_on_same_node and PurePosixPath(data.directory.path).is_relative_to(self.path)


def _claim_directories(storage: ClusterStorage, skipped: Collection[Ref]) -> Iterator[_ClaimDirectory]:
    for ref, claim in storage.claims.items():
        volume = storage.volume_of(claim)
        path = local_path(volume)
        if not path or not is_bound(claim, volume):
            continue

        # The hostname label of a node may differ from its name, which the claim's pods have.
        nodes = {mount.node for mount in storage.mounts_by_claim.get(ref, ()) if mount.node}
        nodes.update(affinity_hostnames(volume["spec"]))
        yield _ClaimDirectory(claim=ref, path=PurePosixPath(path), nodes=nodes, is_skipped=ref in skipped)


def _find_claims(
    config: Config, storage: ClusterStorage, cnpg_clusters: Collection[Ref], options_of: _OptionsOf
) -> Iterator[FoundVolume]:
    for ref, claim in sorted(storage.claims.items()):
        if not fields.text(claim, "spec", "volumeName"):
            continue

        mounts = storage.mounts_by_claim.get(ref, ())
        namespace = storage.namespaces.get(ref.namespace, {})
        owners = VolumeOwners(ref=ref, namespace=namespace, mounts=mounts, claim=claim, volume=storage.volume_of(claim))
        options = options_of(owners)

        # CloudNativePG's claims are listed as its databases. A claim keeps the label when its Cluster is deleted.
        cnpg_cluster = Ref(ref.namespace, fields.labels(claim).get(CLUSTER_LABEL, ""))
        belongs_to_no_application = cnpg_cluster in cnpg_clusters or config.is_own_claim(ref)
        if belongs_to_no_application and not options.is_named:
            continue

        item = _describe_claim(ref, claim, options)
        yield FoundVolume(ref=ref, host=None, mounts=mounts, options=options, item=item)


def _describe_claim(ref: Ref, claim: Object, options: VolumeOptions) -> DataItem:
    skipped = DataItem(type="claim", name=ref.name, volume=str(ref), protection=Protection.SKIPPED)
    if options.skipped_by:
        return skipped.replace(reason=f"by {options.skipped_by}")

    is_ephemeral = any(owner.get("kind") == "Pod" for owner in fields.items(claim, "metadata", "ownerReferences"))
    if is_ephemeral and not options.is_requested:
        return skipped.replace(reason="it is deleted with its pod")

    if fields.text(claim, "spec", "volumeMode") == "Block":
        return skipped.replace(protection=Protection.NOT_COVERED, reason="a raw block device has no files")
    return skipped.replace(protection=Protection.FILES, source=f"volumes/{ref}")


def _describe_host_data(storage: ClusterStorage, data: HostData, options_of: _OptionsOf) -> FoundVolume:
    namespace = storage.namespaces.get(data.ref.namespace, {})
    options = options_of(VolumeOwners(ref=data.ref, namespace=namespace, mounts=data.mounts))

    item = DataItem(type="hostPath", name=str(data.directory), volume=str(data.ref), protection=Protection.FILES)
    if options.skipped_by:
        item = item.replace(protection=Protection.SKIPPED, reason=f"by {options.skipped_by}")
    elif data.is_of_storage_driver and not options.is_requested:
        item = item.replace(protection=Protection.SKIPPED, reason="it is the directory of a storage driver")
    elif data.is_of_node_agent and not options.is_requested:
        item = item.replace(protection=Protection.SKIPPED, reason="it is the state of an agent of the node")
    elif data.is_file:
        item = item.replace(protection=Protection.NOT_COVERED, reason="it is a single file; mount its directory")
    elif data.may_be_installed and not options.is_requested:
        reason = "it may belong to the node's system; if it is data, name it under volumes"
        item = item.replace(protection=Protection.NOT_COVERED, reason=reason)
    else:
        item = item.replace(source=f"volumes/{data.ref}")

    return FoundVolume(ref=data.ref, host=data.directory, mounts=data.mounts, options=options, item=item)


def _share_directories(volumes: Sequence[FoundVolume]) -> list[FoundVolume]:
    """Back up a directory that several namespaces use only once. None of them may leave out files of the others."""
    backed_up = [volume for volume in volumes if volume.is_backed_up]

    owners = {volume.ref: _find_owner(volume, backed_up) for volume in backed_up}

    shared = []
    for volume in volumes:
        if not volume.is_backed_up:
            shared.append(volume)
            continue

        owner = owners[volume.ref]
        has_other_users = list(owners.values()).count(volume.ref) > 1
        is_seen_by_others = has_other_users or any(_path_inside(other, *_place(volume)) for other in backed_up)

        if owner != volume.ref:
            shared.append(replace(volume, item=volume.item.replace(source=f"volumes/{owner}")))
        elif is_seen_by_others and not volume.options.is_named:
            shared.append(replace(volume, options=replace(volume.options, exclude=())))
        else:
            shared.append(volume)

    return shared


def _find_owner(volume: FoundVolume, backed_up: Sequence[FoundVolume]) -> Ref:
    """Return the ``hostPath`` whose backup has this one's files: the nearest that is written, or else the outermost."""
    around = [other for other in backed_up if _place(other) == _place(volume) or _path_inside(other, *_place(volume))]

    def depth(other: FoundVolume) -> int:
        _node, path = _place(other)
        return len(path.parts)

    if written := [other for other in around if any(mount.is_writable for mount in other.mounts)]:
        return min(written, key=lambda other: (-depth(other), other.ref)).ref
    return min(around, key=lambda other: (depth(other), other.ref)).ref


def _without_inner_sources(
    volume: FoundVolume, host_volumes: Sequence[FoundVolume], directories: Sequence[_ClaimDirectory]
) -> FoundVolume:
    """Leave out the directories inside a ``hostPath`` that are backed up by themselves, with their own options."""
    places = [_place(other) for other in host_volumes if other.is_backed_up]
    for directory in directories:
        if not directory.is_skipped:
            places += [(node, directory.path) for node in directory.nodes]

    inner_paths = {path for node, inner in places if (path := _path_inside(volume, node, inner))}
    exclude = (*volume.options.exclude, *sorted(map(glob.escape, inner_paths)))
    return replace(volume, options=replace(volume.options, exclude=exclude))


def _place(volume: FoundVolume) -> tuple[str, PurePosixPath]:
    """Return the node and the path of a ``hostPath``."""
    assert volume.host  # noqa: S101 - narrows the type
    return volume.host.node, PurePosixPath(volume.host.path)


def _path_inside(volume: FoundVolume, node: str, path: PurePosixPath) -> str:
    """Return a directory's path from the root of a ``hostPath``, or an empty string if it is not below that root."""
    own_node, root = _place(volume)
    return str(path.relative_to(root)) if node == own_node and root in path.parents else ""
