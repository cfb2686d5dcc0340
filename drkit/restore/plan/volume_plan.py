"""Decide where the data of each claim comes from: the volume that outlived the cluster, or the backup."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from drkit.cluster.commands.presets import PRESETS
from drkit.cluster.kube import fields
from drkit.cluster.manifests.restorable import NODE_STORAGE
from drkit.cluster.volume_claims import NetworkVolume
from drkit.common.errors import PreflightFailed
from drkit.restore.plan.rebuild_spec import HETZNER, LAB, MANIFESTS, PARTIAL, ArchiveSpec, DumpSpec, VolumeSpec
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING

if TYPE_CHECKING:
    from collections.abc import Collection

    from drkit.common.config.sections import Target
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.plan.rebuild_spec import BackupContents
    from drkit.restore.request import RestoreRequest


HETZNER_DRIVER = "csi.hetzner.cloud"
_DUMP_STAGES = {"": 1, "sqlite": 2}
"""Database servers come first, then the user's commands, then applications."""
_USE_BACKUP = "to fill new volumes from the backup instead, add --volumes backup"


@dataclass(kw_only=True)
class VolumePlan:
    """The decisions about volumes and command sources.

    Attributes:
        reused: the old volumes that stay bound to their claims, by claim.
        replaced: the names of the PersistentVolumes whose claims get new volumes. The old storage is left alone.
        empty: the claims in use that have neither a backup nor their old volume.
    """

    volumes: list[VolumeSpec] = field(default_factory=list)
    dumps: list[DumpSpec] = field(default_factory=list)
    reused: dict[str, NetworkVolume] = field(default_factory=dict)
    replaced: list[str] = field(default_factory=list)
    empty: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class VolumePlanner:
    """Decides where the data of each claim comes from: the volume that outlived the cluster, or the backup."""

    def __init__(self, backup: BackupContents, request: RestoreRequest, target: Target, mode: str) -> None:
        self._backup, self._request, self._target, self._mode = backup, request, target, mode
        self._renamed = dict(request.namespaces)
        self._old = {entry["claim"]: NetworkVolume(**entry) for entry in backup.topology.get("volumes", ())}
        self._plan = VolumePlan()
        self._warn = self._plan.warnings.append

    def plan(self, selected: Collection[str], restored_clusters: Collection[str]) -> VolumePlan:
        """Return the plan for the selected sources.

        Args:
            restored_clusters: the CloudNativePG clusters that are recreated from their backups.

        Raises:
            PreflightFailed: a volume may still exist, but cannot be attached to the target.
        """
        is_full = self._mode != PARTIAL
        if is_full:
            self._decide_old_volumes(restored_clusters)
        for source in self._backup.of_kind("volumes"):
            if source.name in selected:
                self._add_files(source)
            elif is_full and source.name.partition("/")[2] not in self._plan.reused:
                self._warn(f"{source.name} is skipped: its volume will be empty")
        for source in self._backup.of_kind("command"):
            if source.name in selected:
                self._add_dump(source)
            elif is_full:
                self._warn(f"{source.name} is skipped: its dump is not loaded")
        if is_full:
            self._add_empty()
        self._plan.empty = list(dict.fromkeys(self._plan.empty))
        return self._plan

    def _decide_old_volumes(self, restored_clusters: Collection[str]) -> None:
        for volume in self._old.values():
            if self._keeps(volume, restored_clusters):
                self._plan.reused[volume.claim] = volume
            else:
                self._plan.replaced.append(volume.name)

    def _rename(self, name: str) -> str:
        namespace, _, rest = name.partition("/")
        return f"{self._renamed.get(namespace, namespace)}/{rest}"

    def _keeps(self, volume: NetworkVolume, restored_clusters: Collection[str]) -> bool:
        is_copy = self._request.expires or self._target.provider == LAB
        if is_copy or any(name in volume.driver for name in NODE_STORAGE):
            return False
        if volume.cnpg and (self._mode == MANIFESTS or volume.cnpg in restored_clusters):
            reason = "PostgreSQL is restored from its backup"
        elif self._rename(volume.claim) != volume.claim:
            reason = "its namespace is renamed"
        elif self._request.volumes == FROM_BACKUP and _is_replaceable(volume):
            reason = "--volumes backup"
        else:
            return volume.driver != HETZNER_DRIVER or self._can_reattach(volume)
        self._warn(f"{volume.claim} gets a new volume ({reason}); the old volume {volume.handle} is left alone")
        return False

    def _can_reattach(self, volume: NetworkVolume) -> bool:
        label, required = f"Hetzner volume {volume.handle} of {volume.claim}", self._request.volumes == KEEP_EXISTING
        if self._target.provider != HETZNER:
            if required:
                return True
            raise PreflightFailed(
                f"cannot tell whether {label} can be attached: the target's provider is not hetzner",
                f"if the hosts are in its project and location, detach it and add --volumes existing; {_USE_BACKUP}",
            )
        current = self._backup.provider_volumes().get(volume.handle)
        if current is None:
            if required:
                raise PreflightFailed(f"{label} not found in the project", "check the token, or omit --volumes")
            self._warn(f"{label} not found in the target's project: the claim gets a new volume")
            return False
        if self._target.location not in {None, current.location}:
            raise PreflightFailed(
                f"{label} is in {current.location}, and cannot be attached to servers in {self._target.location}",
                f"set the target's location to {current.location}; {_USE_BACKUP}",
            )
        old_servers = {server["id"] for server in fields.items(self._backup.topology, "hetzner", "servers")}
        if old_servers and current.server not in {None, *old_servers}:
            raise PreflightFailed(
                f"{label} is attached to server {current.server}, which the backed-up cluster did not have",
                f"if nothing uses it, run hcloud volume detach {volume.handle}; {_USE_BACKUP}",
            )
        return True

    def _has_no_replacement(self, claim: str) -> bool:
        old = self._old.get(claim)
        return old is not None and old.name in self._plan.replaced and not _is_replaceable(old)

    def _add_files(self, source: SourceEntry) -> None:
        claim = source.name.partition("/")[2]
        old, reused = self._old.get(claim), claim in self._plan.reused
        if old and reused and old.driver == HETZNER_DRIVER:
            self._warn(f"{source.name} is not loaded: Hetzner volume {old.handle} has newer data; {_USE_BACKUP}")
        elif old and self._has_no_replacement(claim):
            self._warn(f"{source.name} is skipped: nothing provisions a replacement for the static volume {old.name}")
            self._plan.empty.append(claim)
        else:
            archive, node = ArchiveSpec(source.name, source.size), str(source.details.get("node", ""))
            self._plan.volumes.append(VolumeSpec(self._rename(claim), archive, node, survived=reused))

    def _add_dump(self, source: SourceEntry) -> None:
        entry = source.details["entry"]
        namespace, preset = entry["workload"].partition("/")[0], PRESETS[entry.get("preset")]
        claims = [f"{namespace}/{name}" for name in source.details["claims"]]
        reused = [claim for claim in claims if claim in self._plan.reused]
        if reused and self._request.volumes != FROM_BACKUP:
            self._warn(
                f"{source.name} is not loaded: {reused[0]} keeps its volume, which has newer data;"
                f" to load it anyway, restore with --only {source.name} afterwards"
            )
            filled = {volume.claim for volume in self._plan.volumes}
            for claim in sorted(set(claims) - set(reused) - filled):
                self._warn(f"the volume {claim} will be empty, because {source.name} is not loaded")
                self._plan.empty.append(claim)
        elif static := [claim for claim in claims if self._has_no_replacement(claim)]:
            self._warn(f"{source.name} is skipped: nothing provisions a replacement for the volume of {static[0]}")
            self._plan.empty += static
        elif self._request.expires and not preset.name:
            self._warn(f"{source.name} is skipped: in a rehearsal, its restore command could write to a live system")
        else:
            self._plan.dumps.append(
                DumpSpec(
                    workload=self._rename(entry["workload"]),
                    archive=ArchiveSpec(source.name, source.size),
                    claims=tuple(map(self._rename, claims)),
                    services=tuple(self._rename(f"{namespace}/{name}") for name in source.details["services"]),
                    needs_fence=not preset.is_server
                    or any(name.startswith(f"{namespace}/") for name in self._plan.reused),
                    stage=_DUMP_STAGES.get(preset.name, 0),
                )
            )

    def _add_empty(self) -> None:
        for volume in self._backup.volumes:
            name = f"{volume['namespace']}/{volume['claim']}"
            if name in self._plan.reused:
                continue
            users = f", used by {', '.join(volume['used_by'])}" if volume["used_by"] else ""
            self._warn(f"the volume {name} has no backup and will be empty{users}")
            if volume["used_by"]:
                self._plan.empty.append(name)


def _is_replaceable(volume: NetworkVolume) -> bool:
    return volume.dynamic or any(name in volume.driver for name in (HETZNER_DRIVER, *NODE_STORAGE))
