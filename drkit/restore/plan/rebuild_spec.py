"""The specification of a cluster restore, the choice of its mode, and where each volume's data comes from."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from drkit.common.errors import NoSuchPoint, UsageError
from drkit.restore.request import RestoreRequest

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from drkit.backup.datastore.detect import DatastoreType
    from drkit.cluster.volume_claims import NetworkVolume
    from drkit.points.descriptor import SourceEntry
    from drkit.providers.provider import ProviderVolume
    from drkit.restore.engine.step_details import Role


ETCD, MANIFESTS, PARTIAL = "etcd", "manifests", "partial"
"""Restore modes: from the datastore, from manifests with a fresh identity, or into an existing cluster."""
SSH, HETZNER, LAB = "ssh", "hetzner", "lab"
"""The providers."""
SERVER: Final = "server"
AGENT: Final = "agent"

_CONTROL_PLANE = "node-role.kubernetes.io/control-plane"
_PARTIAL_RESTORE_KINDS = frozenset({"database", "globals", "manifests", "volumes", "command"})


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
    if request.expires and ETCD in possible:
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
