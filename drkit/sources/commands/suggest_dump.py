"""Recognize a database in a workload, and suggest the entry of ``command_sources`` that dumps it.

``drkit init`` and the audit use the suggestions. The audit also uses the ports, to find databases that are left open.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.views.workloads import ContainerView, WorkloadView
from drkit.config.sections import source_matches

_PORTS: Final = {"mariadb": 3306, "mysql": 3306, "mongodb": 27017, "redis": 6379, "valkey": 6379}
"""The default port of each preset's database server."""
_POSTGRES_PORT: Final = 5432
_POSTGRES_SERVER_VARIABLES: Final = frozenset({"PGDATA", "POSTGRES_INITDB_ARGS", "POSTGRES_HOST_AUTH_METHOD"})


@dataclass(frozen=True)
class SourceSuggestion:
    """Why a source should be added, and the keys of drkit.yaml that add it."""

    reason: str
    settings: Mapping[str, Any]


def suggest_dump(workload: WorkloadView, sources: Collection[str]) -> SourceSuggestion | None:
    """Return a suggestion if a container keeps a known database on a claim, and no source dumps it.

    Its settings look like ``{"command_sources": [{"workload": "shop/db", "preset": "mariadb"}]}``.

    Args:
        sources: the names of the sources that are backed up, such as ``volumes/shop/data``.
    """
    if any(source_matches(source, f"command/{workload.ref}") for source in sources):
        return None

    ephemeral_volumes = {volume.name for volume in workload.volumes if volume.ephemeral}
    for container in workload.containers:
        entry = _preset_settings(container)
        if not entry:
            continue

        claims = [workload.claims[mount.name] for mount in container.volume_mounts if mount.name in workload.claims]
        has_ephemeral_claim = any(mount.name in ephemeral_volumes for mount in container.volume_mounts)
        if not claims and not has_ephemeral_claim:
            continue

        has_file_backup = any(f"volumes/{workload.namespace}/{claim}" in sources for claim in claims)
        state = "backed up as files only, which may be inconsistent" if has_file_backup else "not backed up"
        return SourceSuggestion(
            reason=f"its {entry['preset']} database is {state}",
            settings={"command_sources": [{"workload": str(workload.ref), **entry}]},
        )

    return None


def database_ports(workload: WorkloadView) -> dict[str, int]:
    """Return the ports of the known database servers in a workload, such as ``{"mysql": 3306, "6379": 6379}``.

    The key is the port's name, or else its number. A database server that declares no port has its default one.
    """
    from drkit.sources.commands.presets import preset_for_image  # noqa: PLC0415 - slow to import

    ports: dict[str, int] = {}
    for container in workload.containers:
        default_port = _PORTS.get(preset_for_image(container.image) or "")
        if _is_postgres_server(container):
            default_port = _POSTGRES_PORT
        if default_port is None:
            continue

        declared = {port.name or str(port.container_port): port.container_port for port in container.ports}
        is_server = bool(container.volume_mounts)
        if declared:
            ports |= declared
        elif is_server:
            ports[str(default_port)] = default_port

    return ports


def _is_postgres_server(container: ContainerView) -> bool:
    """Return whether a container declares PostgreSQL's port, or has a variable that no client needs."""
    has_port = any(port.container_port == _POSTGRES_PORT for port in container.ports)
    return has_port or any(variable.name in _POSTGRES_SERVER_VARIABLES for variable in container.env)


def _preset_settings(container: ContainerView) -> dict[str, str]:
    """Return the keys of ``command_sources`` that dump the container's database; none if it has no known one."""
    from drkit.sources.commands.presets import preset_for_image  # noqa: PLC0415 - slow to import

    if preset := preset_for_image(container.image):
        return {"preset": preset}

    return {}
