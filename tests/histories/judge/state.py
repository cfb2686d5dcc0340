"""What the disks, the database servers and the API servers hold at one moment."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from drkit_lab.k3s.standin.api_clients import NodeApiClient
from tests.histories.judge.contents import (
    KINDS,
    LOST_CONTROL_FILE,
    DatabasePrograms,
    Object,
    Values,
    name_object,
    read_files,
    read_object,
)

PRODUCTION = "production"
OUTSIDE = "outside"
INNER_DISK = "disk"
"""The directory in a volume at which another file system is mounted."""
UNMOUNTED = "state"
"""A directory in a container's own files."""

_APPLICATION = re.compile(r"(?<![a-z])app\d+")
_DATA_DIRECTORIES = ("mnt", "var/lib/rancher/k3s/storage")
_POD_ENTRANCES = "run/pods"
_HOSTNAME_LABEL = "kubernetes.io/hostname"


def application_in(text: str) -> str:
    """Return the first application that a path, a name or a message mentions, or an empty string."""
    return next(iter(applications_in(text)), "")


def applications_in(text: str) -> list[str]:
    return [*dict.fromkeys(_APPLICATION.findall(text))]


class Item(NamedTuple):
    """A file on a node, an object in a cluster, or a database in the place ``OUTSIDE``."""

    place: str
    name: str

    def __str__(self) -> str:
        return f"{self.name} in {self.place}"

    @property
    def is_file(self) -> bool:
        return self.name.startswith("/")


@dataclass(frozen=True, kw_only=True)
class Volume:
    """A directory that a claim is bound to, or that a workload has as a hostPath."""

    name: str
    """As in ``app1/data`` or ``app1/hostpath_mnt_app1_files``; see ``docs/guides/applications.md``."""
    node: str
    path: str
    identity: str
    """Changes if its claim, its namespace or a workload of that namespace is deleted or recreated."""
    is_mounted: bool
    is_deleted: bool = False
    """Whether only a pod still holds its claim."""

    def contains(self, item: Item) -> bool:
        return item.place == self.node and item.name.startswith(f"{self.path}/")


@dataclass(frozen=True, kw_only=True)
class State:
    time: float = 0
    """When the observation ended, by the monotonic clock."""
    items: Mapping[Item, Values]
    without_values: frozenset[Item] = frozenset()
    """What exists, but has no write, such as a database with an empty table."""
    volumes: tuple[Volume, ...] = ()
    volume_paths: frozenset[str] = frozenset()
    """Those of all PersistentVolumes, with or without a claim."""
    set_aside: Values = frozenset()
    """The rows of the databases that PostgreSQL has under another name."""
    skipped_volumes: frozenset[str] = frozenset()
    accepted_risks: frozenset[str] = frozenset()

    @property
    def values(self) -> Values:
        return self.set_aside.union(*self.items.values())

    def files_of(self, volume: Volume) -> dict[str, Values]:
        """Return a volume's files by their relative paths, without those of the volumes inside it."""
        paths = self.volume_paths.union(other.path for other in self.volumes)
        inner = tuple(f"{path}/" for path in paths if path.startswith(f"{volume.path}/"))

        return {
            item.name.removeprefix(f"{volume.path}/"): values
            for item, values in self.items.items()
            if volume.contains(item) and not item.name.startswith(inner)
        }

    def objects_of(self, application: str) -> dict[str, Values]:
        """Return the objects in an application's namespace, and the namespace itself."""
        return {
            item.name: values
            for item, values in self.items.items()
            if item.place == PRODUCTION
            and application_in(item.name) == application
            and not item.name.startswith("PersistentVolume ")
        }

    def has_unchanged(self, volume: Volume) -> bool:
        """Return whether the same objects as in another state still lead to a volume's directory."""
        intact = [other for other in self.volumes if not other.is_deleted]
        return any(replace(other, is_mounted=volume.is_mounted) == volume for other in intact)

    def is_left_out(self, volume: Volume, file: str) -> bool:
        """Return whether the owner has asked for no backup of a file, or no backup can have it."""
        namespace = f"Namespace {application_in(volume.name)}"
        settings = self.items.get(Item(PRODUCTION, namespace), frozenset())
        top_directory, _, _ = file.partition("/")

        is_skipped = volume.name in self.skipped_volumes or f"{namespace} drkit.dev/backup=skip" in settings
        is_excluded = f"{namespace} drkit.dev/exclude={top_directory}" in settings

        return is_skipped or is_excluded or top_directory == INNER_DISK

    def protected(self) -> Iterator[tuple[Item, Values]]:
        """Yield what a backup must have: objects, databases, and the files of volumes that are in use."""
        for item, values in self.items.items():
            if item.place == PRODUCTION or (item.place == OUTSIDE and not application_in(item.name)):
                yield item, values

        for volume in self.volumes:
            for file, values in self.files_of(volume).items():
                if not self.is_left_out(volume, file):
                    yield Item(volume.node, f"{volume.path}/{file}"), values

    def uncovered(self) -> Iterator[tuple[Item, Values]]:
        """Yield the applications' data that no backup takes, unless the owner has accepted that by its name."""
        for item, values in self.items.items():
            application = application_in(item.name)
            is_accepted = any(risk.startswith(f"risk/outside/{application}/") for risk in self.accepted_risks)

            if item.place == OUTSIDE and self._has_workload(application) and not is_accepted:
                yield item, values

        for volume in self.volumes:
            is_accepted = f"risk/source/volumes/{volume.name}/{INNER_DISK}" in self.accepted_risks
            if is_accepted or self.is_left_out(volume, ""):
                continue

            for file, values in self.files_of(volume).items():
                if file.startswith(f"{INNER_DISK}/"):
                    yield Item(volume.node, f"{volume.path}/{file}"), values

    def _has_workload(self, application: str) -> bool:
        return f"Deployment {application}/web" in self.objects_of(application)


@dataclass(kw_only=True)
class Observer:
    programs: DatabasePrograms
    clusters: dict[str, NodeApiClient]
    disks: Mapping[str, Path]
    """The root directory of each living node."""
    outside_databases: dict[str, str] = field(default_factory=dict)
    """The address of each database outside the cluster that an application uses or that drkit backs up."""
    skipped_volumes: set[str] = field(default_factory=set)
    """Those that the owner has left out by name."""
    accepted_risks: set[str] = field(default_factory=set)

    def observe(self) -> State:
        """Return the current state. The cluster must have settled."""
        listings = {
            place: {kind: _list(api, path) for kind, path in KINDS.items()} for place, api in self.clusters.items()
        }
        running = [
            pod for pod in _list(self.clusters[PRODUCTION], "/api/v1/pods") if pod["status"]["phase"] == "Running"
        ]
        volumes = tuple(_find_volumes(listings[PRODUCTION], running))

        items: dict[Item, Values] = {}
        for place, listing in listings.items():
            items.update(_read_objects(place, listing))

        set_aside: set[str] = set()
        for node, disk in self.disks.items():
            read_server = partial(self._read_server, node, volumes, set_aside)
            for directory in _DATA_DIRECTORIES:
                for file, values in read_files(disk / directory, read_server):
                    items[Item(node, f"/{file.relative_to(disk)}")] = values

            for pod, root in _container_roots(disk):
                for file, values in read_files(root / UNMOUNTED, read_server):
                    items[Item(node, f"/{pod}/{file.relative_to(root)}")] = values

        for name, address in self.outside_databases.items():
            rows = self.programs.run("psql", "--no-align", "--tuples-only", "--command=table notes", address)
            items[Item(OUTSIDE, f"database {name}")] = frozenset(rows.split())

        with_values = {item: values for item, values in items.items() if values}
        return State(
            time=time.monotonic(),
            items=with_values,
            without_values=frozenset(items.keys() - with_values.keys()),
            volumes=volumes,
            volume_paths=frozenset(item["spec"]["local"]["path"] for item in listings[PRODUCTION]["PersistentVolume"]),
            set_aside=frozenset(set_aside),
            skipped_volumes=frozenset(self.skipped_volumes),
            accepted_risks=frozenset(self.accepted_risks),
        )

    def _read_server(self, node: str, volumes: tuple[Volume, ...], set_aside: set[str], directory: Path) -> Values:
        disk = self.disks[node]
        item = Item(node, f"/{directory.relative_to(disk)}")

        is_running = any(volume.is_mounted and volume.contains(item) for volume in volumes)
        if not is_running or (directory / LOST_CONTROL_FILE).exists():
            return self.programs.read_server(directory)

        sockets = disk / "run/sockets" / application_in(item.name)
        if (directory / "PG_VERSION").exists():
            query = "select datname from pg_database where datname like 'drkit_before%app'"
            for database in self.programs.query_postgres(sockets, "postgres", query):
                set_aside.update(self.programs.query_postgres(sockets, database, "select value from notes"))

        return self.programs.read_server(directory, sockets)


def _container_roots(disk: Path) -> Iterator[tuple[Path, Path]]:
    """Yield ``NAMESPACE/POD`` and the root directory of each container that runs on a node."""
    for entrance in (disk / _POD_ENTRANCES).glob("*/*"):
        with suppress(FileNotFoundError):  # a server that crashes is restarted all the time
            for pid in re.findall(r"--target=(\d+)", entrance.read_text()):
                yield entrance.relative_to(disk / _POD_ENTRANCES), disk / "proc" / pid / "root"


def _list(api: NodeApiClient, path: str) -> list[Object]:
    listing = api.get(path)
    assert listing is not None
    return [*listing["items"]]


def _read_objects(place: str, listing: Mapping[str, list[Object]]) -> Iterator[tuple[Item, Values]]:
    for kind, objects in listing.items():
        for item in objects:
            name = name_object(kind, item)

            is_generated = name.endswith("/kube-root-ca.crt")
            is_deleted = "deletionTimestamp" in item["metadata"]
            if application_in(name) and not (is_generated or is_deleted):
                yield Item(place, name), read_object(kind, item)


def _find_volumes(listing: Mapping[str, list[Object]], running: list[Object]) -> Iterator[Volume]:
    uids = {namespace["metadata"]["name"]: namespace["metadata"]["uid"] for namespace in listing["Namespace"]}
    for workload in (*listing["Deployment"], *listing["StatefulSet"]):
        uids[workload["metadata"]["namespace"]] += workload["metadata"]["uid"]

    bound = {volume["metadata"]["name"]: volume["spec"] for volume in listing["PersistentVolume"]}

    mounted_claims = {
        f"{pod['metadata']['namespace']}/{source['claimName']}"
        for pod in running
        for source in _sources(pod["spec"], "persistentVolumeClaim")
    }

    for claim in listing["PersistentVolumeClaim"]:
        if claim["status"]["phase"] == "Bound":
            name = f"{claim['metadata']['namespace']}/{claim['metadata']['name']}"
            spec = bound[claim["spec"]["volumeName"]]
            (term,) = spec["nodeAffinity"]["required"]["nodeSelectorTerms"]

            yield Volume(
                name=name,
                node=term["matchExpressions"][0]["values"][0],
                path=spec["local"]["path"],
                identity=claim["metadata"]["uid"] + uids[claim["metadata"]["namespace"]],
                is_mounted=name in mounted_claims,
                is_deleted="deletionTimestamp" in claim["metadata"],
            )

    for workload in listing["Deployment"]:
        namespace = workload["metadata"]["namespace"]
        if application_in(namespace):
            yield from _find_host_paths(workload, uids[namespace], running)


def _find_host_paths(workload: Object, identity: str, running: list[Object]) -> Iterator[Volume]:
    """Yield a workload's hostPaths on the node of its pod, or on the node that it is pinned to."""
    namespace = workload["metadata"]["namespace"]
    template = workload["spec"]["template"]

    pods = [pod for pod in running if pod["metadata"]["namespace"] == namespace]
    nodes = [
        pod["spec"]["nodeName"] for pod in pods if pod["metadata"]["labels"]["app"] == workload["metadata"]["name"]
    ]
    node = next(iter(nodes), template["spec"].get("nodeSelector", {}).get(_HOSTNAME_LABEL))
    if node is None:
        return

    for source in _sources(template["spec"], "hostPath"):
        name = f"{namespace}/hostpath{source['path'].replace('/', '_')}"
        yield Volume(name=name, node=node, path=source["path"], identity=identity, is_mounted=bool(nodes))


def _sources(pod_spec: Object, kind: str) -> list[Object]:
    return [volume[kind] for volume in pod_spec.get("volumes", ()) if kind in volume]
