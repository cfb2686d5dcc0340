"""The specification of a cluster restore, the choice of its mode, and where each volume's data comes from."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube import fields
from drkit.cluster.kube.restorable import NODE_STORAGE
from drkit.common.config.sections import Target
from drkit.common.errors import NoSuchPoint, PreflightFailed, UsageError
from drkit.providers.provider import ProviderVolume
from drkit.restore.request import FROM_BACKUP, KEEP_EXISTING, RestoreRequest
from drkit.sources.commands.presets import PRESETS
from drkit.sources.volumes.volume_claims import NetworkVolume
from drkit.steps.step_graph import Role
from drkit.vault.points.descriptor import SourceEntry

ETCD, MANIFESTS, PARTIAL = "etcd", "manifests", "partial"
"""Restore modes: from the datastore, from manifests with a fresh identity, or into an existing cluster."""
SSH, HETZNER, LAB = "ssh", "hetzner", "lab"
"""The providers."""
SERVER: Final = "server"
AGENT: Final = "agent"

_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_PARTIAL_RESTORE_KINDS = frozenset({"database", "globals", "manifests", "volumes", "command"})


HETZNER_DRIVER = "csi.hetzner.cloud"
_DUMP_STAGES = {"": 1, "sqlite": 2}
"""Database servers come first, then the user's commands, then applications."""
_USE_BACKUP_HINT = "to fill new volumes from the backup instead, add --volumes backup"


@dataclass(frozen=True)
class ArchiveSpec:
    """A source that a step reads, and its size in bytes."""

    source: str
    size: int = 0


@dataclass(frozen=True)
class MachineSpec:
    """A machine of the new cluster.

    Attributes:
        name: the name in the configuration and the plan. The provider may use another name if this one is still taken.
        node: the old node that the machine replaces; empty for an additional machine.
        files: that node's files or, as a template, those of another server.
    """

    name: str
    node: str = ""
    files: ArchiveSpec | None = None


@dataclass(frozen=True)
class DatastoreRestoreSpec:
    """The type and archive of the datastore to restore."""

    kind: DatastoreType
    archive: ArchiveSpec


@dataclass(frozen=True)
class DatabaseSpec:
    """A database's name in the target, and the archive to load into it."""

    name: str
    archive: ArchiveSpec


@dataclass(frozen=True)
class VolumeSpec:
    """A claim (``NAMESPACE/NAME`` in the new cluster), its archive, its old node, and whether its volume survived."""

    claim: str
    archive: ArchiveSpec
    node: str = ""
    survived: bool = field(default=False, kw_only=True)


@dataclass(frozen=True, kw_only=True)
class DumpSpec:
    """A command source with its workload, claims and Services, each as ``NAMESPACE/NAME`` in the new cluster.

    Attributes:
        needs_fence: the workload must not run beside the old cluster: it is an application, or may use an old volume.
        stage: lower stages are loaded first, because the workloads of higher ones may be their clients.
    """

    workload: str
    archive: ArchiveSpec
    claims: tuple[str, ...]
    services: tuple[str, ...]
    needs_fence: bool
    stage: int


@dataclass(frozen=True)
class CnpgClusterSpec:
    """A CloudNativePG cluster (``NAMESPACE/NAME`` in the new cluster) with its databases and roles."""

    name: str
    databases: tuple[DatabaseSpec, ...]
    roles: ArchiveSpec | None = None


@dataclass(frozen=True, kw_only=True)
class RebuildSpec:
    """Everything that determines the steps of a cluster restore.

    Attributes:
        mode: ``etcd``, ``manifests`` or ``partial``.
        provider: ``hetzner``, ``lab``, or ``ssh`` for existing servers.
        servers: the k3s servers. All other nodes join the first one.
        version: the k3s version; empty if unknown.
        manifests: the objects to apply or, in etcd mode, to verify against.
        databases: the external databases, which are reached through connection strings.
        dsn_roles: the sources with the roles of the external databases.
        all_roles: create all of those roles, not only the needed ones.
        empty_volumes: the volumes (``NAMESPACE/CLAIM``) and PostgreSQL clusters that have no backup.
        balancer: whether to plan this step; likewise ``health`` and ``patches``.
        firewall: whether the backup records the old Hetzner servers, whose firewalls the new ones get.
        dns: the DNS names to update.
    """

    target: str
    request: RestoreRequest = field(default_factory=RestoreRequest)
    mode: str
    provider: str = SSH
    servers: tuple[MachineSpec, ...] = ()
    agents: tuple[MachineSpec, ...] = ()
    version: str = ""
    datastore: DatastoreRestoreSpec | None = None
    manifests: ArchiveSpec | None = None
    clusters: tuple[CnpgClusterSpec, ...] = ()
    databases: tuple[DatabaseSpec, ...] = ()
    dsn_roles: tuple[str, ...] = ()
    all_roles: bool = False
    empty_volumes: tuple[str, ...] = ()
    volumes: tuple[VolumeSpec, ...] = ()
    dumps: tuple[DumpSpec, ...] = ()
    reused_volumes: tuple[NetworkVolume, ...] = ()
    replaced_volumes: tuple[str, ...] = ()
    balancer: bool = False
    firewall: bool = False
    dns: tuple[str, ...] = ()
    health: bool = False
    patches: bool = False

    @property
    def machines(self) -> tuple[tuple[Role, MachineSpec], ...]:
        """The role and specification of each machine."""
        return (*((SERVER, machine) for machine in self.servers), *((AGENT, machine) for machine in self.agents))


@dataclass(frozen=True)
class BackupContents:
    """The backed-up data that is available to a restore.

    Attributes:
        sources: the sources with full details, by name.
        points: the recovery point id of each source.
        topology: the backed-up topology; empty if there is none.
        volumes: the volumes that no source covers.
        provider_volumes: returns the volumes that exist at the target's provider, by handle.
    """

    sources: Mapping[str, SourceEntry]
    points: Mapping[str, str]
    topology: Mapping[str, Any]
    volumes: Sequence[Mapping[str, Any]] = ()
    provider_volumes: Callable[[], Mapping[str, ProviderVolume]] = field(default=dict, kw_only=True)

    def of_kind(self, kind: str) -> list[SourceEntry]:
        """Return the sources of one kind, sorted by name."""
        return sorted(
            (source for source in self.sources.values() if source.kind == kind), key=lambda source: source.name
        )


def choose_mode(kinds: set[str], request: RestoreRequest) -> str:
    """Return the restore mode for the selected source kinds and the user's options.

    Raises:
        UsageError: the options contradict each other.
        NoSuchPoint: the source that the mode needs was not backed up.
    """
    possible = [mode for mode, kind in ((ETCD, "datastore"), (MANIFESTS, "manifests")) if kind in kinds]
    if request.objects and MANIFESTS in possible:
        possible.remove(MANIFESTS)
    if request.is_rehearsal and ETCD in possible:
        _reject_etcd_rehearsal(request)
        possible.remove(ETCD)
    if request.only and not possible:
        _check_partial_restore(kinds, request)
        return PARTIAL
    mode = request.mode or next(iter(possible), "")
    if mode not in possible:
        required = {ETCD: "a datastore", MANIFESTS: "manifests"}.get(mode, "a datastore or manifests")
        if request.only:
            raise UsageError(f"--mode {mode} needs {required}, which --only excludes")
        hint = f"restore with --mode {possible[0]}" if possible else "list the sources: drkit points show"
        raise NoSuchPoint(f"{f'mode {mode}' if mode else 'a cluster'} needs {required}, and none was backed up", hint)
    if request.objects:
        raise UsageError("--only: individual objects cannot be combined with a full cluster restore")
    if request.namespaces and mode == ETCD:
        raise UsageError("--namespace: in mode etcd every object keeps its name; use --mode manifests")
    return mode


def _reject_etcd_rehearsal(request: RestoreRequest) -> None:
    if request.mode == ETCD:
        raise UsageError(
            "--rehearsal: mode etcd would duplicate the live cluster's identity, tokens and Secrets;"
            " use --mode manifests, or rehearse in a lab: drkit lab rehearse --mode etcd"
        )


def _check_partial_restore(kinds: set[str], request: RestoreRequest) -> None:
    if request.mode:
        raise UsageError(f"--mode {request.mode} restores a full cluster, but --only selects a subset")
    unsupported = sorted(kinds - _PARTIAL_RESTORE_KINDS)
    if unsupported:
        raise UsageError(f"--only {unsupported[0]}: on its own, this source can only be extracted with --into DIR")


def cnpg_cluster_name(source: SourceEntry) -> str | None:
    """Return the ``NAMESPACE/NAME`` of a database's CloudNativePG cluster, or None for an external database."""
    # Only CloudNativePG sources record which instance was dumped.
    return "/".join(source.name.split("/")[1:3]) if "instance" in source.details else None


def old_node_names(backup: BackupContents) -> tuple[list[str], list[str]]:
    """Return the names of the old servers and the old agents.

    Without a topology, the nodes are those with backed-up files, and only the datastore's node counts as a server.
    """
    nodes = backup.topology.get("nodes") or ()
    if nodes:
        servers = sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE in node["labels"])
        return servers, sorted(str(node["name"]) for node in nodes if _CONTROL_PLANE not in node["labels"])
    names = [source.name.partition("/")[2] for source in backup.of_kind("server-files")]
    datastore = backup.sources.get("datastore")
    server = str(datastore.details["server"]) if datastore is not None else ""
    return [server] if server in names else [], [name for name in names if name != server]


def assign_old_nodes(names: Sequence[str], old: Sequence[str]) -> list[tuple[str, str]]:
    """Assign each new machine the old node with the same name, else the next unassigned one, else none."""
    unassigned = iter(node for node in old if node not in names)
    return [(name, name if name in old else next(unassigned, "")) for name in names]


@dataclass(kw_only=True)
class VolumePlan:
    """The decisions about volumes and command sources.

    Attributes:
        reused: the old volumes that stay bound to their claims, by claim.
        replaced: the names of the PersistentVolumes whose claims get new volumes. The old storage is left alone.
        skipped: the requested sources that cannot be loaded.
        empty: the claims in use that have neither a backup nor their old volume.
    """

    volumes: list[VolumeSpec] = field(default_factory=list)
    dumps: list[DumpSpec] = field(default_factory=list)
    reused: dict[str, NetworkVolume] = field(default_factory=dict)
    replaced: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    empty: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


class VolumePlanner:
    """Decides where the data of each claim comes from: the volume that outlived the cluster, or the backup."""

    def __init__(self, backup: BackupContents, request: RestoreRequest, target: Target, mode: str) -> None:
        self._backup, self._request, self._target, self._mode = backup, request, target, mode
        self._renamed = dict(request.namespaces)
        self._old_volumes = {entry["claim"]: NetworkVolume(**entry) for entry in backup.topology.get("volumes", ())}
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
        for volume in self._old_volumes.values():
            if self._should_reuse(volume, restored_clusters):
                self._plan.reused[volume.claim] = volume
            else:
                self._plan.replaced.append(volume.name)

    def _skip(self, source: SourceEntry, reason: str) -> None:
        self._plan.skipped.append(source.name)
        self._warn(f"{source.name} is skipped: {reason}")

    def _rename(self, name: str) -> str:
        namespace, _, rest = name.partition("/")
        return f"{self._renamed.get(namespace, namespace)}/{rest}"

    def _should_reuse(self, volume: NetworkVolume, restored_clusters: Collection[str]) -> bool:
        is_copy = self._request.is_rehearsal or self._target.provider == LAB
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
                "if the hosts are in its project and location, detach it and add --volumes existing; "
                + _USE_BACKUP_HINT,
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
                f"set the target's location to {current.location}; {_USE_BACKUP_HINT}",
            )
        old_servers = {server["id"] for server in fields.items(self._backup.topology, "hetzner", "servers")}
        if old_servers and current.server not in {None, *old_servers}:
            raise PreflightFailed(
                f"{label} is attached to server {current.server}, which the backed-up cluster did not have",
                f"if nothing uses it, run hcloud volume detach {volume.handle}; {_USE_BACKUP_HINT}",
            )
        return True

    def _has_no_replacement(self, claim: str) -> bool:
        old = self._old_volumes.get(claim)
        return old is not None and old.name in self._plan.replaced and not _is_replaceable(old)

    def _add_files(self, source: SourceEntry) -> None:
        claim = source.name.partition("/")[2]
        old, reused = self._old_volumes.get(claim), claim in self._plan.reused
        if old and reused and old.driver == HETZNER_DRIVER:
            self._warn(f"{source.name} is not loaded: Hetzner volume {old.handle} has newer data; {_USE_BACKUP_HINT}")
        elif old and self._has_no_replacement(claim):
            self._skip(source, f"nothing provisions a replacement for the static volume {old.name}")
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
            self._skip(source, f"nothing provisions a replacement for the volume of {static[0]}")
            self._plan.empty += static
        elif self._request.is_rehearsal and not preset.name:
            self._skip(source, "in a rehearsal, its restore command could write to a live system")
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
