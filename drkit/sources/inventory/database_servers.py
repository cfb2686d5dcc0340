"""Decide which database servers are dumped, and which files each dump replaces.

A server is asked for its role in each pod of its workload. A dump is tried before it becomes a source, so a database
that drkit cannot log in to fails no backup: it is named, and its files are backed up. A server that is configured, or
was dumped before, stays a source whatever it answers. Its failure is then reported.

A server that was dumped before, and is not seen now, is down, stopped or gone: see ``_judge_absent``.

The files of a dumped server are backed up too, as the fallback. A restore that has the dump leaves them out. So a file
counts as replaced only if its server is the one that is dumped, or a copy of that one.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.workloads.cluster_pods import SERVER_KINDS, split_workload, without_kind, workload_of
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.text_format import printable, shorten
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.inventory.dumps import Role, ask_roles, choose_source, is_configured, try_dump
from drkit.sources.inventory.record import DatabaseServer
from drkit.sources.inventory.server_processes import (
    POSTGRES,
    SQLITE,
    Container,
    ContainerKey,
    ServerProcess,
    ServersByContainer,
    find_server_processes,
)
from drkit.sources.inventory.storage import ClusterStorage, Mount
from drkit.sources.inventory.time_limit import run_with_time_limit
from drkit.sources.inventory.volumes import FoundVolume
from drkit.vault.points.applications import DataItem, Protection

_log = logging.getLogger(__name__)

_MAX_WORKERS = 4
_PROBE_SECONDS = 120.0
"""The time for the roles and the trial dump of one server. Its owner must not hold up the backups of the others."""
_MAX_REASON_CHARACTERS = 300

_Paths = dict[Ref, list[str]]
"""Directories and files, from the root of each volume."""


class _VolumeMount(NamedTuple):
    volume: FoundVolume
    mount: Mount


@dataclass(frozen=True, kw_only=True)
class FoundServer:
    """A database server, and what a backup does about it."""

    server: DatabaseServer
    protection: Protection
    reason: str = ""
    hint: str = ""

    @property
    def is_stopped(self) -> bool:
        """Whether it was dumped before, and its files now take the place of the dump."""
        return self.protection is Protection.FILES

    def describe(self, backed_up: Iterable[Ref]) -> DataItem:
        """Return its item. ``backed_up`` are the volumes whose files are backed up."""
        return DataItem(
            type=self.server.title,
            name=self.server.workload.name,
            protection=self.protection,
            source="" if self.is_stopped else self.server.source,
            parts=parts_of_dump(self.server.source) if self.protection is Protection.DUMP else (),
            fallback=tuple(f"volumes/{volume}" for volume in backed_up if volume in self.server.paths),
            reason=self.reason,
            hint=self.hint,
        )


@dataclass(frozen=True, kw_only=True)
class _Instance:
    """A server in one pod."""

    container: Container
    paths: _Paths


@dataclass(kw_only=True)
class _Candidate:
    """A running server, before it was asked anything."""

    server: DatabaseServer
    workload_kind: str
    instances: list[_Instance] = field(default_factory=list)
    volumes: list[FoundVolume] = field(default_factory=list)


def find_database_servers(
    config: Config,
    api: KubeClient,
    nodes: Mapping[str, Node],
    storage: ClusterStorage,
    volumes: Sequence[FoundVolume],
    dumped_before: Sequence[DatabaseServer],
) -> list[FoundServer]:
    """Return the servers and the databases that are in no volume, except those of CloudNativePG."""
    mounts_by_container = _mounts_of_running_containers(volumes)
    containers = [Container(first.mount.pod, first.mount.container) for first, *_ in mounts_by_container.values()]
    visible = list(visible_containers(storage.pods))
    without_volume = [container for container in visible if container.key not in mounts_by_container]
    processes = find_server_processes([*containers, *without_volume], api, nodes)

    candidates = _group_by_workload(containers, processes, mounts_by_container)
    running = {candidate.server.key for candidate in candidates}
    earlier = {server.key: server for server in dumped_before}

    absent = []
    for server in dumped_before:
        if server.key not in running and (verdict := _judge_absent(config, server, storage, volumes, processes)):
            absent.append(verdict)

    taken_names = {server.source for server in dumped_before}
    for candidate in candidates:
        source = choose_source(config, candidate.server, earlier.get(candidate.server.key), taken_names)
        candidate.server = candidate.server.replace(source=source)
        taken_names.add(source)

    def probe(candidate: _Candidate) -> FoundServer:
        return _probe(config, api, candidate, earlier.get(candidate.server.key))

    with process.thread_pool(_MAX_WORKERS, "probe databases") as pool:
        found = [*pool.map(probe, candidates), *absent]

    ephemeral = {server.server.key: server for server in find_ephemeral_databases(visible, processes)}
    found = [_with_ephemeral_data(server, ephemeral.pop(server.server.key, None)) for server in found]
    found += [server for server in ephemeral.values() if not is_configured(config, server.server)]

    return [_with_primary(server, found) for server in found]


def _with_ephemeral_data(found: FoundServer, ephemeral: FoundServer | None) -> FoundServer:
    """Correct the verdict on a server that mounts a volume, but has its data elsewhere."""
    if ephemeral is None:
        return found
    if found.protection is Protection.NO_DUMP:  # the files of its volume are no fallback
        return ephemeral
    if found.protection is Protection.DUMP:
        return replace(found, reason=ephemeral.reason)

    return found


def visible_containers(pods: Iterable[Object]) -> Iterator[Container]:
    """Yield the running containers of lasting workloads, if their node can see their processes."""
    for pod in pods:
        kind, _name = split_workload(workload_of(pod))
        if kind in SERVER_KINDS:
            containers = (Container(pod, spec["name"]) for spec in fields.items(pod, "spec", "containers"))
            yield from (container for container in containers if container.is_running and container.id)


def find_ephemeral_databases(containers: Iterable[Container], processes: ServersByContainer) -> Iterator[FoundServer]:
    """Yield the databases in a container's own files or in an ``emptyDir``. A Redis there is a cache."""
    for container in containers:
        for found in processes.get(container.key, ()):
            paths = [path for path in found.paths if _ends_with_pod(container, path) and not _is_temporary(path)]
            if not paths or found.engine.files:
                continue

            server = DatabaseServer(
                workload=without_kind(workload_of(container.pod)),
                container=container.name,
                preset=found.engine.preset,
                title=found.engine.title,
            )
            place = printable(shorten(str(paths[0]), _MAX_REASON_CHARACTERS))
            reason = f"{place} is in no claim, and is lost with its pod"
            yield FoundServer(server=server, protection=Protection.NOT_COVERED, reason=reason)


def _ends_with_pod(container: Container, path: PurePosixPath) -> bool:
    pod_spec = fields.mapping(container.pod, "spec")
    spec = next(spec for spec in fields.items(pod_spec, "containers") if spec["name"] == container.name)
    empty_dirs = {volume["name"] for volume in fields.items(pod_spec, "volumes") if "emptyDir" in volume}

    around = [mount for mount in fields.items(spec, "volumeMounts") if path.is_relative_to(mount["mountPath"])]
    innermost = max(around, key=lambda mount: len(mount["mountPath"]), default=None)
    return innermost is None or innermost["name"] in empty_dirs


def _is_temporary(path: PurePosixPath) -> bool:
    return "tmp" in path.parts or "cache" in str(path).lower()


def _mounts_of_running_containers(volumes: Iterable[FoundVolume]) -> dict[ContainerKey, list[_VolumeMount]]:
    by_container = defaultdict(list)
    for volume in volumes:
        for mount in volume.mounts:
            container = Container(mount.pod, mount.container)
            if mount.is_writable and container.is_running and CLUSTER_LABEL not in fields.labels(mount.pod):
                by_container[container.key].append(_VolumeMount(volume, mount))

    return dict(sorted(by_container.items()))


def _group_by_workload(
    containers: Iterable[Container],
    processes: ServersByContainer,
    mounts_by_container: Mapping[ContainerKey, Sequence[_VolumeMount]],
) -> list[_Candidate]:
    candidates: dict[tuple[Ref, str, str], _Candidate] = {}
    for container in containers:
        mounts = mounts_by_container[container.key]
        first_mount = mounts[0].mount

        for found in processes.get(container.key, ()):
            if found.engine is SQLITE:
                continue

            paths = _locate(found, mounts)

            # A Redis outside the volumes is a cache. And inside a container, the processes of others may be visible.
            if not paths and (found.engine.files or not container.id):
                continue

            server = DatabaseServer(
                workload=without_kind(first_mount.workload),
                container=container.name,
                preset=found.engine.preset,
                title=found.engine.title,
            )
            new_candidate = _Candidate(server=server, workload_kind=first_mount.workload_kind)
            candidate = candidates.setdefault(server.key, new_candidate)
            candidate.instances.append(_Instance(container=container, paths=paths))
            candidate.volumes += [volume for volume, _ in mounts if volume.ref in paths or not paths]

    return list(candidates.values())


def _locate(server: ServerProcess, mounts: Sequence[_VolumeMount]) -> _Paths:
    """Translate the paths in a container to paths in its volumes."""
    paths: _Paths = {}
    for path in server.paths:
        around = [(volume, mount) for volume, mount in mounts if path.is_relative_to(mount.path)]
        innermost = max((len(mount.path.parts) for _, mount in around), default=0)

        for volume, mount in around:
            root = volume.path_of(mount)
            if root is not None and len(mount.path.parts) == innermost:
                paths.setdefault(volume.ref, []).append(str(root / path.relative_to(mount.path)))

    return paths


def _judge_absent(
    config: Config,
    server: DatabaseServer,
    storage: ClusterStorage,
    volumes: Iterable[FoundVolume],
    processes: ServersByContainer,
) -> FoundServer | None:
    """Return what a backup does about a server that was not seen, or None if there is evidence that it is gone.

    One that should run is down or out of sight, so its dump is tried, and fails visibly.
    """
    namespace, name = server.workload
    refs = [Ref(namespace, f"{kind}/{name}") for kind in SERVER_KINDS]
    workloads = [storage.workloads[ref] for ref in refs if ref in storage.workloads]

    if all(fields.at(workload, "spec", "replicas") == 0 for workload in workloads):
        backed_up = {volume.ref for volume in volumes if volume.is_backed_up}
        has_all_files = bool(server.paths) and backed_up.issuperset(server.paths)
        if has_all_files and not is_configured(config, server):
            return FoundServer(server=server, protection=Protection.FILES, reason="the server is stopped")
        return None

    mounts = [mount for mount in storage.mounts if mount.workload in refs and mount.container == server.container]
    containers = [Container(mount.pod, mount.container) for mount in mounts]
    runs_something_else = any(container.is_ready and container.key in processes for container in containers)
    if mounts and not runs_something_else:
        return FoundServer(server=server, protection=Protection.DUMP)
    return None


def _probe(config: Config, api: KubeClient, candidate: _Candidate, earlier: DatabaseServer | None) -> FoundServer:
    server = candidate.server
    is_wanted = is_configured(config, server)

    if not is_wanted and not any(volume.options.keeps_dumps for volume in candidate.volumes):
        reason = f"by {candidate.volumes[0].options.skipped_by}"
        return FoundServer(server=server.replace(source=""), protection=Protection.SKIPPED, reason=reason)

    try:
        ask = partial(_ask_instances, config, api, candidate, is_trusted=is_wanted or earlier is not None)
        return run_with_time_limit(_PROBE_SECONDS, ask)
    except SourceFailed as error:
        _log.info("the database server in %s does not answer as it should: %s", server.workload, error.message)
        if earlier is not None or is_wanted:
            return FoundServer(server=earlier or server, protection=Protection.DUMP)

        return FoundServer(
            server=server.replace(source="", paths=_merge(candidate.instances)),
            protection=Protection.NO_DUMP,
            reason=shorten(" ".join(error.message.split()), _MAX_REASON_CHARACTERS),
            hint=error.hint,
        )


def _ask_instances(config: Config, api: KubeClient, candidate: _Candidate, *, is_trusted: bool) -> FoundServer:
    """Return a dump or a replica, or raise ``SourceFailed`` with the reason why there is no dump."""
    server = candidate.server
    if candidate.workload_kind not in SERVER_KINDS:
        raise SourceFailed(
            f"a restore could not start its {candidate.workload_kind} to load a dump",
            "run it in a Deployment or a StatefulSet",
        )

    roles = ask_roles(config, api, server, [instance.container for instance in candidate.instances])
    by_role = defaultdict(list)
    for instance, role in zip(candidate.instances, roles, strict=True):
        by_role[role].append(instance)

    primaries = by_role[Role.PRIMARY]
    copies = [*by_role[Role.REPLICA], *by_role[Role.PEER]]
    if not primaries and not by_role[Role.PEER] and not is_trusted:
        return FoundServer(server=server.replace(source="", paths=_merge(copies)), protection=Protection.REPLICA)

    if len(primaries) > 1:
        if not is_trusted:
            raise SourceFailed(f"{len(primaries)} of its pods are primaries, and a dump would have only one of them")

        # It is not known which of them the others copy, so all files are restored.
        return FoundServer(server=server, protection=Protection.DUMP)

    if not is_trusted:
        try_dump(config, api, server)

    replaced = [instance for instance in (*primaries, *copies) if _is_only_user(instance, server, candidate.volumes)]
    return FoundServer(server=server.replace(paths=_merge(replaced)), protection=Protection.DUMP)


def _is_only_user(instance: _Instance, server: DatabaseServer, volumes: Iterable[FoundVolume]) -> bool:
    """Return whether no other program can have files of its own in a server's directories."""
    for volume in volumes:
        directories = [PurePosixPath(path) for path in instance.paths.get(volume.ref, ())]
        for mount in volume.mounts:
            root = volume.path_of(mount)
            if root is not None and any(_has_own_files(mount, root, server, directory) for directory in directories):
                return False

    return True


def _has_own_files(mount: Mount, root: PurePosixPath, server: DatabaseServer, directory: PurePosixPath) -> bool:
    """Return whether a mount of ``root`` stands for files in a server's directory that are not in its dump."""
    is_same_workload = without_kind(mount.workload) == server.workload

    # Sidecars of the server mount its directory too. PostgreSQL refuses to be set up beside other files.
    if root == directory:
        return mount.is_writable and not is_same_workload and server.preset != POSTGRES

    is_server = is_same_workload and mount.container == server.container
    return root.is_relative_to(directory) and not is_server


def _merge(instances: Iterable[_Instance]) -> _Paths:
    paths: _Paths = {}
    for instance in instances:
        for volume, in_volume in instance.paths.items():
            paths[volume] = sorted({*paths.get(volume, ()), *in_volume})

    return paths


def _with_primary(found: FoundServer, all_found: Iterable[FoundServer]) -> FoundServer:
    """Give a workload of replicas the dump of its namespace's primary. After a restore, they copy that one again."""
    if found.protection is not Protection.REPLICA:
        return found

    source = next(_dumps_beside(found.server, all_found), None)
    if source is None:
        return FoundServer(server=found.server, protection=Protection.NO_DUMP, reason="it is a replica")

    return FoundServer(server=found.server.replace(source=source), protection=Protection.REPLICA)


def _dumps_beside(replica: DatabaseServer, all_found: Iterable[FoundServer]) -> Iterator[str]:
    for found in all_found:
        is_alike = found.server.workload.namespace == replica.workload.namespace and found.server.title == replica.title
        if is_alike and found.protection is Protection.DUMP:
            yield found.server.source
