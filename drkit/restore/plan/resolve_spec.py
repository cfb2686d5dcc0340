"""Resolving the backup, the target's configuration and the user's options into a ``RebuildSpec``."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube import fields
from drkit.common.config.model import Config
from drkit.common.config.sections import Server, Target
from drkit.common.errors import ConfigurationError, NoSuchPoint, PreflightFailed, UsageError
from drkit.providers import naming
from drkit.restore import fencing
from drkit.restore.plan.rebuild_spec import (
    ETCD,
    HETZNER,
    LAB,
    PARTIAL,
    SSH,
    ArchiveSpec,
    BackupContents,
    CnpgClusterSpec,
    DatabaseSpec,
    DatastoreRestoreSpec,
    MachineSpec,
    RebuildSpec,
    VolumePlan,
    VolumePlanner,
    assign_old_nodes,
    choose_mode,
    cnpg_cluster_name,
    old_node_names,
)
from drkit.restore.request import RestoreRequest
from drkit.sources.k3s.referenced_files import missing_file_warning
from drkit.sources.postgres.restore import database_plan

_CNPG_CLUSTERS = ("postgresql.cnpg.io", "clusters")


@dataclass(frozen=True)
class ResolvedRebuild:
    """A rebuild specification, the names of the sources that it reads or has to skip, and warnings for the user."""

    spec: RebuildSpec
    sources: tuple[str, ...]
    warnings: tuple[str, ...]
    skipped: tuple[str, ...]
    notes: tuple[str, ...]


def resolve_rebuild(
    name: str, config: Config, backup: BackupContents, request: RestoreRequest, selected: frozenset[str]
) -> ResolvedRebuild:
    """Decide what to restore to the target called ``name``.

    Args:
        selected: the names of the sources that ``--only`` matches; all sources without it.

    Raises:
        UsageError: the options contradict each other.
        ConfigurationError: the target's servers or provider are not configured.
        NoSuchPoint: a source that the mode needs was not backed up.
        PreflightFailed: the target cannot accept a requested source.
    """
    return _Resolver(name, config, backup, request, selected).resolve()


class _Resolver:
    def __init__(
        self, name: str, config: Config, backup: BackupContents, request: RestoreRequest, selected: frozenset[str]
    ) -> None:
        self._name, self._config, self._backup, self._request = name, config, backup, request
        self._selected = selected
        self._target: Target = config.targets[name]
        self._mode = choose_mode({backup.sources[source].kind for source in self._selected}, request)
        self._warnings: list[str] = []
        self._used_sources: list[str] = []
        self._skipped: list[str] = []
        self._notes: list[str] = []

    def resolve(self) -> ResolvedRebuild:
        request, target, is_full = self._request, self._target, self._mode != PARTIAL
        # A rehearsal gets no traffic and changes nothing that belongs to the live cluster.
        takes_traffic = is_full and not request.expires
        if request.is_rehearsal:
            self._check_rehearsal()
        datastore = self._datastore() if self._mode == ETCD else None
        servers, agents = self._machines() if is_full else ((), ())
        if is_full:
            self._check_firewall()
        manifests = self._manifests()
        if is_full and "topology" in self._backup.sources:
            self._use_archive("topology")
        clusters = self._clusters()
        external, roles = self._external_databases()
        volume_plan = self._plan_volumes(clusters)
        if not (is_full or manifests or clusters or external or volume_plan.volumes or volume_plan.dumps):
            raise UsageError(
                "--only: roles cannot be restored into a cluster on their own", "also select its databases"
            )
        spec = RebuildSpec(
            target=self._name,
            mode=self._mode,
            provider=_resolve_provider(self._name, target) if is_full else SSH,
            servers=servers,
            agents=agents,
            version=self._version(),
            datastore=datastore,
            manifests=manifests,
            request=request,
            clusters=clusters,
            databases=external,
            dsn_roles=roles,
            all_roles=bool(self._selected & set(roles)),
            volumes=tuple(volume_plan.volumes),
            dumps=tuple(volume_plan.dumps),
            reused_volumes=tuple(volume_plan.reused.values()),
            replaced_volumes=tuple(volume_plan.replaced),
            empty_volumes=(*volume_plan.empty, *self._empty_databases(clusters)) if is_full else (),
            balancer=takes_traffic and self._has_balancer(),
            firewall=self._inherits_firewall(),
            dns=tuple(entry if isinstance(entry, str) else entry.name for entry in target.dns) if takes_traffic else (),
            health=takes_traffic and bool(self._config.health),
            patches=is_full and bool(self._config.patches),
        )
        return ResolvedRebuild(
            spec,
            tuple(dict.fromkeys(self._used_sources)),
            tuple(self._warnings),
            (*self._skipped, *volume_plan.skipped),
            tuple(self._notes),
        )

    def _check_rehearsal(self) -> None:
        """Check that a rehearsal cannot interfere with the live cluster."""
        request, renamed = self._request, dict(self._request.namespaces)
        fencing.reject_replacing_rehearsal(request)
        if self._mode != PARTIAL:
            if _resolve_provider(self._name, self._target) == HETZNER and self._target.network is None:
                self._warnings.append(
                    "the rehearsal uses the private network from the backup, which the live cluster may share;"
                    f" to use another one, set targets.{self._name}.network"
                )
            return
        used = {name.partition("/")[0] for name in request.objects}
        for name in sorted(self._selected):
            if name.startswith(("volumes/", "command/")) and (namespace := name.split("/")[1]) not in used:
                raise UsageError(f"--rehearsal: {name} needs a copy of its workload: add --only manifests/{namespace}")
        sources = self._backup.sources
        clusters = (cnpg_cluster_name(sources[name]) for name in self._selected if name in sources)
        used |= {name.partition("/")[0] for name in clusters if name}
        not_renamed = sorted(used - renamed.keys())
        if not_renamed:
            raise UsageError(
                "a partial --rehearsal runs in the live cluster and needs new namespaces: "
                f"--namespace {not_renamed[0]}=NEW"
            )

    def _inherits_firewall(self) -> bool:
        return self._target.provider == HETZNER and bool((self._backup.topology.get("hetzner") or {}).get("servers"))

    def _check_firewall(self) -> None:
        if self._target.provider == HETZNER and not self._inherits_firewall():
            self._warnings.append(
                "the new servers get no firewall, because the backup has no record of the old Hetzner servers (see"
                " cluster.token): API (6443/tcp), kubelet (10250/tcp) and VXLAN (8472/udp) will be public; create a"
                f" firewall in Hetzner's console and apply it to the label selector {naming.CREATED_BY}"
            )

    def _has_balancer(self) -> bool:
        """Return whether a load balancer is configured, or the old cluster had one or a floating IP."""
        provider, project = _resolve_provider(self._name, self._target), self._backup.topology.get("hetzner") or {}
        inherited = provider == LAB or (
            provider == HETZNER and bool(project.get("load_balancers") or project.get("floating_ips"))
        )
        return bool(self._target.load_balancer) or inherited

    def _use_archive(self, source: str) -> ArchiveSpec:
        self._used_sources.append(source)
        return ArchiveSpec(source, self._backup.sources[source].size)

    def _datastore(self) -> DatastoreRestoreSpec:
        kind = DatastoreType(self._backup.sources["datastore"].details["datastore"])
        return DatastoreRestoreSpec(kind, self._use_archive("datastore"))

    def _manifests(self) -> ArchiveSpec | None:
        available = "manifests" in self._backup.sources
        if self._mode == ETCD:
            if not available:
                self._warnings.append("no manifests were backed up: object counts are not compared")
            return self._use_archive("manifests") if available else None
        return self._use_archive("manifests") if "manifests" in self._selected else None

    def _machines(self) -> tuple[tuple[MachineSpec, ...], tuple[MachineSpec, ...]]:
        old_servers, old_agents = old_node_names(self._backup)
        servers, agents = _machine_names(self._target.servers), _machine_names(self._target.agents)
        if not servers and _resolve_provider(self._name, self._target) != SSH:
            servers, agents = old_servers, agents or old_agents
        if not servers:
            raise ConfigurationError(
                f"targets.{self._name}.servers: expected the names of the machines that will run k3s server",
                f"add it: targets: {{{self._name}: {{servers: [k3s-1]}}}}",
            )
        duplicates = sorted({name for name in (*servers, *agents) if (*servers, *agents).count(name) > 1})
        if duplicates:
            raise ConfigurationError(f"targets.{self._name}: {', '.join(duplicates)} is listed twice")
        self._check_server_count(len(servers))
        server_specs = [self._machine(name, node, old_servers) for name, node in assign_old_nodes(servers, old_servers)]
        agent_specs = [self._machine(name, node, ()) for name, node in assign_old_nodes(agents, old_agents)]
        self._check_token(server_specs[0])
        return tuple(server_specs), tuple(agent_specs)

    def _check_server_count(self, servers: int) -> None:
        datastore = self._backup.sources.get("datastore") if self._mode == ETCD else None
        if datastore is not None and datastore.details["datastore"] == DatastoreType.SQLITE and servers > 1:
            raise PreflightFailed(
                f"the datastore is SQLite, which supports only one server, but target {self._name} has {servers}",
                "configure one server, or restore with --mode manifests",
            )

    def _machine(self, name: str, node: str, templates: Iterable[str]) -> MachineSpec:
        """Return a machine with its old node's files or, failing that, those of the first available template."""
        source = f"server-files/{node}"
        if source in self._backup.sources:
            not_archived = self._backup.sources[source].details.get("not_archived", ())
            self._warnings += [missing_file_warning(node, path) for path in not_archived]
            return MachineSpec(name, node, self._use_archive(source))
        template = next(
            (f"server-files/{other}" for other in templates if f"server-files/{other}" in self._backup.sources), ""
        )
        if template:
            reason = f"no files of {node} were backed up" if node else "the old cluster had fewer servers"
            self._warnings.append(f"{name}: {reason}; it is set up like {template.partition('/')[2]}")
            return MachineSpec(name, node, self._use_archive(template))
        return MachineSpec(name, node)

    def _check_token(self, first: MachineSpec) -> None:
        """Check that the backup has the token that was valid when the snapshot was taken."""
        if self._mode != ETCD:
            return
        if first.files is None:
            raise NoSuchPoint(
                "mode etcd needs the cluster's token, and no server's files were backed up",
                "restore with --mode manifests, or choose another point: drkit points",
            )
        files_point, datastore_point = self._backup.points[first.files.source], self._backup.points["datastore"]
        if files_point != datastore_point:
            self._warnings.append(
                f"the datastore is from {datastore_point} and its token from {files_point}: "
                "the restore will fail if the token changed in between"
            )

    def _clusters(self) -> tuple[CnpgClusterSpec, ...]:
        renamed = dict(self._request.namespaces)
        by_cluster: dict[str, list[DatabaseSpec]] = {}
        for source in self._backup.of_kind("database"):
            cluster = cnpg_cluster_name(source)
            if cluster is None:
                continue
            if source.name not in self._selected:
                if self._mode != PARTIAL:
                    self._warnings.append(f"{source.name} is skipped, and its cluster is not recreated for it")
                continue
            members = by_cluster.setdefault(cluster, [])
            if self._request.only or not database_plan.is_empty_maintenance(source):
                members.append(DatabaseSpec(source.name.split("/", 3)[3], self._use_archive(source.name)))
            else:
                self._notes.append(f"{source.name} is left out: it is empty, and every new cluster has one")
        specs = []
        for cluster, members in by_cluster.items():
            namespace, _, name = cluster.partition("/")
            roles = f"globals/{cluster}"
            roles_archive = self._use_archive(roles) if roles in self._backup.sources else None
            specs.append(CnpgClusterSpec(f"{renamed.get(namespace, namespace)}/{name}", tuple(members), roles_archive))
        return tuple(specs)

    def _plan_volumes(self, clusters: Iterable[CnpgClusterSpec]) -> VolumePlan:
        planner = VolumePlanner(self._backup, self._request, self._target, self._mode)
        plan = planner.plan(self._selected, {cluster.name for cluster in clusters})
        self._used_sources += [volume.archive.source for volume in plan.volumes] + [
            dump.archive.source for dump in plan.dumps
        ]
        self._warnings += plan.warnings
        return plan

    def _external_databases(self) -> tuple[tuple[DatabaseSpec, ...], tuple[str, ...]]:
        """Return the databases that are reached through connection strings, and the sources of their roles."""
        names = [database.name for database in self._target.databases]
        matched: dict[str, DatabaseSpec] = {}
        for source in self._backup.of_kind("database"):
            if cnpg_cluster_name(source) is not None or source.name not in self._selected:
                continue
            match = database_plan.match_database(source.name, names)
            if match in matched:
                raise PreflightFailed(f"more than one source would go to {match} of target {self._name}")
            if match is not None:
                matched[match] = DatabaseSpec(match, self._use_archive(source.name))
            elif self._request.only:
                raise PreflightFailed(
                    f"target {self._name} has no database for {source.name} (it has: {', '.join(names) or 'none'})",
                    f"add it to targets.{self._name}.databases, or choose what to restore with --only",
                )
            else:
                self._skipped.append(source.name)
                self._warnings.append(f"{source.name} is skipped: target {self._name} has no database for it")
        points = {self._backup.points[database.archive.source] for database in matched.values()}
        cnpg_roles = {f"globals/{cnpg_cluster_name(entry)}" for entry in self._backup.of_kind("database")}
        roles = [
            entry.name
            for entry in self._backup.of_kind("globals")
            if entry.name not in cnpg_roles and self._backup.points[entry.name] in points
        ]
        return tuple(matched.values()), tuple(self._use_archive(name).source for name in roles)

    def _version(self) -> str:
        for source, keys in (("datastore", ("k3s",)), ("manifests", ("versions", "kubernetes"))):
            details = dict(self._backup.sources[source].details) if source in self._backup.sources else {}
            version = fields.text(details, *keys)
            if "k3s" in version:
                return version
        return ""

    def _empty_databases(self, restored: Collection[CnpgClusterSpec]) -> tuple[str, ...]:
        """Warn about CloudNativePG clusters that are in the manifests but have no database backup."""
        if self._request.only or "manifests" not in self._backup.sources:
            return ()
        kinds = self._backup.sources["manifests"].details.get("kinds", {}).values()
        total = sum(kind["objects"] for kind in kinds if (kind["group"], kind["plural"]) == _CNPG_CLUSTERS)
        if total <= len(restored):
            return ()
        summary = f"{total - len(restored)} of {total} CloudNativePG clusters"
        self._warnings.append(
            f"{summary}: the selection has no backup of their databases; check drkit points show, or omit"
            " --point to use the newest backup of each source"
        )
        return (summary,)


def _resolve_provider(name: str, target: Target) -> str:
    if target.provider is not None:
        return target.provider
    if all(isinstance(server, Server) and server.address for server in (*target.servers, *target.agents)):
        return SSH
    raise ConfigurationError(
        f"targets.{name}.provider: expected hetzner, lab or ssh; or the address of every server",
        f"add it: targets: {{{name}: {{provider: hetzner}}}}",
    )


def _machine_names(machines: Iterable[str | Server]) -> list[str]:
    return [machine if isinstance(machine, str) else machine.name for machine in machines]
