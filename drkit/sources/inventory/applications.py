"""Group the inventory by application, for the user. See ``drkit.vault.points.applications`` for the model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TypeVar

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import is_drkit_object
from drkit.cluster.sql.connection import Dsn
from drkit.cluster.workloads.cluster_pods import without_kind
from drkit.common.errors import ConfigurationError, SourceFailed
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import DsnDatabase
from drkit.sources.dump_parts import parts_of_dump
from drkit.sources.interfaces.source_discovery import DiscoveryCall, InventoryReport
from drkit.sources.inventory.exceptions import BACKUP_ANNOTATION
from drkit.sources.inventory.external_data import PodSettings, find_external_data
from drkit.sources.inventory.run import Inventory, current_inventory
from drkit.sources.inventory.used_databases import find_used_databases
from drkit.sources.postgres.dsn_databases import read_dsn, remote_hosts
from drkit.target.traffic.routes import hosts_by_namespace, read_routes
from drkit.vault.points.applications import RELEASED_VOLUME, Application, DataItem, Protection, UsedDatabase

_MAX_LISTED = 50
"""Of one namespace's public names, and of its data elsewhere. Its owner must not fill the descriptor."""

_Item = TypeVar("_Item", bound=DataItem)


def report_inventory(call: DiscoveryCall, sources: Collection[str]) -> InventoryReport:
    """Return the applications, and what is not protected. Raise ``SourceFailed`` if the inventory cannot be taken."""
    inventory = current_inventory(call)

    servers = list(_database_servers(call.config, inventory))
    connection_strings = _connection_strings(call.config)
    covered_hosts = {host for dsn in connection_strings.values() for host in remote_hosts(dsn)}

    names: Mapping[str, Sequence[str]] = {}
    external: Mapping[str, Sequence[DataItem]] = {}
    used: dict[str, list[UsedDatabase]] = {}
    problem = ""
    try:
        api = call.require_api("finding applications")
        names = hosts_by_namespace(read_routes(api))

        settings = PodSettings(api, inventory.storage.namespaces)
        external = find_external_data(settings, inventory.storage, covered_hosts)
        used = find_used_databases(settings, inventory, servers, connection_strings, sources)
    except SourceFailed as error:
        problem = f"cannot list the public names, and the data outside each namespace: {error.message}"

    if chart := call.config.kubernetes:  # its pods have the connection strings only to back the databases up
        used.pop(chart.namespace, None)

    items = defaultdict(list)
    for namespace, item in (*_volumes(call.config, inventory), *_released_volumes(call.config, inventory), *servers):
        items[namespace].append(item)

    applications = tuple(
        Application(
            name=namespace,
            public_names=tuple(names.get(namespace, ())[:_MAX_LISTED]),
            data=(*items[namespace], *_limit(external.get(namespace, ()))),
            uses=tuple(_limit(used.get(namespace, ()))),
        )
        for namespace in sorted({*items, *names, *external, *used})
    )

    namespaces = inventory.storage.namespaces.items()
    has_postgres = any(item.source.startswith("database/") for data in items.values() for item in data)
    has_connection_string = any(isinstance(entry, DsnDatabase) for entry in call.config.databases)

    return InventoryReport(
        applications=applications,
        namespaces=tuple(sorted(name for name, found in namespaces if not is_drkit_object(found))),
        stopped=tuple(part for server in inventory.record.stopped_servers for part in parts_of_dump(server.source)),
        without_databases=not (has_postgres or has_connection_string),
        warnings=tuple(_find_mistakes(call.config, inventory)),
        error=problem,
    )


def _limit(items: Sequence[_Item]) -> list[_Item]:
    """Return the first items. One more stands for those of the others that are not covered."""
    listed = list(items[:_MAX_LISTED])

    if uncovered := [item for item in items[_MAX_LISTED:] if item.protection is Protection.NOT_COVERED]:
        listed.append(uncovered[0].replace(name=f"{uncovered[0].name}-and-{len(uncovered) - 1}-more"))

    return listed


def _database_servers(config: Config, inventory: Inventory) -> Iterator[tuple[str, DataItem]]:
    """Yield each database server with its namespace."""
    backed_up = [volume.ref for volume in inventory.volumes if volume.is_backed_up]
    for found in inventory.servers:
        yield found.server.workload.namespace, found.describe(backed_up)

    for ref, is_backed_up in inventory.clusters.items():
        item = DataItem(type="PostgreSQL", name=ref.name, protection=Protection.DUMP, source=f"database/{ref}")
        if not is_backed_up:
            item = item.replace(protection=Protection.SKIPPED, source="", reason=f"by {BACKUP_ANNOTATION}")
        yield ref.namespace, item

    recognized = {found.server.source for found in inventory.servers}
    for workload, source in _configured_dumps(config):
        if source not in recognized and inventory.has_workload(workload):
            item = DataItem(type="database", name=workload.name, protection=Protection.DUMP, source=source)
            yield workload.namespace, item


def _configured_dumps(config: Config) -> Iterator[tuple[Ref, str]]:
    """Yield the workload and the source of each entry that names a workload."""
    for command in config.command_sources:
        yield Ref.parse(command.workload), command.source
    for database in config.pod_databases:
        yield Ref.parse(database.workload), f"database/{database.workload}"


def _find_mistakes(config: Config, inventory: Inventory) -> Iterator[str]:
    """Yield warnings of servers without a dump, and of exceptions that have no effect. None of them fails a backup."""
    for volume in inventory.volumes:
        yield from volume.options.warnings

    for found in inventory.servers:
        if found.protection is Protection.NO_DUMP:
            yield f"{found.server.title} in {found.server.workload} has no dump: {found.reason}"

    existing = {*inventory.storage.claims, *(volume.ref for volume in inventory.volumes)}
    for entry in config.volumes:
        if entry.claim and Ref.parse(entry.claim) not in existing:
            yield f"volumes in drkit.yaml names {entry.claim}, which does not exist"

    for workload, _ in _configured_dumps(config):
        if not inventory.has_workload(workload):
            yield f"drkit.yaml names the workload {workload}, which does not exist"


def _volumes(config: Config, inventory: Inventory) -> Iterator[tuple[str, DataItem]]:
    """Yield each volume with its namespace. If its files are not backed up, its database's dump decides."""
    own_dumps = {workload for workload, _ in _configured_dumps(config)}
    without_dump = {
        ref for found in inventory.servers if found.protection is Protection.NO_DUMP for ref in found.server.paths
    }

    for volume in inventory.volumes:
        item = volume.item
        options = volume.options

        if options.skipped_by and options.keeps_dumps and volume.ref in without_dump:
            reason = f"its database has no dump, and {options.skipped_by} leaves out its files"
            item = item.replace(protection=Protection.NOT_COVERED, reason=reason)

        if item.protection is Protection.NOT_COVERED:
            users = {mount.workload for mount in volume.mounts}
            item = item.replace(used_by=tuple(sorted(user.name for user in users)))

            # The user's own dump is the way to back up a raw block device.
            if volume.host is None and any(without_kind(user) in own_dumps for user in users):
                item = item.replace(protection=Protection.SKIPPED, reason="its workload is dumped instead")

        yield volume.ref.namespace, item


def _released_volumes(config: Config, inventory: Inventory) -> Iterator[tuple[str, DataItem]]:
    """Yield the volumes that have outlived their claim. They keep their data, but no pod can mount them."""
    for name, volume in inventory.storage.volumes.items():
        former = fields.mapping(volume, "spec", "claimRef")
        claim = Ref(fields.text(former, "namespace"), fields.text(former, "name"))
        is_released = bool(former) and fields.text(volume, "status", "phase") == "Released"

        if is_released and claim not in inventory.storage.claims:
            item = DataItem(
                type=RELEASED_VOLUME,
                name=claim.name,
                volume=str(claim),
                protection=Protection.SKIPPED if config.skips_volume(claim) else Protection.NOT_COVERED,
                reason=f"its claim was deleted, and only {name} is left",
            )
            yield claim.namespace, item


def _connection_strings(config: Config) -> dict[str, Dsn]:
    by_source = {}
    for entry in config.databases:
        if isinstance(entry, DsnDatabase):
            with suppress(ConfigurationError):  # the database's own backup reports that
                by_source[f"database/{entry.name}"] = read_dsn(entry, config)

    return by_source
