"""Decide for each claim and each ``hostPath`` whether its files are backed up. These are pure functions."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePosixPath

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.sources.inventory.exceptions import VolumeOptions, VolumeOwners, find_options
from drkit.sources.inventory.host_paths import HostData
from drkit.sources.inventory.storage import ClusterStorage, Mount
from drkit.sources.volumes.claims import HostDirectory, affinity_hostnames, is_bound
from drkit.vault.points.applications import DataItem, Protection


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
        """Whether it is a source of its own. A ``hostPath`` may be inside the source of another namespace."""
        return self.item.protection is Protection.FILES and self.item.source == f"volumes/{self.ref}"

    def path_of(self, mount: Mount) -> PurePosixPath | None:
        """Return the directory that one of its mounts gets, from the volume's root; None if that is not known."""
        if mount.settings.get("subPathExpr"):
            return None
        if self.host and mount.host_path:
            return mount.host_path.relative_to(self.host.path) if mount.node == self.host.node else None
        return PurePosixPath(mount.sub_path)


def find_volumes(config: Config, storage: ClusterStorage, host_data: Sequence[HostData]) -> list[FoundVolume]:
    """Return the volumes of the applications, except the claims that have no volume yet and those of CloudNativePG."""
    claims = list(_find_claims(config, storage))
    directories = list(
        _claim_directories(storage, skipped={volume.ref for volume in claims if not volume.is_backed_up})
    )

    outside_claims = [data for data in host_data if not any(directory.covers(data) for directory in directories)]
    host_volumes = [_describe_host_data(config, storage, data) for data in outside_claims]
    return [*claims, *_share_directories(host_volumes)]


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
        path = fields.text(volume, "spec", "local", "path") or fields.text(volume, "spec", "hostPath", "path")
        if not path or not is_bound(claim, volume):
            continue

        # The hostname label of a node may differ from its name, which the claim's pods have.
        nodes = {mount.node for mount in storage.mounts_by_claim.get(ref, ()) if mount.node}
        nodes.update(affinity_hostnames(volume["spec"]))
        yield _ClaimDirectory(claim=ref, path=PurePosixPath(path), nodes=nodes, is_skipped=ref in skipped)


def _find_claims(config: Config, storage: ClusterStorage) -> Iterator[FoundVolume]:
    for ref, claim in sorted(storage.claims.items()):
        if not fields.text(claim, "spec", "volumeName"):
            continue

        mounts = storage.mounts_by_claim.get(ref, ())
        namespace = storage.namespaces.get(ref.namespace, {})
        owners = VolumeOwners(ref=ref, namespace=namespace, mounts=mounts, claim=claim, volume=storage.volume_of(claim))
        options = find_options(config, owners)

        # CloudNativePG's claims are listed as its databases.
        belongs_to_no_application = CLUSTER_LABEL in fields.labels(claim) or config.is_own_claim(ref)
        if belongs_to_no_application and not options.is_named:
            continue

        item = _describe_claim(ref, claim, options)
        yield FoundVolume(ref=ref, host=None, mounts=mounts, options=options, item=item)


def _describe_claim(ref: Ref, claim: Object, options: VolumeOptions) -> DataItem:
    skipped = DataItem(type="claim", name=ref.name, protection=Protection.SKIPPED)
    if options.skipped_by:
        return skipped.replace(reason=f"by {options.skipped_by}")

    is_ephemeral = any(owner.get("kind") == "Pod" for owner in fields.items(claim, "metadata", "ownerReferences"))
    if is_ephemeral and not options.is_requested:
        return skipped.replace(reason="it is deleted with its pod")

    if fields.text(claim, "spec", "volumeMode") == "Block":
        return skipped.replace(protection=Protection.NOT_COVERED, reason="a raw block device has no files")
    return skipped.replace(protection=Protection.FILES, source=f"volumes/{ref}")


def _describe_host_data(config: Config, storage: ClusterStorage, data: HostData) -> FoundVolume:
    namespace = storage.namespaces.get(data.ref.namespace, {})
    options = find_options(config, VolumeOwners(ref=data.ref, namespace=namespace, mounts=data.mounts))

    item = DataItem(type="hostPath", name=str(data.directory), protection=Protection.FILES)
    if options.skipped_by:
        item = item.replace(protection=Protection.SKIPPED, reason=f"by {options.skipped_by}")
    elif data.is_of_storage_driver and not options.is_requested:
        item = item.replace(protection=Protection.SKIPPED, reason="it is the directory of a storage driver")
    elif data.is_of_node_agent and not options.is_requested:
        item = item.replace(protection=Protection.SKIPPED, reason="it is the state of an agent of the node")
    elif data.is_file:
        item = item.replace(protection=Protection.NOT_COVERED, reason="it is a single file; mount its directory")
    else:
        item = item.replace(source=f"volumes/{data.ref}")

    return FoundVolume(ref=data.ref, host=data.directory, mounts=data.mounts, options=options, item=item)


def _share_directories(volumes: Sequence[FoundVolume]) -> list[FoundVolume]:
    """Back up a directory that several namespaces use only once. None of them may leave out files of the others."""
    shared = {volume.ref: volume for volume in volumes}

    owners: dict[tuple[str, PurePosixPath], Ref] = {}
    directories = [(volume.host, volume) for volume in volumes if volume.host and volume.is_backed_up]
    for host, volume in sorted(directories, key=lambda pair: (PurePosixPath(pair[0].path), pair[1].ref)):
        path = PurePosixPath(host.path)
        owner = next((owners[host.node, up] for up in (path, *path.parents) if (host.node, up) in owners), None)
        if owner is None:
            owners[host.node, path] = volume.ref
            continue

        shared[volume.ref] = replace(volume, item=volume.item.replace(source=f"volumes/{owner}"))
        if not shared[owner].options.is_named:
            shared[owner] = replace(shared[owner], options=replace(shared[owner].options, exclude=()))

    return list(shared.values())
