"""Resolving the backup, the target's configuration and the user's options into a ``RebuildSpec``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.cluster.referenced_files import missing_message
from drkit.config.model import Server
from drkit.datastore.look import Kind
from drkit.errors import ConfigurationError, NoSuchPoint, PreflightFailed, UsageError
from drkit.providers import naming
from drkit.restore import plan as databases
from drkit.restore.rebuild_choices import cluster_of, mode_of, old_nodes, take_over
from drkit.restore.wanted import (
    ETCD,
    HETZNER,
    LAB,
    PARTS,
    SSH,
    Archive,
    Database,
    Datastore,
    Machine,
    PostgresCluster,
    Volume,
    Wanted,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from drkit.config.model import Config, Target
    from drkit.points.descriptor import SourceEntry
    from drkit.restore.rebuild_choices import Choices, Sealed


_CNPG_CLUSTERS = ("postgresql.cnpg.io", "clusters")


@dataclass(frozen=True)
class Derived:
    """A rebuild specification, the names of the sources that it reads, and warnings for the user."""

    wanted: Wanted
    draws_on: tuple[str, ...]
    warnings: tuple[str, ...]


def derive(name: str, config: Config, sealed: Sealed, choices: Choices) -> Derived:
    """Decide what to restore to the target called ``name``.

    Raises:
        UsageError: the options contradict each other.
        ConfigurationError: the target's servers or provider are not configured.
        NoSuchPoint: a source that the mode needs was not backed up.
        PreflightFailed: the target cannot accept a requested source.
    """
    return _Deriving(name, config, sealed, choices).all()


class _Deriving:
    def __init__(self, name: str, config: Config, sealed: Sealed, choices: Choices) -> None:
        self._name, self._config, self._sealed, self._choices = name, config, sealed, choices
        self._target: Target = config.clusters[name]
        self._mode = mode_of({sealed.sources[source].kind for source in choices.picked}, choices)
        self._warnings: list[str] = []
        self._used: list[str] = []

    def all(self) -> Derived:
        options, target, is_full = self._choices, self._target, self._mode != PARTS
        # A rehearsal gets no traffic and changes nothing that belongs to the live cluster.
        takes_traffic = is_full and not options.expires
        if options.expires:
            self._see_apart()
        datastore = self._datastore() if self._mode == ETCD else None
        servers, agents = self._machines() if is_full else ((), ())
        if is_full:
            self._check_firewall()
        manifests = self._manifests()
        if is_full and "topology" in self._sealed.sources:
            self._archive("topology")
        clusters = self._clusters()
        external, roles = self._by_dsn()
        if not (is_full or manifests or clusters or external):
            raise UsageError("--only: roles cannot be restored into a cluster on their own", "also select its databases")
        spec = Wanted(
            target=self._name,
            mode=self._mode,
            provider=_provider(self._name, target) if is_full else SSH,
            servers=servers,
            agents=agents,
            version=self._version(),
            datastore=datastore,
            manifests=manifests,
            parts=options.parts,
            namespaces=options.namespaces,
            clusters=clusters,
            databases=external,
            dsn_roles=roles,
            all_roles=bool(options.picked & set(roles)),
            replace=options.replace,
            old_is_dead=options.old_is_dead,
            switch_off=options.switch_off,
            volumes=self._volumes() if is_full else (),
            empty_volumes=(*self._empty_volumes(), *self._empty_databases(clusters)) if is_full else (),
            expires=options.expires,
            balancer=takes_traffic and self._has_balancer(),
            dns=tuple(entry if isinstance(entry, str) else entry.name for entry in target.dns) if takes_traffic else (),
            health=takes_traffic and bool(self._config.health),
            patches=is_full and bool(self._config.patches),
        )
        return Derived(spec, tuple(dict.fromkeys(self._used)), tuple(self._warnings))

    def _see_apart(self) -> None:
        """Check that a rehearsal cannot interfere with the live cluster."""
        options, renamed = self._choices, dict(self._choices.namespaces)
        if options.replace:
            raise UsageError("--rehearsal: --replace would take the names of the live cluster's servers")
        if self._mode != PARTS:
            if _provider(self._name, self._target) == HETZNER and self._target.network is None:
                self._warnings.append(
                    "the rehearsal uses the private network from the backup, which the live cluster may share;"
                    f" to use another one, set clusters.{self._name}.network"
                )
            return
        used = {name.partition("/")[0] for name in options.parts}
        sources = self._sealed.sources
        clusters = (cluster_of(sources[name]) for name in options.picked if name in sources)
        used |= {name.partition("/")[0] for name in clusters if name}
        not_renamed = sorted(used - renamed.keys())
        if not_renamed:
            raise UsageError(
                "a partial --rehearsal runs in the live cluster and needs new namespaces: "
                f"--namespace {not_renamed[0]}=NEW"
            )

    def _check_firewall(self) -> None:
        if self._target.provider == HETZNER and not (self._sealed.topology.get("hetzner") or {}).get("servers"):
            self._warnings.append(
                "the new servers get no firewall, because the backup has no record of the old Hetzner servers (see"
                " cluster.token): API (6443/tcp), kubelet (10250/tcp) and VXLAN (8472/udp) will be public; create a"
                f" firewall in Hetzner's console and apply it to the label selector {naming.MADE_BY}"
            )

    def _has_balancer(self) -> bool:
        """Return whether a load balancer is configured, or the old cluster had one or a floating IP."""
        provider, project = _provider(self._name, self._target), self._sealed.topology.get("hetzner") or {}
        inherited = provider == LAB or (
            provider == HETZNER and bool(project.get("load_balancers") or project.get("floating_ips"))
        )
        return bool(self._target.load_balancer) or inherited

    def _archive(self, source: str) -> Archive:
        self._used.append(source)
        return Archive(source, self._sealed.sources[source].size)

    def _datastore(self) -> Datastore:
        kind = Kind(self._sealed.sources["datastore"].details["datastore"])
        return Datastore(kind, self._archive("datastore"))

    def _manifests(self) -> Archive | None:
        available = "manifests" in self._sealed.sources
        if self._mode == ETCD:
            if not available:
                self._warnings.append("no manifests were backed up: object counts are not compared")
            return self._archive("manifests") if available else None
        return self._archive("manifests") if "manifests" in self._choices.picked else None

    def _machines(self) -> tuple[tuple[Machine, ...], tuple[Machine, ...]]:
        old_servers, old_agents = old_nodes(self._sealed)
        servers, agents = _named(self._target.servers), _named(self._target.agents)
        if not servers and _provider(self._name, self._target) != SSH:
            servers, agents = old_servers, agents or old_agents
        if not servers:
            raise ConfigurationError(
                f"clusters.{self._name}.servers: expected the names of the machines that will run k3s server",
                f"add it: clusters: {{{self._name}: {{servers: [k3s-1]}}}}",
            )
        duplicates = sorted({name for name in (*servers, *agents) if (*servers, *agents).count(name) > 1})
        if duplicates:
            raise ConfigurationError(f"clusters.{self._name}: {', '.join(duplicates)} is listed twice")
        self._see_datastore(len(servers))
        server_specs = [self._machine(name, node, old_servers) for name, node in take_over(servers, old_servers)]
        agent_specs = [self._machine(name, node, ()) for name, node in take_over(agents, old_agents)]
        self._see_token(server_specs[0])
        return tuple(server_specs), tuple(agent_specs)

    def _see_datastore(self, servers: int) -> None:
        datastore = self._sealed.sources.get("datastore") if self._mode == ETCD else None
        if datastore is not None and datastore.details["datastore"] == Kind.SQLITE and servers > 1:
            raise PreflightFailed(
                f"the datastore is SQLite, which supports only one server, but target {self._name} has {servers}",
                "configure one server, or restore with --mode manifests",
            )

    def _machine(self, name: str, node: str, like: Iterable[str]) -> Machine:
        """Return a machine with its old node's files or, failing that, those of the first available template."""
        source = f"server-files/{node}"
        if source in self._sealed.sources:
            not_archived = self._sealed.sources[source].details.get("not_archived", ())
            self._warnings += [missing_message(node, path) for path in not_archived]
            return Machine(name, node, self._archive(source))
        template = next((f"server-files/{other}" for other in like if f"server-files/{other}" in self._sealed.sources), "")
        if template:
            reason = f"no files of {node} were backed up" if node else "the old cluster had fewer servers"
            self._warnings.append(f"{name}: {reason}; it is set up like {template.partition('/')[2]}")
            return Machine(name, node, self._archive(template))
        return Machine(name, node)

    def _see_token(self, first: Machine) -> None:
        """Check that the backup has the token that was valid when the snapshot was taken."""
        if self._mode != ETCD:
            return
        if first.files is None:
            raise NoSuchPoint(
                "mode etcd needs the cluster's token, and no server's files were backed up",
                "restore with --mode manifests, or choose another point: drkit points",
            )
        files_point, datastore_point = self._sealed.points[first.files.source], self._sealed.points["datastore"]
        if files_point != datastore_point:
            self._warnings.append(
                f"the datastore is from {datastore_point} and its token from {files_point}: "
                "the restore will fail if the token changed in between"
            )

    def _clusters(self) -> tuple[PostgresCluster, ...]:
        renamed = dict(self._choices.namespaces)
        by_cluster: dict[str, list[Database]] = {}
        for source in self._sealed.of_kind("database"):
            cluster = cluster_of(source)
            if cluster is None:
                continue
            if source.name not in self._choices.picked:
                self._leave_out(source.name)
                continue
            members = by_cluster.setdefault(cluster, [])
            if self._choices.only or not _is_empty_maintenance(source):
                members.append(Database(source.name.split("/", 3)[3], self._archive(source.name)))
        specs = []
        for cluster, members in by_cluster.items():
            namespace, _, name = cluster.partition("/")
            roles = f"globals/{cluster}"
            roles_archive = self._archive(roles) if roles in self._sealed.sources else None
            specs.append(PostgresCluster(f"{renamed.get(namespace, namespace)}/{name}", tuple(members), roles_archive))
        return tuple(specs)

    def _leave_out(self, source: str) -> None:
        if self._mode != PARTS:
            self._warnings.append(f"{source} is skipped, and its cluster is not recreated for it")

    def _volumes(self) -> tuple[Volume, ...]:
        renamed = dict(self._choices.namespaces)
        specs = []
        for source in self._sealed.of_kind("volumes"):
            if source.name not in self._choices.picked:
                self._warnings.append(f"{source.name} is skipped: its volume will be empty")
                continue
            _, namespace, claim = source.name.split("/", 2)
            new_claim = f"{renamed.get(namespace, namespace)}/{claim}"
            specs.append(Volume(new_claim, self._archive(source.name), str(source.details.get("node", ""))))
        return tuple(specs)

    def _by_dsn(self) -> tuple[tuple[Database, ...], tuple[str, ...]]:
        """Return the databases that are reached through connection strings, and the sources of their roles."""
        names = [database.name for database in self._target.databases]
        matched: dict[str, Database] = {}
        for source in self._sealed.of_kind("database"):
            if cluster_of(source) is not None or source.name not in self._choices.picked:
                continue
            match = databases.bind(source.name, names)
            if match in matched:
                raise PreflightFailed(f"more than one source would go to {match} of target {self._name}")
            if match is not None:
                matched[match] = Database(match, self._archive(source.name))
            elif self._choices.only:
                raise PreflightFailed(
                    f"target {self._name} has no database for {source.name} (it has: {', '.join(names) or 'none'})",
                    f"add it to clusters.{self._name}.databases, or choose what to restore with --only",
                )
            else:
                self._warnings.append(f"{source.name} is skipped: target {self._name} has no database for it")
        points = {self._sealed.points[database.archive.source] for database in matched.values()}
        cnpg_roles = {f"globals/{cluster_of(entry)}" for entry in self._sealed.of_kind("database")}
        roles = [
            entry.name
            for entry in self._sealed.of_kind("globals")
            if entry.name not in cnpg_roles and self._sealed.points[entry.name] in points
        ]
        return tuple(matched.values()), tuple(self._archive(name).source for name in roles)

    def _version(self) -> str:
        for source, keys in (("datastore", ("k3s",)), ("manifests", ("versions", "kubernetes"))):
            value: Any = self._sealed.sources[source].details if source in self._sealed.sources else {}
            for key in keys:
                value = value.get(key, {})
            if isinstance(value, str) and "k3s" in value:
                return value
        return ""

    def _empty_volumes(self) -> tuple[str, ...]:
        in_use = []
        for volume in self._sealed.volumes:
            name = f"{volume['namespace']}/{volume['claim']}"
            users = f", used by {', '.join(volume['used_by'])}" if volume["used_by"] else ""
            self._warnings.append(f"the volume {name} has no backup and will be empty{users}")
            if volume["used_by"]:
                in_use.append(name)
        return tuple(in_use)

    def _empty_databases(self, found: Collection[PostgresCluster]) -> tuple[str, ...]:
        """Warn about CloudNativePG clusters that are in the manifests but have no database backup."""
        if self._choices.only or "manifests" not in self._sealed.sources:
            return ()
        kinds = self._sealed.sources["manifests"].details.get("kinds", {}).values()
        total = sum(kind["objects"] for kind in kinds if (kind["group"], kind["plural"]) == _CNPG_CLUSTERS)
        if total <= len(found):
            return ()
        summary = f"{total - len(found)} of {total} CloudNativePG clusters"
        self._warnings.append(
            f"{summary}: the selection has no backup of their databases; check drkit points show, or omit"
            " --point to use the newest backup of each source"
        )
        return (summary,)


def _provider(name: str, target: Target) -> str:
    if target.provider is not None:
        return target.provider
    if all(isinstance(server, Server) and server.address for server in (*target.servers, *target.agents)):
        return SSH
    raise ConfigurationError(
        f"clusters.{name}.provider: expected hetzner, lab or ssh; or the address of every server",
        f"add it: clusters: {{{name}: {{provider: hetzner}}}}",
    )


def _is_empty_maintenance(source: SourceEntry) -> bool:
    """Return whether the source is an unused ``postgres`` database, which every new cluster already has."""
    fingerprint = source.details["proof"]
    used = fingerprint.get("tables") or fingerprint.get("sequences") or fingerprint.get("large_objects")
    return databases.is_maintenance(source.name) and not used


def _named(machines: Iterable[str | Server]) -> list[str]:
    return [machine if isinstance(machine, str) else machine.name for machine in machines]
