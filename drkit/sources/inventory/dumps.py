"""From a database server that was found to the entry that dumps it, and the questions that are put to the server.

An entry of ``databases`` or ``command_sources`` in ``drkit.yaml`` has the options for one server. A server without one
gets the defaults.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.workloads.pod_specs import list_containers
from drkit.common.errors import SourceFailed
from drkit.config.command_section import CommandSourceConfig
from drkit.config.model import Config
from drkit.config.sections import DATABASES, PodDatabase, source_prefix
from drkit.sources.commands.presets import PRESETS
from drkit.sources.commands.workload_pod import WorkloadPod, find_workload_pod
from drkit.sources.inventory.record import DatabaseServer
from drkit.sources.inventory.server_processes import POSTGRES, Container
from drkit.sources.postgres.client.pod_login import OnlyStandby, find_primaries
from drkit.sources.postgres.pod_databases import probe_server


class Role(StrEnum):
    """What a database server says that it is."""

    PRIMARY = "primary"
    REPLICA = "replica"
    PEER = "peer"
    """One of several servers that have the same data, as in a MongoDB replica set or a Galera cluster."""


def postgres_entries(config: Config, servers: Iterable[DatabaseServer]) -> list[PodDatabase]:
    """Return the configured entries, followed by one for each further PostgreSQL server."""
    found = [server for server in servers if server.preset == POSTGRES and not is_configured(config, server)]
    return [*config.pod_databases, *(_postgres_entry(config, server) for server in found)]


def command_entries(config: Config, servers: Iterable[DatabaseServer]) -> list[CommandSourceConfig]:
    """Return an entry for each server other than PostgreSQL, followed by the configured entries that match none."""
    found = [_command_entry(config, server) for server in servers if server.preset != POSTGRES]
    found_sources = {entry.source for entry in found}
    return [*found, *(entry for entry in config.command_sources if entry.source not in found_sources)]


def is_configured(config: Config, server: DatabaseServer) -> bool:
    """Return whether ``drkit.yaml`` has an entry for a server."""
    return _configured_entry(config, server) is not None


def choose_source(
    config: Config, server: DatabaseServer, earlier: DatabaseServer | None, taken: Collection[str]
) -> str:
    """Return the name for a server's dump. It stays the same as long as the server does.

    Returns:
        An empty string for a second PostgreSQL server in one workload, whose sources would have the same names.
    """
    configured = _configured_entry(config, server)
    if isinstance(configured, CommandSourceConfig):
        return configured.source
    if earlier is not None:
        return earlier.source

    if server.preset == POSTGRES:
        prefix = source_prefix(_postgres_entry(config, server))
        return "" if prefix in taken else prefix

    plain = f"command/{server.workload}"
    is_taken = plain in taken or any(entry.source == plain for entry in config.command_sources)
    return f"{plain}/{server.container}-{server.preset}" if is_taken else plain


def ask_roles(config: Config, api: KubeClient, server: DatabaseServer, containers: Sequence[Container]) -> list[Role]:
    """Return the role of the server in each container, or raise ``SourceFailed``, as when it refuses the login."""
    if server.preset != POSTGRES:
        entry = _command_entry(config, server)
        return [_ask_role(api, entry, container) for container in containers]

    try:
        primaries = {fields.name(running.pod) for running in find_primaries(api, _postgres_entry(config, server))}
    except OnlyStandby:
        primaries = set()

    return [Role.PRIMARY if fields.name(container.pod) in primaries else Role.REPLICA for container in containers]


def try_dump(config: Config, api: KubeClient, server: DatabaseServer) -> None:
    """Start a dump and discard it. Raise ``SourceFailed`` if that fails, or if the dump could not be stored."""
    if server.preset != POSTGRES:
        find_workload_pod(api, _command_entry(config, server)).try_dump()
        return

    if not server.source:
        raise SourceFailed("its workload has another PostgreSQL server", "give each server a workload of its own")
    if DATABASES not in config.vaults:
        raise SourceFailed(f"there is no vault {DATABASES}", f"add vaults: {{{DATABASES}: {{url: …, passphrase: …}}}}")

    probe_server(api, _postgres_entry(config, server))


def _ask_role(api: KubeClient, entry: CommandSourceConfig, container: Container) -> Role:
    spec = next(spec for spec in list_containers(container.pod) if spec["name"] == container.name)
    answer = WorkloadPod(api, entry, container.pod, spec).role()
    if answer not in set(Role):
        raise SourceFailed(f"the server in pod {fields.name(container.pod)} does not report its role")

    return Role(answer)


def _configured_entry(config: Config, server: DatabaseServer) -> PodDatabase | CommandSourceConfig | None:
    entries: Sequence[PodDatabase | CommandSourceConfig] = config.pod_databases
    if server.preset != POSTGRES:
        entries = [entry for entry in config.command_sources if PRESETS.get(entry.preset) is PRESETS[server.preset]]

    for entry in entries:
        if entry.workload == str(server.workload) and entry.container in {None, server.container}:
            return entry
    return None


def _postgres_entry(config: Config, server: DatabaseServer) -> PodDatabase:
    configured = _configured_entry(config, server)
    if isinstance(configured, PodDatabase):
        return configured
    return PodDatabase(workload=str(server.workload), container=server.container)


def _command_entry(config: Config, server: DatabaseServer) -> CommandSourceConfig:
    configured = _configured_entry(config, server)
    if isinstance(configured, CommandSourceConfig):
        return configured.model_copy(update={"container": server.container})

    name = server.source.removeprefix(f"command/{server.workload}").removeprefix("/")
    return CommandSourceConfig(
        workload=str(server.workload), name=name or None, container=server.container, preset=server.preset
    )
